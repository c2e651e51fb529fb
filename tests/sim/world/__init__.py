"""A simulated Internet, packet by packet: routers, firewalls, both IP versions, and WireGuard with its real timers.

The rest of the simulator has one flat network in which tunnels carry nothing. Here gossip and pings travel through the
tunnels and relays that the agents have set up, so a wrong endpoint loses packets as it does in life.

    internet.py     sites, their routers, and the ground truth: who can open a connection to whom
    host.py         a host's routes, firewall and sockets
    wireguard.py    handshakes, timers and roaming
    computer.py     a machine that runs wesher on such a host
    traffic.py      a user's pings, and their interruptions
    second_day.py   the scenario, which draws a world and its events from the seed
    owned.py        the same with an owner, who approves and revokes nodes and tokens in the midst of those events
    meter.py        the bytes that a host sends and receives, by kind of packet
    thief.py        a stolen node that lies to a member which has missed its revocation
"""
