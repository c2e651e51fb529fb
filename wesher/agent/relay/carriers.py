"""Carriers: TCP connections that take WireGuard's packets between a hidden node and a relay, where UDP can't.

    WireGuard  <- UDP on loopback ->  agent  <- TCP to the relay's gossip port ->  agent  <- loopback ->  WireGuard

To WireGuard, a carrier is the endpoint 127.0.0.1 with the port of its own UDP socket. The hidden node is given that
endpoint when paths/selection.py runs out of others, and the relay learns it from the first authentic packet, as it
would any other. Gossip and relayed packets then travel through the tunnel as usual.

mesh/relay/carrier_format.py has the format, and mesh/relay/carrier_admission.py decides which carriers a relay keeps.
"""

from __future__ import annotations

import asyncio
import errno
import secrets
import socket
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from math import inf
from typing import Final

from privhelper.bounds import LOOPBACK, Address, is_foreign_unicast
from wesher.agent.local_node import LocalNode
from wesher.agent.mesh.relay.carrier_admission import GRACE_S, MAX_NONCES, HandshakeLimit, Standing, find_surplus
from wesher.agent.mesh.relay.carrier_format import (
    MAX_PACKET_BYTES,
    NONCE_BYTES,
    PREAMBLE_BYTES,
    PacketReader,
    encode_packets,
    encode_preamble,
    read_preamble,
)
from wesher.agent.relay.batches import BATCH_ANCILLARY_BYTES, enable_batches, send_batch, send_first, split_batch
from wesher.common.host.addresses import TCP_NOTSENT_LOWAT, connect_on_loopback, find_source_address
from wesher.common.host.clock import monotonic
from wesher.common.host.peer_status import PeerStatus
from wesher.common.wire.errors import WireError
from wesher.common.wire.keyring import Keyring
from wesher.warden.protocol import Peer

_MAX_UNSENT_BYTES: Final = 32 * 1024
"""The bytes that may wait to be sent on a connection, in the agent and again in the kernel. Beyond that, packets are
dropped as a router would drop them, because a queue only adds delay."""

_TURN_PACKETS: Final = 64  # in each direction, before the event loop gets to run something else

_MAX_WAITING_PACKETS: Final = 4  # that a carrier keeps while it is connecting

_CREDIT_PACKETS: Final = {Standing.SILENT: 2 * _MAX_WAITING_PACKETS, Standing.ANSWERED: 128, Standing.CONFIRMED: inf}
"""A carrier's credit: how many packets a relay reads from it in each standing. Reading then pauses until the carrier is
promoted to the next one."""

_DIAL_TIMEOUT_S: Final = 4.0  # the kernel repeats a SYN after 1 and 3 s
_REDIAL_INTERVAL_S: Final = 0.5

_COOKIE_TYPE: Final = 3  # the only packet that WireGuard sends to somebody whom it hasn't authenticated

Connect = Callable[[Callable[[], asyncio.Protocol], Address], Awaitable[None]]
"""Connects a protocol to the gossip port at an address. Raises OSError."""


class _Carrier(asyncio.Protocol):
    """One end of a carrier, which passes packets between the local WireGuard and the connection to `remote`. The
    constructor raises OSError if it can't open a UDP socket on loopback."""

    def __init__(self, wireguard_port: int, remote: Address) -> None:
        self.remote = remote
        self._loop = asyncio.get_running_loop()
        self._stream: asyncio.Transport | None = None
        self._reader = PacketReader()
        self._credit = inf  # how many more packets may be read from the connection

        self._udp = connect_on_loopback(wireguard_port)
        self._send_some = send_batch if enable_batches(self._udp) else send_first
        self.port: int = self._udp.getsockname()[1]
        self._loop.add_reader(self._udp, self._on_wireguard_readable)

    def close(self) -> None:
        self._loop.remove_reader(self._udp)
        self._udp.close()
        self._hang_up()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)  # noqa: S101 - true for TCP
        self._stream = transport
        with suppress(OSError):  # the other end may have reset it already
            tcp = transport.get_extra_info("socket")
            tcp.setsockopt(socket.IPPROTO_TCP, TCP_NOTSENT_LOWAT, _MAX_UNSENT_BYTES)

    def data_received(self, data: bytes) -> None:
        self._reader.feed(data)
        self._pass_to_wireguard()

    def _pass_to_wireguard(self) -> None:
        """Pass up to _TURN_PACKETS received packets to WireGuard, but no more than `_credit`, the number that this
        carrier may still deliver. While more may be waiting, stop reading from the connection, so that no sender can
        make the buffer grow."""
        if self._stream is None:
            return

        limit = int(min(_TURN_PACKETS, self._credit))
        try:
            packets = self._reader.read(limit)
        except WireError:
            self._hang_up()
            return
        self._credit -= len(packets)

        unsent = list(filter(self._admit, packets))
        while unsent:
            try:
                count = self._send_some(self._udp, unsent)
            except OSError:
                count = 1  # skip the first: as on any network, a packet may get lost
            del unsent[:count]

        if len(packets) < limit:  # no more are waiting
            self._stream.resume_reading()
        else:
            self._stream.pause_reading()
            if self._credit:  # without credit, wait until `_AcceptedCarrier.promote` grants more and calls this
                self._loop.call_soon(self._pass_to_wireguard)

    def _admit(self, _packet: bytes) -> bool:
        """Return whether a packet from the connection may be passed to WireGuard."""
        return True

    def _on_wireguard_readable(self) -> None:
        """Read one turn's worth of packets from WireGuard, and send them on the connection."""
        packets: list[bytes] = []
        with suppress(OSError):  # there are no more packets, or WireGuard was down when an earlier one was sent to it
            while len(packets) < _TURN_PACKETS:
                data, ancillary, _, _ = self._udp.recvmsg(MAX_PACKET_BYTES, BATCH_ANCILLARY_BYTES)
                packets += split_batch(data, ancillary)
        if packets:
            self._send(packets)

    def _send(self, packets: Sequence[bytes]) -> None:
        """Write `packets` to the connection, or drop them if it is closed or congested."""
        stream = self._stream
        if stream is None or stream.is_closing():
            return
        if stream.get_write_buffer_size() < _MAX_UNSENT_BYTES:
            stream.write(encode_packets(packets))

    def _hang_up(self) -> None:
        stream, self._stream = self._stream, None
        if stream is not None:
            stream.abort()


class _AcceptedCarrier(_Carrier):
    """The relay's end, which lasts as long as its connection. It calls `on_answered` and `on_lost` once at most."""

    def __init__(
        self,
        wireguard_port: int,
        remote: Address,
        handshakes: HandshakeLimit,
        on_answered: Callable[[], None],
        on_lost: Callable[[_AcceptedCarrier], None],
    ) -> None:
        super().__init__(wireguard_port, remote)
        self.standing = Standing.SILENT
        self._credit = _CREDIT_PACKETS[Standing.SILENT]  # how many more packets may be read in this standing
        self.peer_key = b""  # the other end's public key, once WireGuard's status has shown it
        self.accepted_at = monotonic()
        self._handshakes = handshakes
        self._on_answered = on_answered
        self._on_lost = on_lost

    def promote(self, standing: Standing) -> None:
        """Give the carrier this standing and its credit, and resume reading if it had run out of credit."""
        was_paused = not self._credit
        self.standing = standing
        self._credit = _CREDIT_PACKETS[standing]
        if was_paused:
            self._pass_to_wireguard()

    def connection_lost(self, _: Exception | None) -> None:
        self._stream = None
        self._on_lost(self)

    def _admit(self, packet: bytes) -> bool:
        return self._handshakes.admit(packet, self, monotonic())

    def _send(self, packets: Sequence[bytes]) -> None:
        """Send WireGuard's `packets`. Anything but a cookie shows that it has authenticated the other end, which
        promotes a silent carrier."""
        super()._send(packets)
        if self.standing is Standing.SILENT and any(packet and packet[0] != _COOKIE_TYPE for packet in packets):
            self.promote(Standing.ANSWERED)
            self._on_answered()


class _DialledCarrier(_Carrier):
    """The hidden node's end, which connects whenever it has a packet and no connection. It calls `on_lost` when a
    connection that has worked is lost, because until this end sends again, the relay can't reach it."""

    def __init__(
        self,
        wireguard_port: int,
        remote: Address,
        connect: Connect,
        make_preamble: Callable[[], bytes],
        on_lost: Callable[[], object],
    ) -> None:
        super().__init__(wireguard_port, remote)
        self._make_preamble = make_preamble
        self._connect = connect
        self._on_lost = on_lost
        self._dialling: asyncio.Task[None] | None = None
        self._waiting: deque[bytes] = deque(maxlen=_MAX_WAITING_PACKETS)  # packets to send once connected
        self._dial_until = -inf  # then the waiting packets are dropped
        self._has_received = False  # on the current connection

    def close(self) -> None:
        self._has_received = False
        if self._dialling is not None:
            self._dialling.cancel()
        super().close()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        assert self._stream is not None  # noqa: S101 - just set
        self._reader = PacketReader()
        self._stream.write(self._make_preamble() + encode_packets(self._waiting))
        self._waiting.clear()

    def data_received(self, data: bytes) -> None:
        self._has_received = True
        super().data_received(data)

    def connection_lost(self, _: Exception | None) -> None:
        has_worked = self._has_received
        self._has_received = False
        self._stream = None
        if has_worked:
            self._on_lost()

    def _send(self, packets: Sequence[bytes]) -> None:
        """Send `packets` if there is a connection. Otherwise keep the latest ones, and start connecting."""
        if self._stream is not None:
            super()._send(packets)
            return

        self._waiting += packets
        self._dial_until = monotonic() + GRACE_S
        if self._dialling is None or self._dialling.done():
            self._dialling = self._loop.create_task(self._dial())

    async def _dial(self) -> None:
        """Keep trying to connect until the waiting packets have been sent, or have waited too long and are dropped."""
        while self._waiting and monotonic() < self._dial_until:
            with suppress(OSError):
                async with asyncio.timeout(_DIAL_TIMEOUT_S):
                    await self._connect(lambda: self, self.remote)
            await asyncio.sleep(_REDIAL_INTERVAL_S)  # also after a success, in case the relay hangs up at once
        self._waiting.clear()


class Carriers:
    """The carriers of `local_node`, whose cluster keys are in `keyring`.

    request_reading    is called when `needs_reading` has become true
    on_lost            is called with the public key of a relay that must be sent a packet
    """

    def __init__(
        self,
        local_node: LocalNode,
        keyring: Keyring,
        connect: Connect,
        request_reading: Callable[[], None],
        on_lost: Callable[[bytes], None],
    ) -> None:
        self._local_node = local_node
        self._wireguard_port = local_node.session.pinned.wireguard_port
        self._keyring = keyring
        self._connect = connect
        self._request_reading = request_reading
        self._on_lost = on_lost

        self._handshakes = HandshakeLimit()
        self._nonces: deque[bytes] = deque(maxlen=MAX_NONCES)  # of the recent preambles, to detect replays
        self._accepted: dict[int, _AcceptedCarrier] = {}  # by port, the oldest first
        self._dialled: dict[bytes, _DialledCarrier] = {}  # by the relay's public key

    @property
    def remotes(self) -> dict[int, Address]:
        """The address at the other end of each carrier, by the port that WireGuard knows it by."""
        carriers = (*self._accepted.values(), *self._dialled.values())
        return {carrier.port: carrier.remote for carrier in carriers}

    @property
    def needs_reading(self) -> bool:
        """Whether `observe` would probably confirm a carrier."""
        return any(carrier.standing is Standing.ANSWERED for carrier in self._accepted.values())

    # --- the hidden node's side

    def assign(self, peers: Sequence[Peer], addresses: Mapping[bytes, Address]) -> Sequence[Peer]:
        """Keep a carrier to each of `addresses`, which are keyed by public key, and to no others. Return `peers` with
        the ports of those carriers. A peer that is being reset gets a new carrier, because the old connection may be
        what has failed."""
        if not addresses and not self._dialled:
            return peers

        reset_keys = {peer.public_key for peer in peers if peer.is_reset}
        for key, carrier in list(self._dialled.items()):
            if key in reset_keys or addresses.get(key) != carrier.remote:
                self._dialled.pop(key).close()

        for key in sorted(addresses.keys() - self._dialled.keys()):
            with suppress(OSError):  # out of file descriptors, or loopback is down
                self._dialled[key] = _DialledCarrier(
                    self._wireguard_port,
                    addresses[key],
                    connect=self._dial,
                    make_preamble=partial(self._make_preamble, key),
                    on_lost=partial(self._on_lost, key),
                )
        return [self._with_carrier(peer, addresses) for peer in peers]

    def _with_carrier(self, peer: Peer, addresses: Mapping[bytes, Address]) -> Peer:
        """Return `peer` with the port of its carrier, if it is meant to have one."""
        key = peer.public_key
        if key in self._dialled:
            return replace(peer, nat_port=self._dialled[key].port)
        if key in addresses:  # its carrier couldn't be created, so UDP is all there is
            return replace(peer, endpoint=addresses[key])
        return peer

    def _make_preamble(self, relay_key: bytes) -> bytes:
        return encode_preamble(self._keyring.keys()[0], relay_key, secrets.token_bytes(NONCE_BYTES))

    async def _dial(self, make_protocol: Callable[[], asyncio.Protocol], remote: Address) -> None:
        if not is_foreign_unicast(remote) or self._is_tunnelled(remote):
            raise OSError(errno.EHOSTUNREACH, "not an address outside this host and its tunnels")
        await self._connect(make_protocol, remote)

    def _is_tunnelled(self, remote: Address) -> bool:
        """Return whether `remote` is routed through a tunnel, where a carrier could end up carrying itself."""
        return find_source_address(remote) == self._local_node.session.address

    # --- the relay's side

    def accept(self, stream: asyncio.Transport, remote: Address, data: bytes) -> None:
        """Take over a connection from `remote` as a carrier, or abort it. `data` is what has arrived so far, and must
        include the whole preamble. That is sent as one small segment, so no honest node is turned away for it."""
        carrier = self._make_accepted_carrier(remote, data)
        if carrier is None:
            stream.abort()
            return

        self._accepted[carrier.port] = carrier
        stream.set_protocol(carrier)
        carrier.connection_made(stream)
        carrier.data_received(data[PREAMBLE_BYTES:])
        self._close_surplus(Standing.SILENT)

    def _make_accepted_carrier(self, remote: Address, data: bytes) -> _AcceptedCarrier | None:
        """Return a carrier for a connection that begins with `data`. Return None if its preamble is invalid or
        replayed, if it comes through a tunnel, or if no socket can be opened."""
        nonce = read_preamble(data, self._keyring.keys(), self._local_node.session.pinned.public_key)
        if nonce is None or nonce in self._nonces or self._is_tunnelled(remote):
            return None
        self._nonces.append(nonce)

        try:
            return _AcceptedCarrier(
                self._wireguard_port, remote, self._handshakes, on_answered=self._on_answered, on_lost=self._close
            )
        except OSError:
            return None

    def observe(self, statuses: Iterable[PeerStatus], now: float) -> None:
        """Confirm the accepted carriers that are endpoints in WireGuard's `statuses`. Close those that no longer are,
        and those that have stayed unconfirmed for GRACE_S."""
        if not self._accepted:
            return
        peer_key_by_port = {status.port: status.public_key for status in statuses if status.endpoint == LOOPBACK}
        for carrier in list(self._accepted.values()):
            if carrier.port in peer_key_by_port:
                carrier.peer_key = peer_key_by_port[carrier.port]
                carrier.promote(Standing.CONFIRMED)
            elif carrier.standing is Standing.CONFIRMED or now >= carrier.accepted_at + GRACE_S:
                self._close(carrier)
        self._close_surplus(Standing.CONFIRMED)

    def _on_answered(self) -> None:
        self._close_surplus(Standing.ANSWERED)
        self._request_reading()

    def _close_surplus(self, standing: Standing) -> None:
        while (carrier := find_surplus(self._accepted.values(), standing)) is not None:
            self._close(carrier)

    def _close(self, carrier: _AcceptedCarrier) -> None:
        if self._accepted.get(carrier.port) is carrier:
            self._accepted.pop(carrier.port).close()
