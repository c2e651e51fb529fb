"""Gossip's I/O: the sockets and the timer that drive the SWIM node.

After every input, the transport performs the node's actions and passes on its events. A single UDP socket both sends
and receives, because old peers reply to a packet's source address. All waiting datagrams are read before the timer
runs, or a busy process would suspect members whose acks it simply hasn't read yet."""

from __future__ import annotations

import asyncio
import os
import socket
import struct
import sys
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, NamedTuple, TypeVar

from privhelper.bounds import Address
from wesher.agent.dialler import Dialler
from wesher.agent.mesh.paths.packet_watch import PacketWatch
from wesher.agent.mesh.relay import carrier_format as carrier
from wesher.agent.mesh.traversal import datagrams as traversal
from wesher.agent.mesh.traversal.demand import Demand
from wesher.agent.relay.batches import BATCH_ANCILLARY_BYTES, enable_batches, send_batch, send_first, split_batch
from wesher.agent.relay.forwarding import PacketRelay
from wesher.agent.relay.queues import MIN_DATA_BYTES, Envelope
from wesher.agent.swim.event import Event, MemberJoined, PushPullFinished, TurnedAway, ViewQueryFinished
from wesher.agent.swim.io import (
    ALL_ON_LINK,
    CONNECTION_REFUSED,
    Action,
    CloseStream,
    Connect,
    SendDatagram,
    SendStream,
    StreamAccepted,
    StreamConnected,
    StreamData,
    StreamEnded,
    StreamInput,
)
from wesher.agent.swim.member import Member
from wesher.agent.swim.node import Node
from wesher.common.host.addresses import IP_PKTINFO
from wesher.common.host.clock import monotonic, seconds_since_2020
from wesher.common.wire.endpoint import Endpoint, make_endpoint
from wesher.common.wire.errors import WireError
from wesher.common.wire.extensions import AddressRequest
from wesher.common.wire.limits import MAX_DATAGRAM_BYTES
from wesher.common.wire.view_query import HANDSHAKE_REQUEST, ReportRequest
from wesher.warden.protocol import Peer

_MAX_DATAGRAMS_PER_DRAIN: Final = 256
"""Datagrams read in one go, before the event loop gets to run something else. The last batch may exceed this."""

_MAX_DRAINS_BEFORE_TIMER: Final = 16
"""Together, this many drains read more datagrams than the kernel buffers by default."""

_MAX_RELAYED_PER_TURN: Final = 32
"""Packets relayed before the socket is read again. By default, the kernel buffers fewer than 200 in the meantime."""

_LINGER_TIMEOUT_S: Final = 10.0
"""How long a closed stream may take to send its buffered bytes."""

_MAX_UNSENT_BYTES: Final = 64 * 1024 * 1024
"""The limit for all closed streams together, above which the oldest is aborted. An attacker may simply never read."""

_DATAGRAM_OVERHEAD_BYTES: Final = 96
_STREAM_BYTES: Final = 3000
"""At most what a tunnel adds to a datagram, and what one end of a brief push/pull sends through it."""

_ANCILLARY_BYTES: Final = socket.CMSG_SPACE(20) + BATCH_ANCILLARY_BYTES
"""The first part is for the address at which a datagram arrived (launcher/sockets.py)."""

_Result = TypeVar("_Result", PushPullFinished, ViewQueryFinished)


class _ExchangeKey(NamedTuple):
    """What identifies an exchange, so that its result finds the callers that wait for it."""

    result_type: type[Event]
    endpoint: Endpoint
    request: ReportRequest | None = None  # the report that a view query asks for
    member_name: str = ""  # set if a view query is for a particular member


@dataclass(slots=True)
class _Exchange:
    """A push/pull or view query that callers wait for. Its `result` is the first success of any attempt, or else the
    last failure."""

    result: asyncio.Future[Any]
    running_attempts: int = 0
    is_abandoned: bool = False  # a caller has been cancelled since the latest attempt began


class GossipTransport:
    """Runs `node` on the gossip sockets, and calls `on_event` for each of its events."""

    def __init__(self, node: Node, udp: socket.socket, tcp: socket.socket, on_event: Callable[[Event], None]) -> None:
        self._node = node
        self._on_event = on_event
        self._loop = asyncio.get_running_loop()
        self._is_running = False
        self._timer: asyncio.TimerHandle | None = None
        self._timer_ran = asyncio.Event()

        # Datagrams
        self._udp = udp
        self._has_input = False  # whether `_on_datagram` has run since the last `process_output`
        self._arrivals: dict[Address, Address] = {}
        """The local address at which each sender's datagrams have just arrived. Replies must come from that address,
        or the sender or a firewall along the path will drop them."""
        self.ignored_ip: Address | None = None  # datagrams that arrive at this local address are dropped
        self.link_index = 0  # the index of the interface with this host's own address, if that is IPv6

        # Streams
        self._tcp = tcp
        self.dialler = Dialler(node.identity.port)
        self._server: asyncio.Server | None = None
        self._streams: dict[int, asyncio.Transport] = {}
        self.stream_addrs: dict[int, Address] = {}  # the other end of each open stream
        self._closing: list[asyncio.Transport] = []  # closed streams that may still have bytes to send
        self._last_accepted = -1  # accepted streams get the odd numbers
        self._dials: dict[int, asyncio.Task[None]] = {}
        self._exchanges: dict[_ExchangeKey, _Exchange] = {}
        self.failed_dials: Counter[Endpoint] = Counter()
        """The number of consecutive failed connections to each endpoint, for exchanges of any kind."""

        # Relaying
        self.relay: PacketRelay | None = None
        self.relay_udp = udp
        """The socket at which the relay's data packets arrive (launcher/sockets.py), to be set before `start`."""
        self._is_relaying_due = False  # the event loop will call `_relay_packets`
        self._has_batches = False  # whether the kernel passes several datagrams per system call (relay/batches.py)
        self.on_carrier: Callable[[asyncio.Transport, Address, bytes], None] | None = None
        """Takes over a connection that turns out to be a carrier, with its source and the bytes so far."""

        # Tunnels and NAT traversal
        self._peer_addrs: Collection[Address] = ()
        self._overlay_addr: Address | None = None
        self.tunnel_index: int | None = None
        """The index of the WireGuard interface. Only what arrives there is relayed or counts for NAT traversal, because
        on any other interface, anyone could forge a member's source address."""
        self.on_traversal_message: Callable[[traversal.TraversalMessage, Endpoint], None] = lambda *_: None
        self.on_keepalive: Callable[[Endpoint], None] = lambda _: None
        self.demands: Mapping[Address, Demand] = {}  # these are told what the agent itself sends to each address
        self.packet_watches: Mapping[Address, PacketWatch] = {}  # and these also of the upkeep that it receives
        self.tunnelled_bytes: Counter[Address] = Counter()  # roughly what the agent itself has sent to each peer

    def set_tunnels(self, peer_addrs: Collection[Address], own_addr: Address) -> None:
        """Set the overlay addresses of the peers and of this node. Datagrams to a peer are then sent from `own_addr`,
        even if gossip is bound to another address, because tunnels accept no other source."""
        if self.relay is not None and own_addr != self._overlay_addr:
            self.relay.queues.forget(lambda _: True)
        self._peer_addrs = peer_addrs
        self._overlay_addr = own_addr

    def set_relay_clients(self, peers: Iterable[Peer], instead_of: Iterable[Address] | None = None) -> None:
        """If this node is a relay, have it serve those of `peers` that aren't themselves set to use a relay. They
        replace other clients as in `PacketRelay.set_clients`."""
        if self.relay is not None:
            keys = {peer.overlay_addr: peer.public_key for peer in peers if not peer.relay_port}
            self.relay.set_clients(keys, instead_of)

    async def start(self) -> None:
        """Start receiving, and send whatever the node has queued."""
        for udp in self._list_udp_sockets():
            # Both need it, because the kernel decides whether to merge datagrams before it steers them to a socket.
            self._has_batches = self.relay is not None and enable_batches(udp)
            self._loop.add_reader(udp, self._on_readable, udp)
        self._server = await self._loop.create_server(self._create_accepted_stream, sock=self._tcp)
        self.start_dialling()

    def start_dialling(self) -> None:
        """Carry out the node's own requests. Until `start`, whatever other nodes send goes unread."""
        self._is_running = True
        self.process_output()

    def stop(self) -> None:
        """Close all sockets and streams. The node gets no further input."""
        self._is_running = False
        if self._timer is not None:
            self._timer.cancel()

        self._close_udp()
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
        """Replace the UDP socket with an unbound one that only sends, because the bound address is gone."""
        family = self._udp.family
        self._close_udp()
        self._udp = socket.socket(family, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK | socket.SOCK_CLOEXEC)
        self.relay_udp = self._udp

    def _list_udp_sockets(self) -> list[socket.socket]:
        if self.relay_udp is self._udp:
            return [self._udp]
        return [self._udp, self.relay_udp]

    def _close_udp(self) -> None:
        if self.relay is not None:
            self.relay.queues.forget(lambda _: True)
        for udp in self._list_udp_sockets():
            self._loop.remove_reader(udp)
            self._loop.remove_writer(udp)
            udp.close()

    def process_output(self) -> None:
        """Perform the node's actions, pass on its events and reset its timer. Call this after every input to the node.
        It does nothing before `start_dialling` or after `stop`."""
        if not self._is_running:
            return

        self._has_input = False
        try:
            self._process_actions_and_events()
        finally:  # even after an error, because a node without a timer does nothing and yet looks healthy
            if self._timer is not None:
                self._timer.cancel()
            self._timer = self._loop.call_later(max(0.0, self._node.get_timer() - monotonic()), self._on_timer)

    def _process_actions_and_events(self) -> None:
        """Perform the node's actions and pass on its events until it has no more, since handling them may add some."""
        while True:
            actions = self._node.drain_actions()
            events = self._node.drain_events()
            if not actions and not events:
                break
            for action in actions:
                self._perform(action)
            for event in events:
                self._record_exchange_result(event)
                self._on_event(event)
        self._arrivals.clear()

    async def wait_for_timer(self) -> None:
        """Wait until the node's timer next fires, which it does at least once per probe."""
        await self._timer_ran.wait()

    # --- exchanges

    async def push_pull(self, to: Endpoint, key: bytes | None = None) -> PushPullFinished:
        """Run a push/pull with the node at `to`, encrypted with `key` or else the primary key."""
        return await self._exchange(PushPullFinished, to, None, lambda now: self._node.join([to], now, key))

    async def query_view(self, to: Endpoint, request: ReportRequest | None = HANDSHAKE_REQUEST) -> ViewQueryFinished:
        """Ask the node at `to` for its members and for the report named by `request`, without joining it. Any node
        may be there, so use `query_member` if the answer is to count as a particular member's."""
        return await self._exchange(
            ViewQueryFinished, to, request, lambda now: self._node.start_view_query(to, now, request)
        )

    async def query_member(self, member: Member, request: ReportRequest = HANDSHAKE_REQUEST) -> ViewQueryFinished:
        """Like `query_view`, but if `member` has a certificate, the query fails unless the answer is its own."""

        def start(now: float) -> None:
            self._node.start_member_query(member, now, request)

        return await self._exchange(ViewQueryFinished, member.endpoint, request, start, member.name)

    async def _exchange(
        self,
        kind: type[_Result],
        to: Endpoint,
        request: ReportRequest | None,
        start: Callable[[float], None],
        member_name: str = "",
    ) -> _Result:
        """Return the result of an exchange with `to`. `start` begins one attempt at it, given the current time.

        If an identical exchange is running, just wait for that one. The exception is an exchange that an earlier caller
        has given up waiting for (`is_abandoned`). Its connection is probably stuck, and the kernel may not repeat the
        SYN for many seconds. So start another attempt alongside it."""
        key = _ExchangeKey(kind, to, request, member_name)
        exchange = self._exchanges.setdefault(key, _Exchange(self._loop.create_future()))
        if exchange.running_attempts == 0 or exchange.is_abandoned:
            exchange.running_attempts += 1
            exchange.is_abandoned = False
            start(monotonic())
            self.process_output()

        try:
            finished: _Result = await asyncio.shield(exchange.result)  # another caller may be waiting for it too
        except asyncio.CancelledError:
            exchange.is_abandoned = True
            raise
        return finished

    def _record_exchange_result(self, event: Event) -> None:
        """If `event` ends an exchange, hand it to whoever is waiting. Update `failed_dials`, which a join resets."""
        match event:
            case MemberJoined(member):
                self.failed_dials.pop(member.endpoint, None)
            case PushPullFinished() | ViewQueryFinished():
                self._update_failed_dials(event)
                self._finish_attempt(event)

    def _update_failed_dials(self, result: PushPullFinished | ViewQueryFinished) -> None:
        """Count a connection that has failed, or reset the endpoint's count if the exchange got through to it."""
        has_connected = not result.failure or result.is_unreadable or isinstance(result.failure, TurnedAway)
        if has_connected:
            self.failed_dials.pop(result.endpoint, None)
            return

        is_address_request = isinstance(result, ViewQueryFinished) and isinstance(result.request, AddressRequest)
        if is_address_request and self._has_detour(result.endpoint):
            return
        if len(self.failed_dials) >= self._node.config.max_members:  # mostly stale addresses by now
            self.failed_dials.clear()
        self.failed_dials[result.endpoint] += 1

    def _finish_attempt(self, result: PushPullFinished | ViewQueryFinished) -> None:
        """Hand `result` to the callers of `_exchange`, unless it is a failure and another attempt is under way."""
        if isinstance(result, ViewQueryFinished):
            key = _ExchangeKey(ViewQueryFinished, result.endpoint, result.request, result.member_name)
        elif result.join:
            key = _ExchangeKey(PushPullFinished, result.endpoint)
        else:
            return  # nobody waits for the push/pulls that the node starts by itself

        exchange = self._exchanges.get(key)
        if exchange is None:
            return
        exchange.running_attempts -= 1
        if exchange.running_attempts == 0 or not result.failure:
            del self._exchanges[key]
            exchange.result.set_result(result)

    def _has_detour(self, endpoint: Endpoint) -> bool:
        """Return whether gossip reaches the member that advertises `endpoint` at another address. An address request
        ignores that, so its failure proves nothing: neighbours often can't reach each other's public address."""
        advertisers = (member for member in self._node.get_live_others() if member.endpoint == endpoint)
        return any(self._node.locate(member) != endpoint for member in advertisers)

    # --- input

    def _on_timer(self) -> None:
        """Update the node's wall clock, read waiting datagrams, and then run the node's timer."""
        self._timer_ran.set()  # wakes the tasks in `wait_for_timer`
        self._timer_ran.clear()
        try:
            self._node.set_wall_clock(seconds_since_2020(), monotonic())
            for _ in range(_MAX_DRAINS_BEFORE_TIMER):  # an ack may be queued behind many other datagrams
                if self._server is None:  # nothing is read before `start`
                    break
                has_more = self._drain_datagrams(self._udp)
                if not has_more:
                    break
            self._node.handle_timer(monotonic())
        finally:
            self.process_output()

    def _on_readable(self, udp: socket.socket) -> None:
        try:
            self._drain_datagrams(udp)
        finally:
            if self._has_input:
                self.process_output()

    def _drain_datagrams(self, udp: socket.socket) -> bool:
        """Pass waiting datagrams to the relay or the node, up to a limit. Return whether there may be more."""
        has_more = self._read_datagrams(udp)
        if not self._is_relaying_due:
            self._relay_packets()
        return has_more

    def _read_datagrams(self, udp: socket.socket) -> bool:
        """Read and handle datagrams until none is waiting or the budget is spent. Return whether there may be more.

        A flow is the datagrams that have the same origin and the same first bytes. If the relay has cached a flow
        (relay/queues.py), its datagrams go straight to their queue. This loop runs for every relayed packet, so it
        stays tight.
        """
        relay = self.relay
        budget = _MAX_DATAGRAMS_PER_DRAIN
        while budget > 0:
            try:
                batch, ancillary, _, source = udp.recvmsg(MAX_DATAGRAM_BYTES, _ANCILLARY_BYTES)
            except BlockingIOError:
                return False
            except OSError:
                # An ICMP error for an earlier packet. Probes will notice if a member is gone.
                self._node.counters["receive error"] += 1
                budget -= 1
                continue

            datagrams = split_batch(batch, ancillary)
            origin = (source, *ancillary)
            for data in datagrams:
                budget -= 1
                if not data:
                    self._on_empty_datagram(source, ancillary)
                    continue
                flow = (origin, data[:8])  # in a WireGuard data packet, these bytes are the type and the receiver
                if relay is not None and relay.queues.add_if_known(flow, data):
                    continue
                is_genuine = self._on_datagram(udp, data, flow)
                if not is_genuine:
                    # Drop the rest of the batch. A hundred tiny datagrams in a batch take hardly more of the socket's
                    # buffer than one, so if we tried them all, a stranger could put seconds of work ahead of an ack.
                    break
        return True

    def _on_empty_datagram(self, source: tuple[Any, ...], ancillary: Sequence[tuple[int, int, bytes]]) -> None:
        """Pass on a keepalive or a heartbeat (probing/dozing.py). Only the tunnel shows who has sent it, and only the
        gossip port that it was the peer's agent, and not any user on its host."""
        _, interface = _parse_arrival(ancillary)
        if interface != self.tunnel_index:
            return
        endpoint = _parse_endpoint(source)
        if endpoint.port == self._node.identity.port:
            self._has_input = True
            self._count_upkeep(b"", endpoint)
            self.on_keepalive(endpoint)

    def _count_upkeep(self, data: bytes, source: Endpoint) -> None:
        if source.ip in self.packet_watches:
            self.packet_watches[source.ip].on_upkeep_received(len(data), source.ip.version)

    def _on_datagram(self, udp: socket.socket, data: bytes, flow: tuple[Any, bytes]) -> bool:
        """Pass a datagram whose flow isn't cached to NAT traversal, the relay or the node.

        Return whether it is genuine and has come to the right place. False means junk that no node would send, or
        gossip that has arrived at the relay's socket or at `ignored_ip`.

        `flow` is `((source address, *ancillary data), first bytes)`.
        """
        self._has_input = True
        origin, _ = flow
        source, *ancillary = origin
        endpoint = _parse_endpoint(source)
        now = monotonic()
        local_ip, interface = _parse_arrival(ancillary)

        is_from_tunnel = interface == self.tunnel_index
        if is_from_tunnel:
            if data.startswith(traversal.MAGIC):
                return self._on_traversal_datagram(data, endpoint)
            if self.relay is not None:
                receivers = self.relay.route(data, endpoint, now)
                if receivers is not None:  # the datagram is meant for the relay
                    for receiver in receivers:
                        self.relay.queues.add(flow, data, endpoint.ip, receiver.ip, self._make_envelope(receiver))
                    return len(data) >= MIN_DATA_BYTES  # anything shorter is junk, since WireGuard never sends it

        # Any other datagram is gossip. Note the local address at which it has arrived, because replies must come from
        # that address. A broadcast address is of no use for that.
        if local_ip is not None and local_ip not in ALL_ON_LINK.values():
            self._arrivals[endpoint.ip] = local_ip

        is_on_relay_socket = udp is not self._udp
        if is_on_relay_socket:
            return False  # both sockets get each broadcast, and the node must see it only once
        if local_ip is not None and local_ip == self.ignored_ip:
            return False
        return self._node.receive_datagram(data, endpoint, now, local_ip)

    def _relay_packets(self) -> None:
        """Send some of the relay's packets, and leave the rest for the event loop's next round.

        If the link is slower than the agent, the send buffer fills up. The remaining packets then wait in their queues
        until the socket is writable, so that the pairs of clients still take turns."""
        self._is_relaying_due = False
        if self.relay is None:
            return

        send_some = partial(send_batch if self._has_batches else send_first, self.relay_udp)
        try:
            self.relay.queues.send(send_some, _MAX_RELAYED_PER_TURN, self._count_send_error)
        except BlockingIOError:
            self._loop.add_writer(self.relay_udp, self._on_writable)
            self._is_relaying_due = True
            return

        if not self.relay.queues.is_empty:
            self._loop.call_soon(self._relay_packets)
            self._is_relaying_due = True

    def _on_writable(self) -> None:
        self._loop.remove_writer(self.relay_udp)
        self._relay_packets()

    def _on_traversal_datagram(self, data: bytes, source: Endpoint) -> bool:
        """Decode a message of NAT traversal and pass it on. Return False if it is malformed."""
        try:
            message = traversal.decode_traversal(data)
        except WireError as error:
            self._node.counters[error.code] += 1
            return False
        if isinstance(message, traversal.Probe):
            self._count_upkeep(data, source)
        self.on_traversal_message(message, source)
        return True

    def _create_accepted_stream(self) -> asyncio.Protocol:
        self._last_accepted += 2
        return _Stream(self, self._last_accepted, accepted=True)

    def on_stream_input(self, event: StreamInput) -> None:
        if isinstance(event, StreamAccepted) and event.source is not None:
            self._on_stream_begun(event.stream, event.source)
        if self._is_running:
            self._node.receive_stream(event, monotonic())
            self.process_output()

    def on_first_data(self, stream: int, data: bytes) -> None:
        """Hand an accepted stream to `on_carrier` if its first bytes show that it carries WireGuard packets
        (relay/carriers.py). Otherwise pass `data` to the node."""
        is_open = stream in self._streams and stream in self.stream_addrs
        if is_open and self.on_carrier is not None and data.startswith(carrier.MAGIC):
            self.on_carrier(self._streams.pop(stream), self.stream_addrs.pop(stream), data)
            self.on_stream_input(StreamEnded(stream, ""))
        else:
            self.on_stream_input(StreamData(stream, data))

    def on_stream_opened(self, stream: int, transport: asyncio.Transport) -> None:
        self._streams[stream] = transport

    def on_stream_lost(self, stream: int) -> None:
        self._streams.pop(stream, None)
        self._on_stream_over(stream)

    def _on_stream_begun(self, stream: int, address: Address) -> None:
        self.stream_addrs[stream] = address
        if address in self._peer_addrs:
            self.tunnelled_bytes[address] += _STREAM_BYTES

    def _on_stream_over(self, stream: int) -> None:
        address = self.stream_addrs.pop(stream, None)
        if address is not None and address in self.demands:
            self.demands[address].on_own_stream(monotonic())

    # --- output

    def _perform(self, action: Action) -> None:
        match action:
            case SendDatagram(to, data):
                self.send(to, data)
            case Connect(stream, to):
                self._on_stream_begun(stream, to.ip)
                task = self._loop.create_task(self._dial(stream, to))
                self._dials[stream] = task
                task.add_done_callback(lambda _: self._dials.pop(stream, None))
            case SendStream(stream, data):
                if stream in self._streams:
                    self._streams[stream].write(data)
            case CloseStream(stream):
                self._close_stream(stream)

    def _close_stream(self, stream: int) -> None:
        """Close a stream, or stop dialling it if it isn't open yet."""
        self._on_stream_over(stream)
        transport = self._streams.pop(stream, None)
        if transport is not None:
            transport.close()
            # Buffered bytes are still sent, but not forever: a peer that doesn't read must not exhaust memory.
            self._loop.call_later(_LINGER_TIMEOUT_S, _abort_unsent, transport)
            self._add_lingering_stream(transport)
        elif stream in self._dials:  # or it would hold a file descriptor for two minutes
            self._dials[stream].cancel()

    def _add_lingering_stream(self, closing: asyncio.Transport) -> None:
        """Track `closing`, and abort the oldest lingering streams until their buffers fit into _MAX_UNSENT_BYTES."""
        self._closing = [transport for transport in self._closing if transport.get_write_buffer_size()]
        self._closing.append(closing)
        while sum(transport.get_write_buffer_size() for transport in self._closing) > _MAX_UNSENT_BYTES:
            self._closing.pop(0).abort()

    def send(self, to: Endpoint, data: bytes) -> None:
        """Send a datagram from the gossip port. Errors are only counted."""
        if self.demands and to.ip in self.demands:
            self.demands[to.ip].on_own_datagram(len(data), to.ip.version)
        if self.packet_watches and to.ip in self.packet_watches:
            self.packet_watches[to.ip].on_upkeep_sent(len(data), to.ip.version)
        if to.ip in self._peer_addrs:
            self.tunnelled_bytes[to.ip] += len(data) + _DATAGRAM_OVERHEAD_BYTES
        try:
            self._udp.sendmsg([data], *self._make_envelope(to))
        except OSError:
            self._count_send_error()

    def _count_send_error(self) -> None:
        self._node.counters["send error"] += 1  # a missing route has the same effect as a lost packet

    def _make_envelope(self, to: Endpoint) -> Envelope:
        """Return the arguments of `sendmsg` that follow the data, for a datagram to `to`: the ancillary data that sets
        its source address, the flags, and the destination."""
        is_mapped = self._udp.family == socket.AF_INET6 and to.ip.version == 4
        host = f"::ffff:{to.ip}" if is_mapped else str(to.ip)

        if to.ip in ALL_ON_LINK.values():
            ancillary = [_make_source_pktinfo(self._node.identity.own_ip, self.link_index)]
        elif self._overlay_addr is not None and to.ip in self._peer_addrs:
            ancillary = [_make_source_pktinfo(self._overlay_addr)]
        else:
            arrived_at = self._arrivals.get(to.ip)
            ancillary = [] if arrived_at is None else [_make_source_pktinfo(arrived_at)]
        return ancillary, 0, (host, to.port)

    async def _dial(self, stream: int, to: Endpoint) -> None:
        """Connect `stream` to `to`. If that fails, tell the node that the stream has ended, and why."""
        try:
            await self.dialler.connect(lambda: _Stream(self, stream, accepted=False), to)
        except ConnectionRefusedError:
            self.on_stream_input(StreamEnded(stream, CONNECTION_REFUSED))
        except OSError as error:
            # asyncio's own text would repeat the address
            reason = os.strerror(error.errno) if error.errno else str(error)
            self.on_stream_input(StreamEnded(stream, reason))


@dataclass(eq=False)
class _Stream(asyncio.Protocol):
    """One TCP connection, which the node knows by its number."""

    gossip: GossipTransport
    number: int
    accepted: bool
    has_data: bool = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)  # noqa: S101 - true for TCP
        self.gossip.on_stream_opened(self.number, transport)
        if self.accepted:
            source = _read_stream_address(transport, "peername")
            local_ip = _read_stream_address(transport, "sockname")
            self.gossip.on_stream_input(StreamAccepted(self.number, source, local_ip))
        else:
            self.gossip.on_stream_input(StreamConnected(self.number))

    def data_received(self, data: bytes) -> None:
        is_first = not self.has_data
        self.has_data = True
        if is_first and self.accepted:
            self.gossip.on_first_data(self.number, data)
        else:
            self.gossip.on_stream_input(StreamData(self.number, data))

    def connection_lost(self, exc: Exception | None) -> None:
        self.gossip.on_stream_lost(self.number)
        self.gossip.on_stream_input(StreamEnded(self.number, str(exc) if exc else ""))


def _read_stream_address(transport: asyncio.Transport, end: str) -> Address | None:
    """Return the address of one `end` of a connection, or None if the peer has already closed it."""
    socket_address = transport.get_extra_info(end)
    return _parse_endpoint(socket_address).ip if socket_address else None


def _abort_unsent(transport: asyncio.Transport) -> None:
    """Abort a stream if it still has unsent bytes. asyncio reports an error for aborting one that has finished."""
    if transport.get_write_buffer_size():
        transport.abort()


def _make_source_pktinfo(source: Address, interface: int = 0) -> tuple[int, int, bytes]:
    """Return the ancillary data that sends a datagram from `source`. An IPv6 address may need the index of its
    `interface`; 0 leaves that to the routing table."""
    if source.version == 4:
        return socket.IPPROTO_IP, IP_PKTINFO, struct.pack("=i4s4s", 0, source.packed, bytes(4))
    return socket.IPPROTO_IPV6, socket.IPV6_PKTINFO, source.packed + struct.pack("=I", interface)


def _parse_arrival(ancillary: Sequence[tuple[int, int, bytes]]) -> tuple[Address | None, int]:
    """Return the local address and the interface index at which a datagram arrived."""
    for level, kind, data in ancillary:
        if (level, kind) == (socket.IPPROTO_IPV6, socket.IPV6_PKTINFO):
            # struct in6_pktinfo has the address, then the index.
            return make_endpoint(data[:16], 0).ip, int.from_bytes(data[16:20], sys.byteorder)
        if (level, kind) == (socket.IPPROTO_IP, IP_PKTINFO):
            # struct in_pktinfo has the index, the address for routing, then the address in the header.
            return make_endpoint(data[8:12], 0).ip, int.from_bytes(data[:4], sys.byteorder)
    return None, 0


def _parse_endpoint(source: tuple[Any, ...]) -> Endpoint:
    """Convert a socket address to an endpoint, dropping any IPv6 zone."""
    host = source[0].partition("%")[0]
    family = socket.AF_INET6 if ":" in source[0] else socket.AF_INET
    return make_endpoint(socket.inet_pton(family, host), source[1])
