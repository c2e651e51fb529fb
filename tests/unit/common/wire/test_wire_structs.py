"""Structs: their formats, limits and bombs. test_golden_acceptance.py has the results of Go."""

import tracemalloc

import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

from wesher.common.wire.errors import WireError
from wesher.common.wire.structs import StructReader, read_struct, write_struct

NAMES = (b"SeqNo", b"Node", b"Addr", b"Nack")


def get_error_code(data: bytes) -> str:
    """Return the code of the error that reading the fields raises."""
    with pytest.raises(WireError) as caught:
        read_all(data)
    return caught.value.code


def read_all(data: bytes) -> tuple[object, ...]:
    """Return all fields of the struct in these tests."""
    fields = read_struct(NAMES, data)
    return fields.unsigned(b"SeqNo", 32), fields.text(b"Node"), fields.octets(b"Addr"), fields.flag(b"Nack")


def test_keys_are_written_in_byte_order():
    """Go sorts upper case before lower case too."""
    assert write_struct({b"b": 1, b"a": 2, b"B": 3}) == b"\x83\xa1B\x03\xa1a\x02\xa1b\x01"


@pytest.mark.parametrize(
    ("size", "head"), [(31, "bf"), (32, "da0020"), (255, "da00ff"), (65535, "daffff"), (65536, "db00010000")]
)
def test_bytes_are_written_in_the_old_raw_format(size, head):
    """memberlist 0.1 cannot read the newer formats str8 and bin as text."""
    assert write_struct({b"k": bytes(size)}) == bytes.fromhex("81a16b" + head) + bytes(size)


def test_a_reader_stops_at_the_end_of_each_struct():
    """Other entries or raw bytes may follow."""
    reader = StructReader(b"\x81\xa5SeqNo\x07" + b"\x94\x05\xa1n\xa0\xc3" + b"\xc0" + b"rest")
    assert reader.read(NAMES).unsigned(b"SeqNo", 32) == 7
    assert reader.read(NAMES).text(b"Node") == "n"
    assert reader.read(NAMES).flag(b"Nack") is False
    assert reader.offset == len(b"\x81\xa5SeqNo\x07" + b"\x94\x05\xa1n\xa0\xc3" + b"\xc0")


def test_an_array_can_have_more_fields_than_the_struct():
    """Later versions add fields at the end, and these can have any type."""
    assert read_all(b"\x96\x07\xa1n\xa1a\xc3\x91\x91\x05\x81\xc0\xc0") == (7, "n", b"a", True)


@pytest.mark.parametrize("head", ["94", "dc0004", "dd00000004"])
def test_an_array_can_have_three_kinds_of_headers(head):
    """They are for short, long and very long arrays."""
    assert read_all(bytes.fromhex(head) + b"\x07\xa1n\xa1a\xc3") == (7, "n", b"a", True)


def test_missing_fields_of_an_array_are_zero():
    """Even all fields can be missing."""
    assert read_all(b"\x91\x07") == (7, "", b"", False)
    assert read_all(b"\x90") == (0, "", b"", False)


@pytest.mark.parametrize(("count", "head"), [(64, "dc0040"), (64, "de0040"), (65, "dc0041"), (65, "de0041")])
def test_a_struct_has_at_most_64_fields(count, head):
    """This holds for arrays and for maps."""
    data = bytes.fromhex(head) + (b"\xa1x\xc0" if head[:2] == "de" else b"\xc0") * count
    if count == 64:
        assert read_all(data) == (0, "", b"", False)
    else:
        assert get_error_code(data) == "malformed"


@pytest.mark.parametrize(
    ("sent", "read"), [((1 << 63) - 1, (1 << 63) - 1), (1 << 63, -(1 << 63)), ((1 << 64) - 1, -1), (-5, -5)]
)
def test_a_signed_integer_wraps_as_in_go(sent, read):
    """So a huge count becomes a negative one, which all callers refuse."""
    assert read_struct((b"Nodes",), msgpack.packb({"Nodes": sent})).signed(b"Nodes") == read


def test_an_unknown_field_can_have_any_value():
    """It is skipped. Examples are a map with a map as key, ext types, floats, and deep nesting."""
    for value in (
        "8191810102c0",
        "c7050a0000000000",
        "d5ff0000",
        "ca00000000",
        "91" * 500 + "c0",
        "c70cff" + "00" * 12,
    ):
        data = b"\x82\xa3Foo" + bytes.fromhex(value) + b"\xa4Node\xa1n"
        assert read_all(data) == (0, "n", b"", False)


@pytest.mark.parametrize("value", ["80", "81c0c0", "c7000a", "d6ff00000000", "cb3ff0000000000000", "c3"])
def test_a_known_field_with_a_wrong_type_is_refused(value):
    """Examples are maps, ext types, timestamps and floats, or a bool instead of a number or text."""
    for key in (b"SeqNo", b"Node", b"Addr"):
        assert get_error_code(b"\x81" + msgpack.packb(key, use_bin_type=False) + bytes.fromhex(value)) == "malformed"


@pytest.mark.parametrize("value", ["02", "ff", "a131", "cb3ff0000000000000", "cb0000000000000000"])
def test_a_bool_field_accepts_only_a_bool_or_0_or_1(value):
    """Go reads 1 as true, but refuses 1.0."""
    assert get_error_code(b"\x81\xa4Nack" + bytes.fromhex(value)) == "malformed"


@pytest.mark.parametrize("value", ["91ff", "91cd0100", "91a161", "91c0", "91c3", "9191c0"])
def test_only_an_array_of_byte_values_is_read_as_bytes(value):
    """Here an element is negative, too high, text, nil, a bool or an array."""
    assert get_error_code(b"\x81\xa4Addr" + bytes.fromhex(value)) == "malformed"


@pytest.mark.parametrize("first", [0x00, 0x7F, 0xA1, 0xC1, 0xC3, 0xC4, 0xCC, 0xD4, 0xE0, 0xFF])
def test_a_struct_is_a_map_an_array_or_nil(first):
    """All other types are refused."""
    assert get_error_code(bytes([first]) + bytes(20)) == "malformed"


@pytest.mark.parametrize(
    "data",
    [
        "dfffffffff",  # a map of 2**32 - 1 elements
        "ddffffffff",  # an array of the same length
        "dfffffffff" + "a0c0" * 500,
        "81a441646472ddffffffff",  # a known field as a huge array
        "81a441646472dc0201" + "00" * 513,
        "81a3416464dfffffffff",  # an unknown field as a huge map
        "81a441646472c6ffffffff",
        "81a441646472c9ffffffff05",
        "81a441646472" + "91" * 5000,
    ],
)
def test_a_wrong_count_is_refused_without_reserving_memory(data):
    """msgpack would reserve the memory that each header announces."""
    tracemalloc.start()
    get_error_code(bytes.fromhex(data))
    _, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert peak < 1 << 20


def test_nested_arrays_in_a_field_for_bytes_need_little_memory():
    """A datagram has room for 21000 nested headers of three bytes. Each announces 512 elements."""
    nest = b"\xdc\x02\x00" * 21000
    tracemalloc.start()
    assert get_error_code(b"\x81\xa4Addr" + nest) in {"malformed", "truncated"}
    _, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert peak < 16 << 20


@given(st.binary(max_size=200))
def test_any_bytes_read_or_raise_wire_error(data):
    """The error can come from the struct or from a single field."""
    try:
        seq_no, _, _, nack = read_all(data)
    except WireError:
        return
    assert 0 <= seq_no < 1 << 32
    assert isinstance(nack, bool)


@given(st.integers(0, (1 << 32) - 1), st.binary(max_size=300), st.binary(max_size=300), st.booleans())
def test_a_written_struct_can_be_read_again(seq_no, node, addr, nack):
    """The text need not be valid UTF-8."""
    data = write_struct({b"SeqNo": seq_no, b"Node": node, b"Addr": addr, b"Nack": nack})
    name = node.decode("utf-8", "surrogateescape")
    assert read_all(data) == (seq_no, name, addr, nack)
    assert name.encode("utf-8", "surrogateescape") == node
