"""Send and receive whole DNS messages. Over TCP, each is preceded by its length (RFC 1035, section 4.2.2)."""

from __future__ import annotations

import socket
import struct
from typing import Final

MAX_MESSAGE_BYTES: Final = 65535

_LENGTH: Final = struct.Struct("!H")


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
