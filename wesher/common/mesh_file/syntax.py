"""The mesh file as text: reading its TOML, finding a key's line, and naming the cause of a slip of the keyboard.

tomllib does the parsing. It keeps no positions, and its messages speak of the grammar, so this module looks at the text
itself. It does that on an *outline*, in which the strings and comments are blanked out.
"""

from __future__ import annotations

import re
import tomllib
import unicodedata
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any, Final

from wesher.common.wording.text import replace_unprintable

MAX_FILE_BYTES: Final = 1 << 20

NEWER_WESHER: Final = " (if it is spelled correctly, a newer wesher may be needed)"
"""Ends the message for an unknown key. An instance from an older image reads the same file as the owner's computer."""

_STRING_OR_COMMENT: Final = re.compile(
    r'"""(?:[^"\\]|\\.|"(?!""))*+"{0,5}'
    r"|'''(?:[^']|'(?!''))*+'{0,5}"
    r'|"(?:[^"\\\n]|\\.)*+"?'
    r"|'[^'\n]*+'?"
    r"|#[^\n]*+",
    re.DOTALL,
)
"""The closing quotes are optional, so that a text in which they are missing is still only read once."""

_DEEP_KEY: Final = re.compile(r"(?:\.[^.=,\n\[\]{}]*+){7}")
"""A valid file has at most one dot in a key, and tomllib's memory grows with the square of their number."""

_MAX_ERROR_CHARS: Final = 500  # an error may quote a value of any length

_CONFLICT_MARKER: Final = re.compile(r"^([<|=>])\1{6}", re.MULTILINE)  # git's <<<<<<<, |||||||, ======= and >>>>>>>

_HINTS: Final = (
    (r"^\s*(?:```|~~~)", "this is the fence of a Markdown code block; delete it, and the one at the other end"),
    (r"^\s*(?:;|//|/\*)", "a comment starts with #"),
    (r"^\s*\[.*\]\s*[^\s\]]", "a section's title needs a line of its own"),
    (r"^\s*\[", 'write a section as ["db*"], with quotes around anything but letters, digits and dashes'),
    (r"^\s*expires\b", "expires needs a date, a time with seconds, and a zone, as in 2027-01-11T17:00:00Z"),
    (r"^\s*[\w-]+\s*(?::|\+=|\s[^\s=])", "write key = value, with an equals sign"),
    (r"=\s*$", 'the value must begin on the line of its key; for the default, write ""'),
    (r"(?i)=\s*(?:true|false|yes|no|on|off)\s*$", "write true or false, in lower case"),
    (r"(?:;|//)", "a comment starts with #, and a line needs no semicolon"),
    (r"""=\s*"+\s*,""", 'a list needs square brackets, as in ["a", "b"]'),
    (r"""=\s*"+\s*[^\s"]""", "there is more after the closing quote; give each key a line of its own"),
    (r"""=\s*\[?\s*[^\s"\[]""", "put text in double quotes"),
)
"""The likely cause of a syntax error, by the first of these patterns that the outline of its line has."""


def outline(text: str) -> str:
    """Return `text` with a `"` for each character of a string, and a space for each of a comment. Newlines stay."""

    def blank_out(match: re.Match[str]) -> str:
        filler = " " if match[0].startswith("#") else '"'
        return "\n".join(filler * len(line) for line in match[0].split("\n"))

    return _STRING_OR_COMMENT.sub(blank_out, text)


def list_string_spans(text: str) -> list[tuple[int, int]]:
    """Return where each string in `text` begins and ends, including its quotes."""
    return [match.span() for match in _STRING_OR_COMMENT.finditer(text) if not match[0].startswith("#")]


def decode_mesh_file(content: bytes) -> str:
    """Return the file's text, without a byte order mark. Raises ValueError if it is too large, or isn't UTF-8."""
    if len(content) > MAX_FILE_BYTES:
        raise ValueError(f"the file is larger than {MAX_FILE_BYTES >> 10} KiB; is it the right one?")
    try:
        return content.decode().lstrip("\ufeff")
    except UnicodeDecodeError as error:
        number = len(content[: error.start + 1].splitlines())
        raise ValueError(f"line {number}: this is not UTF-8 text; save the file as UTF-8") from None


def parse_toml(text: str) -> dict[str, Any]:
    """Return the tables in `text`. Raises ValueError, with the line and the likely cause, if it is invalid."""
    if deep_key := _DEEP_KEY.search(outline(text)):
        number = text.count("\n", 0, deep_key.start()) + 1
        raise ValueError(f"line {number}: there are many dots outside quotes; put names and addresses in double quotes")

    try:
        return tomllib.loads(text)
    except RecursionError:
        raise ValueError("invalid TOML: its lists are nested too deeply; is it the right file?") from None
    except ValueError as error:
        if marker := _CONFLICT_MARKER.search(text):
            number = text.count("\n", 0, marker.start()) + 1
            raise ValueError(f"line {number}: this is a merge conflict; resolve it, and remove its markers") from None
        raise ValueError(_abridge(f"invalid TOML: {error}; {_suggest_fix(text, str(error))}")) from None


def _suggest_fix(text: str, error: str) -> str:
    """Return the likely fix for an `error` of tomllib."""
    if error.startswith(("Cannot declare", "Cannot overwrite")):
        return "write each section and key only once"
    if re.search(r"\r(?!\n)", text):
        return "a line ends in a carriage return alone; save the file with Unix or Windows line endings"
    if error.startswith("Unescaped"):
        return "leave out the backslash"
    if error.startswith(("Unterminated", "Illegal character '\\n'", "Found invalid character '\\n'", 'Expected "\'"')):
        return "a closing quote is missing, or is not a straight one"

    lines = outline(text.replace("\r\n", "\n")).rstrip().split("\n")
    place = re.search(r"at line (\d+),[^,]*$", error)  # or else it is at the end
    line = lines[min(int(place[1]), len(lines)) - 1] if place else lines[-1]
    if cause := _describe_lookalike(line):
        return cause
    if error.startswith("Unclosed array"):
        return "a list needs a comma after each item, double quotes around text, and a ] at its end"
    for pattern, hint in _HINTS:
        if re.search(pattern, line[:_MAX_ERROR_CHARS]):
            return hint
    return 'write sections as ["db*"], text in quotes, and a ] at the end of each list'


def _describe_lookalike(text: str) -> str:
    """Name the first character in `text` that isn't plain ASCII, with the fix. Return "" if there is none.

    Word processors and web pages put such characters in the place of quotes, dashes and spaces.
    """
    match = re.search(r"[^\t\n\r -~]", text)
    if match is None:
        return ""
    character = match[0]
    name = f"U+{ord(character):04X} ({unicodedata.name(character, 'a control character').lower()})"

    category = unicodedata.category(character)
    if category in ("Pi", "Pf") or "quot" in name:
        return f'there is a curly quote, {name}; use straight ones: "'
    if category == "Zs":
        return f"there is a special space, {name}; use a plain one, or none"
    if category == "Pd":
        return f"there is a special dash, {name}; use a plain one: -"
    if category.startswith("C"):
        return f"there is an invisible character, {name}; delete it"
    return f"there is {name}, but only comments can go beyond ASCII"


def find_line(text: str, title: str, key: str = "") -> int | None:
    """Return the index of the line with a section's header, or on which its `key` begins, or None if there is none.

    The part above the first section has the title "".
    """
    key_start = re.compile(rf"""\s*["']?{re.escape(key)}["']?\s*[=.]""")
    current_title = ""
    for number, (line, outlined) in enumerate(zip(text.split("\n"), outline(text).split("\n"), strict=True)):
        if outlined.lstrip().startswith("["):
            with suppress(ValueError, RecursionError):  # a line of a nested list
                (current_title,) = tomllib.loads(f"{line}\n").keys()
                if current_title == title and not key:
                    return number
        elif key and current_title == title and "=" in outlined and key_start.match(line):
            return number
    return None


@contextmanager
def locating(text: str, title: str, key: str = "") -> Iterator[None]:
    """Raise any ValueError again, with the line of a section's `key`.

    If the title, the key or its value has a character that only looks like a valid one, name that instead.
    """
    try:
        yield
    except ValueError as error:
        places = (title, key), (title, ""), ("", title)
        indexes = (find_line(text, *place) for place in places)
        index = next((index for index in indexes if index is not None), 0)
        raise ValueError(_abridge(f"line {index + 1}: {_find_slip(text, title, key) or error}")) from None


def _find_slip(text: str, title: str, key: str) -> str:
    """Return what is hard to see in a section's title, in its `key` or in that key's value, or "" if nothing is."""
    tables = tomllib.loads(text)
    table = tables.get(title) if title else tables
    value = table.get(key) if isinstance(table, dict) else None
    items = [item for item in (value if isinstance(value, list) else [value]) if isinstance(item, str)]
    if key in ("owners", "publisher"):  # they end in a comment, which may be in any language
        items = []

    for word in (title, key, *items):
        if cause := _describe_lookalike(word):
            return f"in {key or 'this title'}, {cause}"
        if word != word.strip():
            return f"in {key or 'this title'}, there is a space next to a quote; delete it"
    return ""


def _abridge(error: str) -> str:
    """Return an error as one line. A long one loses its middle, and keeps the place and the fix."""
    error = replace_unprintable(error)
    if len(error) <= _MAX_ERROR_CHARS:
        return error
    return f"{error[: _MAX_ERROR_CHARS // 4]} ... {error[-_MAX_ERROR_CHARS // 4 :]}"
