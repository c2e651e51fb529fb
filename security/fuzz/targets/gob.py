"""Decode one node's metadata as a gob value.

Promises:

- The decoder raises only GobError.
- The value is not larger than its bytes.
- The value is not nested more deeply than metadata.
"""

from __future__ import annotations

from wesher.common.metadata import gob
from wesher.common.metadata.gob import GobError, GobValue, Opaque


def check(data: bytes) -> None:
    """Check one gob stream."""
    try:
        found = gob.decode(data)
    except GobError:
        return
    assert _size(found, 0) <= 2 * len(data) + 2, "a value that is larger than its bytes"


def _size(value: GobValue, depth: int) -> int:
    """Return the number of fields and bytes in the value. A field's name counts in its definition."""
    match value:
        case dict():
            assert depth < 2, "nested more deeply than metadata"
            return sum(1 + _size(inner, depth + 1) for inner in value.values())
        case Opaque(data):
            return len(data)
        case _:
            return len(value)
