"""Call the methods of systemd and its services over D-Bus, with strings as the arguments.

Root talks to systemd directly, as systemctl does, because a minimal host has no message bus. That socket has no Hello
method, which jeepney's own connections insist on, so only its encoding is used here.
"""

from __future__ import annotations

import errno
import os
import socket
from io import BufferedReader
from typing import Any, Final

from jeepney import DBusAddress, HeaderFields, MessageType, Parser, message_bus, new_method_call

_PRIVATE_SOCKET: Final = "/run/systemd/private"
_SYSTEM_BUS: Final = "/run/dbus/system_bus_socket"
_TIMEOUT_S: Final = 25.0  # the usual limit of a D-Bus call
_HELLO_SERIAL: Final = 1
_CALL_SERIAL: Final = 2


def call_systemd(path: str, interface: str, method: str, *arguments: str) -> Any:
    """Call a method of systemd, and return the first value of its reply. A D-Bus variant is returned as the pair
    (signature, value). Raises OSError if systemd can't be reached, or replies with an error."""
    uses_bus = os.geteuid() != 0  # root talks to systemd directly, because a minimal host has no message bus
    return _call(DBusAddress(path, "org.freedesktop.systemd1", interface), method, arguments, uses_bus=uses_bus)


def call_service(service: str, path: str, interface: str, method: str, *arguments: str) -> Any:
    """Like `call_systemd`, for another `service` on the system bus."""
    return _call(DBusAddress(path, service, interface), method, arguments, uses_bus=True)


def _call(target: DBusAddress, method: str, arguments: tuple[str, ...], *, uses_bus: bool) -> Any:
    signature = "s" * len(arguments)  # every argument is a string
    call = new_method_call(target, method, signature, arguments)

    with socket.socket(socket.AF_UNIX) as sock, sock.makefile("rb") as stream:
        sock.settimeout(_TIMEOUT_S)
        sock.connect(_SYSTEM_BUS if uses_bus else _PRIVATE_SOCKET)
        _authenticate(sock, stream)

        if uses_bus:  # the bus requires a Hello first, whereas systemd's own socket has no such method
            sock.sendall(message_bus.Hello().serialise(_HELLO_SERIAL))
        sock.sendall(call.serialise(_CALL_SERIAL))
        return _read_reply(stream)


def _authenticate(sock: socket.socket, stream: BufferedReader) -> None:
    """Identify this process by its uid. Raises PermissionError if that is refused."""
    hex_uid = str(os.geteuid()).encode().hex()
    sock.sendall(f"\0AUTH EXTERNAL {hex_uid}\r\nBEGIN\r\n".encode())
    if not stream.readline().startswith(b"OK "):
        raise PermissionError(errno.EACCES, os.strerror(errno.EACCES))


def _read_reply(stream: BufferedReader) -> Any:
    """Return the first value of the reply to our call. Raises OSError if that is an error, or never comes."""
    parser = Parser()
    while data := stream.read1():
        for message in parser.feed(data):
            if message.header.fields.get(HeaderFields.reply_serial) != _CALL_SERIAL:
                continue  # signals may arrive first
            if message.header.message_type is MessageType.error:
                raise OSError(errno.EIO, message.body[0])
            return message.body[0]
    raise ConnectionResetError(errno.ECONNRESET, os.strerror(errno.ECONNRESET))
