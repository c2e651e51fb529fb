"""The agent's end of the helper protocol (privhelper/protocol.py), with one method for each request.

One request is outstanding at a time, and events may arrive between replies. Every request raises HelperGone once the
connection is lost, and HelperRefused if the helper couldn't carry it out.

The helper is the more privileged side, so the distrust is one-way: it checks every byte of a request, while the agent
only checks that a reply belongs to the request it has sent.
"""

from __future__ import annotations

import asyncio
import json
import os
import socket
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from errno import ENODEV, EPROTONOSUPPORT
from ipaddress import ip_network
from typing import Final, NamedTuple, Self

from privhelper import protocol
from privhelper.addressing import Address
from privhelper.policy import Pinned, parse_pinned
from privhelper.protocol import Backend, Event, Flag, HostsResult, Op, Peer, PeerStatus, Violation, ViolationCode
from wesher.faults import Fault
from wesher.version import VERSION

_NO_SUCH_PART: Final = 0xFFFF


class HelperGone(Exception):
    """The helper has closed the connection, or has sent something that wesher's helper never would."""


class HelperRefused(Exception):
    """The kernel, WireGuard or a file refused the helper's operation, which may have been carried out in part."""

    def __init__(self, op: Op, errno: int) -> None:
        super().__init__(os.strerror(errno))
        self.op = op
        self.errno = errno


@dataclass(frozen=True, slots=True, kw_only=True)
class PinnedPolicy(Pinned):
    """The reply to HELLO: the pinned options, and the state of the WireGuard device. The helper keeps `hosts_file` to
    itself, so that is empty here."""

    backend: Backend
    public_key: bytes
    active_peer_count: int
    private_gossip_key: bytes = field(default=b"", repr=False)  # empty in a mesh without an owner

    @classmethod
    def from_json(cls, text: bytes) -> Self:
        values = parse_pinned(json.loads(text))
        values["backend"] = Backend(values["backend"])
        for name in ("public_key", "private_gossip_key"):
            values[name] = bytes.fromhex(values[name])
        return cls(**values)


class _Request(NamedTuple):
    op: Op
    records: Sequence[bytes]
    flags: Flag = Flag.NONE


class _Reply(NamedTuple):
    body: bytes
    has_more: bool


class HelperClient:
    """A client on `connection`, a SEQPACKET socket. `on_event` is called for each event."""

    def __init__(self, connection: socket.socket, on_event: Callable[[Event], None]) -> None:
        self._on_event = on_event
        self.request_count = 0
        self.request_bytes = 0
        self.problems: list[str] = []
        """A fault for each network from DHCP or a router that covers overlay addresses, set by `read_status`."""
        self.gone: asyncio.Future[str] = asyncio.get_running_loop().create_future()
        """Completes with the reason as soon as the connection is lost."""
        self._connection = connection
        self._request_lock = asyncio.Lock()
        self._status_lock = asyncio.Lock()
        self._sequence = 0
        self._has_owner = False
        self._has_sent_bye = False
        self._pending_reply: asyncio.Future[_Reply] | None = None
        connection.setblocking(False)
        asyncio.get_running_loop().add_reader(connection, self._on_readable)

    async def hello(self) -> PinnedPolicy:
        """Open the session. This must be the first request, and may be sent only once. The refusal is EPROTONOSUPPORT
        if the helper speaks another version of the protocol."""
        build = protocol.pack_text(f"wesher-{VERSION}"[: protocol.BUILD.size - 1])
        reply = await self._request(Op.HELLO, protocol.BUILD.pack(*build))
        pinned = PinnedPolicy.from_json(reply.body)
        self._has_owner = bool(pinned.owners)
        return pinned

    async def read_active_peers(self) -> list[Peer]:
        """Return the peers that have a tunnel, including those that an earlier agent left behind."""
        layout = protocol.SIGNED_PEER if self._has_owner else protocol.PEER
        body = await self._read_parts(Op.ACTIVE_PEERS)
        return [protocol.unpack_peer(record) for record in layout.iter_unpack(body)]

    async def ping(self) -> None:
        """Wait until the helper has answered a request that does nothing."""
        await self._request(Op.ACTIVE_PEERS, protocol.PART.pack(_NO_SUCH_PART))

    async def set_address(self, attempt: int) -> Address:
        """Give this node the `attempt`-th overlay address derived from its name, or with FIXED_ADDRESS the one set by
        `--address`, and return it. The refusal is EADDRNOTAVAIL if that address can't be used on this host."""
        reply = await self._request(Op.SET_ADDR, protocol.ATTEMPT.pack(attempt))
        return protocol.unpack_address(*protocol.ADDRESS.unpack(reply.body))

    async def set_peers(self, peers: Sequence[Peer]) -> list[tuple[int, int]]:
        """Replace all active peers, and return a PeerVerdict and a HostsVerdict for each of `peers`."""
        size = protocol.MAX_SIGNED_PART if self._has_owner else protocol.MAX_PART
        records = [protocol.pack_peer(peer) for peer in peers]
        *leading, last = [records[start : start + size] for start in range(0, len(records), size)] or [[]]
        staged = [_Request(Op.SET_PEERS, part, Flag.MORE) for part in leading]
        reply = await self._exchange([*staged, _Request(Op.SET_PEERS, last)])
        return list(protocol.VERDICT.iter_unpack(reply.body))

    async def write_hosts(self) -> HostsResult:
        """Write the names that were accepted with the last set of peers to the hosts file."""
        reply = await self._request(Op.WRITE_HOSTS)
        return HostsResult(*protocol.CODE.unpack(reply.body))

    async def read_status(self) -> list[PeerStatus]:
        """Return what WireGuard reports about each peer, and update `problems`. Unlike the other requests, this one
        never raises HelperRefused: if the helper can't read the device, the list is empty."""
        body = b""
        with suppress(HelperRefused):
            async with self._status_lock:  # part 0 starts a new reading, so two readings must not interleave
                body = await self._read_parts(Op.STATUS)
        statuses, problems = [], []
        for public_key, version, padded, port, _, handshake, rx_bytes, tx_bytes in protocol.STATUS.iter_unpack(body):
            address = protocol.unpack_address(version, padded) if version else None
            if any(public_key):
                statuses.append(PeerStatus(public_key, address, handshake, rx_bytes, tx_bytes, port))
            else:  # a network, with its prefix length in place of the handshake
                problems.append(Fault.NETWORK_OVERLAPS.encode(ip_network(f"{address}/{handshake}")))
        self.problems = problems
        return statuses

    async def revoke(self, public_key: bytes, signature: bytes) -> None:
        """Have the helper refuse `public_key` from now on, even after a restart. `signature` is an owner's."""
        await self._request(Op.REVOKE, protocol.REVOCATION.pack(public_key, signature))

    async def bye(self) -> None:
        """Remove the link, its routes and the hosts lines. Any later request is refused with ENODEV."""
        await self._request(Op.BYE)

    def close(self) -> None:
        asyncio.get_running_loop().remove_reader(self._connection)
        self._connection.close()

    async def _read_parts(self, op: Op) -> bytes:
        """Request part 0, 1, 2 … up to the last one, and return the records of all of them."""
        bodies: list[bytes] = []
        while True:
            reply = await self._request(op, protocol.PART.pack(len(bodies)))
            bodies.append(reply.body)
            if not reply.has_more:
                return b"".join(bodies)

    async def _request(self, op: Op, *records: bytes) -> _Reply:
        return await self._exchange([_Request(op, records)])

    async def _exchange(self, requests: Sequence[_Request]) -> _Reply:
        """Send `requests` back to back, and return the last reply. They are all sent even if the caller is cancelled,
        because any other request between the parts of a set would be a protocol violation."""

        async def send_all() -> _Reply:
            async with self._request_lock:
                replies = [await self._send_and_await_reply(request) for request in requests]
            return replies[-1]

        exchange = asyncio.create_task(send_all())
        exchange.add_done_callback(_consume_exception)
        return await asyncio.shield(exchange)

    async def _send_and_await_reply(self, request: _Request) -> _Reply:
        if self.gone.done():
            raise HelperGone(self.gone.result())
        if self._has_sent_bye:  # `wesher status` can ask at any moment, but to the helper this would be a violation
            raise HelperRefused(request.op, ENODEV)
        self._has_sent_bye = request.op is Op.BYE
        self._sequence = (self._sequence + 1) & 0xFFFFFFFF
        data = protocol.encode_message(request.op, request.flags, self._sequence, request.records)
        self.request_count += 1
        self.request_bytes += len(data)
        self._pending_reply = asyncio.get_running_loop().create_future()
        try:
            self._connection.send(data)
        except OSError as error:
            self._disconnect(error.strerror or "send failed")
        return await self._pending_reply

    def _on_readable(self) -> None:
        """Receive and dispatch one message. Disconnect on end of file, an error or a protocol violation."""
        try:
            data = self._connection.recv(protocol.MAX_MESSAGE + 1)
        except BlockingIOError:
            return
        except OSError as error:
            self._disconnect(error.strerror or "receive failed")
            return
        if not data:
            self._disconnect("the helper has exited")
            return
        try:
            self._dispatch(data)
        except Violation as violation:
            pending, is_hello = self._pending_reply, self.request_count == 1
            if violation.code is ViolationCode.VERSION and is_hello and pending is not None and not pending.done():
                # Such a helper refuses HELLO in its own version of the protocol, which this agent can't decode.
                pending.set_exception(HelperRefused(Op.HELLO, EPROTONOSUPPORT))
            self._disconnect(f"protocol violation by the helper: {violation.code.value}")

    def _dispatch(self, data: bytes) -> None:
        """Pass an event to `on_event`, or a reply to the request that is waiting for it. Raises Violation."""
        op, flags, _, sequence, body = protocol.decode_message(data)
        if op is Op.EVENT:
            self._on_event(Event(*protocol.CODE.unpack(body)))
        elif self._pending_reply is None or self._pending_reply.done() or sequence != self._sequence:
            raise Violation(ViolationCode.SEQUENCE)
        elif Flag.FAILED in flags:
            self._pending_reply.set_exception(HelperRefused(op, *protocol.ERRNO.unpack(body)))
        else:
            self._pending_reply.set_result(_Reply(bytes(body), Flag.MORE in flags))

    def _disconnect(self, reason: str) -> None:
        """Stop reading, complete `gone`, and fail the pending request. The socket stays open until `close`."""
        asyncio.get_running_loop().remove_reader(self._connection)
        if not self.gone.done():
            self.gone.set_result(reason)
        if self._pending_reply is not None and not self._pending_reply.done():
            self._pending_reply.set_exception(HelperGone(reason))


def _consume_exception(exchange: asyncio.Future[_Reply]) -> None:
    """Keep asyncio from warning about an exception whose caller was cancelled."""
    if not exchange.cancelled():
        exchange.exception()
