"""The lines that a command shows, with and without their colours."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterable, Mapping
from typing import Any, TypeVar

from wesher.admin.control import answers, command_answers
from wesher.cli.terminal import style_line
from wesher.common.parsing.bounded_json import parse_json
from wesher.common.wording.text import Line

Formatter = Callable[..., Iterable[Line]]
T = TypeVar("T")


def read(kind: type[T], answer: Mapping[str, Any]) -> T:
    """Return an answer of the daemon as a command gets it."""
    return parse_json(json.dumps(answer).encode(), kind)


def show(formatter: Formatter, answer: Mapping[str, Any], *width: int | None) -> list[str]:
    """Return the lines without colours. `width` is that of the terminal, or None without a terminal."""
    return [remove_colours(line) for line in show_coloured(formatter, answer, *width)]


def show_coloured(formatter: Formatter, answer: Mapping[str, Any], *width: int | None) -> list[str]:
    """Return the lines as a terminal gets them."""
    name = next(iter(formatter.__annotations__.values())).split()[0]  # root's, in a union
    kind = (vars(answers) | vars(command_answers))[name]
    return [*map(style_line, formatter(read(kind, answer), *width))]


def remove_colours(text: str) -> str:
    """Return the text without our own escape sequences. click.unstyle would also remove those of an attacker."""
    return re.sub(r"\x1b\[(1|31|33|0)m", "", text)
