"""LZW decompression as in Go's compress/lzw: lowest bit first, 8-bit literals (protocol 1.5).

The "clear" code empties the table. A code's width depends only on the number of codes since the last clear, so decoding
splits into two independent steps: bits to codes, and codes to bytes.
"""

from collections.abc import Iterable, Iterator

from wesher.common.wire.errors import Reason, WireError

_CLEAR = 256
_END = 257
_FIRST_WIDTH = 9
_LAST_WIDTH = 12
_TABLE_SIZE = 1 << _LAST_WIDTH
_ROOTS = [bytes([byte]) for byte in range(256)] + [b"", b""]  # each single byte, and placeholders for _CLEAR and _END


def decompress(data: bytes, limit: int) -> bytes:
    """Return the decompressed bytes. Raise WireError if a code is invalid, if the end code is missing, or if there are
    more than `limit` bytes. This needs memory for at most twice `limit`."""
    return _expand_codes(_unpack_codes(data), limit)


def _expand_codes(codes: Iterable[int], limit: int) -> bytes:
    """Turn codes into bytes. Raise WireError for an unknown code, or if there are more than `limit` bytes.

    Each code is an index into a table of byte strings, which grows as the codes are read. A full table has 4096
    entries, and stays unchanged until a clear.
    """
    output = bytearray()
    table = _ROOTS.copy()
    previous = b""  # the entry of the last code; empty directly after a clear

    for code in codes:
        if code == _CLEAR:
            del table[len(_ROOTS) :]
            previous = b""
            continue

        if code < len(table):
            entry = table[code]
        elif code == len(table) and previous:
            entry = previous + previous[:1]  # the code is used before its entry is in the table ("KwKwK")
        else:
            raise WireError(Reason.COMPRESSION, f"code {code} where {len(table)} are known")

        if previous and len(table) < _TABLE_SIZE:
            table.append(previous + entry[:1])
        previous = entry

        output += entry
        if len(output) > limit:
            raise WireError(Reason.TOO_LARGE, f"decompresses to more than {limit} bytes")
    return bytes(output)


def _unpack_codes(data: bytes) -> Iterator[int]:
    """Turn bits into codes, without the end code. Raise WireError if the end code is missing."""
    bits = 0  # the input that has been read, but is not part of a code yet
    bit_count = 0
    width = _FIRST_WIDTH  # how many bits the next code has
    highest_code = _END  # the next code can't be higher; this rises with each code, as the sender's table grows

    for byte in data:
        bits |= byte << bit_count
        bit_count += 8
        if bit_count < width:
            continue  # a code has at least 9 bits, so at most one code ends in a byte

        code = bits & ((1 << width) - 1)  # the lowest `width` bits
        bits >>= width
        bit_count -= width
        if code == _END:
            return
        yield code

        if code == _CLEAR:
            width = _FIRST_WIDTH
            highest_code = _END
        else:
            highest_code += 1
            if highest_code == 1 << width and width < _LAST_WIDTH:  # it no longer fits in `width` bits
                width += 1
    raise WireError(Reason.COMPRESSION, "the code stream has no end")
