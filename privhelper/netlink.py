"""A minimal netlink client (netlink(7)): framing, attributes, and matching the kernel's answers to our requests.

A message consists of a header, a struct that depends on its type, and attributes, which may be nested.

    header       length u32 | type u16 | flags u16 | sequence u32 | port u32
    attribute    length u16 | type u16 | value, padded to 4 bytes

Nothing here knows what a message means.
"""

import errno
import os
import select
import socket
import struct
import sys
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from typing import Final, NamedTuple, TypeVar

FAMILY: Final = {4: int(socket.AF_INET), 6: int(socket.AF_INET6)}  # the address family of each IP version

# Flags of a message, NLM_F_…
_REQUEST: Final = 0x1
_ACK: Final = 0x4
_DUMP_INTERRUPTED: Final = 0x10
_DUMP: Final = 0x300
REPLACE: Final = 0x100  # change what is there
CREATE: Final = 0x400  # create what isn't
APPEND: Final = 0x800  # put a route behind the others to the same destination

# Message types, NLMSG_…
_ERROR: Final = 2  # also the acknowledgement, with errno 0
_DONE: Final = 3

_HEADER: Final = struct.Struct("=IHHII")
_ATTRIBUTE: Final = struct.Struct("=HH")
_ERRNO: Final = struct.Struct("=i")  # negative
_NLA_F_NESTED: Final = 0x8000
_NLA_TYPE_MASK: Final = 0x3FFF

DUMP_ATTEMPTS: Final = 5
"""Attempts to dump a list that keeps changing while the kernel sends it. The last one counts, even if incomplete."""

MAX_DATAGRAM: Final = 1 << 16  # bytes; the kernel sends a dump in parts of at most 32 KiB

T = TypeVar("T")


class NetlinkMessage(NamedTuple):
    kind: int
    flags: int
    sequence: int
    port: int  # in a notification, the socket that made the change
    body: bytes


class Change(NamedTuple):
    kind: int
    body: bytes
    flags: int = 0


def decode_changes(changes: Iterable[tuple[int, str, int]]) -> list[Change]:
    """Decode changes that root has compiled and stored as JSON, with their bodies in hex."""
    return [Change(kind, bytes.fromhex(body), flags) for kind, body, flags in changes]


def aligned(length: int) -> int:
    """Round `length` up to a multiple of 4."""
    return (length + 3) & ~3


def _pad(data: bytes) -> bytes:
    return data.ljust(aligned(len(data)), b"\0")


def attribute(kind: int, value: bytes) -> bytes:
    """Encode one attribute, with its padding."""
    return _ATTRIBUTE.pack(_ATTRIBUTE.size + len(value), kind) + _pad(value)


def nested(kind: int, *inner: bytes) -> bytes:
    """Encode an attribute whose value consists of the attributes `inner`."""
    return attribute(kind | _NLA_F_NESTED, b"".join(inner))


def u32(number: int) -> bytes:
    return number.to_bytes(4, sys.byteorder)


def unpack_int(value: bytes) -> int:
    """Decode an attribute's value as an unsigned number of any width, in host byte order. An empty value gives 0."""
    return int.from_bytes(value, sys.byteorder)


def each_attribute(data: bytes, offset: int = 0) -> Iterator[tuple[int, bytes]]:
    """Yield the type and value of each attribute in `data`, starting at `offset`."""
    while offset + _ATTRIBUTE.size <= len(data):
        length, kind = _ATTRIBUTE.unpack_from(data, offset)
        yield kind & _NLA_TYPE_MASK, data[offset + _ATTRIBUTE.size : offset + length]
        offset += max(_ATTRIBUTE.size, aligned(length))  # advance even if the length is invalid


def attributes(data: bytes, offset: int = 0) -> dict[int, bytes]:
    """Decode the attributes in `data`, starting at `offset`, into their values by type."""
    return dict(each_attribute(data, offset))


def messages(datagram: bytes) -> Iterator[NetlinkMessage]:
    """Yield each message in `datagram`."""
    offset = 0
    while offset + _HEADER.size <= len(datagram):
        length, kind, flags, sequence, port = _HEADER.unpack_from(datagram, offset)
        yield NetlinkMessage(kind, flags, sequence, port, datagram[offset + _HEADER.size : offset + length])
        offset += max(_HEADER.size, aligned(length))  # advance even if the length is invalid


def connect(protocol: int, groups: int = 0) -> socket.socket:
    """Open a netlink socket for `protocol`, such as NETLINK_ROUTE, that also receives the notifications of `groups`."""
    opened = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW | socket.SOCK_CLOEXEC, protocol)
    opened.bind((0, groups))
    return opened


def wait_until_readable(fds: Collection[int], timeout_s: float | None = None) -> set[int]:
    """Return those of `fds` that are readable or closed, as soon as there is one or the time is up."""
    poller = select.poll()
    for fd in fds:
        poller.register(fd, select.POLLIN)
    return {fd for fd, _ in poller.poll(None if timeout_s is None else timeout_s * 1000)}


def _pack_request(kind: int, flags: int, sequence: int, body: bytes) -> bytes:
    return _HEADER.pack(_HEADER.size + len(body), kind, flags | _REQUEST, sequence, 0) + _pad(body)


def _check_answer(message: NetlinkMessage) -> None:
    """Raise the OSError in an acknowledgement or at the end of a dump, if it has one."""
    (negative,) = _ERRNO.unpack_from(message.body)
    if negative:
        raise OSError(-negative, os.strerror(-negative))


class Netlink:
    """Sends one request at a time over a socket from `connect`, and waits for the answers."""

    def __init__(self, connection: socket.socket) -> None:
        self.socket = connection
        self.port: int = connection.getsockname()[0]  # the number by which the kernel knows the socket
        self._sequence = 0

    def close(self) -> None:
        self.socket.close()

    def change(self, kind: int, body: bytes, flags: int = 0, *, harmless: Collection[int] = ()) -> None:
        """Request a change. Raises OSError if the kernel refuses it, unless the errno is `harmless`."""
        try:
            next(self._exchange(kind, body, flags | _ACK))  # sends the request, and waits for the acknowledgement
        except OSError as error:
            if error.errno not in harmless:
                raise

    def change_together(self, changes: Sequence[Change]) -> None:
        """Send `changes` in one datagram, as an nftables transaction requires. Raises OSError for the first refusal.

        The kernel answers only the changes that it refuses, and does so before `send` returns.
        """
        self._drain()  # a previous process may have left answers in the socket
        self.socket.send(b"".join(_pack_request(change.kind, change.flags, 0, change.body) for change in changes))
        for message in self._drain():
            _check_answer(message)

    def ask(self, kind: int, body: bytes) -> bytes | None:
        """Return the single answer to a question, or None if the kernel answers with an error."""
        try:
            return next(self._exchange(kind, body, 0)).body
        except OSError:
            return None

    def exists(self, kind: int, body: bytes) -> bool:
        """Return whether the kernel has the object that a question names. Raises OSError for any other error."""
        try:
            next(self._exchange(kind, body, 0))
        except OSError as error:
            if error.errno in (errno.ENOENT, errno.ENODEV):
                return False
            raise
        return True

    def dump(self, kind: int, body: bytes, parse: Callable[[bytes], T | None]) -> list[T]:
        """Request a list, such as all routes, and return what `parse` makes of each message. Raises OSError.

        Messages for which `parse` returns None are left out, so a list of millions needs little memory. If the list
        changes while the kernel is sending it, we ask again. After DUMP_ATTEMPTS, the result may be incomplete.
        """
        for _ in range(DUMP_ATTEMPTS):
            items = []
            seen_flags = 0
            for message in self._exchange(kind, body, _DUMP):
                seen_flags |= message.flags
                if message.kind in (_ERROR, _DONE):
                    continue
                item = parse(message.body)
                if item is not None:
                    items.append(item)

            has_list_changed = seen_flags & _DUMP_INTERRUPTED
            if not has_list_changed:
                break
        return items

    def _exchange(self, kind: int, body: bytes, flags: int) -> Iterator[NetlinkMessage]:
        """Send a request, and yield the answers up to and including the one that ends them. Raises OSError."""
        self._sequence = self._sequence % 0xFFFFFFFF + 1  # a u32 that skips 0
        self.socket.send(_pack_request(kind, flags, self._sequence, body))

        while True:
            for message in messages(self.socket.recv(MAX_DATAGRAM)):
                if message.sequence != self._sequence:  # left over from an earlier request
                    continue
                if message.kind in (_ERROR, _DONE):
                    _check_answer(message)
                    yield message
                    return
                yield message

    def _drain(self) -> list[NetlinkMessage]:
        """Return the messages that are waiting in the socket, without blocking."""
        waiting: list[NetlinkMessage] = []
        with suppress(BlockingIOError):
            while True:
                waiting += messages(self.socket.recv(MAX_DATAGRAM, socket.MSG_DONTWAIT))
        return waiting
