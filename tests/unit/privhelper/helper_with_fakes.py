"""The helper with a fake device, a fake link and a fake hosts file. It gets requests as from an agent."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from ipaddress import IPv4Address, IPv4Network, IPv6Address, ip_address

import pytest
from privhelper.monitor import Monitor

from privhelper.addressing import Address, derive
from privhelper.mesh import Tunnels
from privhelper.options import Pinned
from privhelper.protocol import LEARNED, Event, Peer, Violation
from privhelper.rules import HostsVerdict, PeerVerdict, Surroundings
from tests.contract.fakes import FakeAccess, FakeDevice, FakeHosts, FakeLink, Kernel, public_half
from tests.lab.helper_protocol import Hello, Reply, Request, SetAddr, SetPeers, decode_reply, encode_request
from tests.lab.owner import Owner

NET = IPv4Network("10.0.0.0/8")
PINNED = Pinned(
    node_name="self",
    overlay_net=NET,
    interface="wgoverlay",
    wireguard_port=51820,
    mtu=1420,
    max_peers=1000,
    keepalive=0,
    etc_hosts=True,
    hosts_file="/etc/hosts",
    hosts_suffix="",
)
OWNER = Owner()
OWNED = replace(PINNED, owners=(OWNER.public_key,))
"""The options in a mesh with an owner."""
OWN_KEY = public_half(b"key 1")
"""The public key that the launcher gave to the device."""
OK = (int(PeerVerdict.ACCEPTED), int(HostsVerdict.ACCEPTED))


def peer(name: str, number: int = 1, host: int = 1) -> Peer:
    """Return a peer that the policy accepts."""
    return Peer(
        (number + 1).to_bytes(4, "big") * 7 + b"\x11" * 4,
        ip_address(0xC0000200 + host % 255),
        derive(NET, name.encode(), 0),
        name,
    )


A, B, C = (peer(name, number, number) for number, name in enumerate(("node-a", "node-b", "node-c"), start=1))


def signed(of: Peer) -> Peer:
    """Return the peer with a certificate of the owner."""
    return OWNER.certify(of)


def line(of: Peer) -> tuple[Address, str]:
    """Return the peer's line in the hosts file: address and name."""
    return of.overlay_addr, of.name


class Helper:
    """Tunnels that are set up, the monitor of one agent, and a record of all steps since then."""

    def __init__(self, pinned: Pinned = PINNED, surroundings: Surroundings | None = None) -> None:
        self.kernel = Kernel()
        self.device = FakeDevice(self.kernel, keepalive=pinned.keepalive, accepted=pinned.accepted_subnets)
        self.device.reset(b"key 1")
        self.link = FakeLink(self.kernel, around=surroundings or Surroundings())
        self.hosts = FakeHosts(self.kernel)
        hosts = self.hosts if pinned.etc_hosts else None
        self.tunnels = Tunnels(pinned, OWN_KEY, self.device, self.link, hosts, lambda: 0.0, append_revoked=len)
        self.tunnels.access = FakeAccess(self.kernel, pinned) if pinned.allow else None
        self.tunnels.check()  # as the server does at its start
        self.kernel.forget()
        self.next_agent()

    def next_agent(self) -> Helper:
        """Disconnect the agent without BYE, and connect the next one."""
        self.monitor = Monitor(self.tunnels)
        self._sequence = 0
        return self

    def restarted(self) -> Helper:
        """Start the next helper on the same machine. The last one has left everything as it was."""
        link, access = self.link, self.tunnels.access
        self.link = FakeLink(self.kernel, link.address, link.routes, blocked_in_kernel=link.blocked_in_kernel)
        self.tunnels = Tunnels(
            self.tunnels.pinned, OWN_KEY, self.device, self.link, self.tunnels.hosts, lambda: 0.0, append_revoked=len
        )
        if isinstance(access, FakeAccess):
            self.tunnels.access = FakeAccess(self.kernel, self.tunnels.pinned, access.sets)
        assert [] == self.tunnels.check()
        return self.next_agent()

    def send(self, request: Request) -> Reply:
        """Send one request and return its reply. Both must have the same number."""
        self._sequence += 1
        answer = self.monitor.receive(encode_request(self._sequence, request))
        sequence, reply = decode_reply(answer, has_owner=bool(self.tunnels.pinned.owners))
        assert self._sequence == sequence
        assert not isinstance(reply, Event)
        return reply

    def violation(self, request: Request) -> str:
        """Return the code of the violation that `request` causes."""
        with pytest.raises(Violation) as raised:
            self.send(request)
        return raised.value.code.value

    def greeted(self) -> Helper:
        """Send HELLO."""
        self.send(Hello("test"))
        return self

    def addressed(self) -> Helper:
        """Send HELLO and SET_ADDR."""
        self.greeted().send(SetAddr(0))
        return self

    def configured(self, *peers: Peer) -> Helper:
        """Send HELLO, SET_ADDR and SET_PEERS, and clear the record of steps."""
        self.addressed().send(SetPeers(peers))
        self.kernel.forget()
        return self

    @property
    def device_peers(self) -> dict[bytes, tuple[Address | None, Address]]:
        """The device's peers by public key, each with its endpoint and its allowed address."""
        allowed = {key: address for address, key in self.device.allowed.items()}
        return {
            key: (endpoint, address)
            for key, endpoint in self.device.peers.items()
            if isinstance(address := allowed.get(key), IPv4Address | IPv6Address)
        }

    def has(self, peers: Iterable[Peer]) -> bool:
        """Return whether the device and the routes have exactly what `peers` need. A hidden peer can have any
        endpoint."""
        wanted, found = list(peers), self.device.peers
        places = {p.public_key: found.get(p.public_key) if p.endpoint == LEARNED else p.endpoint for p in wanted}
        return (
            self.device_peers == {p.public_key: (places[p.public_key], p.overlay_addr) for p in wanted}
            and len(self.device.peers) == len(self.device.allowed) == len(wanted)
            and self.link.routes == {p.overlay_addr for p in wanted}
        )

    def is_link_intact(self) -> bool:
        """Return whether the link, its settings, the key and the port are correct. The peers do not matter."""
        return (
            self.link.is_there
            and all(self.link.state.values())
            and (OWN_KEY, 51820) == (self.device.key, self.device.port)
        )

    def is_down(self) -> bool:
        """Return whether the peers, the key, the link, the routes and the hosts lines are gone."""
        is_device_empty = not self.device.peers and not self.device.allowed and self.device.key is None
        is_link_gone = not self.link.is_there and self.link.address is None and not self.link.routes
        return is_device_empty and is_link_gone and self.hosts.lines == ()

    def lose_link(self) -> None:
        """Delete the link, as another program does. This also removes its peers and routes."""
        self.link.lose()
        self.device.key = None
        self.device.peers.clear()
        self.device.allowed.clear()

    def pop_steps(self) -> list[tuple[str, object]]:
        """Return the steps since the last call, without reads."""
        steps = [step for step in self.kernel.done if step[0] != "read"]
        self.kernel.forget()
        return steps
