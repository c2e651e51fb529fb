"""The node's sockets, streams and timer. After each input, the transport handles the node's actions and events.

One UDP socket sends and receives, because old peers answer to the source address of a packet. Before the timer runs,
all waiting datagrams are read. Otherwise a busy process would suspect peers whose acks it has not read yet.
"""

from __future__ import annotations

import asyncio
import os
import socket
import struct
import sys
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Any, Final, TypeVar

from privhelper.addressing import Address
from privhelper.protocol import Peer
from wesher.agent.relay import PacketRelay
from wesher.host.addresses import IP_PKTINFO
from wesher.host.clock import monotonic, seconds_since_2020
from wesher.swim.event import Event, MemberJoined, PushPullFinished, ViewQueryFinished
from wesher.swim.io import (
    ALL_ON_LINK,
    Action,
    CloseStream,
    Connect,
    Endpoint,
    SendDatagram,
    SendStream,
    StreamAccepted,
    StreamConnected,
    StreamData,
    StreamEnded,
    StreamInput,
    make_endpoint,
)
from wesher.swim.node import Node
from wesher.swim.view_query import HANDSHAKE_REQUEST, ReportRequest
from wesher.wire.limits import MAX_DATAGRAM_BYTES

_MAX_DATAGRAMS_PER_DRAIN: Final = 256
"""The number of datagrams that are read at once. Then the event loop continues."""

_MAX_DRAINS_BEFORE_TIMER: Final = 16
"""The number of such reads before the timer runs. They read more datagrams than the kernel stores by default."""

_LINGER_TIMEOUT_S: Final = 10.0  # seconds in which a closed stream can send its buffered bytes

_MAX_UNSENT_BYTES: Final = 64 * 1024 * 1024
"""If all closed streams together have more unsent bytes, the oldest one is aborted. An attacker may never read them."""

_PKTINFO_SIZE: Final = socket.CMSG_SPACE(20)  # for the address at which a datagram arrived (launcher/sockets.py)

_Result = TypeVar("_Result", PushPullFinished, ViewQueryFinished)


class GossipTransport:
    """Runs `node` on gossip's UDP and TCP sockets. `on_event` is called for each event of the node."""

    def __init__(self, node: Node, udp: socket.socket, tcp: socket.socket, on_event: Callable[[Event], None]) -> None:
        self._node = node
        self._udp = udp
        self._tcp = tcp
        self._on_event = on_event
        self._loop = asyncio.get_running_loop()
        self._server: asyncio.Server | None = None
        self._streams: dict[int, asyncio.Transport] = {}
        self._closing: list[asyncio.Transport] = []
        self._last_accepted = -1
        self._timer: asyncio.TimerHandle | None = None
        self._dials: dict[int, asyncio.Task[None]] = {}
        self._is_running = False
        self._exchanges: dict[tuple[type[Event], Endpoint, ReportRequest | None], asyncio.Future[Any]] = {}
        self.failed_dials: Counter[Endpoint] = Counter()
        """For each endpoint, the number of connections in a row that failed, in exchanges of any kind."""
        self._timer_ran = asyncio.Event()
        self.relay: PacketRelay | None = None
        self._relay_interface = 0
        self._peer_addrs: Collection[Address] = ()
        self._overlay_addr: Address | None = None
        self._arrivals: dict[Address, Address] = {}
        """The address of this host at which each sender's datagrams have just arrived. Answers must come from there.
        Otherwise a firewall in between, or the sender, drops them."""
        self.ignored_ip: Address | None = None  # datagrams that arrive at this address of the host are not read
        self.link_index = 0  # the number of the interface that has this host's own address, if that is an IPv6 address

    def start_relay(self, relay: PacketRelay, interface: int) -> None:
        """Offer `relay` the datagrams from WireGuard's interface, which has this number. On any other interface,
        anybody could send packets with the address of a member."""
        self.relay, self._relay_interface = relay, interface

    def set_tunnels(self, peer_addrs: Collection[Address], own_addr: Address) -> None:
        """Set the overlay addresses of the peers and of this node. Tunnels accept packets only from there, even if
        gossip is bound to another address."""
        self._peer_addrs, self._overlay_addr = peer_addrs, own_addr

    def set_relay_clients(self, active_peers: Iterable[Peer]) -> None:
        """If this node relays, let it serve every peer that it reaches without a relay of its own."""
        if self.relay is not None:
            self.relay.set_clients({peer.overlay_addr: peer.public_key for peer in active_peers if not peer.relay_port})

    async def start(self) -> None:
        """Begin to receive, and to send what the node has prepared."""
        self._loop.add_reader(self._udp, self._on_readable)
        self._server = await self._loop.create_server(self._create_accepted_stream, sock=self._tcp)
        self._is_running = True
        self.process_output()

    def stop(self) -> None:
        """Close everything. The node gets no more input."""
        self._is_running = False
        if self._timer is not None:
            self._timer.cancel()
        self._loop.remove_reader(self._udp)
        self._udp.close()
        if self._server is not None:
            self._server.close()
        else:
            self._tcp.close()
        for task in self._dials.values():
            task.cancel()
        for transport in self._streams.values():
            transport.abort()
        self._streams.clear()

    def unbind(self) -> None:
        """Send datagrams from any address of this host, because the bound one is gone. Receive none."""
        self._loop.remove_reader(self._udp)
        family = self._udp.family
        self._udp.close()
        self._udp = socket.socket(family, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK | socket.SOCK_CLOEXEC)

    def process_output(self) -> None:
        """Perform the node's actions, report its events, and set its timer. This must follow every input to the node.
        Before `start`, it does nothing."""
        if not self._is_running:
            return
        try:
            self._process_actions_and_events()
        finally:  # also after an error, because a node without a timer does nothing, but looks healthy
            if self._timer is not None:
                self._timer.cancel()
            self._timer = self._loop.call_later(max(0.0, self._node.get_timer() - monotonic()), self._on_timer)

    def _process_actions_and_events(self) -> None:
        actions, events = self._node.drain_actions(), self._node.drain_events()
        while actions or events:
            for action in actions:
                self._perform(action)
            for event in events:
                self._finish_exchange(event)
                self._on_event(event)
            actions, events = self._node.drain_actions(), self._node.drain_events()
        self._arrivals.clear()

    async def wait_for_timer(self) -> None:
        """Return when the node's timer runs the next time. It runs at least once for each probe."""
        await self._timer_ran.wait()

    # --- exchanges

    async def push_pull(self, to: Endpoint, key: bytes | None = None) -> PushPullFinished:
        """Do a push/pull with the node at `to`, and return its result. `key` encrypts it, else the primary key."""
        return await self._exchange(PushPullFinished, to, None, lambda now: self._node.join([to], now, key))

    async def query_view(
        self, to: Endpoint, request: ReportRequest | None = HANDSHAKE_REQUEST, key: bytes | None = None
    ) -> ViewQueryFinished:
        """Ask the node at `to` for its members, and for the report that `request` names. Return the result. That node
        does not learn of this one. `key` encrypts the request, else the primary key."""
        return await self._exchange(
            ViewQueryFinished, to, request, lambda now: self._node.start_view_query(to, now, request, key)
        )

    async def _exchange(
        self, kind: type[_Result], to: Endpoint, request: ReportRequest | None, start: Callable[[float], None]
    ) -> _Result:
        """Return the result of the exchange that `start` begins with `to`. Equal exchanges at the same time are one."""
        result = self._exchanges.get((kind, to, request))
        if result is None:
            result = self._exchanges[kind, to, request] = self._loop.create_future()
            start(monotonic())
            self.process_output()
        finished: _Result = await asyncio.shield(result)  # another caller may wait for it, too
        return finished

    def _finish_exchange(self, event: Event) -> None:
        """Note the result of an exchange for its callers, and count failed connections."""
        match event:
            case MemberJoined(member):
                self.failed_dials.pop(member.endpoint, None)
            case PushPullFinished() | ViewQueryFinished():
                if not event.failure or event.is_unreadable:  # there was a connection
                    self.failed_dials.pop(event.endpoint, None)
                else:
                    if len(self.failed_dials) >= self._node.config.max_members:  # old addresses, most of them unused
                        self.failed_dials.clear()
                    self.failed_dials[event.endpoint] += 1
                is_regular = isinstance(event, PushPullFinished) and not event.join
                request = event.request if isinstance(event, ViewQueryFinished) else None
                result = None if is_regular else self._exchanges.pop((type(event), event.endpoint, request), None)
                if result is not None:
                    result.set_result(event)

    # --- input

    def _on_timer(self) -> None:
        self._timer_ran.set()
        self._timer_ran.clear()
        try:
            self._node.set_wall_clock(seconds_since_2020(), monotonic())
            for _ in range(_MAX_DRAINS_BEFORE_TIMER):  # an ack may be behind many other datagrams
                if not self._drain():
                    break
            self._node.handle_timer(monotonic())
        finally:
            self.process_output()

    def _on_readable(self) -> None:
        try:
            self._drain()
        finally:
            self.process_output()

    def _drain(self) -> bool:
        """Read the waiting datagrams, up to a limit. Return whether there may be more."""
        for _ in range(_MAX_DATAGRAMS_PER_DRAIN):
            try:
                data, ancillary, _, source = self._udp.recvmsg(MAX_DATAGRAM_BYTES, _PKTINFO_SIZE)
            except BlockingIOError:
                return False
            except OSError:
                # An ICMP error for an earlier packet. Probes will notice if a member is gone.
                self._node.counters["receive error"] += 1
                continue
            if not data:
                continue  # a hidden member keeps its router and its firewall open for answers
            endpoint, now = _parse_endpoint(source), monotonic()
            local_ip, interface = _parse_arrival(ancillary)
            is_tunnelled = interface == self._relay_interface
            receivers = self.relay.forward(data, endpoint, now) if self.relay is not None and is_tunnelled else None
            if receivers is None:
                if local_ip is not None and local_ip not in ALL_ON_LINK.values():
                    self._arrivals[endpoint.ip] = local_ip
                if local_ip is None or local_ip != self.ignored_ip:
                    self._node.receive_datagram(data, endpoint, now, local_ip)
            else:
                for receiver in receivers:
                    self.send(receiver, data)
        return True

    def _create_accepted_stream(self) -> asyncio.Protocol:
        self._last_accepted += 2
        return _Stream(self, self._last_accepted, accepted=True)

    def on_stream_input(self, event: StreamInput) -> None:
        """Give the input of a stream to the node."""
        if self._is_running:
            self._node.receive_stream(event, monotonic())
            self.process_output()

    def on_stream_opened(self, stream: int, transport: asyncio.Transport) -> None:
        """Note the transport of a new stream, so that the node can write to the stream."""
        self._streams[stream] = transport

    def on_stream_lost(self, stream: int) -> None:
        """Forget the transport of a closed stream."""
        self._streams.pop(stream, None)

    # --- output

    def _perform(self, action: Action) -> None:
        match action:
            case SendDatagram(to, data):
                self.send(to, data)
            case Connect(stream, to):
                task = self._dials[stream] = self._loop.create_task(self._dial(stream, to))
                task.add_done_callback(lambda _: self._dials.pop(stream, None))
            case SendStream(stream, data):
                if stream in self._streams:
                    self._streams[stream].write(data)
            case CloseStream(stream):
                transport = self._streams.pop(stream, None)
                if transport is not None:
                    transport.close()
                    # Unsent bytes are still sent, but not for ever: a peer that does not read must not fill the memory.
                    self._loop.call_later(_LINGER_TIMEOUT_S, _abort_unsent, transport)
                    self._abort_oldest_unsent(transport)
                elif stream in self._dials:  # else the kernel tries for two minutes, and needs a descriptor
                    self._dials[stream].cancel()

    def _abort_oldest_unsent(self, closing: asyncio.Transport) -> None:
        self._closing = [transport for transport in self._closing if transport.get_write_buffer_size()]
        self._closing.append(closing)
        while sum(transport.get_write_buffer_size() for transport in self._closing) > _MAX_UNSENT_BYTES:
            self._closing.pop(0).abort()

    def send(self, to: Endpoint, data: bytes) -> None:
        """Send a datagram from gossip's port."""
        mapped = self._udp.family == socket.AF_INET6 and to.ip.version == 4
        host = f"::ffff:{to.ip}" if mapped else str(to.ip)
        source = self._arrivals.get(to.ip)
        if self._overlay_addr is not None and to.ip in self._peer_addrs:
            source = self._overlay_addr
        ancillary = [] if source is None else [_make_source(source)]
        if to.ip in ALL_ON_LINK.values():
            ancillary = [_make_source(self._node.identity.own_ip, self.link_index)]
        try:
            self._udp.sendmsg([data], ancillary, 0, (host, to.port))
        except OSError:
            self._node.counters["send error"] += 1  # a missing route has the same effect as a lost packet

    async def _dial(self, stream: int, to: Endpoint) -> None:
        try:
            await self._loop.create_connection(lambda: _Stream(self, stream, accepted=False), str(to.ip), to.port)
        except OSError as error:
            # asyncio's own text would name the address again
            reason = os.strerror(error.errno) if error.errno else str(error)
            self.on_stream_input(StreamEnded(stream, reason))


class _Stream(asyncio.Protocol):
    """One TCP connection, which the node knows by its number."""

    def __init__(self, gossip: GossipTransport, number: int, *, accepted: bool) -> None:
        self._gossip = gossip
        self._number = number
        self._accepted = accepted

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)  # noqa: S101 - true for TCP
        self._gossip.on_stream_opened(self._number, transport)
        if self._accepted:
            peer, here = transport.get_extra_info("peername"), transport.get_extra_info("sockname")
            # An end is None if the peer has already closed the connection.
            ends = (_parse_endpoint(end).ip if end else None for end in (peer, here))
            self._gossip.on_stream_input(StreamAccepted(self._number, *ends))
        else:
            self._gossip.on_stream_input(StreamConnected(self._number))

    def data_received(self, data: bytes) -> None:
        self._gossip.on_stream_input(StreamData(self._number, data))

    def connection_lost(self, exc: Exception | None) -> None:
        self._gossip.on_stream_lost(self._number)
        self._gossip.on_stream_input(StreamEnded(self._number, str(exc) if exc else ""))


def _abort_unsent(transport: asyncio.Transport) -> None:
    """Close a stream that still has unsent bytes. asyncio reports an error if `abort` comes after the end."""
    if transport.get_write_buffer_size():
        transport.abort()


def _make_source(own: Address, interface: int = 0) -> tuple[int, int, bytes]:
    """Return the ancillary data that sends a datagram from an address of this host. For an IPv6 address, the number of
    the `interface` may be necessary; 0: the routes decide."""
    if own.version == 4:
        return socket.IPPROTO_IP, IP_PKTINFO, struct.pack("=i4s4s", 0, own.packed, bytes(4))
    return socket.IPPROTO_IPV6, socket.IPV6_PKTINFO, own.packed + struct.pack("=I", interface)


def _parse_arrival(ancillary: Sequence[tuple[int, int, bytes]]) -> tuple[Address | None, int]:
    """Return the address of this host at which a datagram arrived, and the number of the interface, from its ancillary
    data."""
    for level, kind, data in ancillary:
        if (level, kind) == (socket.IPPROTO_IPV6, socket.IPV6_PKTINFO):
            return make_endpoint(data[:16], 0).ip, int.from_bytes(data[16:20], sys.byteorder)
        if (level, kind) == (socket.IPPROTO_IP, IP_PKTINFO):
            return make_endpoint(data[8:12], 0).ip, int.from_bytes(data[:4], sys.byteorder)
    return None, 0


def _parse_endpoint(source: tuple[Any, ...]) -> Endpoint:
    """Return the endpoint of a source address from the socket. An IPv6 address may end with its interface."""
    family = socket.AF_INET6 if ":" in source[0] else socket.AF_INET
    return make_endpoint(socket.inet_pton(family, source[0].partition("%")[0]), source[1])
