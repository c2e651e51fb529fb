"""Call systemd's methods over D-Bus, with strings as the arguments.

Root talks to systemd directly, as systemctl does, because a minimal host has no message bus, and busctl needs one. The
wire format is in the D-Bus specification, under "Message Protocol".
"""

from __future__ import annotations

import errno
import os
import socket
import struct
from collections.abc import Callable
from typing import Any, Final

_PRIVATE_SOCKET: Final = "/run/systemd/private"
_SYSTEM_BUS: Final = "/run/dbus/system_bus_socket"
_TIMEOUT_S: Final = 25.0  # the usual limit of a D-Bus call

_METHOD_CALL, _ERROR = 1, 3  # message types
_PATH, _INTERFACE, _MEMBER, _REPLY_SERIAL, _DESTINATION, _SIGNATURE = 1, 2, 3, 5, 6, 8  # header fields
_HELLO_SERIAL, _CALL_SERIAL = 1, 2

_NUMBERS: Final = dict(zip("ybnqiuxtdh", "BIhHiIqQdI", strict=True))
"""The struct format of each type that has a fixed size."""


def call_systemd(path: str, interface: str, method: str, *arguments: str) -> Any:
    """Return the first value of the reply. Arrays and structures become lists, and variants are unwrapped. Raises
    OSError."""
    is_direct = os.geteuid() == 0
    with socket.socket(socket.AF_UNIX) as sock, sock.makefile("rb") as stream:
        sock.settimeout(_TIMEOUT_S)
        sock.connect(_PRIVATE_SOCKET if is_direct else _SYSTEM_BUS)
        sock.sendall(f"\0AUTH EXTERNAL {str(os.geteuid()).encode().hex()}\r\nBEGIN\r\n".encode())
        if not stream.readline().startswith(b"OK "):
            raise PermissionError(errno.EACCES, os.strerror(errno.EACCES))
        if not is_direct:
            bus = "org.freedesktop.DBus"
            sock.sendall(_encode_call(_HELLO_SERIAL, bus, "/org/freedesktop/DBus", bus, "Hello"))
        sock.sendall(_encode_call(_CALL_SERIAL, "org.freedesktop.systemd1", path, interface, method, *arguments))
        while True:  # signals may arrive first
            kind, fields, value = _Message(stream.read).read()
            if fields.get(_REPLY_SERIAL) == _CALL_SERIAL:
                if kind == _ERROR:
                    raise OSError(errno.EIO, value)
                return value


def _encode_call(serial: int, destination: str, path: str, interface: str, method: str, *arguments: str) -> bytes:
    def encode_string(text: str) -> bytes:
        data = os.fsencode(text)
        return struct.pack("<I", len(data)) + data + b"\0"

    body = fields = b""
    for argument in arguments:
        body = _pad(body, 4) + encode_string(argument)
    for code, kind, value in (
        (_PATH, b"o", encode_string(path)),
        (_INTERFACE, b"s", encode_string(interface)),
        (_MEMBER, b"s", encode_string(method)),
        (_DESTINATION, b"s", encode_string(destination)),
        (_SIGNATURE, b"g", bytes([len(arguments)]) + b"s" * len(arguments) + b"\0"),
    ):
        fields = _pad(fields, 8) + struct.pack("BBcx", code, 1, kind) + value
    return _pad(struct.pack("<cBxBIII", b"l", _METHOD_CALL, 1, len(body), serial, len(fields)) + fields, 8) + body


def _pad(data: bytes, alignment: int) -> bytes:
    return data + bytes(-len(data) % alignment)


class _Message:
    """Reads one message. Each value is aligned to a multiple of its size, counted from the start of the message."""

    def __init__(self, receive: Callable[[int], bytes]) -> None:
        self._receive, self._offset = receive, 0
        self._byte_order = "<" if self._take(1) == b"l" else ">"

    def read(self) -> tuple[int, dict[int, Any], Any]:
        """Return the message's type, its header fields, and the first value of its body or None."""
        kind, _flags, _version, _body_bytes, _serial, fields = self._read_values("yyyuua(yv)")
        self._take(0, alignment=8)
        values = self._read_values(dict(fields).get(_SIGNATURE, ""))
        return kind, dict(fields), values[0] if values else None

    def _read_values(self, signature: str) -> list[Any]:
        values = []
        while signature:
            length = _measure_first_type(signature)
            values.append(self._read_value(signature[:length]))
            signature = signature[length:]
        return values

    def _read_value(self, kind: str) -> Any:
        match kind[0]:
            case "s" | "o" | "g":
                return os.fsdecode(self._take(self._read_value("y" if kind == "g" else "u") + 1)[:-1])
            case "v":
                return self._read_value(self._read_value("g"))
            case "(" | "{":
                self._take(0, alignment=8)
                return self._read_values(kind[1:-1])
            case "a":
                size, items = self._read_value("u"), []
                self._take(0, alignment=8 if kind[1] in "({xtd" else 1)  # this padding doesn't count towards the size
                end = self._offset + size
                while self._offset < end:
                    items.append(self._read_value(kind[1:]))
                return items
            case _:
                number = struct.Struct(self._byte_order + _NUMBERS[kind])
                (value,) = number.unpack(self._take(number.size, alignment=number.size))
                return bool(value) if kind == "b" else value

    def _take(self, size: int, alignment: int = 1) -> bytes:
        padding = -self._offset % alignment
        data = self._receive(padding + size)
        if len(data) < padding + size:
            raise ConnectionResetError(errno.ECONNRESET, os.strerror(errno.ECONNRESET))
        self._offset += len(data)
        return data[padding:]


def _measure_first_type(signature: str) -> int:
    """Return the length of the first complete type: 5 for `a(sb)u`."""
    length = depth = 0
    while length == 0 or depth > 0 or signature[length - 1] == "a":
        depth += (signature[length] in "({") - (signature[length] in ")}")
        length += 1
    return length
