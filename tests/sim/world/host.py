"""A host's network stack: its addresses, routes and firewall, and the sockets of its agent."""

from __future__ import annotations

import errno
import socket
import struct
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import count
from typing import TYPE_CHECKING, Any, Final

from privhelper.bounds import LOOPBACK, Address, Network
from tests.contract.fakes import FakeLink
from tests.sim.loop import VirtualLoop
from tests.sim.network import PORT
from tests.sim.sockets import Ports, UdpSocket, WithBatches, address
from tests.sim.world.internet import Conntrack, Internet, Packet, Site
from wesher.agent.swim.io import StreamAccepted, StreamConnected, StreamData, StreamEnded, StreamInput
from wesher.common.config.options import DISCARD_PORT
from wesher.common.host.addresses import IP_PKTINFO, InterfaceAddress
from wesher.common.wire.endpoint import Endpoint

if TYPE_CHECKING:
    from tests.sim.world.wireguard import WireGuard

ETHERNET_INDEX: Final = 2
TUNNEL_INDEX: Final = 3

_FIRST_SYN_TIMEOUT_S: Final = 1.0
_FIRST_DATA_TIMEOUT_S: Final = 0.25
_MAX_RETRANSMISSION_TIMEOUT_S: Final = 16.0  # the agent has given up by then


class Host:
    """A computer's network. With `has_firewall`, it accepts only replies from outside its tunnels, and closed ports
    don't answer. `subnets` are the
    networks behind it, whose hosts answer pings."""

    def __init__(self, internet: Internet, *, has_firewall: bool) -> None:
        self.internet = internet
        self.has_firewall = has_firewall
        self.site: Site | None = None
        self.number = 0
        self.addresses: dict[int, Address] = {}
        self.subnets: list[Network] = []
        self.is_on = True
        self.has_default_route = True  # without it, packets still find a more specific one
        self.tunnel_mtu = 1420
        self.get_tunnels: Callable[[], tuple[WireGuard, FakeLink] | None] = lambda: None
        self.on_addresses_changed: Callable[[], None] = lambda: None
        self.sockets: Sockets | None = None
        self._flows = Conntrack(internet.clock)

    def configure(self) -> None:
        """Take the addresses that the site has for this host."""
        assert self.site is not None
        self.addresses = {version: self.site.nets[version][self.number] for version in self.site.versions}
        self.on_addresses_changed()

    def unplug(self) -> None:
        """Lose the addresses, and the routes with them."""
        self.addresses = {}
        self.on_addresses_changed()

    def power_off(self) -> None:
        self.is_on = False
        self._flows = Conntrack(self.internet.clock)

    # --- what the kernel tells the agent

    def list_interfaces(self) -> list[InterfaceAddress]:
        return [
            InterfaceAddress("eth0", ip, 24 if version == 4 else 64, index=ETHERNET_INDEX * (version == 6))
            for version, ip in self.addresses.items()
        ]

    def has_address(self, ip: Address) -> bool:
        tunnels = self.get_tunnels()
        return ip in (LOOPBACK, self.addresses.get(ip.version)) or (tunnels is not None and ip == tunnels[1].address)

    def find_source(self, to: Address) -> Address | None:
        """Return the source address of packets to `to`, or None if there is no route."""
        if to == LOOPBACK:
            return to
        tunnels = self.get_tunnels()
        if tunnels is not None:
            _, link = tunnels
            if to == link.address or to in link.routes or any(to in subnet for subnet in link.accepted):
                return link.address
            if to in link.blocked:
                return None
        return self.addresses.get(to.version)

    def send_into_tunnel(self, to: Address, own_addr: Address) -> bool:
        """Stand in for the function of this name in wesher/agent/tunnels/first_packets.py."""
        return self.find_source(to) == own_addr and self.send("udp", 40_000, Endpoint(to, DISCARD_PORT), b"")

    # --- packets

    def ping(self, to: Address, on_reply: Callable[[], None], *, is_full_sized: bool = False) -> None:
        self.send("icmp", 0, Endpoint(to, 0), _Echo(on_reply, size=self.tunnel_mtu * is_full_sized))

    def send(self, protocol: str, port: int, to: Endpoint, payload: object, source: Address | None = None) -> bool:
        """Send a packet. Return False if there is no route, or if `source` is not an address of this host."""
        routed_source = self.find_source(to.ip)
        if not self.is_on or routed_source is None or not (source is None or self.has_address(source)):
            return False
        self._route(Packet(protocol, Endpoint(source or routed_source, port), to, payload))
        return True

    def _route(self, packet: Packet) -> None:
        tunnels = self.get_tunnels()
        to = packet.to.ip
        if self.has_address(to):
            self.internet.clock.after(0.0, partial(self.receive, packet, 1))
        elif tunnels is not None and self.find_source(to) == tunnels[1].address:
            tunnels[0].send(packet)
        elif self.site is not None and packet.source.ip == self.addresses.get(to.version):
            if self.has_firewall:
                self._flows.send(packet, iter([packet.source]))
            self.internet.on_wire(self, packet)
            self.site.send(self, packet)

    def receive_from_link(self, packet: Packet) -> None:
        self.internet.on_wire(self, packet)
        if self.is_on and (not self.has_firewall or self._flows.receive(packet) is not None):
            self.receive(packet, ETHERNET_INDEX)

    def receive(self, packet: Packet, interface: int) -> None:
        """Hand a packet that has passed the firewall to its socket."""
        tunnels = self.get_tunnels()
        match packet.payload:
            case _Echo(on_reply, is_reply=True):
                on_reply()
            case _Echo() as echo if self.has_address(packet.to.ip) or any(packet.to.ip in n for n in self.subnets):
                self._route(Packet("icmp", packet.to, packet.source, replace(echo, is_reply=True)))
            case bytes(data) if tunnels is not None and packet.to.port == tunnels[0].port:
                tunnels[0].receive(data, packet.source)
            case bytes(data) if self.sockets is not None and packet.to.port == PORT:
                self.sockets.take_packet(data, packet, interface)
            case bytes(data) if self.sockets is not None and packet.to in self.sockets.on_loopback:
                self.sockets.on_loopback[packet.to].take(data)
            case bytes() if packet.protocol == "udp" and not self.has_firewall and interface == TUNNEL_INDEX:
                self.send("icmp", 0, packet.source, "port unreachable", packet.to.ip)
            case _Syn(caller):
                self._answer_syn(caller, packet)
            case _Segment() as segment:
                segment.receiver.take(segment)

    def _answer_syn(self, caller: _Connection, packet: Packet) -> None:
        if self.sockets is None:
            self.send("tcp", packet.to.port, packet.source, _Syn(caller).refusal, packet.to.ip)
        elif caller.other is None:
            self.sockets.accept(caller, packet)


@dataclass(frozen=True, slots=True)
class _Echo:
    on_reply: Callable[[], None]
    is_reply: bool = False
    size: int = 0


@dataclass(frozen=True, slots=True)
class _Syn:
    caller: _Connection

    @property
    def refusal(self) -> _Segment:
        return _Segment(self.caller, 0, StreamEnded(self.caller.number, "refused"))


@dataclass(frozen=True, slots=True)
class _Segment:
    receiver: _Connection
    position: int
    event: StreamInput


@dataclass(eq=False)
class _Connection:
    """One end of a TCP connection. It repeats each segment until that has arrived. Acks are free, and never lost."""

    sockets: Sockets
    number: int
    local: Endpoint
    remote: Endpoint
    other: _Connection | None = None
    sent: int = 0
    received: int = 0
    early: dict[int, StreamInput] = field(default_factory=dict)

    def dial(self, timeout_s: float = _FIRST_SYN_TIMEOUT_S) -> None:
        if self.other is None and self.number in self.sockets.streams:
            self._transmit(_Syn(self))
            self.sockets.host.internet.clock.after(timeout_s, partial(self.dial, 2 * timeout_s))

    def send(self, make_event: Callable[[int], StreamInput], timeout_s: float = _FIRST_DATA_TIMEOUT_S) -> None:
        if self.other is not None:
            self.sent += 1
            self._repeat(_Segment(self.other, self.sent - 1, make_event(self.other.number)), timeout_s)

    def _repeat(self, segment: _Segment, timeout_s: float) -> None:
        if segment.position >= segment.receiver.received and timeout_s <= _MAX_RETRANSMISSION_TIMEOUT_S:
            self._transmit(segment)
            self.sockets.host.internet.clock.after(timeout_s, partial(self._repeat, segment, 2 * timeout_s))

    def _transmit(self, payload: object) -> None:
        self.sockets.host.send("tcp", self.local.port, self.remote, payload, self.local.ip)

    def take(self, segment: _Segment) -> None:
        self.early[segment.position] = segment.event
        while self.received in self.early:
            event = self.early.pop(self.received)
            self.received += 1
            if isinstance(event, StreamConnected) and self.other is not None:
                self.other.announce_to_listener()
            if self.number in self.sockets.streams:
                if isinstance(event, StreamEnded):
                    del self.sockets.streams[self.number]
                self.sockets.take_stream(event)

    def announce_to_listener(self) -> None:
        self.sockets.take_stream(StreamAccepted(self.number, self.remote.ip, self.local.ip))


class Sockets(Ports):
    """The gossip sockets of an agent, bound to all addresses of `host`."""

    def __init__(self, host: Host, loop: VirtualLoop) -> None:
        self.host = host
        self.streams: dict[int, Any]
        self._source_ports = count(host.internet.rng.randrange(32_768, 50_000))
        self.on_loopback: dict[Endpoint, _LoopbackSocket] = {}
        stack: Any = _Stack(host)
        super().__init__(stack, loop, Endpoint(next(iter(host.addresses.values())), PORT), lambda _: None)
        self.udp: _UdpSocket = _UdpSocket(self)
        self.udp.notes_destinations = True

    def take_packet(self, data: bytes, packet: Packet, interface: int) -> None:
        self.udp.buffer.put(data, (packet, interface))  # type: ignore[arg-type]
        self.loop.wake()

    def open(self, number: int, to: Endpoint) -> None:
        source = self.host.find_source(to.ip)
        if source is None:
            self.take_stream(StreamEnded(number, "no route"))
            return
        connection = self.streams[number] = _Connection(self, number, Endpoint(source, next(self._source_ports)), to)
        connection.dial()

    def accept(self, caller: _Connection, syn: Packet) -> None:
        self.last_accepted += 2
        caller.other = _Connection(self, self.last_accepted, syn.to, syn.source, caller)
        self.streams[self.last_accepted] = caller.other
        caller.other.send(StreamConnected, _FIRST_SYN_TIMEOUT_S)

    def find_source(self, to: Address) -> Address | None:
        return self.host.find_source(to)

    def list_addresses(self) -> list[Address]:
        return list(self.host.addresses.values()) if self.host.has_default_route else []

    def has_address(self, ip: Address) -> bool:
        return self.host.has_address(ip)

    def send_into_tunnel(self, to: Address, own_addr: Address) -> bool:
        return self.host.send_into_tunnel(to, own_addr)

    def connect_on_loopback(self, port: int) -> _LoopbackSocket:
        local = Endpoint(LOOPBACK, next(self._source_ports))
        self.on_loopback[local] = _LoopbackSocket(self, local, Endpoint(LOOPBACK, port))
        return self.on_loopback[local]


@dataclass(eq=False)
class _LoopbackSocket(WithBatches):
    """A connected UDP socket, through which a carrier talks to WireGuard."""

    sockets: Sockets
    local: Endpoint
    remote: Endpoint
    waiting: deque[bytes] = field(default_factory=deque)

    @property
    def is_readable(self) -> bool:
        return bool(self.waiting)

    def take(self, data: bytes) -> None:
        self.waiting.append(data)
        self.sockets.loop.wake()

    def getsockname(self) -> tuple[str, int]:
        return str(self.local.ip), self.local.port

    def recvmsg(self, size: int, more: int) -> tuple[bytes, list[Any], int, None]:
        if not self.waiting:
            raise BlockingIOError
        return self.waiting.popleft(), [], 0, None

    def sendmsg(self, parts: list[bytes], ancillary: Any) -> None:
        if self.sockets.loop.is_dead:
            return
        for data in parts:
            self.sockets.host.send("udp", self.local.port, self.remote, data)

    def close(self) -> None:
        del self.sockets.on_loopback[self.local]


@dataclass
class _Stack:
    """The part of `Underlay` that `Ports` uses."""

    host: Host

    def settle_at(self, sockets: Sockets) -> None:
        self.host.sockets = sockets

    def vacate(self, sockets: Sockets) -> None:
        sockets.streams.clear()
        self.host.sockets = None

    def dial(self, sockets: Sockets, number: int, to: Endpoint) -> None:
        sockets.open(number, to)

    def send_stream(self, sockets: Sockets, number: int, data: bytes) -> None:
        if number in sockets.streams:
            sockets.streams[number].send(partial(StreamData, data=data))

    def close_stream(self, sockets: Sockets, number: int, reason: str = "") -> None:
        if number in sockets.streams:
            sockets.streams.pop(number).send(partial(StreamEnded, reason=reason))


class _UdpSocket(UdpSocket):
    """A socket that reports where each datagram arrived, and sends from the address that its caller chooses."""

    _ports: Sockets

    def recvmsg(self, size: int, more: int) -> tuple[bytes, list[tuple[int, int, bytes]], int, tuple[str, int]]:
        if not self.buffer:
            raise BlockingIOError
        arrival: Any = self.buffer.take()
        data, (packet, interface) = arrival
        to = packet.to.ip
        if to.version == 4:
            info = socket.IPPROTO_IP, IP_PKTINFO, struct.pack("=i4s4s", interface, bytes(4), to.packed)
        else:
            info = socket.IPPROTO_IPV6, socket.IPV6_PKTINFO, to.packed + struct.pack("=I", interface)
        return data, [info], 0, (str(packet.source.ip), packet.source.port)

    def sendmsg(self, parts: list[bytes], choice: list[Any], flags: int, to: tuple[str, int]) -> None:
        choice = [option for option in choice if option[0] != socket.SOL_UDP]
        sources = [address(info[4:8] if level == socket.IPPROTO_IP else info[:16]) for level, _, info in choice]
        destination = Endpoint(address(to[0]), to[1])
        if self._ports.loop.is_dead:
            return
        for data in parts:
            if not self._ports.host.send("udp", PORT, destination, data, *sources):
                raise OSError(errno.ENETUNREACH, "Network is unreachable")
