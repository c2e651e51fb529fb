"""Terminal handling for the commands: coloured output that fits the width, progress lines, and reading a secret."""

from __future__ import annotations

import os
import select
import sys
import termios
import time
import tty
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from itertools import groupby
from typing import Final, TypeVar

import click

from wesher.host.reader import delegate
from wesher.text import Line, Name, abbreviate_list

POLL_INTERVAL_S: Final = 0.3  # between two queries for the nodes' progress

MAX_NAMES: Final = 5  # per line

_MAX_INPUT_BYTES: Final = 1 << 20

_PAUSE_S: Final = 0.2  # a paste is over after this long without input

_LONG_PAUSE_S: Final = 1.0  # the same while the secret is incomplete, to allow for a slow connection

_FINAL_BYTES: Final = (b"\n", b"\r", b"\x04")  # Enter and Ctrl-D

_T = TypeVar("_T")


def render(answer: _T, formatter: Callable[[_T, int | None], Iterable[Line]]) -> str:
    """Format `answer` for the terminal's width, and return it as one string with ANSI colours."""
    return "\n".join(map(style_line, formatter(answer, _get_width())))


def style_line(line: Line) -> str:
    """Return `line` with ANSI escapes for its colours."""
    if isinstance(line, str):
        return line
    return "".join(click.style(text, fg=colour) if colour else text for text, colour in line)


def show_text(text: str) -> None:
    """Print styled text. The colours are stripped unless the output is a terminal and the user wants them
    (https://no-color.org)."""
    is_plain = bool(os.environ.get("NO_COLOR")) or os.environ.get("TERM") == "dumb"
    click.echo(text, color=False if is_plain else None)


@delegate
def _get_width() -> int | None:
    """Return the terminal's width in characters, or None if the output isn't a terminal."""
    try:
        return os.get_terminal_size(sys.stdout.fileno()).columns or 80  # a serial console reports 0 columns
    except (OSError, ValueError):
        return None


def wait_for_nodes(
    find_late: Callable[[], tuple[int, Sequence[Name]]], what: str, wait: float, ignored: Collection[str] = ()
) -> Sequence[Name]:
    """Show progress until no node is lagging or `wait` seconds have passed, and return those that still are.

    find_late    returns the total number of nodes, and the names of the lagging ones
    what         follows the count in the output, such as "use the new key"
    ignored      names that the user doesn't want to wait for
    """
    deadline = time.monotonic() + wait
    missing: Sequence[Name] = ()

    def poll_progress() -> Iterator[str]:
        """Yield a progress line per poll, and keep `missing` current, until it is empty or time is up."""
        nonlocal missing
        while True:
            count, late = find_late()
            missing = [member for member in late if member.raw not in ignored]
            names = f", waiting for {abbreviate_list(missing, MAX_NAMES)}" if missing else ""
            yield f"[{count - len(late)}/{count}] {what}{names}"
            if not missing or time.monotonic() >= deadline:
                return
            time.sleep(POLL_INTERVAL_S)

    _show_progress(poll_progress(), is_terminal=sys.stdout.isatty())
    return missing


def _show_progress(texts: Iterable[str], *, is_terminal: bool) -> None:
    """Print each text that differs from the previous one, overwriting it on a terminal."""
    for text, _ in groupby(texts):
        if is_terminal:  # a line that wraps cannot be replaced
            fits = text[: (_get_width() or 80) - 1]
            click.echo(f"\r\x1b[K{fits}", nl=False, color=True)
        else:
            click.echo(text)
    if is_terminal:
        click.echo()


def read_secret(prompt: str, parse: Callable[[str], _T]) -> _T:
    """Read a pasted or piped secret, and return what `parse` makes of it, or raise its ValueError. A pipe is read only
    until the secret is complete.

    A paste may span several lines and carry other text, which the shell would run as commands and keep in its history.
    So on a terminal, the input ends only with Enter followed by a pause, and nothing is left for the shell.
    """
    text, is_terminal = b"", os.isatty(0)
    with _prompt_without_echo(prompt) if is_terminal else nullcontext():
        while len(text) < _MAX_INPUT_BYTES and (piece := os.read(0, 1 << 16)):
            text += piece
            is_found = _can_parse(text, parse)
            if is_terminal:
                pause_s = _PAUSE_S if is_found else _LONG_PAUSE_S
                has_ended = piece.endswith(_FINAL_BYTES) and not select.select([0], [], [], pause_s)[0]
            else:
                has_ended = is_found
            if has_ended:
                break
    return parse(text.decode("utf-8", "replace"))


def _can_parse(text: bytes, parse: Callable[[str], object]) -> bool:
    try:
        parse(text.decode("utf-8", "replace"))
    except ValueError:
        return False
    return True


@contextmanager
def _prompt_without_echo(prompt: str) -> Iterator[None]:
    """Print `prompt`, and turn off echo for the block. Line buffering is off too, because it truncates lines at 4095
    characters. Unread input is discarded afterwards."""
    former = termios.tcgetattr(0)
    tty.setcbreak(0, termios.TCSANOW)
    click.echo(prompt, nl=False, err=True)  # not earlier, or a fast paste would be echoed
    try:
        yield
    finally:
        termios.tcsetattr(0, termios.TCSAFLUSH, former)
        click.echo(err=True)
