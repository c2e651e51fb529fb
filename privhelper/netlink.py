"""A minimal netlink client (netlink(7)): framing, attributes, and matching the kernel's answers to our requests.

A message consists of a header, a struct that depends on its type, and attributes, which may be nested.

    header       length u32 | type u16 | flags u16 | sequence u32 | port u32
    attribute    length u16 | type u16 | value, padded to 4 bytes

Requests are sent in batches. Nothing here knows what a message means.
"""

import os
import socket
import struct
from collections.abc import Callable, Iterator, Sequence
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
_U32: Final = struct.Struct("=I")
_NLA_F_NESTED: Final = 0x8000
_NLA_TYPE_MASK: Final = 0x3FFF
_IS_LITTLE_ENDIAN: Final = _U32.pack(1) == b"\1\0\0\0"

BATCH_SIZE: Final = 64
"""Requests sent at once. Their answers fit into the smallest receive buffer that a Linux socket can have."""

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
    """Encode a number as an attribute's value."""
    return _U32.pack(number)


def unpack_int(value: bytes) -> int:
    """Decode an attribute's value as an unsigned number of any width, in host byte order. An empty value gives 0."""
    return int.from_bytes(value, "little" if _IS_LITTLE_ENDIAN else "big")


def each_attribute(data: bytes, offset: int = 0) -> Iterator[tuple[int, bytes]]:
    """Yield the type and value of each attribute in `data`, starting at `offset`."""
    while offset + _ATTRIBUTE.size <= len(data):
        length, kind = _ATTRIBUTE.unpack_from(data, offset)
        yield kind & _NLA_TYPE_MASK, data[offset + _ATTRIBUTE.size : offset + length]
        offset += max(_ATTRIBUTE.size, aligned(length))


def attributes(data: bytes, offset: int = 0) -> dict[int, bytes]:
    """Decode the attributes in `data`, starting at `offset`, into their values by type."""
    return dict(each_attribute(data, offset))


def elements(data: bytes) -> list[dict[int, bytes]]:
    """Decode a netlink array, in which each element is a nested attribute."""
    return [attributes(element) for _, element in each_attribute(data)]


def messages(datagram: bytes) -> Iterator[NetlinkMessage]:
    offset = 0
    while offset + _HEADER.size <= len(datagram):
        length, kind, flags, sequence, port = _HEADER.unpack_from(datagram, offset)
        yield NetlinkMessage(kind, flags, sequence, port, datagram[offset + _HEADER.size : offset + length])
        offset += max(_HEADER.size, aligned(length))


def connect(protocol: int, groups: int = 0) -> socket.socket:
    """Open a netlink socket for `protocol`, such as NETLINK_ROUTE, that also receives the notifications of `groups`."""
    opened = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW | socket.SOCK_CLOEXEC, protocol)
    opened.bind((0, groups))
    return opened


def raise_for_errno(code: int) -> None:
    """Raise the OSError for `code`, unless it is 0."""
    if code:
        raise OSError(code, os.strerror(code))


def _pack_request(kind: int, flags: int, sequence: int, body: bytes) -> bytes:
    return _HEADER.pack(_HEADER.size + len(body), kind, flags | _REQUEST, sequence, 0) + _pad(body)


def _unpack_errno(message: NetlinkMessage) -> int:
    (negative,) = _ERRNO.unpack_from(message.body)
    return -int(negative)


class Netlink:
    """Sends requests over a socket from `connect`, and waits for the answers."""

    def __init__(self, connection: socket.socket) -> None:
        self.socket = connection
        self.port: int = connection.getsockname()[0]  # the number by which the kernel knows the socket
        self._sequence = 0

    def close(self) -> None:
        self.socket.close()

    def change(self, kind: int, body: bytes, flags: int = 0) -> None:
        """Request one change. Raises OSError if the kernel refuses it."""
        (code,) = self.attempt(kind, [body], flags)
        raise_for_errno(code)

    def attempt(self, kind: int, bodies: Sequence[bytes], flags: int = 0) -> list[int]:
        """Request one change for each of `bodies`, and return the errno of each, or 0 for success."""
        return [code for code, _ in self._exchange(kind, bodies, flags)]

    def change_together(self, changes: Sequence[Change]) -> None:
        """Send `changes` in one datagram, as an nftables transaction requires. Raises OSError for the first refusal.

        The kernel answers only the changes that it refuses, and does so before `send` returns.
        """
        self._read_errors()  # a previous process may have left some in the socket
        self.socket.send(b"".join(_pack_request(change.kind, change.flags, 0, change.body) for change in changes))
        for code in self._read_errors():
            raise_for_errno(code)

    def ask(self, kind: int, bodies: Sequence[bytes]) -> list[bytes | None]:
        """Return the single answer to each of `bodies`, or None where the kernel answers with an error."""
        return [answer for _, answer in self._exchange(kind, bodies, 0)]

    def dump(self, kind: int, body: bytes, parse: Callable[[bytes], T | None]) -> list[T]:
        """Request a list, such as all routes, and return what `parse` makes of each message. Raises OSError.

        Where `parse` returns None nothing is kept, so a list of millions needs little memory.
        """
        for _ in range(DUMP_ATTEMPTS):
            items, was_interrupted = self._dump_once(kind, body, parse)
            if not was_interrupted:
                break
        return items

    def _dump_once(self, kind: int, body: bytes, parse: Callable[[bytes], T | None]) -> tuple[list[T], bool]:
        """Return the parsed items, and whether the list changed while the kernel was sending it."""
        (sequence,) = self._send(kind, [body], _DUMP)
        items = []
        was_interrupted = False
        code = None
        while code is None:
            for message in self._receive():
                if message.flags & _DUMP_INTERRUPTED:
                    was_interrupted = True
                if message.sequence != sequence:
                    continue
                if message.kind in (_ERROR, _DONE):
                    code = _unpack_errno(message)
                    continue
                item = parse(message.body)
                if item is not None:
                    items.append(item)
        raise_for_errno(code)
        return items, was_interrupted

    def _exchange(self, kind: int, bodies: Sequence[bytes], flags: int) -> list[tuple[int, bytes | None]]:
        """Send a request for each of `bodies`, and return its errno and its answer, if there is one."""
        results: list[tuple[int, bytes | None]] = []
        for start in range(0, len(bodies), BATCH_SIZE):
            sequences = self._send(kind, bodies[start : start + BATCH_SIZE], flags | _ACK)
            answers: dict[int, bytes] = {}
            codes: dict[int, int] = {}
            while len(codes) < len(sequences):
                for message in self._receive():
                    if message.kind != _ERROR:
                        answers[message.sequence] = message.body
                    elif message.sequence in sequences:
                        codes[message.sequence] = _unpack_errno(message)
            results += [(codes[sequence], answers.get(sequence)) for sequence in sequences]
        return results

    def _send(self, kind: int, bodies: Sequence[bytes], flags: int) -> range:
        """Send a request for each of `bodies` in one datagram, and return their sequence numbers."""
        if self._sequence + len(bodies) >= 1 << 32:
            self._sequence = 0
        sequences = range(self._sequence + 1, self._sequence + 1 + len(bodies))
        self._sequence += len(bodies)
        datagram = b""
        for sequence, body in zip(sequences, bodies, strict=True):
            datagram += _pack_request(kind, flags, sequence, body)
        self.socket.send(datagram)
        return sequences

    def _read_errors(self) -> list[int]:
        """Return the errno of each answer that is waiting in the socket."""
        codes: list[int] = []
        with suppress(BlockingIOError):
            while True:
                codes += map(_unpack_errno, messages(self.socket.recv(MAX_DATAGRAM, socket.MSG_DONTWAIT)))
        return codes

    def _receive(self) -> Iterator[NetlinkMessage]:
        return messages(self.socket.recv(MAX_DATAGRAM))
