"""The bytes on a carrier, the TCP connection that takes WireGuard's packets to a relay (agent/relay/carriers.py).

    the hidden node, once     f7 | version u8 = 1 | nonce, 16 bytes | tag, 16 bytes
    either end, per packet    length u16, big-endian | the packet

It shares the gossip port, where no stream of memberlist starts with f7. The packets are WireGuard's own, so a carrier
needs no encryption, and an observer learns no more from it than from UDP.

The tag is BLAKE2s of the relay's public key and the nonce, keyed with the cluster key. It grants nothing, but lets the
relay turn strangers away before they cost it a socket, or a place that an honest node needs.
"""

from __future__ import annotations

import hashlib
import hmac
from collections.abc import Iterable
from typing import Final

from wesher.common.wire.errors import Reason, WireError

MAGIC: Final = b"\xf7"
HEADER: Final = MAGIC + b"\x01"
NONCE_BYTES: Final = 16
_TAG_BYTES: Final = 16
PREAMBLE_BYTES: Final = len(HEADER) + NONCE_BYTES + _TAG_BYTES

MIN_PACKET_BYTES: Final = 32  # a keepalive
MAX_PACKET_BYTES: Final = 0xFFFF

_LENGTH_BYTES: Final = 2


def encode_preamble(cluster_key: bytes, relay_key: bytes, nonce: bytes) -> bytes:
    tag = hashlib.blake2s(relay_key + nonce, digest_size=_TAG_BYTES, key=cluster_key, person=b"carrier")
    return HEADER + nonce + tag.digest()


def read_preamble(data: bytes, cluster_keys: Iterable[bytes], relay_key: bytes) -> bytes | None:
    """Return the nonce if `data` starts with a preamble for this relay, under one of the keys."""
    preamble = data[:PREAMBLE_BYTES]
    nonce = preamble[len(HEADER) : -_TAG_BYTES].ljust(NONCE_BYTES)
    is_valid = any(hmac.compare_digest(preamble, encode_preamble(key, relay_key, nonce)) for key in cluster_keys)
    return nonce if is_valid else None


def encode_packets(packets: Iterable[bytes]) -> bytes:
    return b"".join([len(packet).to_bytes(_LENGTH_BYTES) + packet for packet in packets])


class PacketReader:
    """Splits what arrives on one connection into packets, from after any preamble."""

    def __init__(self) -> None:
        self._buffer = bytearray()

    def feed(self, data: bytes) -> None:
        self._buffer += data

    def read(self, limit: int) -> list[bytes]:
        """Remove and return up to `limit` complete packets. Raises WireError if one is too short to be WireGuard's."""
        buffer = self._buffer
        packets: list[bytes] = []
        start = 0
        while len(packets) < limit:
            body_start = start + _LENGTH_BYTES
            if body_start > len(buffer):
                break
            length = int.from_bytes(buffer[start:body_start])
            if length < MIN_PACKET_BYTES:
                raise WireError(Reason.TRUNCATED, f"a packet of {length} bytes on a carrier")

            end = body_start + length
            if end > len(buffer):
                break
            packets.append(bytes(buffer[body_start:end]))
            start = end

        del buffer[:start]
        return packets
