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
from types import UnionType
from typing import Annotated, Any, Final, Literal, TypeVar, Union, cast, get_args, get_origin, get_type_hints

from wesher.common.wording.text import Name

MAX_TOKENS: Final = 1 << 20
"""The limit on strings, commas and brackets. A status with 8000 members, all of them refused, has 400,000."""

MAX_NESTING: Final = 16
"""An answer, its lists and their entries make three levels; the rest is headroom."""

# An unterminated string matches to the end of the text. Otherwise the search would restart at each quote inside it,
# and an attacker could make it take quadratic time.
_TOKEN: Final = re.compile(rb'"(?:[^"\\]++|\\.)*+(?:"|\\?\Z)|[][{},]', re.DOTALL)

_MAX_NUMBER: Final = 1 << 64  # above the largest counter

_T = TypeVar("_T")


class WrongForm(ValueError):
    """The text is valid JSON, but a field is missing or has the wrong type."""


def parse_json(text: bytes | bytearray, kind: type[_T]) -> _T:
    """Parse `text` as a `kind`. Raises WrongForm, or ValueError if it isn't ASCII JSON within the limits."""
    check_limits(text)
    value = json.loads(text.decode("ascii"))
    try:
        found: _T = _get_reader(cast("Any", kind))(value)
    except (KeyError, TypeError, ValueError) as error:
        raise WrongForm(str(error)) from None
    return found


@cache
def _get_reader(kind: Any) -> Callable[[Any], Any]:
    """Return the function that converts a JSON value to a `kind`, or raises KeyError, TypeError or ValueError."""
    arguments = get_args(kind)
    match get_origin(kind) or kind:
        case _ if is_dataclass(kind):
            return _make_object_reader(kind)
        case origin if origin is Annotated:
            sent = int if arguments[0] is int else str
            return lambda value: arguments[1](_check_type(value, sent))
        case origin if origin in (Union, UnionType) and len(arguments) == 2 and arguments[1] is type(None):
            read = _get_reader(arguments[0])
            return lambda value: None if value is None else read(value)
        case origin if origin is tuple and arguments[1:] == (...,):
            read = _get_reader(arguments[0])
            return lambda value: tuple(map(read, _check_type(value, list)))
        case origin if origin is tuple:
            readers = [*map(_get_reader, arguments)]
            return lambda value: tuple(read(item) for read, item in zip(readers, _check_type(value, list), strict=True))
        case origin if origin is Literal:
            return lambda value: arguments[arguments.index(_check_type(value, str))]
        case origin if origin is bool:
            return lambda value: _check_type(value, bool)
        case origin if origin is int:
            return lambda value: _require_unsigned(value, int)
        case origin if origin is float:
            return lambda value: _require_unsigned(value, int, float)
    raise AssertionError(f"{kind} has no check")


def _make_object_reader(kind: Any) -> Callable[[Any], Any]:
    hints = get_type_hints(kind, include_extras=True)
    readers = [(field.name, field.name.rstrip("_"), _get_reader(hints[field.name])) for field in fields(kind)]
    optional = {field.name for field in fields(kind) if field.default is not MISSING}

    def read(value: Any) -> Any:
        _check_type(value, dict)
        return kind(**{at: read(value[key]) for at, key, read in readers if key in value or at not in optional})

    return read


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
    """Raise ValueError if `text` exceeds a limit. It need not be valid JSON."""
    depth = 0
    for count, piece in enumerate(_TOKEN.finditer(text), start=1):
        if count > MAX_TOKENS:
            raise ValueError(f"more than {MAX_TOKENS} values and brackets")
        first = text[piece.start()]
        depth += (first in b"[{") - (first in b"]}")
        if depth > MAX_NESTING:
            raise ValueError("nested too deeply")
