"""The limits for JSON from an untrusted sender, and the types of its values. The answers of a real daemon are always
within them."""

from __future__ import annotations

import json
from dataclasses import dataclass
from typing import Annotated, Literal

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.unit.cli import status_answers
from tests.unit.steps import counting_steps
from wesher.admin.control.answers import NodeStatus
from wesher.admin.control.client import _MAX_ANSWER_BYTES
from wesher.common.parsing.bounded_json import (
    MAX_NESTING,
    MAX_TOKENS,
    WrongForm,
    check_limits,
    parse_json,
    shared,
    to_json,
)

values = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False) | st.text() | st.text('"\\[]{},:'),
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(st.text('a"\\{['), inner, max_size=4),
    max_leaves=20,
)


@given(values.filter(lambda value: json.dumps(value).count("[") + json.dumps(value).count("{") <= MAX_NESTING))
def test_each_output_of_json_dumps_is_within_the_limits(value):
    """Brackets, quotes and backslashes inside strings do not count."""
    check_limits(json.dumps(value).encode())


@pytest.mark.full
def test_the_status_of_the_largest_mesh_with_the_longest_names_is_read():
    """It has 8000 peers and 8000 refused members. Each name has 255 bytes that are no valid text."""
    name = "\udcff" * 255
    refused = (status_answers.refusal(name, "KEY_CONFLICT " + 64 * "n"),) * 8000
    status = status_answers.status(*[status_answers.peer(name=name)] * 8000, refused=refused)
    text = json.dumps(status).encode()
    assert len(text) <= _MAX_ANSWER_BYTES
    shown = to_json(parse_json(text, NodeStatus))
    assert {entry["peer_reason"] for entry in shown["refused"]} == {"public key belongs to " + 64 * "n"}
    assert status | {"refused": None} == shown | {"refused": None}


@pytest.mark.full
@pytest.mark.parametrize("piece", [b"[],", b"1,", b'"",', b'""', b'{"":1},', b"[", b"[[[[]]]],"])
def test_too_many_values_or_brackets_are_not_parsed(piece):
    """In memory, each of them is many times as large as in the text."""
    with pytest.raises(ValueError, match=r"^more than \d+ values and brackets$|^nested too deeply$"):
        parse_json(b"[" + piece * MAX_TOKENS, int)


@pytest.mark.full
def test_the_highest_allowed_number_of_values_is_parsed():
    assert len(parse_json(b"[" + b"1," * (MAX_TOKENS - 2) + b"1]", tuple[int, ...])) == MAX_TOKENS - 1
    with pytest.raises(ValueError, match=r"^more than"):
        check_limits(b"[" + b"1," * (MAX_TOKENS - 1) + b"1]")


@pytest.mark.parametrize(("left", "right"), [(b"[", b"]"), (b'{"a":', b"}")])
def test_the_depth_of_nesting_is_limited(left, right):
    """In indented output, each level adds blanks to each line."""
    check_limits(left * MAX_NESTING + b"1" + right * MAX_NESTING)
    with pytest.raises(ValueError, match=r"^nested too deeply$"):
        check_limits(left * (MAX_NESTING + 1) + b"1" + right * (MAX_NESTING + 1))


@given(st.lists(st.text('"\\[]{}n\n'), min_size=MAX_NESTING + 1, max_size=MAX_NESTING + 1))
def test_no_string_hides_a_level_or_adds_one(strings):
    levels = [f"[{json.dumps(string)},".encode() for string in strings]
    check_limits(b"".join(levels[1:]))
    with pytest.raises(ValueError, match=r"^nested too deeply$"):
        check_limits(b"".join(levels))


def test_checking_the_limits_takes_no_step_for_each_value():
    text = json.dumps({f"key{number}": "value" for number in range(1000)}).encode()
    with counting_steps() as steps:
        check_limits(text)
    assert steps.count < 100


@pytest.mark.parametrize("text", [b"", b"nope", b'"', b'"\\', b'"' + b'\\"' * 1_000_000, b"]]]", b"{", b"1 2"])
def test_invalid_json_is_an_error(text):
    """A string without an end takes no longer than any other text."""
    with pytest.raises(json.JSONDecodeError):
        parse_json(text, int)


def test_only_ascii_is_read():
    """json.dumps writes nothing else."""
    with pytest.raises(UnicodeDecodeError):
        parse_json('"ü"'.encode(), int)


# --- types


@dataclass(frozen=True)
class Example:
    """Each kind of field."""

    number: int
    real: float | None
    word: Literal["a", "b"]
    upper: Annotated[str, str.upper]
    pair: tuple[bool, int] = (True, 1)


GOOD = {"number": 1, "real": 2, "word": "a", "upper": "x", "unknown": {}}


@shared
@dataclass(frozen=True)
class Recurring:
    number: int


def test_a_recurring_value_is_stored_once_and_lets_no_other_pass_for_it():
    first, second = parse_json(b'[{"number": 1}, {"number": 1}]', tuple[Recurring, ...])
    assert first is second
    for text in (b'{"number": true}', b'{"number": 1.0}', b'{"number": "1"}'):
        with pytest.raises(WrongForm):
            parse_json(text, Recurring)


def test_a_sender_cannot_have_large_values_remembered():
    text = json.dumps({"number": 2, "unknown": "x" * 2000}).encode()
    assert parse_json(text, Recurring) is not parse_json(text, Recurring)


def test_each_field_is_read_by_its_type():
    """A field with a default may be missing, and unknown ones are dropped."""
    assert parse_json(json.dumps(GOOD).encode(), Example) == Example(1, 2, "a", "X")
    assert to_json(Example(1, None, "a", "X")) == {
        "number": 1,
        "real": None,
        "word": "a",
        "upper": "X",
        "pair": [True, 1],
    }


@pytest.mark.parametrize(
    "wrong",
    [
        *({"number": number} for number in (None, "1", 1.0, True, -1, 1 << 64)),
        *({"real": number} for number in ("1", True, -1, 1e300, float("nan"), float("inf"))),
        *({"word": word} for word in (None, "c", ["a"], 0)),
        *({"upper": text} for text in (None, 1, {})),
        *({"pair": pair} for pair in (None, [], [True], [True, 1, 1], [1, 1], "ab", {"a": 1, "b": 1})),
    ],
)
def test_a_value_of_another_type_is_refused(wrong):
    with pytest.raises(WrongForm):
        parse_json(json.dumps(GOOD | wrong).encode(), Example)


@pytest.mark.parametrize("kind", [str, bytes, dict, list, object, dict[str, int], int | str])
def test_a_type_that_can_hold_anything_cannot_be_declared(kind):
    """Otherwise the next field could be forgotten."""
    with pytest.raises(AssertionError, match="has no check"):
        parse_json(b"{}", kind)
