"""The compress message, which wraps another message in compressed form.

    09 | msgpack {Algo: 0, Buf: raw}                                                  (protocol 1.5)

Algo 0 is LZW, the only algorithm. The decompressed bytes are a message with its type byte.
"""

from wesher.common.wire import lzw
from wesher.common.wire.errors import Reason, WireError
from wesher.common.wire.limits import COMPRESSED_LIMIT_DIVISOR
from wesher.common.wire.structs import read_struct

_LZW = 0
_FIELDS = (b"Algo", b"Buf")


def decompress_message(body: bytes, limit: int) -> bytes:
    """Return the message inside a compress message. `body` starts after the type byte. Raise WireError if it is
    malformed, expands beyond `limit` bytes, or is too large even when compressed (COMPRESSED_LIMIT_DIVISOR)."""
    fields = read_struct(_FIELDS, body)
    algorithm = fields.unsigned(b"Algo", 8)
    if algorithm != _LZW:
        raise WireError(Reason.COMPRESSION, f"unknown algorithm {algorithm}")

    codes = fields.octets(b"Buf")
    if len(codes) > limit // COMPRESSED_LIMIT_DIVISOR:
        raise WireError(Reason.TOO_LARGE, f"{len(codes)} compressed bytes for a message of at most {limit}")

    message = lzw.decompress(codes, limit)
    if not message:
        raise WireError(Reason.EMPTY, "the compressed message has no bytes")
    return message
