"""Compounds: which ones this node sends, and how it reads those of other nodes."""

import contextlib

import pytest
from hypothesis import given
from hypothesis import strategies as st

from wesher.common.wire.compound import join_compound, split_compound
from wesher.common.wire.errors import UnsendableError, WireError


@given(st.lists(st.binary(min_size=1, max_size=300), min_size=1, max_size=127), st.binary(max_size=10))
def test_a_joined_compound_can_be_split_again(parts, trailing):
    """Bytes after the last part are ignored."""
    compound = join_compound(parts)
    assert compound[0] == 7
    assert split_compound(compound[1:] + trailing) == (parts, 0)


@given(st.binary(max_size=600))
def test_any_bytes_split_or_raise_wire_error(body):
    """The parts are never longer than the input."""
    with contextlib.suppress(WireError):
        parts, missing = split_compound(body)
        assert len(parts) + missing == body[0]
        assert sum(map(len, parts)) <= len(body)


@pytest.mark.parametrize(
    "parts", [[], [b""], [b"a", b""], [b"a"] * 128, [bytes(65536)]], ids=["none", "empty", "one-empty", "128", "64k"]
)
def test_a_compound_that_older_nodes_misread_cannot_be_joined(parts):
    """It has no parts, more than 127, an empty one, or one that is longer than its length field allows."""
    with pytest.raises(UnsendableError):
        join_compound(parts)


def test_127_parts_are_joined():
    """All nodes can read this number."""
    assert split_compound(join_compound([b"a"] * 127)[1:]) == ([b"a"] * 127, 0)


def test_a_part_can_have_65535_bytes():
    """This is the highest value of its length field."""
    assert split_compound(join_compound([bytes(65535)])[1:]) == ([bytes(65535)], 0)


def test_up_to_255_parts_are_read():
    """memberlist since 0.3.2 sends so many parts."""
    body = bytes([255]) + b"\0\1" * 255 + bytes(range(255))
    parts, missing = split_compound(body)
    assert b"".join(parts) == bytes(range(255))
    assert missing == 0


@pytest.mark.parametrize("body", [b"", b"\x01", b"\x02\0\1\0"])
def test_a_compound_without_its_lengths_is_refused(body):
    """Without them, the parts cannot be separated."""
    with pytest.raises(WireError) as caught:
        split_compound(body)
    assert caught.value.code == "truncated"


def test_the_complete_parts_of_a_cut_compound_are_kept():
    """The cut part and all later ones are missing, even an empty one."""
    assert split_compound(b"\x04" + b"\0\2\0\3\0\0\0\1" + b"aabb") == ([b"aa"], 3)


def test_a_received_compound_can_have_no_parts():
    """Go accepts it too."""
    assert split_compound(b"\0") == ([], 0)
