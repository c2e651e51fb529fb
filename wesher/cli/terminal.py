"""Show the daemon's answers as text. The width and the colours depend on the terminal.

Wait for members, and show how many of them are done.

Read a token or a cluster key that the user pastes or pipes.

A paste can have several lines, and text around the secret. The shell would run the rest as commands, and keep it in its
history. So on a terminal, the input ends with Enter and a pause, and nothing of it is left for the shell. The terminal
does not collect lines meanwhile, because it would cut each one after 4095 characters.
"""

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

from wesher.text import Line, Name, abbreviate_list

_T = TypeVar("_T")


def make_text(answer: _T, formatter: Callable[[_T, int | None], Iterable[Line]]) -> str:
    """Return the lines that `formatter` makes of `answer` for this terminal."""
    return "\n".join(map(style_line, formatter(answer, _get_width())))


def style_line(line: Line) -> str:
    """Return `line` with its colours."""
    if isinstance(line, str):
        return line
    return "".join(click.style(text, fg=colour) if colour else text for text, colour in line)


def show_text(text: str) -> None:
    """Print a text of `make_text`. There are no colours if the output is no terminal, or if the user wants none
    (https://no-color.org)."""
    is_plain = bool(os.environ.get("NO_COLOR")) or os.environ.get("TERM") == "dumb"
    click.echo(text, color=False if is_plain else None)


def _get_width() -> int | None:
    """Return the width of the terminal in characters, or None if the output is no terminal."""
    try:
        return os.get_terminal_size(sys.stdout.fileno()).columns or 80  # a new pseudoterminal has the width 0
    except (OSError, ValueError):
        return None


POLL_INTERVAL_S: Final = 0.3  # seconds between two queries for the members' progress

MAX_NAMES: Final = 5  # names in one line


def await_members(
    find_late: Callable[[], tuple[int, Sequence[Name]]], what: str, wait: float, ignored: Collection[str] = ()
) -> Sequence[Name]:
    """Show the progress until no member is late, or for `wait` seconds. Return the late members.

    find_late    returns the number of all members, and the names of the late ones
    what         the text for users, such as "use the new key"
    ignored      the names of members for which the user does not want to wait
    """
    deadline = time.monotonic() + wait
    missing: Sequence[Name] = ()

    def describe_progress() -> Iterator[str]:
        nonlocal missing
        while True:
            count, late = find_late()
            missing = [member for member in late if member.raw not in ignored]
            names = f", not yet: {abbreviate_list(missing, MAX_NAMES)}" if missing else ""
            yield f"[{count - len(late)}/{count}] {what}{names}"
            if not missing or time.monotonic() >= deadline:
                return
            time.sleep(POLL_INTERVAL_S)

    _show_texts(describe_progress(), is_terminal=sys.stdout.isatty())
    return missing


def _show_texts(texts: Iterable[str], *, is_terminal: bool) -> None:
    """Print each text that differs from the one before. On a terminal, it replaces that one."""
    for text, _ in groupby(texts):
        if is_terminal:  # a line that wraps cannot be replaced
            fits = text[: (os.get_terminal_size().columns or 80) - 1]  # a serial console reports 0 columns
            click.echo(f"\r\x1b[K{fits}", nl=False, color=True)
        else:
            click.echo(text)
    if is_terminal:
        click.echo()


_MAX_BYTES: Final = 1 << 20

_PAUSE_S: Final = 0.2  # seconds without input after which a paste is complete

_LONG_PAUSE_S: Final = 1.0  # the same while the secret is incomplete, because a connection may be slow

_LAST_BYTES: Final = (b"\n", b"\r", b"\x04")  # of Enter and Ctrl-D


def read_secret(prompt: str, parse: Callable[[str], _T]) -> _T:
    """Return what `parse` finds in the input. Read a pipe only up to there. Raises the ValueError of `parse`."""
    text, is_terminal = b"", os.isatty(0)
    with _hide_input(prompt) if is_terminal else nullcontext():
        while len(text) < _MAX_BYTES and (piece := os.read(0, 1 << 16)):
            text += piece
            is_found = _is_valid(text, parse)
            if is_terminal:
                pause_s = _PAUSE_S if is_found else _LONG_PAUSE_S
                has_ended = piece.endswith(_LAST_BYTES) and not select.select([0], [], [], pause_s)[0]
            else:
                has_ended = is_found
            if has_ended:
                break
    return parse(text.decode("utf-8", "replace"))


def _is_valid(text: bytes, parse: Callable[[str], object]) -> bool:
    try:
        parse(text.decode("utf-8", "replace"))
    except ValueError:
        return False
    return True


@contextmanager
def _hide_input(prompt: str) -> Iterator[None]:
    """Let the terminal pass on each byte, and show none. At the end, drop the bytes that were not read."""
    former = termios.tcgetattr(0)
    tty.setcbreak(0, termios.TCSANOW)
    click.echo(prompt, nl=False, err=True)  # only now, because a fast paste would be shown
    try:
        yield
    finally:
        termios.tcsetattr(0, termios.TCSAFLUSH, former)
        click.echo(err=True)
