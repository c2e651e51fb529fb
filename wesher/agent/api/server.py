"""The control socket: JSON over HTTP over a Unix socket, for wesher's own commands and for `curl --unix-socket`.

The socket has mode 0660 and the agent's group, and each connection carries one request. A GET is a query and changes
nothing. A POST is a command: its arguments are a JSON object, and it is answered once it has been carried out. If a
query returns an iterator, the response is a stream with one line of JSON per item.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import socket
from collections.abc import Awaitable, Callable, Iterator, Mapping
from ipaddress import ip_address
from typing import Any, Final

import h11

from privhelper.bounds import Network
from wesher.common.host.addresses import find_source_address
from wesher.common.wording.faults import CommandRefused, Fault

_REQUEST_TIMEOUT_S: Final = 5.0
"""How long a client may take to send its request, and again to read the answer."""

_HANDLER_TIMEOUT_S: Final = 60.0
"""Leaving takes longest: 5 s to announce it, and then the removal of thousands of peers. Even a query may have to
wait for the helper, and on an overloaded host it is for the client to decide when to give up."""

_FINAL_ANSWER_TIMEOUT_S: Final = 0.5
"""How long an exiting agent waits for its last answer to be sent. The helper gives it only 1 s."""

_MAX_ARGUMENTS_BYTES: Final = 4096
"""The longest name needs less than half of this, even with every byte escaped."""

MAX_CONNECTIONS: Final = 32
"""A further connection evicts the one that has waited longest for its client to send or read.

Strangers can connect to `--metrics`, and must not be able to lock others out.
"""

MAX_STREAMS: Final = MAX_CONNECTIONS // 2
"""Streams that someone has left running must not crowd out other requests."""

_STREAM_INTERVAL_S: Final = 1.0
"""How often a stream checks for new lines, and for a client that has disconnected."""

_LISTEN_BACKLOG: Final = 100
"""Set before the sandbox is entered, since listen() can't change it afterwards."""

QueryHandler = Callable[[], Awaitable[object]]
CommandHandler = Callable[[Mapping[str, Any]], Awaitable[object]]


class ControlServer:
    """Serves the queries in `routes` and the `commands`, both by path.

    A command's handler takes the arguments, and raises CommandRefused to refuse. `path` is the socket file, or empty if
    the launcher has opened the socket.
    """

    def __init__(
        self, path: str, routes: Mapping[str, QueryHandler], commands: Mapping[str, CommandHandler] | None = None
    ) -> None:
        self._path = path
        self._served_net: Network | None = None
        self._routes = dict(routes)
        self._commands = dict(commands or {})

        self._running_commands: set[asyncio.Task[Any]] = set()
        self._server: asyncio.Server | None = None
        self._open_connections = 0
        self._waiting: dict[asyncio.StreamWriter, None] = {}  # an ordered set, oldest first; see `_allow_eviction`
        self._open_streams = 0

    def add_handlers(self, routes: Mapping[str, QueryHandler], commands: Mapping[str, CommandHandler]) -> None:
        """Start serving these paths. While there are no routes, clients are told that the daemon is starting."""
        self._routes.update(routes)
        self._commands.update(commands)

    def listen(self) -> socket.socket:
        """Create and return the listening socket, replacing any stale one. Raise OSError if that fails."""
        with contextlib.suppress(FileNotFoundError):
            os.unlink(self._path)
        listener = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_NONBLOCK | socket.SOCK_CLOEXEC)
        listener.bind(self._path)
        os.chmod(self._path, 0o660)
        listener.listen(_LISTEN_BACKLOG)
        return listener

    async def start(self, listener: socket.socket, served_net: Network | None = None) -> None:
        """Start answering on `listener`, which is the Unix socket or the TCP socket of `--metrics`.

        With `served_net`, answer only on loopback and on addresses in that network.
        """
        self._served_net = served_net
        start_server = asyncio.start_unix_server if listener.family == socket.AF_UNIX else asyncio.start_server
        self._server = await start_server(self._handle_connection, sock=listener)

    async def finish_commands(self) -> None:
        """Wait briefly for the running commands to finish and be answered."""
        if self._running_commands:
            await asyncio.wait(self._running_commands, timeout=_FINAL_ANSWER_TIMEOUT_S)

    def stop(self) -> None:
        """Stop the server and remove the socket's file."""
        if self._server is not None:
            self._server.close()
        with contextlib.suppress(OSError):
            os.unlink(self._path)

    async def _handle_connection(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Serve one request and close. Untrusted clients are dropped, and at the limit an idle client is evicted."""
        if self._served_net is not None and not _is_trusted_client(writer, self._served_net):
            writer.transport.abort()
            return

        self._open_connections += 1
        try:
            if self._open_connections > MAX_CONNECTIONS:
                has_made_room = self._abort_longest_waiting()
                if not has_made_room:
                    return
            self._allow_eviction(writer)  # while the client has yet to send its request
            async with asyncio.timeout(_REQUEST_TIMEOUT_S) as deadline:
                await self._handle_request(reader, writer, deadline)
        except (OSError, TimeoutError, h11.RemoteProtocolError):
            pass  # the client's fault, and it gets no answer
        finally:
            await self._close_connection(writer)
            self._open_connections -= 1

    async def _close_connection(self, writer: asyncio.StreamWriter) -> None:
        """Close the connection. That waits for the client to read, so the connection may be evicted meanwhile."""
        self._allow_eviction(writer)
        await _close(writer)
        self._prevent_eviction(writer)  # it is closed, so there is nothing left to evict

    def _allow_eviction(self, writer: asyncio.StreamWriter) -> None:
        """Mark the connection as waiting for its client, so that it may be aborted to make room for another."""
        self._waiting[writer] = None

    def _prevent_eviction(self, writer: asyncio.StreamWriter) -> None:
        self._waiting.pop(writer, None)

    def _abort_longest_waiting(self) -> bool:
        """Abort the connection that has waited longest for its client. Return False if none is waiting."""
        if not self._waiting:
            return False
        writer = next(iter(self._waiting))  # the oldest
        del self._waiting[writer]
        writer.transport.abort()
        return True

    async def _handle_request(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, deadline: asyncio.Timeout
    ) -> None:
        """Read a request, run it and send the answer. Each step gets its own `deadline`, but a stream has none."""
        loop = asyncio.get_running_loop()
        connection = h11.Connection(h11.SERVER, max_incomplete_event_size=16384)
        request = await _read_request_head(connection, reader)
        if request is None:
            return
        path = request.target.decode("ascii", "replace").partition("?")[0]
        is_command = request.method == b"POST" and path in self._commands
        arguments = await _read_arguments(connection, reader) if is_command else None

        # The request is complete, so any further delay until the answer is not the client's fault.
        self._prevent_eviction(writer)
        deadline.reschedule(loop.time() + _HANDLER_TIMEOUT_S)
        if is_command:
            status, answer = await self._run_command(path, arguments)
        else:
            status, answer = await self._handle_query(request, path)

        if isinstance(answer, Iterator):  # the answer is a stream
            if self._open_streams < MAX_STREAMS:
                deadline.reschedule(None)
                await self._send_stream(connection, reader, writer, answer)
                return
            status = 503
            answer = {"error": Fault.TOO_MANY_READERS.encode()}

        _write_response(connection, writer, status, answer, has_body=request.method != b"HEAD")
        self._allow_eviction(writer)
        deadline.reschedule(loop.time() + _REQUEST_TIMEOUT_S)
        await writer.drain()

    async def _send_stream(
        self,
        connection: h11.Connection,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
        items: Iterator[object],
    ) -> None:
        """Send each item as a line of JSON. None means that there is nothing to send yet.

        No further item is taken while the client isn't reading.
        """
        self._open_streams += 1
        try:
            headers = [("Content-Type", "application/x-ndjson"), ("Connection", "close")]
            _write_event(connection, writer, h11.Response(status_code=200, headers=headers))
            for item in items:
                if item is not None:
                    line = json.dumps(item).encode("ascii") + b"\n"
                    _write_event(connection, writer, h11.Data(data=line))
                    await writer.drain()
                elif reader.at_eof():
                    return
                else:
                    await asyncio.sleep(_STREAM_INTERVAL_S)
            _write_event(connection, writer, h11.EndOfMessage())
        finally:
            self._open_streams -= 1

    async def _handle_query(self, request: h11.Request, path: str) -> tuple[int, object]:
        """Return the HTTP status and the answer for any request other than a POST to a known command."""
        if not self._routes:
            return 503, {"error": Fault.STARTING.encode()}
        if path in self._commands:
            return 405, {"error": "this path only accepts POST"}
        handler = self._routes.get(path)
        if handler is None:
            return 404, {"error": "no such path"}
        if request.method != b"GET":
            return 405, {"error": "this path only accepts GET"}
        return 200, await handler()

    async def _run_command(self, path: str, arguments: Mapping[str, Any] | None) -> tuple[int, object]:
        """Return the HTTP status and the answer. `arguments` is None if the body was invalid."""
        if arguments is None:
            return 400, {"error": "the request body must be a short JSON object"}

        task = asyncio.current_task()
        assert task is not None  # noqa: S101 - a coroutine always runs in a task
        self._running_commands.add(task)
        task.add_done_callback(self._running_commands.discard)
        try:
            return 200, await self._commands[path](arguments)
        except CommandRefused as why:
            return 409, {"error": str(why)}


def _is_trusted_client(writer: asyncio.StreamWriter, overlay_net: Network) -> bool:
    """Return whether the client is on this host or came through a tunnel.

    It isn't enough that the client has connected to this node's overlay address, because a host on the same link can
    do that too. So the route back to the client is checked as well: a route into a tunnel has the overlay address as
    its source.
    """
    local_end = writer.get_extra_info("sockname")
    client_end = writer.get_extra_info("peername")
    if local_end is None or client_end is None:  # the client has gone
        return False

    local_ip = ip_address(local_end[0].removeprefix("::ffff:"))
    client_ip = ip_address(client_end[0].removeprefix("::ffff:"))
    if local_ip.is_loopback:
        return True
    return local_ip in overlay_net and find_source_address(client_ip) == local_ip


def _write_response(
    connection: h11.Connection, writer: asyncio.StreamWriter, status: int, answer: object, *, has_body: bool
) -> None:
    """Write a whole response. Without a body, as for a HEAD request, the headers still describe `answer`."""
    content_type, body = _encode_answer(answer)
    headers = [("Content-Type", content_type), ("Content-Length", str(len(body))), ("Connection", "close")]
    _write_event(connection, writer, h11.Response(status_code=status, headers=headers))
    _write_event(connection, writer, h11.Data(data=body if has_body else b""))
    _write_event(connection, writer, h11.EndOfMessage())


def _write_event(connection: h11.Connection, writer: asyncio.StreamWriter, event: h11.Event) -> None:
    writer.write(connection.send(event) or b"")


def _encode_answer(answer: object) -> tuple[str, bytes]:
    """Return the content type and the body. Bytes are metrics; anything else is sent as JSON."""
    if isinstance(answer, bytes):
        return "text/plain; version=0.0.4", answer
    return "application/json", json.dumps(answer).encode("ascii") + b"\n"


async def _close(writer: asyncio.StreamWriter) -> None:
    """Close the connection once the answer is sent, or abort it if the client doesn't read."""
    writer.close()
    try:
        async with asyncio.timeout(_REQUEST_TIMEOUT_S):
            await writer.wait_closed()
    except (OSError, TimeoutError):
        writer.transport.abort()


async def _read_request_head(connection: h11.Connection, reader: asyncio.StreamReader) -> h11.Request | None:
    """Return the request line and the headers, or None if the client closes the connection without a request."""
    while True:
        event = connection.next_event()
        if event is h11.NEED_DATA:
            connection.receive_data(await reader.read(4096))
        elif isinstance(event, h11.Request):
            return event
        else:
            return None


async def _read_arguments(connection: h11.Connection, reader: asyncio.StreamReader) -> dict[str, Any] | None:
    """Return the JSON object in the request body, {} for an empty body, or None if it is too long or invalid."""
    body = bytearray()
    while True:
        event = connection.next_event()
        if isinstance(event, h11.EndOfMessage):
            break
        if event is h11.NEED_DATA:
            connection.receive_data(await reader.read(4096))
        elif isinstance(event, h11.Data):
            body += event.data
            if len(body) > _MAX_ARGUMENTS_BYTES:
                return None
        else:
            return None

    try:
        arguments = json.loads(body or b"{}")
    except (ValueError, RecursionError):
        return None
    return arguments if isinstance(arguments, dict) else None
