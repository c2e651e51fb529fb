"""Sites, their routers, and the Internet between them."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from enum import Enum
from functools import partial
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network
from itertools import count
from math import inf
from random import Random
from typing import TYPE_CHECKING, Final, NamedTuple

from privhelper.bounds import Address
from tests.sim.underlay import Underlay
from wesher.agent.swim.io import ALL_ON_LINK
from wesher.common.wire.endpoint import Endpoint

if TYPE_CHECKING:
    from tests.sim.world.host import Host

UNANSWERED_FLOW_S: Final = 30.0
ANSWERED_FLOW_S: Final = 120.0
"""How long Linux tracks an idle flow."""

FORWARDED_PORTS: Final = (7946, 51820)

_ROUTER: Final = IPv4Address(0)  # the inner end of a flow to a router itself

_LAN_LATENCY_S: Final = (0.0002, 0.002)
_WAN_LATENCY_S: Final = (0.005, 0.04)


class Packet(NamedTuple):
    """An IP packet. `protocol` is "udp", "tcp" or "icmp", and only UDP has bytes as its payload."""

    protocol: str
    source: Endpoint
    to: Endpoint
    payload: object

    @property
    def size(self) -> int:
        """The length in bytes. A segment counts as much as a ping, and an ICMP error is about an empty datagram."""
        if self.protocol == "udp":
            payload = len(self.payload)
        elif isinstance(self.payload, str):
            payload = 28
        else:
            payload = 56
        return getattr(self.payload, "size", 0) or (20 if self.to.ip.version == 4 else 40) + 8 + payload


@dataclass(slots=True)
class Line:
    """The largest packets that a site's line carries, in bytes. It drops others without a word, unless it `reports`
    its limit. Then the sender loses one packet, and fragments the following ones."""

    up_bytes: float = inf
    down_bytes: float = inf
    reports: bool = False
    _warned: set[tuple[Address, Address]] = field(default_factory=set, repr=False)

    def drops(self, packet: Packet, limit_bytes: float) -> bool:
        ends = packet.source.ip, packet.to.ip
        if limit_bytes == inf or packet.size <= limit_bytes or ends in self._warned:
            return False
        if self.reports:
            self._warned.add(ends)
        return True


class Kind(Enum):
    """How a site is attached to the IPv4 Internet. With IPv6 nothing is translated, and a home lets in only replies."""

    PUBLIC = "public addresses"
    CLOUD = "addresses translated 1:1"
    HOME = "NAT"


@dataclass(slots=True)
class _Flow:
    inner: Endpoint
    outer: Endpoint
    expires_at: float
    is_answered: bool = False


class Conntrack:
    """The flows that a stateful firewall or a NAT lets back in."""

    def __init__(self, clock: Underlay) -> None:
        self._clock = clock
        self._by_inner: dict[tuple[str, Endpoint, Endpoint], _Flow] = {}
        self._by_outer: dict[tuple[str, Endpoint, Endpoint], _Flow] = {}
        self._by_socket: dict[tuple[str, Endpoint], list[_Flow]] = {}  # the flows that it has opened, newest first

    def send(self, packet: Packet, outer_ends: Iterator[Endpoint]) -> Endpoint:
        """Return the source of an outgoing packet. A new flow takes the first of `outer_ends` that is free."""
        flow = self._touch(self._by_inner.get((packet.protocol, packet.source, packet.to)))
        if flow is None:
            outer = next(end for end in outer_ends if not self._is_taken(packet.protocol, end, packet.to))
            flow = self.add(packet.protocol, packet.source, outer, packet.to)
            self._by_socket[packet.protocol, packet.source] = [flow, *self.list_flows(packet.protocol, packet.source)]
        return flow.outer

    def list_flows(self, protocol: str, inner: Endpoint) -> list[_Flow]:
        """Return the live flows that a socket has opened, newest first."""
        return [flow for flow in self._by_socket.get((protocol, inner), []) if flow.expires_at > self._clock.now]

    def receive(self, packet: Packet) -> Endpoint | None:
        """Return the inner destination of an incoming packet, or None if it belongs to no flow."""
        flow = self._touch(self._by_outer.get((packet.protocol, packet.to, packet.source)), is_answer=True)
        return None if flow is None else flow.inner

    def add(self, protocol: str, inner: Endpoint, outer: Endpoint, remote: Endpoint) -> _Flow:
        flow = _Flow(inner, outer, self._clock.now + UNANSWERED_FLOW_S)
        self._by_inner[protocol, inner, remote] = self._by_outer[protocol, outer, remote] = flow
        return flow

    def _is_taken(self, protocol: str, outer: Endpoint, remote: Endpoint) -> bool:
        flow = self._by_outer.get((protocol, outer, remote))
        return flow is not None and flow.expires_at > self._clock.now

    def _touch(self, flow: _Flow | None, *, is_answer: bool = False) -> _Flow | None:
        if flow is None or flow.expires_at <= self._clock.now:
            return None
        flow.is_answered |= is_answer and flow.inner.ip != _ROUTER
        flow.expires_at = self._clock.now + (ANSWERED_FLOW_S if flow.is_answered else UNANSWERED_FLOW_S)
        return flow


@dataclass(eq=False)
class Site:
    """A LAN and its router.

    has_hairpin      packets from inside reach the site's own public addresses
    is_symmetric     the NAT picks a random port for each flow
    moves_ports      it picks a random port for each socket, as a carrier's NAT does
    is_open          the router accepts packets for itself: it tracks them as flows, and refuses connections
    blocks_udp       no UDP passes the router, as in some hotels and offices
    delay_s          what its link adds to each packet's time; between two sites, the larger delay counts
    server           the host to which a home forwards wesher's IPv4 ports
    """

    internet: Internet
    kind: Kind
    versions: tuple[int, ...]
    has_hairpin: bool = False
    is_symmetric: bool = False
    moves_ports: bool = False
    is_open: bool = False
    blocks_udp: bool = False
    delay_s: float = 0.0
    server: Host | None = None
    hosts: list[Host] = field(default_factory=list)
    line: Line = field(default_factory=Line)

    def __post_init__(self) -> None:
        private = {Kind.CLOUD: "172.31.16.0/24", Kind.HOME: "192.168.1.0/24"}.get(self.kind)
        self._private_net = None if private is None else IPv4Network(private)  # every home has the same numbers
        self.renumber()

    def __str__(self) -> str:
        features = {"hairpin": self.has_hairpin, "symmetric": self.is_symmetric, "forwarded ports": self.server}
        features |= {"moved ports": self.moves_ports, "open": self.is_open, "no UDP": self.blocks_udp}
        words = [self.kind.value, *(f"IPv{version}" for version in self.versions)]
        return ", ".join([*words, *(word for word, is_set in features.items() if is_set)])

    def renumber(self) -> None:
        """Get new public addresses from the provider. The router forgets its flows."""
        number = self.internet.take_site_number()
        self._public_net = IPv4Network(f"44.{number >> 8}.{number & 255}.0/24")
        self.nets = {4: self._private_net or self._public_net, 6: IPv6Network(f"2a01:4f8:{number:x}::/64")}
        self._flows = Conntrack(self.internet.clock)
        self._moved_ports: dict[Endpoint, int] = {}
        self.internet.route(self, self._public_net, self.nets[6])
        for host in self.hosts:
            host.configure()

    def plug_in(self, host: Host, number: int) -> None:
        """Move `host` here. It gets the first free host number from `number` on."""
        if host.site is not None:
            host.site.hosts.remove(host)
        taken = {other.number for other in self.hosts}
        host.site = self
        host.number = next(free for free in count(number) if free not in taken)
        self.hosts.append(host)
        host.configure()

    def list_public_addresses(self, host: Host) -> list[Address]:
        """Return the addresses at which the Internet can open connections to `host`."""
        if host.has_firewall:
            return []
        if self.kind is Kind.HOME:
            return [self._public_net[1]] if host is self.server else []
        return [self._public_net[host.number] if version == 4 else host.addresses[6] for version in self.versions]

    def varies_port(self, port: int) -> bool:
        """Return whether different hosts on the Internet see a UDP socket of this site at different ports. Besides a
        symmetric NAT, that happens to any router that has found the usual port taken for only some of them."""
        sockets = [self._flows.list_flows("udp", Endpoint(host.addresses[4], port)) for host in self.hosts]
        return self.is_symmetric or any(
            len({flow.outer for flow in flows if flow.is_answered}) > 1 for flows in sockets
        )

    def find_host(self, address: Address) -> Host | None:
        return next((host for host in self.hosts if host.addresses.get(address.version) == address), None)

    def send(self, sender: Host, packet: Packet) -> None:
        """Carry a packet of one of the site's hosts."""
        to = packet.to.ip
        if to in ALL_ON_LINK.values():
            for host in self.hosts:
                self.internet.deliver(sender, host, packet)
        elif to in self.nets[to.version]:
            self.internet.deliver(sender, self.find_host(to), packet)
        elif (to not in self._public_net or self.has_hairpin) and not self._is_blocked(packet, self.line.up_bytes):
            self.internet.send(self, sender, packet._replace(source=self._translate_source(sender, packet)))

    def receive(self, sender: Host, packet: Packet) -> None:
        """Carry a packet from the Internet."""
        if self._is_blocked(packet, self.line.down_bytes):
            return
        to = self._translate_destination(packet)
        if to is not None:
            self.internet.deliver(sender, self.find_host(to.ip), packet._replace(to=to))
        elif self.is_open and packet.to.ip == self._public_net[1]:
            self._flows.add(packet.protocol, Endpoint(_ROUTER, packet.to.port), packet.to, packet.source)
            if (refusal := getattr(packet.payload, "refusal", None)) is not None:
                self.internet.send(self, sender, Packet("tcp", packet.to, packet.source, refusal))

    def _is_blocked(self, packet: Packet, limit_bytes: float) -> bool:
        return (self.blocks_udp and packet.protocol == "udp") or self.line.drops(packet, limit_bytes)

    def _translate_source(self, sender: Host, packet: Packet) -> Endpoint:
        source = packet.source
        if self.kind is Kind.HOME:
            return self._flows.send(packet, iter([source]) if source.ip.version == 6 else self._offer_ports(packet))
        return source if source.ip.version == 6 else Endpoint(self._public_net[sender.number], source.port)

    def _offer_ports(self, packet: Packet) -> Iterator[Endpoint]:
        """Like Linux, prefer the port of the socket's newest flow, even if that flow only got it as a fallback."""
        inner = packet.source
        if self.moves_ports and inner not in self._moved_ports:
            self._moved_ports[inner] = self.internet.rng.randrange(10_000, 50_000)
        if not self.is_symmetric:
            yield from (flow.outer for flow in self._flows.list_flows(packet.protocol, inner)[:1])
            yield Endpoint(self._public_net[1], self._moved_ports.get(inner, inner.port))
        while True:
            yield Endpoint(self._public_net[1], self.internet.rng.randrange(10_000, 50_000))

    def _translate_destination(self, packet: Packet) -> Endpoint | None:
        to = packet.to
        if self.kind is not Kind.HOME:
            return to if to.ip.version == 6 else Endpoint(self.nets[4][int(to.ip) & 255], to.port)
        inner = self._flows.receive(packet)
        if inner is None and self.server and to.ip == self._public_net[1] and to.port in FORWARDED_PORTS:
            inner = Endpoint(self.nets[4][self.server.number], to.port)
            self._flows.add(packet.protocol, inner, to, packet.source)
        return inner


class Internet:
    """The sites, and what lies between them. `is_cut` returns whether a packet between two hosts is lost."""

    def __init__(self, clock: Underlay) -> None:
        self.clock = clock
        self.rng = Random(f"Internet of {clock.seed}")
        self.is_cut: Callable[[Host, Host, Packet], bool] = lambda *_: False
        self.loss = 0.0  # the share of the packets between sites that is lost
        self.latency_s: tuple[float, float] = _WAN_LATENCY_S  # the least and the most between sites, one way
        self.on_wire: Callable[[Host, Packet], None] = lambda *_: None
        """Called for each packet that leaves a host or arrives there."""
        self.dns: dict[str, list[str]] = {}
        self.sealed: dict[int, Packet | None] = {}
        """The content of WireGuard's data messages by their counters, until a peer has decrypted it."""
        self._numbers = count(1)
        self._site_numbers: set[int] = set()
        self._sites: dict[tuple[int, int], Site] = {}

    def take_number(self) -> int:
        """Return a number that no other caller gets."""
        return next(self._numbers)

    def take_site_number(self) -> int:
        """Return a 16-bit number that no site has had. Packets take numbers too, so a long day runs past that range."""
        number = next(candidate & 0xFFFF for candidate in self._numbers if candidate & 0xFFFF not in self._site_numbers)
        self._site_numbers.add(number)
        return number

    def route(self, site: Site, *nets: IPv4Network | IPv6Network) -> None:
        """Route these public networks, and no others, to `site`."""
        self._sites = {prefix: other for prefix, other in self._sites.items() if other is not site}
        self._sites |= {_get_prefix(net[0]): site for net in nets if net.version in site.versions}

    def send(self, origin: Site, sender: Host, packet: Packet) -> None:
        site = self._sites.get(_get_prefix(packet.to.ip))
        if site is not None and not (self.loss and self.rng.random() < self.loss):
            delay_s = max(site.delay_s, origin.delay_s)
            self.clock.after(self.rng.uniform(*self.latency_s) + delay_s, partial(site.receive, sender, packet))

    def deliver(self, sender: Host, receiver: Host | None, packet: Packet) -> None:
        if receiver is not None and not self.is_cut(sender, receiver, packet):
            self.clock.after(self.rng.uniform(*_LAN_LATENCY_S), partial(receiver.receive_from_link, packet))


def can_open(one: Host, other: Host) -> bool:
    """Return whether `one` can open a connection to `other`, if nothing is cut."""
    assert one.site is not None
    assert other.site is not None
    if one.site is other.site:
        return not other.has_firewall
    return any(address.version in one.addresses for address in other.site.list_public_addresses(other))


def _get_prefix(address: IPv4Address | IPv6Address) -> tuple[int, int]:
    return address.version, int(address) >> (8 if address.version == 4 else 64)
