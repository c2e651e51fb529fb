"""The bytes on a carrier, the TCP connection that takes WireGuard's packets to a relay (agent/relay/carriers.py).

    the hidden node, once     f7 | version u8 = 1
    either end, per packet    length u16, big-endian | the packet

It shares the gossip port, where no stream of memberlist starts with f7. The packets are WireGuard's own, so a carrier
needs no encryption, and an observer learns no more from it than from UDP.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from wesher.wire.errors import Reason, WireError

MAGIC: Final = b"\xf7"
PREAMBLE: Final = MAGIC + b"\x01"

MIN_PACKET_BYTES: Final = 32  # a keepalive
MAX_PACKET_BYTES: Final = 0xFFFF

_LENGTH_BYTES: Final = 2


def encode_packets(packets: Iterable[bytes]) -> bytes:
    return b"".join([len(packet).to_bytes(_LENGTH_BYTES) + packet for packet in packets])


class PacketReader:
    """Splits what arrives on one connection into packets. At the relay's end, it `expects_preamble`."""

    def __init__(self, *, expects_preamble: bool) -> None:
        self._buffer = bytearray()
        self._expects_preamble = expects_preamble

    def feed(self, data: bytes) -> None:
        self._buffer += data

    def read(self, limit: int) -> list[bytes]:
        """Remove and return up to `limit` complete packets. Raises WireError."""
        buffer, packets, start = self._buffer, list[bytes](), 0
        if self._expects_preamble and len(buffer) >= len(PREAMBLE):
            if not buffer.startswith(PREAMBLE):
                raise WireError(Reason.UNSUPPORTED_TYPE, "a carrier of another version")
            self._expects_preamble, start = False, len(PREAMBLE)
        while len(packets) < limit and (body := start + _LENGTH_BYTES) <= len(buffer):
            length = int.from_bytes(buffer[start:body])
            if length < MIN_PACKET_BYTES:
                raise WireError(Reason.TRUNCATED, f"a packet of {length} bytes on a carrier")
            if body + length > len(buffer):
                break
            start = body + length
            packets.append(bytes(buffer[body:start]))
        del buffer[:start]
        return packets
