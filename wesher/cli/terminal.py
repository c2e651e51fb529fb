"""Terminal handling for the commands: coloured output that fits the width, and progress lines.

The commands in prose are adapted to this host and this mesh as it is printed, so that they can be pasted.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Sequence
from itertools import groupby
from typing import TypeVar

import click

from wesher.common.host.reader import delegated
from wesher.common.host.root_calls import RootCall
from wesher.common.output.screen import ERASE_LINE, format_prose, has_colours, making_room, measure_width, paint
from wesher.common.wording.advice import adapt_commands
from wesher.common.wording.text import Colour, Line, format_table

_T = TypeVar("_T")


def render(answer: _T, formatter: Callable[[_T, int | None], Iterable[Line]]) -> str:
    """Format `answer` for the terminal's width, and return it as one string with ANSI colours."""
    return "\n".join(map(style_line, formatter(answer, _get_width())))


def style_line(line: Line) -> str:
    """Return `line` with ANSI escapes for its colours."""
    if isinstance(line, str):
        return line
    return "".join(paint(text, colour) for text, colour in line)


def show_text(text: str) -> None:
    """Print text that has been laid out and styled. The colours are stripped unless the user wants them."""
    click.echo(text, color=has_colours(sys.stdout))


def show_table(rows: Sequence[Sequence[str]]) -> None:
    """Print a table whose first row holds the headings."""
    heading, *lines = format_table(rows)
    show_text("\n".join([paint(heading, Colour.HEADING), *lines]))


def show(prose: str) -> None:
    """Print a command's result. Data, such as JSON or a token, goes through click.echo instead."""
    with making_room():
        click.echo(format_prose(adapt_commands(prose), sys.stdout))


def say(prose: str) -> None:
    """Print a remark that isn't the command's result, on standard error."""
    with making_room():
        click.echo(format_prose(adapt_commands(prose), sys.stderr), err=True)


@delegated(RootCall.MEASURE_TERMINAL)
def _get_width() -> int | None:
    """Return the terminal's width in characters, or None if the output isn't a terminal."""
    width = measure_width(sys.stdout)
    if width:
        return width
    return 80 if sys.stdout.isatty() else None


def show_progress(texts: Iterable[str], *, is_terminal: bool) -> None:
    """Print each text that differs from the previous one, overwriting it on a terminal."""
    for text, _ in groupby(texts):
        if is_terminal:  # a line that wraps cannot be replaced
            width = _get_width() or 80
            click.echo(ERASE_LINE + text[: width - 1], nl=False, color=True)
        else:
            click.echo(text)
    if is_terminal:
        click.echo()
