"""The compound message: several messages in one, so that one datagram can carry them.

    07 | n | length[0] .. length[n-1], uint16 each | part[0] .. part[n-1]             (protocol 1.4)

Each part is a message with its own type byte. It may be a compound or compress message itself.
"""

import struct
from collections.abc import Sequence

from wesher.common.wire.errors import Reason, UnsendableError, WireError
from wesher.common.wire.limits import COMPOUND_PART_OVERHEAD_BYTES, MAX_COMPOUND_PART_BYTES, MAX_COMPOUND_PARTS
from wesher.common.wire.messages import MessageType


def join_compound(parts: Sequence[bytes]) -> bytes:
    """Return the compound of `parts`, with its type byte. Raise UnsendableError for a wrong number or size of parts."""
    if not 1 <= len(parts) <= MAX_COMPOUND_PARTS:
        raise UnsendableError(f"a compound of {len(parts)} parts: must be 1 to {MAX_COMPOUND_PARTS}")
    for part in parts:
        if not 1 <= len(part) <= MAX_COMPOUND_PART_BYTES:
            raise UnsendableError(f"a compound part of {len(part)} bytes")
    lengths = struct.pack(f">{len(parts)}H", *map(len, parts))
    return bytes([MessageType.COMPOUND, len(parts)]) + lengths + b"".join(parts)


def split_compound(body: bytes) -> tuple[list[bytes], int]:
    """Return the complete parts, and how many more were truncated. `body` starts after the type byte, and trailing
    bytes are ignored. Raise WireError if the count or the table of lengths is truncated."""
    if not body:
        raise WireError(Reason.TRUNCATED, "a compound without a count")
    count = body[0]
    lengths_end = 1 + count * COMPOUND_PART_OVERHEAD_BYTES
    if len(body) < lengths_end:
        raise WireError(Reason.TRUNCATED, f"a compound of {count} parts without their lengths")
    lengths = struct.unpack(f">{count}H", body[1:lengths_end])

    parts = []
    start = lengths_end
    for length in lengths:
        end = start + length
        if end > len(body):
            break
        parts.append(body[start:end])
        start = end
    return parts, count - len(parts)
