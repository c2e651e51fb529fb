"""Messages in which any byte can be wrong.

They follow the layout in privhelper/protocol.py, but do not use its encoder. So they can have contents that no honest
agent can send.
"""

from __future__ import annotations

import struct
from dataclasses import dataclass
from ipaddress import ip_address
from typing import Final

from privhelper.protocol import VERSION, Op, Peer

HEADER: Final = struct.Struct("!BBHHI")
PEER: Final = struct.Struct("!32sB16sB16sB64sH3s")
HELLO: Final = struct.Struct("!B31s")

MORE = 1


@dataclass(frozen=True)
class Forged:
    """A message. If `sequence` is None, it has the expected number."""

    op: int
    body: bytes = b""
    count: int = 0
    flags: int = 0
    sequence: int | None = None
    version: int = VERSION
    cut: int = 0
    """Number of bytes that are missing at the end."""

    def encode(self, due: int) -> bytes:
        """Return the bytes. `due` is the sequence number that an honest agent would use."""
        number = due if self.sequence is None else self.sequence
        whole = HEADER.pack(self.version, self.op, self.flags, self.count, number & 0xFFFFFFFF) + self.body
        return whole[: len(whole) - self.cut]


def hello(build: bytes = b"test", *, length: int | None = None, padding: bytes = b"") -> bytes:
    """Return the record of HELLO."""
    return HELLO.pack(len(build) if length is None else length, build + padding)


def record(
    peer: Peer,
    *,
    key: bytes | None = None,
    family: int | None = None,
    endpoint: bytes | None = None,
    overlay_family: int | None = None,
    overlay: bytes | None = None,
    length: int | None = None,
    name: bytes | None = None,
    relay_port: int | None = None,
    zero: bytes = b"",
) -> bytes:
    """Return the record of a peer. Given fields replace those of `peer`."""
    text = peer.name.encode("ascii") if name is None else name
    return PEER.pack(
        peer.public_key if key is None else key,
        peer.endpoint.version if family is None else family,
        peer.endpoint.packed if endpoint is None else endpoint,
        peer.overlay_addr.version if overlay_family is None else overlay_family,
        peer.overlay_addr.packed if overlay is None else overlay,
        len(text) if length is None else length,
        text,
        peer.relay_port if relay_port is None else relay_port,
        zero,
    )


def set_of(*records: bytes, more: bool = False) -> Forged:
    """Return SET_PEERS with `records` and a correct header."""
    return Forged(Op.SET_PEERS, b"".join(records), len(records), MORE if more else 0)


def packed(address: str, room: int = 16) -> bytes:
    """Return an address in the form that it has in a record."""
    return ip_address(address).packed.ljust(room, b"\0")
