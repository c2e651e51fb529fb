"""Terminal handling for the commands: coloured output that fits the width, and progress lines."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from itertools import groupby
from typing import Final, TypeVar

import click

from wesher.common.host.reader import delegate
from wesher.common.output.screen import ERASE_LINE, format_prose, has_colours, making_room, measure_width, paint
from wesher.common.wording.text import Colour, Line, Name, abbreviate_list, format_table

POLL_INTERVAL_S: Final = 0.3  # between two queries for the nodes' progress

MAX_NAMES: Final = 5  # per line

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
        click.echo(format_prose(prose, sys.stdout))


def say(prose: str) -> None:
    """Print a remark that isn't the command's result, on standard error."""
    with making_room():
        click.echo(format_prose(prose, sys.stderr), err=True)


@delegate
def _get_width() -> int | None:
    """Return the terminal's width in characters, or None if the output isn't a terminal."""
    width = measure_width(sys.stdout)
    if width:
        return width
    return 80 if sys.stdout.isatty() else None


def wait_for_nodes(
    find_lagging: Callable[[], tuple[int, Sequence[Name]]], goal: str, wait: float, ignored: Collection[str] = ()
) -> Sequence[Name]:
    """Show progress until all nodes have reached a goal or `wait` seconds have passed. Return those still awaited.

    find_lagging    returns the total number of nodes, and the names of those that haven't reached the goal
    goal            follows the count in the output, such as "use the new key"
    ignored         names that the user doesn't want to wait for
    """
    deadline = time.monotonic() + wait
    awaited: Sequence[Name] = ()

    def poll_progress() -> Iterator[str]:
        """Update `awaited` and yield a progress line, until no node is awaited or time is up."""
        nonlocal awaited
        while True:
            total, lagging = find_lagging()
            awaited = [name for name in lagging if name.raw not in ignored]
            line = f"[{total - len(lagging)}/{total}] {goal}"
            if awaited:
                line += f", waiting for {abbreviate_list(awaited, MAX_NAMES)}"
            yield line

            if not awaited or time.monotonic() >= deadline:
                return
            time.sleep(POLL_INTERVAL_S)

    _show_progress(poll_progress(), is_terminal=sys.stdout.isatty())
    return awaited


def _show_progress(texts: Iterable[str], *, is_terminal: bool) -> None:
    """Print each text that differs from the previous one, overwriting it on a terminal."""
    for text, _ in groupby(texts):
        if is_terminal:  # a line that wraps cannot be replaced
            width = _get_width() or 80
            click.echo(ERASE_LINE + text[: width - 1], nl=False, color=True)
        else:
            click.echo(text)
    if is_terminal:
        click.echo()
