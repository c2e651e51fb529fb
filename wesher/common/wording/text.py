"""Formatting for people, shared by the agent and the commands: node names, lists, tables, durations and sizes.

Any text that another node chose is escaped before it reaches a terminal. Colours are kept apart from the text until it
is printed, so a control character within a line is never one of ours.
"""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import Final, NamedTuple, TypeAlias

_UNSAFE_BYTE: Final = re.compile(rb"[^0-9A-Za-z._:-]")

_SHORT_ESCAPES: Final = {b"\t": b"\\t", b"\n": b"\\n", b"\r": b"\\r"}

SHOWN_NAME: Final = r"(?:[0-9A-Za-z._:-]{1,255}|'(?:[0-9A-Za-z._:-]|\\[tnr]|\\x[0-9a-f]{2}){0,255}')"
"""Matches whatever `escape_name` returns for a name of up to 255 bytes."""

_MAX_COLUMN_CHARS: Final = 64
"""The limit for padding a column, so that one absurdly long name doesn't widen every row."""

_COLUMN_GAP_CHARS: Final = 2  # the spaces that `format_table` puts between columns

_BEYOND_PRINTABLE_ASCII: Final = re.compile(r"[^ -~]")
_JOINERS: Final = "\u200c\u200d"  # invisible, but part of how Persian and Indic words are spelled
_UNITS: Final = ("B", "KiB", "MiB", "GiB", "TiB")

_COMMAND: Final = (
    r"(?:\b(?:run|see|again|works)(?: (?:this|it|on)\b[^;:`]*)?: "
    r"|: (?=sudo (?!is )|wesher-owner [a-z-]|systemctl |ip -))"
    r"(.+?(?:;(?= (?:if|to|or|otherwise)\b)|$))"
)
"""A message has its commands either in backticks, or after a colon at the end of a clause. This finds the latter."""

_WORD: Final = r"(?:`[^`]*`|\S)+"


def escape_name(text: str) -> str:
    """Return a node's name as it is always displayed. Nodes choose their own names and could hide a command in one, so
    anything but letters, digits and `._:-` is escaped, and the result quoted: 'a\\x20b'."""
    name = text.encode("utf-8", "surrogateescape")
    escaped = _UNSAFE_BYTE.sub(_escape_byte, name)
    if name and name == escaped:
        return text
    return f"'{escaped.decode('ascii')}'"


def _escape_byte(match: re.Match[bytes]) -> bytes:
    byte = match[0]
    return _SHORT_ESCAPES.get(byte, b"\\x%02x" % ord(byte))


@dataclass(frozen=True, slots=True, order=True)
class Name:
    """A node's name, which escapes itself when it is formatted."""

    raw: str

    def __str__(self) -> str:
        return escape_name(self.raw)

    @property
    def argument(self) -> str:
        """The name, quoted as the last argument of a command that the user can paste into bash."""
        word = str(self)
        if word.startswith("'"):  # bash decodes the escapes in $'...'
            word = f"${word}"
        if self.raw.startswith("-"):  # or it would pass for an option
            word = f"-- {word}"
        return word


def abbreviate_list(texts: Sequence[object], limit: int = 8, separator: str = ", ", last: str = " and ") -> str:
    """Join the first `limit` texts and count the rest, as in "a, b and 3 more"."""
    joined = separator.join(str(text) for text in texts[:limit])
    if len(texts) > limit:
        joined += f"{last}{len(texts) - limit} more"
    return joined


class Colour(StrEnum):
    HEADING = "bold"
    WRONG = "red"
    DOUBTFUL = "yellow"


class Span(NamedTuple):
    text: str
    colour: Colour | None = None


Line: TypeAlias = "str | Sequence[Span]"
"""A line of output: a plain `str` if it has no colour."""


def colour_lines(texts: Iterable[str], colour: Colour | None) -> Iterator[Line]:
    return ([Span(text, colour)] for text in texts)


def replace_unprintable(text: str) -> str:
    """Replace with `?` whatever could control a terminal, start a line or reverse the order of a text. The letters of
    every script stay, so use `escape_name` where two texts must not look alike."""
    return _BEYOND_PRINTABLE_ASCII.sub(lambda match: match[0] if _is_harmless(match[0]) else "?", text)


def _is_harmless(character: str) -> bool:
    return character.isprintable() or character in _JOINERS or unicodedata.category(character) == "Zs"  # a space


def format_table(rows: Sequence[Sequence[str]]) -> Iterator[str]:
    widths = _measure_columns(rows)
    for row in rows:
        yield "  ".join(cell.ljust(width) for cell, width in zip(row, widths, strict=True)).rstrip()


def drop_columns(rows: Sequence[Sequence[str]], by_priority: Sequence[str], max_width: int) -> list[list[str]]:
    """Return the table without the columns that don't fit in `max_width` characters. The first row holds the headings,
    and `by_priority` lists them with the most useful first."""
    headings = rows[0]
    widths = dict(zip(headings, _measure_columns(rows), strict=True))

    kept_headings = set()
    room = max_width + _COLUMN_GAP_CHARS  # the last column needs no gap
    for heading in by_priority:
        needed_room = widths[heading] + _COLUMN_GAP_CHARS
        if needed_room <= room:
            room -= needed_room
            kept_headings.add(heading)

    narrow_rows = []
    for row in rows:
        narrow_rows.append([cell for cell, heading in zip(row, headings, strict=True) if heading in kept_headings])
    return narrow_rows


def _measure_columns(rows: Sequence[Sequence[str]]) -> list[int]:
    return [min(max(map(len, column)), _MAX_COLUMN_CHARS) for column in zip(*rows, strict=True)]


def fold(parts: Sequence[str], max_width: int | None, separator: str = " ", indent: int = 2) -> Iterator[str]:
    """Join `parts` into lines of at most `max_width` characters, or into a single line if that is None.

    Lines after the first are indented by `indent` spaces. A part is never split: one that doesn't fit even on a new
    line stands alone, and is indented by just 2 spaces.
    """
    if max_width is None:
        yield separator.join(parts)
        return

    line = parts[0]
    is_standing_alone = False  # whether `line` holds such an overlong part, so that nothing may be added
    for part in parts[1:]:
        is_fitting = len(line) + len(separator) + len(part) <= max_width
        if is_fitting and not is_standing_alone:
            line += separator + part
            continue

        yield line

        # Start the next line with this part.
        is_standing_alone = indent + len(part) > max_width
        line_indent = 2 if is_standing_alone else indent
        line = " " * line_indent + part.lstrip()
    yield line


def split_words(text: str) -> list[str]:
    """Split a message at the spaces where a line may end. A command counts as one word, so that it can be copied."""
    words = []
    prose_start = 0
    for match in re.finditer(_COMMAND, text):
        command_start = match.start(1)
        words += re.findall(_WORD, text[prose_start:command_start])
        words.append(match[1])
        prose_start = match.end()
    words += re.findall(_WORD, text[prose_start:])
    return words


def wrap(text: str, max_width: int | None, label: str = "") -> list[str]:
    """Break a message into lines. The first starts with `label`, and the others are indented to match."""
    if max_width is None or len(label + text) <= max_width:
        return [label + text]

    words = split_words(text)
    if not words:
        return [label]

    indentation = text.removesuffix(text.lstrip())
    words[0] = label + indentation + words[0]
    indent = len(label) if label else len(indentation) + 2
    return list(fold(words, max_width, indent=indent))


def format_columns(
    rows: Sequence[Sequence[str]], colours: Iterable[Colour | None], max_width: int | None
) -> Iterator[Line]:
    """Yield a table without headings, whose last column has messages. Each row's colour is for its first cell."""
    widths = _measure_columns(rows)
    for row, colour in zip(rows, colours, strict=True):
        *cells, message = row
        label = "".join(f"{cell:{width}}  " for cell, width in zip(cells, widths, strict=False))
        first_line, *other_lines = wrap(message, max_width, label)

        first_cell = cells[0]
        yield [Span(first_cell, colour), Span(first_line.removeprefix(first_cell))]
        yield from other_lines


def shorten(text: str, max_chars: int) -> str:
    """Truncate `text` to `max_chars` characters, including an ellipsis."""
    return text if len(text) <= max_chars else text[: max_chars - 3] + "..."


def format_duration(seconds: float) -> str:
    """Return a duration such as 42s, 7m, 3h or 5d. The unit changes at two minutes, two hours and two days."""
    for unit, length in (("d", 86400), ("h", 3600), ("m", 60)):
        if seconds >= 2 * length:
            return f"{int(seconds // length)}{unit}"
    return f"{int(seconds)}s"


def format_size(count: float) -> str:
    """Return a byte count such as 1.5 MiB."""
    for unit in _UNITS[:-1]:
        if count < 1024:
            return f"{count:.0f} {unit}" if unit == "B" else f"{count:.1f} {unit}"
        count /= 1024
    return f"{count:.1f} {_UNITS[-1]}"
