"""The agent's end of the connection to the helper: one request at a time, its reply, and events from the helper.

If a reply does not match the request, the other end is not wesher's helper, and the agent ends."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable

from privhelper.protocol import MAX_MESSAGE, Event, PeerStatus, Violation, ViolationCode
from wesher.agent.tunnels.helper_protocol import (
    Overlap,
    PinnedPolicy,
    Reply,
    Request,
    Status,
    StatusPart,
    decode_reply,
    encode_request,
)
from wesher.faults import Fault


class HelperGone(Exception):
    """The helper has closed the socket, or the data that came over it were not from the helper."""


class HelperClient:
    """The client on `connection`, a SEQPACKET socket. It calls `on_event` for each event."""

    def __init__(self, connection: socket.socket, on_event: Callable[[Event], None]) -> None:
        connection.setblocking(False)
        self._connection = connection
        self._on_event = on_event
        self._request_lock = asyncio.Lock()
        self._status_lock = asyncio.Lock()
        self._sequence = 0
        self._has_owner = False  # as the reply to Hello says
        self.request_count = 0
        self.request_bytes = 0
        self._pending_reply: asyncio.Future[Reply] | None = None
        self.problems: list[str] = []
        """The faults of networks that appeared by themselves and cover members' addresses (last `read_status`)."""
        self.gone: asyncio.Future[str] = asyncio.get_running_loop().create_future()
        """The reason why the connection has ended. The future is done as soon as that happens."""
        asyncio.get_running_loop().add_reader(connection, self._on_readable)

    async def ask(self, request: Request) -> Reply:
        """Send `request` after earlier ones, and return the reply. Raise HelperGone."""
        (reply,) = await self.ask_all([request])
        return reply

    async def ask_all(self, requests: list[Request]) -> list[Reply]:
        """Send the requests in order, and return the replies. Raise HelperGone. No other request comes in between, and
        all are sent even if the caller is cancelled, because a set of peers that is sent in parts must be complete."""
        exchange = asyncio.ensure_future(self._send_requests(requests))
        exchange.add_done_callback(_consume_exception)
        return await asyncio.shield(exchange)

    async def _send_requests(self, requests: list[Request]) -> list[Reply]:
        async with self._request_lock:
            return [await self._send_request(request) for request in requests]

    async def _send_request(self, request: Request) -> Reply:
        if self.gone.done():
            raise HelperGone(self.gone.result())
        self._sequence = (self._sequence + 1) & 0xFFFFFFFF
        data = encode_request(self._sequence, request)
        self.request_count += 1
        self.request_bytes += len(data)
        self._pending_reply = asyncio.get_running_loop().create_future()
        try:
            self._connection.send(data)
        except OSError as error:
            self._disconnect(error.strerror or "send failed")
        return await self._pending_reply

    async def read_status(self) -> list[PeerStatus]:
        """Return WireGuard's data about each peer; none if the helper cannot read them. Update `problems`.
        Raise HelperGone. Other requests may come between the parts of the answer, but no other call of this method."""
        found: list[PeerStatus | Overlap] = []
        part, more = 0, True
        async with self._status_lock:
            while more:
                reply = await self.ask(Status(part))
                if not isinstance(reply, StatusPart):
                    break
                found += reply.records
                part, more = part + 1, reply.more
        overlaps = [record.network for record in found if isinstance(record, Overlap)]
        self.problems = [Fault.NETWORK_OVERLAPS.encode(network) for network in overlaps]
        return [record for record in found if isinstance(record, PeerStatus)]

    def close(self) -> None:
        """Close the connection. This is the last step after a Bye request."""
        asyncio.get_running_loop().remove_reader(self._connection)
        self._connection.close()

    def _on_readable(self) -> None:
        try:
            data = self._connection.recv(MAX_MESSAGE + 1)
        except BlockingIOError:
            return
        except OSError as error:
            self._disconnect(error.strerror or "receive failed")
            return
        if not data:
            self._disconnect("the helper has ended")
            return
        try:
            self._dispatch(*decode_reply(data, has_owner=self._has_owner))
        except Violation as violation:
            self._disconnect(f"the helper broke the protocol: {violation.code.value}")

    def _dispatch(self, sequence: int, reply: Reply | Event) -> None:
        if isinstance(reply, Event):
            self._on_event(reply)
            return
        if self._pending_reply is None or self._pending_reply.done() or sequence != self._sequence:
            raise Violation(ViolationCode.SEQUENCE)
        if isinstance(reply, PinnedPolicy):
            self._has_owner = bool(reply.owners)
        self._pending_reply.set_result(reply)

    def _disconnect(self, reason: str) -> None:
        asyncio.get_running_loop().remove_reader(self._connection)
        if not self.gone.done():
            self.gone.set_result(reason)
        if self._pending_reply is not None and not self._pending_reply.done():
            self._pending_reply.set_exception(HelperGone(reason))


def _consume_exception(exchange: asyncio.Future[list[Reply]]) -> None:
    """Prevent a warning of asyncio if no caller waits any more. `gone` has the failure too."""
    if not exchange.cancelled():
        exchange.exception()
