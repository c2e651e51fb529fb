"""Decode a member's metadata.

Promises:

- The decoder raises only MetaError, with one of wesher's reasons.
- The encoder writes accepted metadata in a form that a Go node of the same version reads.
- The decoder reads this form as the same metadata.
"""

from wesher.common.metadata.node import MetaError, MetaFault, decode, encode
from wesher.common.wire.limits import MAX_SENT_META_BYTES


def check(data: bytes) -> None:
    """Check one member's metadata."""
    try:
        meta = decode(data)
    except MetaError as error:
        assert error.fault in MetaFault
        return
    written = encode(meta)
    assert len(written) <= MAX_SENT_META_BYTES
    assert decode(written) == meta
    assert encode(decode(written)) == written
