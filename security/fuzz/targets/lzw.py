"""Run LZW on `limit u16 | bytes`. The target decompresses the bytes, and also compresses them.

Promises:

- The decoder raises only WireError.
- The output is never longer than the limit.
- Decompression restores the compressed bytes.
- The decoder agrees with the slow decoder below.

The slow decoder follows only the description of LZW. It reads bits from one long integer, and its entries are chains of
single bytes.
"""

from __future__ import annotations

from tests.lab.compression import compress
from wesher.common.wire.errors import WireError
from wesher.common.wire.lzw import decompress


def check(data: bytes) -> None:
    """Check decompression and compression."""
    limit = int.from_bytes(data[:2], "big")
    body = data[2:]
    found = _quickly(body, limit)
    assert found == slowly(body, limit)
    assert found is None or len(found) <= limit
    assert decompress(compress(body), len(body)) == body
    assert slowly(compress(body), len(body)) == body


def _quickly(data: bytes, limit: int) -> bytes | None:
    try:
        return decompress(data, limit)
    except WireError as error:
        assert error.code in {"compression", "too_large"}
        return None


def slowly(data: bytes, limit: int) -> bytes | None:
    """Return the decompressed bytes. If the stream is invalid, has no end or is longer than `limit`, return None."""
    stream = int.from_bytes(data, "little")
    at = 0
    out: list[int] = []
    chains: dict[int, tuple[int | None, int]] = {}  # code -> (code before, last byte)
    since_clear = 0
    previous = None

    while True:
        width = min(12, max(9, (257 + since_clear).bit_length()))
        if at + width > 8 * len(data):
            return None
        code = stream >> at & (1 << width) - 1
        at += width
        since_clear += 1

        if code == 257:
            return bytes(out)
        if code == 256:
            chains = {}
            since_clear = 0
            previous = None
            continue

        if previous is not None and len(chains) < 4096 - 258:
            # The first byte of this code completes an entry. If the code is that entry itself, the code before has the
            # same first byte.
            first = _bytes(previous if code == 258 + len(chains) else code, chains)
            if not first:
                return None
            chains[258 + len(chains)] = (previous, first[0])

        entry = _bytes(code, chains)
        if not entry:
            return None
        out += entry
        if len(out) > limit:
            return None
        previous = code


def _bytes(code: int, chains: dict[int, tuple[int | None, int]]) -> list[int]:
    """Return the bytes of a code, or none if the code is unknown."""
    backwards = []
    link: int | None = code
    while link is not None and link > 257:
        if link not in chains:
            return []
        link, last = chains[link]
        backwards.append(last)
    assert link is not None
    return [link, *reversed(backwards)]
