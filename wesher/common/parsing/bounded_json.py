"""Parse JSON from an untrusted sender into typed values, in bounded memory.

One byte of JSON can become 25 bytes of objects (`[],[],…`), and deeply nested JSON grows hundreds of times when it is
printed with indentation. Tokens and nesting levels are therefore counted first, which takes almost no memory. Only
ASCII is accepted, because json.dumps writes nothing else.

The caller declares what it expects as a frozen dataclass and gets nothing else: unknown fields are dropped, and only a
field with a default may be missing. Every string needs a function that validates or converts it, as in `Annotated[str,
check]`. There is deliberately no way to accept arbitrary text, in which an attacker could hide a command.
"""

from __future__ import annotations

import json
import re
from base64 import b64encode
from collections.abc import Callable
from dataclasses import MISSING, fields, is_dataclass
from functools import cache
from itertools import islice
from types import NoneType, UnionType
from typing import Annotated, Any, Final, Literal, TypeVar, Union, cast, get_args, get_origin, get_type_hints

from wesher.common.wording.text import Name

MAX_TOKENS: Final = 1 << 20
"""The limit on strings, commas and brackets. A status with 8000 members, all of them refused, has 400,000."""

MAX_NESTING: Final = 16
"""An answer, its lists and their entries make three levels; the rest is headroom."""

# An unterminated string matches to the end of the text. Otherwise the search would restart at each quote inside it,
# and an attacker could make it take quadratic time.
_TOKEN: Final = re.compile(rb'"(?:[^"\\]++|\\.)*+(?:"|\\?\Z)|[][{},]', re.DOTALL)
_DEPTH_CHANGE_BY_BYTE: Final = {ord("["): 1, ord("{"): 1, ord("]"): -1, ord("}"): -1}
_ALL_BUT_QUOTES_AND_BRACKETS: Final = bytes(set(range(256)) - set(b'"[]{}'))

_MAX_SHARED_VALUES: Final = 1 << 14  # of each type, which is enough for the largest mesh
_MAX_SHARED_CHARS: Final = 1024

_MAX_NUMBER: Final = 1 << 64  # above the largest counter

_T = TypeVar("_T")

_shared_kinds: Final[set[type]] = set()


class WrongForm(ValueError):
    """The text is valid JSON, but a field is missing or has the wrong type."""


def shared(kind: type[_T]) -> type[_T]:
    """Mark a dataclass whose values recur in many answers, as a member does that every node lists. Equal values are
    then checked and stored only once."""
    _shared_kinds.add(kind)
    return kind


def parse_json(text: bytes | bytearray, kind: type[_T]) -> _T:
    """Parse `text` as a `kind`. Raises WrongForm, or ValueError if it isn't ASCII JSON within the limits."""
    check_limits(text)
    value = json.loads(text.decode("ascii"))
    try:
        result: _T = _get_reader(cast("Any", kind))(value)
    except (KeyError, TypeError, ValueError) as error:
        raise WrongForm(str(error)) from None
    return result


@cache
def _get_reader(kind: Any) -> Callable[[Any], Any]:
    """Return the function that converts a JSON value to the type `kind`. That function raises KeyError, TypeError or
    ValueError if the value doesn't fit."""
    if is_dataclass(kind):
        read = _make_object_reader(kind)
        return _remember_results(read) if kind in _shared_kinds else read

    origin = get_origin(kind) or kind  # such as `tuple` for `tuple[int, ...]`
    arguments = get_args(kind)
    if origin is Annotated:
        return _make_annotated_reader(base=arguments[0], convert=arguments[1])
    if origin in (Union, UnionType) and arguments[1:] == (NoneType,):
        return _make_optional_reader(arguments[0])
    if origin is tuple:
        return _make_tuple_reader(arguments)
    if origin is Literal:
        return _make_choice_reader(arguments)

    if origin is bool:
        return lambda value: _check_type(value, bool)
    if origin is int:
        return lambda value: _require_unsigned(value, int)
    if origin is float:
        return lambda value: _require_unsigned(value, int, float)
    raise AssertionError(f"{kind} has no check")


def _make_annotated_reader(base: Any, convert: Callable[[Any], Any]) -> Callable[[Any], Any]:
    """Return the reader for `Annotated[base, convert]`. An int is sent as a number, and anything else as a string."""
    json_type = int if base is int else str
    return lambda value: convert(_check_type(value, json_type))


def _remember_results(read: Callable[[Any], Any]) -> Callable[[Any], Any]:
    """Return a reader that has `read` check equal values only once, and remembers a limited number of them."""
    results: dict[str, Any] = {}

    def read_shared(value: Any) -> Any:
        text = repr(value)  # which, unlike ==, tells true from 1
        if text in results:
            return results[text]

        result = read(value)
        if len(results) < _MAX_SHARED_VALUES and len(text) <= _MAX_SHARED_CHARS:
            results[text] = result
        return result

    return read_shared


def _make_optional_reader(kind: Any) -> Callable[[Any], Any]:
    """Return the reader for `kind | None`."""
    read = _get_reader(kind)
    return lambda value: None if value is None else read(value)


def _make_tuple_reader(item_kinds: tuple[Any, ...]) -> Callable[[Any], Any]:
    """Return the reader for a tuple of any length, `tuple[X, ...]`, or for one of fixed length, `tuple[X, Y]`."""
    if item_kinds[1:] == (...,):
        read_item = _get_reader(item_kinds[0])
        return lambda value: tuple(map(read_item, _check_type(value, list)))

    readers = [_get_reader(kind) for kind in item_kinds]

    def read_fixed_tuple(value: Any) -> Any:
        _check_type(value, list)
        return tuple(read(item) for read, item in zip(readers, value, strict=True))

    return read_fixed_tuple


def _make_choice_reader(choices: tuple[Any, ...]) -> Callable[[Any], Any]:
    """Return the reader for a `Literal` of these strings. `index` raises ValueError for any other string."""
    return lambda value: choices[choices.index(_check_type(value, str))]


def _make_object_reader(kind: Any) -> Callable[[Any], Any]:
    """Return the reader for a dataclass. A field's key in JSON is its name without any trailing underscore."""
    hints = get_type_hints(kind, include_extras=True)
    field_readers = [(field.name, field.name.rstrip("_"), _get_reader(hints[field.name])) for field in fields(kind)]
    required_names = {field.name for field in fields(kind) if field.default is MISSING}

    def read_object(value: Any) -> Any:
        _check_type(value, dict)
        arguments = {}
        for name, key, read_field in field_readers:
            if key in value or name in required_names:  # a required field that is missing raises KeyError
                arguments[name] = read_field(value[key])
        return kind(**arguments)

    return read_object


def _check_type(value: Any, *kinds: type) -> Any:
    if type(value) not in kinds:
        raise TypeError(type(value).__name__)
    return value


def _require_unsigned(value: Any, *kinds: type) -> Any:
    if not 0 <= _check_type(value, *kinds) < _MAX_NUMBER:  # NaN fails this too
        raise ValueError("a number out of range")
    return value


def to_json(value: Any) -> Any:
    """Convert a result of `parse_json` back to the form in which it was sent, ready for json.dumps."""
    if value is None or isinstance(value, bool | int | float):
        return value
    if type(value) is tuple:
        return [to_json(item) for item in value]
    if isinstance(value, Name):
        return value.raw
    if hasattr(value, "__bytes__"):
        return b64encode(bytes(value)).decode("ascii")
    if is_dataclass(value):
        return {field.name.rstrip("_"): to_json(getattr(value, field.name)) for field in fields(value)}
    return str(value)


def check_limits(text: bytes | bytearray) -> None:
    """Count the tokens and nesting levels of `text`, which need not be valid JSON. Raises ValueError if it has too many
    of either."""
    if len(text) > MAX_TOKENS:  # a shorter text can't have too many
        excess_tokens = islice(_TOKEN.finditer(text), MAX_TOKENS, None)
        if any(excess_tokens):
            raise ValueError(f"more than {MAX_TOKENS} values and brackets")

    # Only the brackets outside of strings matter now, and a loop over all tokens would be slower than the parser. Two
    # quotes in a row can go too, because that leaves every bracket as much inside or outside a string as it was.
    unescaped = text.replace(b"\\\\", b"").replace(b'\\"', b"")
    outline = unescaped.translate(None, _ALL_BUT_QUOTES_AND_BRACKETS).replace(b'""', b"")
    depth = 0
    for token in _TOKEN.finditer(outline):
        first_byte = outline[token.start()]
        depth += _DEPTH_CHANGE_BY_BYTE.get(first_byte, 0)
        if depth > MAX_NESTING:
            raise ValueError("nested too deeply")
