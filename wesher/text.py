"""Texts that the agent and the commands write in the same way.

Parts of text for people: lines with colours, tables, names, durations and sizes.

Text that a member chose is escaped before it reaches a terminal. Colours are kept apart from the text until then. So an
unprintable character in a line is never one of ours.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import Final, NamedTuple, TypeAlias

_OTHER_BYTE: Final = re.compile(rb"[^0-9A-Za-z._:-]")

_SHORT_ESCAPES: Final = {b"\t": b"\\t", b"\n": b"\\n", b"\r": b"\\r"}

SHOWN_NAME: Final = r"(?:[0-9A-Za-z._:-]{1,255}|'(?:[0-9A-Za-z._:-]|\\[tnr]|\\x[0-9a-f]{2}){0,255}')"
"""The pattern of the texts that `escape_name` returns for names of at most 255 bytes."""


def escape_name(text: str) -> str:
    """Return the form in which all programs show a member's name. Members choose their names, and could put a command
    into them. So other characters than letters, digits and `.`, `_`, `:`, `-` are escaped, such as 'a\\x20b'."""
    name = text.encode("utf-8", "surrogateescape")
    escaped = _OTHER_BYTE.sub(lambda match: _SHORT_ESCAPES.get(match[0], b"\\x%02x" % match[0][0]), name)
    return text if name and name == escaped else f"'{escaped.decode('ascii')}'"


@dataclass(frozen=True, slots=True, order=True)
class Name:
    """The name of a member. As text, it is always escaped."""

    raw: str

    def __str__(self) -> str:
        return escape_name(self.raw)

    @property
    def argument(self) -> str:
        """The name as the last argument of a command that a user can paste into bash."""
        word = f"${self}" if str(self).startswith("'") else str(self)
        return f"-- {word}" if self.raw.startswith("-") else word


def abbreviate_list(texts: Sequence[object], limit: int = 8, separator: str = ", ", last: str = " and ") -> str:
    """Return `texts` as one line. If there are more than `limit`, the line ends with the number of the others."""
    more = f"{last}{len(texts) - limit} more" if len(texts) > limit else ""
    return separator.join(map(str, texts[:limit])) + more


_MAX_COLUMN_CHARS: Final = 64
"""The largest width to which a column is padded, in characters. No sensible name or address is longer. Otherwise one
long name would lengthen the row of every member."""
_UNPRINTABLE: Final = re.compile(r"[^ -~]")
_UNITS: Final = ("B", "KiB", "MiB", "GiB", "TiB")


class Colour(StrEnum):
    """The colours of the output, as click.style names them."""

    WRONG = "red"
    DOUBTFUL = "yellow"


class Span(NamedTuple):
    """A part of a line, and its colour."""

    text: str
    colour: Colour | None = None


Line: TypeAlias = "str | Sequence[Span]"
"""A line of the output. It is a `str` if it has no colour."""


def colour_lines(texts: Iterable[str], colour: Colour | None) -> Iterator[Line]:
    """Yield each text as a line that has this colour as a whole."""
    return ([Span(text, colour)] for text in texts)


def replace_unprintable(text: str) -> str:
    """Return `text`, which an attacker may control, with `?` for each character that is not printable ASCII."""
    return _UNPRINTABLE.sub("?", text)


def format_table(rows: Sequence[Sequence[str]]) -> Iterator[str]:
    """Yield each row as a line, with aligned columns."""
    widths = _measure_columns(rows)
    for row in rows:
        yield "  ".join(cell.ljust(width) for cell, width in zip(row, widths, strict=True)).rstrip()


def drop_columns(rows: Sequence[Sequence[str]], by_use: Sequence[str], max_width: int) -> list[list[str]]:
    """Return the table with only the columns that have room in `max_width` characters.

    The first row has the headings. `by_use` has them too, the most useful first.
    """
    widths = dict(zip(rows[0], _measure_columns(rows), strict=True))
    room, kept = max_width + 2, set()
    for heading in by_use:
        if widths[heading] + 2 <= room:
            room -= widths[heading] + 2
            kept.add(heading)
    return [[cell for cell, heading in zip(row, rows[0], strict=True) if heading in kept] for row in rows]


def _measure_columns(rows: Sequence[Sequence[str]]) -> list[int]:
    return [min(max(map(len, column)), _MAX_COLUMN_CHARS) for column in zip(*rows, strict=True)]


def fold(parts: Sequence[str], max_width: int | None, separator: str = " ") -> Iterator[str]:
    """Yield `parts` as one line, or as several if it would be wider than `max_width`. Further lines are indented. No
    part is divided."""
    if max_width is None:
        yield separator.join(parts)
        return
    line = parts[0]
    for part in parts[1:]:
        if len(line) + len(separator) + len(part) <= max_width:
            line += separator + part
        else:
            yield line
            line = f"  {part.lstrip()}"
    yield line


def shorten(text: str, max_chars: int) -> str:
    """Return `text`, or its beginning and dots if it is longer than `max_chars`."""
    return text if len(text) <= max_chars else text[: max_chars - 3] + "..."


def format_duration(seconds: float) -> str:
    """Return seconds as text for people, such as 42s, 7m, 3h or 5d. The unit changes at two minutes, hours or days."""
    for unit, length in (("d", 86400), ("h", 3600), ("m", 60)):
        if seconds >= 2 * length:
            return f"{int(seconds // length)}{unit}"
    return f"{int(seconds)}s"


def format_size(count: float) -> str:
    """Return a number of bytes as text for people, such as 1.5 MiB."""
    for unit in _UNITS[:-1]:
        if count < 1024:
            return f"{count:.0f} {unit}" if unit == "B" else f"{count:.1f} {unit}"
        count /= 1024
    return f"{count:.1f} {_UNITS[-1]}"
