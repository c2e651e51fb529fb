"""Exchange DNS messages over UDP, or over TCP, where each is preceded by its length (RFC 1035, section 4.2.2)."""

from __future__ import annotations

import selectors
import socket
import struct
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from typing import Final, cast

from wesher.common.dns.files import Resolver
from wesher.common.dns.messages import Query, Response, parse_response

MAX_MESSAGE_BYTES: Final = 65535

_LENGTH: Final = struct.Struct("!H")
_HEAD_START_S: Final = 1.5  # that each resolver gets over the next; all three are asked before a client gives up
_TIMEOUT_S: Final = 5.0  # as long as the C library waits for one resolver


def ask_in_turn(
    query: Query,
    message: bytes,
    kind: socket.SocketKind,
    resolvers: Sequence[Resolver],
    is_good: Callable[[Response], bool],
) -> Response | None:
    """Return the first good response, or else the last one, or None if there was none.

    The next resolver is asked as soon as those before it have failed, or are slow. A slow one can still win.
    """
    unasked, last = list(resolvers), None
    deadline = time.monotonic() + _TIMEOUT_S
    with ExitStack() as sockets, selectors.PollSelector() as waiting:
        while (unasked or waiting.get_map()) and time.monotonic() < deadline:
            if unasked:
                try:
                    waiting.register(_send_query(sockets, unasked.pop(0), message, kind), selectors.EVENT_READ)
                except OSError:
                    continue
            remaining_s = deadline - time.monotonic()
            for key, _ in waiting.select(min(_HEAD_START_S, remaining_s) if unasked else remaining_s):
                upstream = waiting.unregister(key.fileobj).fileobj
                with suppress(OSError):
                    last = parse_response(query, receive(cast(socket.socket, upstream))) or last
                if last is not None and is_good(last):
                    return last
    return last


def _send_query(sockets: ExitStack, resolver: Resolver, message: bytes, kind: socket.SocketKind) -> socket.socket:
    """Send `message` from a new socket, which `sockets` closes. Raises OSError."""
    family, *_, address = socket.getaddrinfo(*resolver, flags=socket.AI_NUMERICHOST)[0]
    upstream = sockets.enter_context(socket.socket(family, kind))
    upstream.settimeout(_HEAD_START_S)
    upstream.connect(address)
    send(upstream, message)
    return upstream


def send(connection: socket.socket, message: bytes) -> None:
    connection.sendall(message if connection.type == socket.SOCK_DGRAM else _LENGTH.pack(len(message)) + message)


def receive(connection: socket.socket) -> bytes:
    """Return one message. Raises OSError."""
    if connection.type == socket.SOCK_DGRAM:
        return connection.recv(MAX_MESSAGE_BYTES)
    (length,) = _LENGTH.unpack(_receive_exactly(connection, _LENGTH.size))
    return _receive_exactly(connection, length)


def _receive_exactly(connection: socket.socket, length: int) -> bytes:
    data = b""
    while len(data) < length:
        if not (piece := connection.recv(length - len(data))):
            raise ConnectionResetError
        data += piece
    return data
