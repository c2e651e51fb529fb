"""Exchange DNS messages over UDP, or over TCP, where each is preceded by its length (RFC 1035, section 4.2.2)."""

from __future__ import annotations

import selectors
import socket
import struct
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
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
    """Send `message`, the encoded `query`, to one resolver after another. Return the first good response, or else the
    last one, or None if there was none.

    Each resolver gets a head start over the next, which ends early if any resolver responds or fails. A response that
    arrives after its resolver's head start still counts.
    """
    unasked = list(resolvers)
    last_response = None
    deadline = time.monotonic() + _TIMEOUT_S

    with ExitStack() as sockets, selectors.PollSelector() as awaited:
        while (unasked or _is_any_response_pending(awaited)) and time.monotonic() < deadline:
            if unasked:
                resolver = unasked.pop(0)
                try:
                    upstream = _send_query(sockets, resolver, message, kind)
                    awaited.register(upstream, selectors.EVENT_READ)
                except OSError:
                    continue  # ask the next resolver without waiting

            time_left_s = deadline - time.monotonic()
            wait_s = min(_HEAD_START_S, time_left_s) if unasked else time_left_s
            for response in _await_responses(awaited, query, wait_s):
                if is_good(response):
                    return response
                last_response = response
    return last_response


def _is_any_response_pending(awaited: selectors.BaseSelector) -> bool:
    """Return whether some resolver has been asked, and has neither responded nor failed yet."""
    return bool(awaited.get_map())


def _await_responses(awaited: selectors.BaseSelector, query: Query, wait_s: float) -> Iterator[Response]:
    """Wait until some of the `awaited` sockets are readable, and yield their well-formed responses to `query`. Each
    socket is read only once, and is then no longer awaited."""
    for key, _ in awaited.select(wait_s):
        upstream = cast(socket.socket, key.fileobj)
        awaited.unregister(upstream)
        try:
            response = parse_response(query, receive(upstream))
        except OSError:
            continue
        if response is not None:
            yield response


def _send_query(sockets: ExitStack, resolver: Resolver, message: bytes, kind: socket.SocketKind) -> socket.socket:
    """Send `message` from a new socket, which `sockets` closes, and return that socket. Raises OSError if it fails."""
    family, *_, address = socket.getaddrinfo(resolver.address, resolver.port, flags=socket.AI_NUMERICHOST)[0]
    upstream = sockets.enter_context(socket.socket(family, kind))
    upstream.settimeout(_HEAD_START_S)
    if resolver.source:
        upstream.bind((resolver.source, 0))
    upstream.connect(address)
    send(upstream, message)
    return upstream


def send(connection: socket.socket, message: bytes) -> None:
    if connection.type == socket.SOCK_DGRAM:
        connection.sendall(message)
    else:
        connection.sendall(_LENGTH.pack(len(message)) + message)


def receive(connection: socket.socket) -> bytes:
    """Return one message. Raises OSError if the connection fails, times out or is closed early."""
    if connection.type == socket.SOCK_DGRAM:
        return connection.recv(MAX_MESSAGE_BYTES)
    (length,) = _LENGTH.unpack(_receive_exactly(connection, _LENGTH.size))
    return _receive_exactly(connection, length)


def _receive_exactly(connection: socket.socket, length: int) -> bytes:
    data = b""
    while len(data) < length:
        piece = connection.recv(length - len(data))
        if not piece:
            raise ConnectionResetError
        data += piece
    return data
