"""Decrypt a datagram. The input is `mode u8 | bytes`: a raw datagram, or a plaintext that the target encrypts.

Promises:

- The decoder raises only WireError, and accepts only encrypted datagrams.
- The numbers of parts and bytes stay within their limits.
- Every accepted message survives encoding and decoding.
- `tests/lab/captured_gossip.py` shows the datagram as JSON.
"""

import json
import zlib
from typing import Final

from tests.lab.captured_gossip import dissect_line
from tests.lab.compression import compress_message
from wesher.common.wire.codec import encode
from wesher.common.wire.errors import WireError
from wesher.common.wire.keyring import Keyring
from wesher.common.wire.limits import (
    MAX_COMPOUND_PARTS,
    MAX_DATAGRAM_BYTES,
    MAX_DECOMPRESSED_PACKET_BYTES,
    MAX_PACKET_PARTS,
)
from wesher.common.wire.messages import MessageType, UserMessage
from wesher.common.wire.packet import DecryptedPacket, decrypt_packet, encrypt_packet

RAW, CRC, COMPRESS, COMPOUND, PRINT = 0x80, 1, 2, 4, 8
"""Modes: RAW does not encrypt. CRC, COMPRESS and COMPOUND add layers, COMPOUND innermost. PRINT also prints."""

RING: Final = Keyring([bytes(range(32))])
_NONCE: Final = bytes(12)


def check(data: bytes) -> None:
    """Check one datagram."""
    mode = int.from_bytes(data[:1], "big")
    body = data[1:]
    datagram = body if mode & RAW else RING.encrypt(_wrapped(mode, body), b"", _NONCE)
    if mode & PRINT:
        json.dumps(dissect_line(f"udp {datagram.hex()}", RING), allow_nan=False).encode("ascii")
    try:
        opened = decrypt_packet(datagram, RING)
    except WireError:
        return
    assert not mode & RAW, "opened what was not sealed"
    _check_bounds(opened, len(datagram))
    _check_round_trip(opened)


def _wrapped(mode: int, plain: bytes) -> bytes:
    if mode & COMPOUND:
        parts = [plain, b"\x0b\x80", plain]
        plain = bytes([MessageType.COMPOUND, 3]) + b"".join((len(p) & 0xFFFF).to_bytes(2, "big") for p in parts)
        plain += b"".join(parts)
    if mode & COMPRESS:
        plain = compress_message(plain)
    if mode & CRC:
        plain = bytes([MessageType.HAS_CRC]) + zlib.crc32(plain).to_bytes(4, "big") + plain
    return plain


def _check_bounds(opened: DecryptedPacket, size: int) -> None:
    assert size <= MAX_DATAGRAM_BYTES
    assert len(opened.messages) + len(opened.damage) <= 2 * MAX_PACKET_PARTS
    assert len(opened.layers) + len(opened.messages) <= MAX_PACKET_PARTS + 2
    payloads = sum(len(message.payload) for message in opened.messages if isinstance(message, UserMessage))
    assert payloads <= size + MAX_DECOMPRESSED_PACKET_BYTES


def _check_round_trip(opened: DecryptedPacket) -> None:
    for at in range(0, len(opened.messages), MAX_COMPOUND_PARTS):
        messages = opened.messages[at : at + MAX_COMPOUND_PARTS]
        parts = [encode(message) for message in messages]
        if sum(map(len, parts)) < MAX_DATAGRAM_BYTES - 1000:  # compressed messages may be too large
            again = decrypt_packet(encrypt_packet(parts, RING, _NONCE), RING)
            assert again.messages == messages
            assert not again.damage
