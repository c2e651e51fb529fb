"""NAT traversal: the rules by which two hidden nodes replace their relayed path with a direct one.

The agent runs this, without privileges, and it does no I/O. Start at attempts.py.

A router lets packets in from an endpoint to which its host has just sent. So if both ends send to each other's public
endpoint at about the same time, both routers open. This is UDP hole punching (RFC 5128, section 3.3).

WireGuard has one endpoint per peer, so it can't test the direct path while it uses the relay, and every packet that
arrives through the relay moves it back there. An attempt therefore interrupts the tunnel for a fraction of a second:

    1. A relayed tunnel carries more than gossip (demand.py).
    2. Each end asks the relay for its own public endpoint, and offers that to the other end.
    3. From the two offers, both derive the same attempt, or a reason against one (attempts.py).
    4. Once both have told the relay that they are ready, it stops forwarding for them and gives the signal to go.
    5. Both set the other's endpoint and send probes. An end that hears none returns to the relay.
    6. A direct path is kept for as long as it works, even if it is idle (liveness.py).

The messages are in datagrams.py. agent/tunnels/hole_punching.py implements the two ends, and
agent/tunnels/rendezvous.py the relay, which never tells one node about another's endpoint.
"""
