"""The syntax of a settings file: the part of systemd's EnvironmentFile= that has only one meaning.

    # a comment                  WESHER_JOIN="db1, db2"
    WESHER_MTU=1380              WESHER_JOIN=db1,\\
    WESHER_MTU = '1380'          db2

systemd never rejects a line (src/basic/env-file.c). It skips `export NAME=VALUE`, keeps a comment as part of the value
before it, and lets an open quote swallow the lines below. One byte that isn't UTF-8 in a value voids the whole file.
Any of those can silently drop an access rule, so here they are mistakes, as is whatever a shell would expand or run.

A file may hold the cluster key, so no mistake quotes a value.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator
from typing import Final, NamedTuple

_PREFIX: Final = "WESHER_"

_COMMENT: Final = re.compile(r"[ \t]*(?:[#;].*)?|\ufeff[ \t]*(?:#[^=]*)?")
"""A comment or a blank line. After a byte order mark, systemd takes a comment for a name, which only matters with =."""

_NAME: Final = "[A-Za-z_][A-Za-z0-9_]{0,39}"  # shorter than a key, whose base64 ends in = and so looks like a setting
_ASSIGNMENT: Final = re.compile(rf"[ \t]*(?P<name>{_NAME})[ \t]*=(?P<value>.*)", re.DOTALL)

_CONTINUATION: Final = "\\\n"


class Assignment(NamedTuple):
    line: int
    name: str
    value: str


class Mistake(NamedTuple):
    """What is wrong with a line, followed by the fix."""

    line: int
    text: str

    def describe(self, path: str) -> str:
        return f"{path}, line {self.line}: {self.text}"


class EnvFile(NamedTuple):
    """The lines that could be read, and the mistakes in the others."""

    assignments: list[Assignment]
    mistakes: list[Mistake]


def parse_env_file(text: str) -> EnvFile:
    """Parse the text of an environment file. Bytes that aren't UTF-8 must have been decoded with `surrogateescape`."""
    assignments = []
    mistakes = []
    lines = enumerate(text.split("\n"), start=1)
    is_below_backslash = False
    for number, line in lines:
        is_comment = _COMMENT.fullmatch(line.removesuffix("\r")) is not None
        if is_below_backslash and not is_comment:
            cause = (
                "this comment ends in a backslash, so systemd before 254 ignores the next line; delete the backslash"
            )
            mistakes.append(Mistake(number - 1, cause))
        is_below_backslash = is_comment and line.endswith("\\")

        statement = line
        while not is_comment and statement.endswith("\\"):
            _, next_line = next(lines, (0, ""))
            statement += f"\n{next_line}"
        statement = statement.removesuffix("\r")

        try:
            _check_encoding(statement)
            if not is_comment:
                assignments.append(_parse_assignment(number, statement))
        except ValueError as error:
            mistakes.append(Mistake(number, str(error)))
    return EnvFile(assignments, mistakes)


def _check_encoding(statement: str) -> None:
    """Raise ValueError for the characters that do harm even in a comment."""
    if statement.startswith(("\udcff\udcfe", "\udcfe\udcff")):
        raise ValueError("the file is in UTF-16; save it as UTF-8, without a byte order mark")
    if "\0" in statement:
        raise ValueError("there is a NUL byte, so the file is damaged or in UTF-16; save it as UTF-8")
    if "\r" in statement:
        raise ValueError("there is a carriage return in the middle of the line; save the file with Unix line endings")


def _parse_assignment(number: int, statement: str) -> Assignment:
    """Parse NAME=VALUE, including any lines that continue it. Raises ValueError."""
    for character in statement:
        if character == "\ufeff":
            raise ValueError("systemd ignores a line that has a byte order mark; save the file as UTF-8 without one")
        if "\udc80" <= character <= "\udcff":
            byte = ord(character) - 0xDC00
            raise ValueError(f"the byte 0x{byte:02X} is not UTF-8, so systemd ignores the whole file; delete it")
        if not character.isprintable() and character not in "\t\n":
            raise ValueError(f"there is an invisible character, U+{ord(character):04X}; delete it")

    if re.match(r"[ \t]*export[ \t]", statement):
        raise ValueError("systemd ignores a line that starts with `export`; delete that word")
    parts = _ASSIGNMENT.fullmatch(statement)
    if parts is None:
        raise ValueError("this is not a setting; write one like WESHER_MTU=1380, or start the line with #")
    if re.search(rf"(?i)\b{_PREFIX}\w+[ \t]*=", parts["value"]):
        raise ValueError("the next setting has become part of this one's value; give each a line of its own")
    return Assignment(number, parts["name"], _parse_value(parts["value"].strip(" \t")))


def _parse_value(text: str) -> str:
    """Return the value without its quotes and line breaks. Raises ValueError."""
    if re.fullmatch(r"'[^'\n]*'", text):
        return text[1:-1]

    is_quoted = re.fullmatch(r'"[^"]*"', text) is not None
    content = text[1:-1] if is_quoted else text
    value = content.replace(_CONTINUATION, "")
    if "\n#" in re.sub(r"[ \t]", "", text) or (not is_quoted and re.search(r"(^|[\s\"'])#", text)):
        raise ValueError("systemd takes this comment for part of the value; move it to a line above the setting")
    if not is_quoted and re.search("[\"']", value):
        raise ValueError("the quotes don't enclose the whole value on one line; correct them, or leave them out")
    if "\\" in value:
        raise ValueError("a backslash can only continue a line, with nothing after it, not even CRLF; delete it")
    if re.search("[$`]", value):
        raise ValueError("systemd expands neither variables nor commands; write out the value")
    if not is_quoted and (operator := re.search("[;&|<>()]", value)):
        raise ValueError(f"a shell would end the value at `{operator[0]}`; separate the items of a list with commas")
    return value


def list_mistakes(text: str, variables: Collection[str]) -> list[Mistake]:
    """Return the mistakes in a settings file, other than invalid values, in the order of its lines. `variables` are
    the names of all options."""
    file = parse_env_file(text)
    return sorted([*file.mistakes, *_find_misspellings(file, variables), *_find_overridden_rules(file)])


def _find_misspellings(file: EnvFile, variables: Collection[str]) -> Iterator[Mistake]:
    """Yield a mistake for each unknown variable that is evidently meant for wesher. Others, such as TZ, are fine."""
    for line, name, _ in file.assignments:
        if name in variables:
            continue
        from difflib import get_close_matches  # noqa: PLC0415 - every start reads the file, and few get here

        # Compare without the prefix, which makes all names look alike, and which may be missing or misspelled itself.
        bare_names = [variable.removeprefix(_PREFIX) for variable in variables]
        first_word, _, other_words = name.upper().partition("_")
        has_prefix = bool(get_close_matches(first_word, ["WESHER"], cutoff=0.8)) or first_word.startswith("WESHER")
        bare_name = (other_words or first_word.removeprefix("WESHER")) if has_prefix else name.upper()
        similar_names = get_close_matches(bare_name, bare_names, n=1, cutoff=0.75 if has_prefix else 0.85)

        if similar_names:
            yield Mistake(line, f"there is no setting {name}; did you mean {_PREFIX}{similar_names[0]}?")
        elif has_prefix:
            yield Mistake(line, f"there is no setting {name}; delete the line, or look the name up in `man wesher`")


def _find_overridden_rules(file: EnvFile) -> Iterator[Mistake]:
    """Yield a mistake for each line of access rules that a later one cancels. Only the last assignment counts."""
    rule_lines = [assignment for assignment in file.assignments if assignment.name == "WESHER_ALLOW"]
    for line, name, value in rule_lines:
        last = rule_lines[-1]
        if value and value != last.value:
            yield Mistake(line, f"line {last.line} sets {name} again, which cancels these rules; keep only one line")
