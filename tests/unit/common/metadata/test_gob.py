"""The gob reader: the bytes of both Go weshers, other types, and streams that attack the reader."""

from __future__ import annotations

import json
from collections.abc import Iterable
from pathlib import Path
from unittest.mock import patch

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from wesher.common.metadata import gob
from wesher.common.metadata.gob import GobError, GobValue, Opaque, decode

GOLDEN = Path(__file__).parents[3] / "golden" / "mesh"
VECTORS = {name: bytes.fromhex(data) for name, data in json.loads((GOLDEN / "gob_vectors.json").read_text()).items()}
FACTS = {
    fact["name"]: bytes.fromhex(fact["hex"])
    for fact in json.loads((GOLDEN / "gob_go_verdicts.json").read_text())["facts"]
}

KEY = "AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8="
V4 = bytes([10, 221, 153, 165])
V6 = bytes.fromhex("20010db8c5757277b806e99413dd99a5")

UINT, BYTES, STRING = 3, 5, 6
SLICE_T, STRUCT_T, GOB_T, BINARY_T = 2, 3, 5, 6


def uint(number: int) -> bytes:
    if number < 128:
        return bytes([number])
    body = number.to_bytes((number.bit_length() + 7) // 8, "big")
    return bytes([256 - len(body)]) + body


def sint(number: int) -> bytes:
    return uint(~number << 1 | 1 if number < 0 else number << 1)


def counted(data: bytes) -> bytes:
    return uint(len(data)) + data


def name_and_id(name: str, type_id: int) -> bytes:
    return b"\1" + counted(name.encode()) + b"\1" + sint(type_id) + b"\0"


def definition(type_id: int, kind: int, more: bytes = b"") -> bytes:
    return counted(sint(-type_id) + uint(kind) + b"\1" + name_and_id("T", type_id) + more + b"\0\0")


def struct_definition(type_id: int, fields: Iterable[tuple[str, int]]) -> bytes:
    entries = [name_and_id(name, field) for name, field in fields]
    return definition(type_id, STRUCT_T, b"\1" + uint(len(entries)) + b"".join(entries))


def holder(field_type: int) -> bytes:
    """Return the definition of type 65, a struct with the field V."""
    return struct_definition(65, [("V", field_type)])


def holding(value: bytes) -> bytes:
    """Return a message with a value of type 65. Its only field has these bytes."""
    return counted(sint(65) + b"\1" + value + b"\0")


METADATA: dict[str, dict[str, GobValue]] = {
    "v026_v4": {"OverlayAddr": {"IP": V4, "Mask": b"\xff" * 4}, "PubKey": KEY},
    "v026_v6": {"OverlayAddr": {"IP": V6, "Mask": b"\xff" * 16}, "PubKey": KEY},
    "v026_zero-addr": {"OverlayAddr": {}, "PubKey": "x"},
    "v026_zero": {"OverlayAddr": {}},
    "master_v4": {"OverlayAddr": Opaque(V4), "PubKey": KEY},
    "master_v6": {"OverlayAddr": Opaque(V6), "PubKey": KEY},
    "master_v4in6": {"OverlayAddr": Opaque(bytes.fromhex("00000000000000000000ffff0a010203")), "PubKey": KEY},
    "master_zone": {"OverlayAddr": Opaque(bytes.fromhex("fe80000000000000000000000000000165746830")), "PubKey": KEY},
    "master_zero-addr": {"PubKey": KEY},
    "master_zero": {},
}


@pytest.mark.parametrize("name", METADATA)
def test_metadata_of_a_go_wesher_are_decoded_to_their_fields(name: str) -> None:
    """The examples have both versions, zero values, a zone, and a mapped address."""
    assert decode(VECTORS[name]) == METADATA[name]


OTHER_TYPES = {name: data for name, data in (VECTORS | FACTS).items() if "appended" in name or "extra_fields" in name}


@pytest.mark.parametrize("name", OTHER_TYPES)
def test_a_field_of_a_type_that_no_wesher_sends_is_refused(name: str) -> None:
    """Go's encoder made these streams. Each has at least one number, and most have other types, too."""
    with pytest.raises(GobError, match=r"metadata never uses|another layout"):
        decode(OTHER_TYPES[name])


def test_definitions_may_come_in_any_order_under_any_id() -> None:
    """Recent Go releases begin with 64. A process with other gob types begins higher."""
    types = definition(75, BINARY_T) + struct_definition(64, [("V", 75)])

    assert decode(types + counted(sint(64) + b"\1" + counted(b"x") + b"\0")) == {"V": Opaque(b"x")}


def test_a_definition_that_no_value_uses_may_name_an_unknown_type() -> None:
    """Only the definitions that the value needs are resolved."""
    stream = struct_definition(65, [("V", BYTES), ("W", 99)]) + holding(counted(b"x"))

    assert decode(stream) == {"V": b"x"}


def test_bytes_after_the_value_are_ignored() -> None:
    """This holds inside the message of the value, and after it. Go does the same."""
    value = counted(sint(65) + b"\1\1x\0" + b"left over")

    assert decode(holder(BYTES) + value + b"\xff" * 9) == {"V": b"x"}


HUGE = b"\xf8" + b"\xff" * 8  # the uint 2^64 - 1
BOMBS = {
    "a message length": HUGE,
    "a string length": holder(STRING) + holding(HUGE + b"x"),
    "a bytes length": holder(BYTES) + holding(HUGE + b"x"),
    "an opaque length": holder(66) + definition(66, BINARY_T) + holding(HUGE + b"x"),
    "a field count": definition(65, STRUCT_T, b"\1" + HUGE),
    "a field delta": holder(BYTES) + counted(sint(65) + HUGE + b"\1\0"),
    "an integer of 128 bytes": b"\x80" + b"\xff" * 128,
}


@pytest.mark.parametrize("bomb", BOMBS)
def test_a_length_or_count_beyond_the_input_is_refused(bomb: str) -> None:
    """So no number in the stream makes the reader use much memory or time."""
    with pytest.raises(GobError):
        decode(BOMBS[bomb])


CYCLES = {
    "a struct of itself": holder(65) + holding(b"\1" * 4000),
    "two structs of each other": holder(66) + struct_definition(66, [("W", 65)]) + holding(b"\1" * 4000),
}


@pytest.mark.parametrize("cycle", CYCLES)
def test_a_type_that_contains_itself_ends_at_the_nesting_limit(cycle: str) -> None:
    """Otherwise Python's recursion limit would end it with another exception."""
    with pytest.raises(GobError, match="nested"):
        decode(CYCLES[cycle])


MALFORMED = {
    "nothing": b"",
    "an empty message": b"\0",
    "definitions without a value": holder(BYTES),
    "a value of an undefined type": holding(b"\1x"),
    "a field of an undefined type": holder(66) + holding(b"\1x"),
    "a field of a number": holder(UINT) + holding(b"\5"),
    "a value that is no struct": counted(sint(STRING) + b"\0" + counted(b"x")),
    "an opaque value that is no field": definition(65, BINARY_T) + counted(sint(65) + b"\0\1x"),
    "an integer that is cut off": holder(BYTES) + counted(sint(65) + b"\1\xfc\0"),
    "a struct without its end": holder(BYTES) + counted(sint(65) + b"\1\1x"),
    "a field after the last": holder(BYTES) + counted(sint(65) + b"\2\1x\0"),
    "a definition of no kind": definition(65, 0) + holding(b"\1x"),
    "a definition of a slice": holder(66) + definition(66, SLICE_T, b"\1" + sint(BYTES)) + holding(b"\0"),
    "a definition of a GobEncoder": holder(66) + definition(66, GOB_T) + holding(b"\1x"),
}


@pytest.mark.parametrize("stream", MALFORMED)
def test_a_malformed_stream_is_refused(stream: str) -> None:
    """Each stream breaks one rule of the format, or has a type that no wesher sends."""
    with pytest.raises(GobError):
        decode(MALFORMED[stream])


@pytest.mark.parametrize("name", ["master_v4", "v026_v6"])
def test_every_truncation_is_refused(name: str) -> None:
    """The beginning of a stream is never a complete stream."""
    vector = VECTORS[name]

    for end in range(len(vector)):
        with pytest.raises(GobError):
            decode(vector[:end])


Edit = tuple[float, int, bytes]
edits = st.lists(st.tuples(st.floats(0, 1), st.integers(0, 3), st.binary(max_size=9)), min_size=1, max_size=5)


def mutated(data: bytes, changes: list[Edit]) -> bytes:
    """Return `data` with changes at a few places, which are given as fractions. The number of bytes can change, too."""
    for place, removed, inserted in changes:
        at = int(place * len(data))
        data = data[:at] + inserted + data[at + removed :]
    return data


def check_work_and_exception(data: bytes) -> None:
    """Decode `data`, and count the reads. Their number is limited, because only the read of an empty text takes no
    byte."""
    reads = 0
    read_raw = gob._Reader.read_raw

    def counting_read(reader: gob._Reader, size: int) -> bytes:
        nonlocal reads
        reads += 1
        return read_raw(reader, size)

    with patch.object(gob._Reader, "read_raw", counting_read):
        try:
            value = decode(data)
        except GobError:
            pass
        else:
            assert all(isinstance(name, str) for name in value)
    assert reads <= 3 * len(data) + 2


@given(st.binary(max_size=300))
@example(b"\xff" * 4096)
@example(b"\1" * 4096)
def test_arbitrary_bytes_cost_bounded_work_and_raise_only_gob_error(data: bytes) -> None:
    """Any member can send them."""
    check_work_and_exception(data)


@given(st.sampled_from([*VECTORS.values(), *FACTS.values(), *BOMBS.values(), *CYCLES.values()]), edits)
def test_mutated_streams_cost_bounded_work_and_raise_only_gob_error(data: bytes, changes: list[Edit]) -> None:
    """Streams that are almost valid reach more code than random bytes."""
    check_work_and_exception(mutated(data, changes))
