"""LZW: hostile codes, limits and data of any kind. test_golden_lzw.py has the codes of Go."""

import contextlib
import tracemalloc

import pytest
from hypothesis import given
from hypothesis import strategies as st

from security.fuzz.targets import lzw as lzw_target
from tests.lab.compression import compress
from tests.unit.common.wire.worst_inputs import codes
from wesher.common.wire.errors import WireError
from wesher.common.wire.lzw import decompress

CLEAR, END = 256, 257
ABABABA = bytes.fromhex("00830811483020")


def pack_codes(*codes: tuple[int, int]) -> bytes:
    """Pack pairs of code and width, with the lowest bit first."""
    value = at = 0
    for code, width in codes:
        value |= code << at
        at += width
    return value.to_bytes((at + 7) // 8, "little")


def get_error_code(data: bytes, limit: int = 1000) -> str:
    """Return the code of the error that the decompression raises."""
    with pytest.raises(WireError) as caught:
        decompress(data, limit)
    return caught.value.code


@given(st.binary(max_size=6000) | st.lists(st.sampled_from(b"ab"), max_size=9000).map(bytes))
def test_compressed_data_can_be_decompressed(data):
    """The limit is exactly their size."""
    assert decompress(compress(data), len(data)) == data


@given(st.binary(max_size=300), st.integers(0, 1000))
def test_any_bytes_decompress_within_the_limit_or_raise_wire_error(data, limit):
    with contextlib.suppress(WireError):
        assert len(decompress(data, limit)) <= limit


@given(st.lists(st.sampled_from([65, 66, CLEAR]) | st.integers(0, 300), max_size=1200), st.integers(0, 3000))
def test_a_simple_decoder_gives_the_same_results(numbers, limit):
    """It was written from the description of the format. The codes include some that no encoder writes."""
    lzw_target.check(limit.to_bytes(2, "big") + codes(numbers, 1 << 16))


def test_the_first_clear_code_can_be_missing():
    """Older Go libraries probably omit it."""
    assert decompress(pack_codes((65, 9), (66, 9), (258, 9), (END, 9)), 4) == b"ABAB"


def test_bytes_after_the_end_code_are_ignored():
    """Go does the same."""
    assert decompress(ABABABA + b"\xff\xff\xff", 7) == b"ABABABA"


@pytest.mark.parametrize("size", range(len(ABABABA)))
def test_data_without_the_end_code_are_refused(size):
    assert get_error_code(ABABABA[:size]) == "compression"


def test_a_code_that_is_not_known_yet_is_refused():
    """The only exception is the entry that the code itself defines."""
    assert decompress(pack_codes((65, 9), (258, 9), (END, 9)), 3) == b"AAA"
    assert get_error_code(pack_codes((65, 9), (259, 9), (END, 9))) == "compression"


def test_a_table_code_directly_after_a_clear_code_is_refused():
    """The table is empty then, and there is no previous code that could define an entry."""
    assert get_error_code(pack_codes((258, 9), (END, 9))) == "compression"
    assert get_error_code(pack_codes((65, 9), (66, 9), (CLEAR, 9), (258, 9), (END, 9))) == "compression"


def test_a_clear_code_empties_the_table():
    """The next entry is 258 again, and codes have 9 bits again."""
    stream = pack_codes((65, 9), (66, 9), (CLEAR, 9), (67, 9), (258, 9), (END, 9))
    assert decompress(stream, 5) == b"ABCCC"


def test_a_full_table_stays_until_it_is_cleared():
    """Go never writes such codes, but reads them. The last entry is 4095."""
    widths = [9] * 255 + [10] * 512 + [11] * 1024 + [12] * 2048
    literals = [(index % 256, width) for index, width in enumerate(widths)]
    stream = pack_codes(*literals, (4095, 12), (4095, 12), (CLEAR, 12), (65, 9), (END, 9))
    data = bytes(index % 256 for index in range(len(widths)))
    last_entry = data[4095 - 258 : 4095 - 258 + 2]
    assert decompress(stream, 10000) == data + last_entry * 2 + b"A"


def make_distinct_pairs() -> bytes:
    """Return bytes in which no pair of neighbours occurs twice."""
    data = bytearray()
    for first in range(64):
        data.append(first)
        for second in range(first + 1, 64):
            data.extend((first, second))
    return bytes(data)


def get_code_width(position: int) -> int:
    """Return the number of bits of the code at this position after a clear code."""
    if position < 255:
        return 9
    if position < 767:
        return 10
    if position < 1791:
        return 11
    return 12


def test_a_table_that_fills_with_the_last_code_is_cleared_before_the_end():
    """3838 codes fill the table. Then the end code has 9 bits again."""
    distinct = make_distinct_pairs()[:3838]
    assert len({distinct[at : at + 2] for at in range(3837)}) == 3837  # no pair twice, so each byte is a code
    codes = [(byte, get_code_width(at)) for at, byte in enumerate(distinct)]
    assert compress(distinct) == pack_codes((CLEAR, 9), *codes, (CLEAR, 12), (END, 9))
    assert compress(distinct[:-1]) == pack_codes((CLEAR, 9), *codes[:-1], (END, 12))


def test_data_can_be_exactly_as_long_as_the_limit():
    assert decompress(ABABABA, 7) == b"ABABABA"
    assert get_error_code(ABABABA, 6) == "too_large"


def test_the_decompression_stops_at_the_limit():
    """Here a megabyte of zeros needs only a few times the memory of the limit."""
    bomb = compress(bytes(1 << 20))
    tracemalloc.start()
    assert get_error_code(bomb, limit=1 << 14) == "too_large"
    _, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert len(bomb) < 2000
    assert peak < 8 << 14


def test_many_clear_codes_give_no_data():
    """They cost only the time to read them."""
    assert decompress(pack_codes(*[(CLEAR, 9)] * 10000, (END, 9)), 0) == b""
