"""Compress messages as Go nodes do: LZW, lowest bit first, 8-bit literals. wesher itself only decompresses."""

from collections.abc import Iterable, Iterator

from wesher.common.wire.messages import MessageType
from wesher.common.wire.structs import write_struct

_CLEAR = 256
_END = 257
_FIRST_WIDTH = 9
_LAST_WIDTH = 12
_LAST_CODE = (1 << _LAST_WIDTH) - 1  # Go's encoder sends a clear instead of using this code


def compress_message(message: bytes) -> bytes:
    """Return the compress message for `message`, with its type byte. It may be longer than `message`."""
    return bytes([MessageType.COMPRESS]) + write_struct({b"Algo": 0, b"Buf": compress(message)})


def compress(data: bytes) -> bytes:
    """Return `data` compressed, with the same bytes as Go's encoder. For b"", these are a clear and an end code."""
    return _pack(_encode(data))


def _encode(data: bytes) -> Iterator[int]:
    """Turn bytes into codes. The table has a code for each string that has occurred since the last clear. A string is
    stored as the code of its beginning and its last byte."""
    yield _CLEAR
    table: dict[int, int] = {}
    newest = _END
    prefix = -1

    for byte in data:
        key = prefix << 8 | byte
        if prefix < 0 or key in table:
            prefix = table.get(key, byte)
            continue

        yield prefix
        prefix = byte
        newest += 1
        if newest < _LAST_CODE:
            table[key] = newest
            continue
        yield _CLEAR
        table.clear()
        newest = _END

    if prefix >= 0:
        yield prefix
        if newest + 1 == _LAST_CODE:
            yield _CLEAR  # Go sends this clear also before the end code
    yield _END


def _pack(codes: Iterable[int]) -> bytes:
    """Turn codes into bits, lowest bit first. The last byte is padded with zeros."""
    out = bytearray()
    bits = bit_count = 0
    width = _FIRST_WIDTH
    newest = _END

    for code in codes:
        bits |= code << bit_count
        bit_count += width
        while bit_count >= 8:
            out.append(bits & 0xFF)
            bits >>= 8
            bit_count -= 8

        newest += 1
        if code == _CLEAR:
            width = _FIRST_WIDTH
            newest = _END
        elif newest == 1 << width and width < _LAST_WIDTH:
            width += 1

    if bit_count > 0:
        out.append(bits)
    return bytes(out)
