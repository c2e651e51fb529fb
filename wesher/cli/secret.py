"""Read a token or a cluster key from a terminal or a pipe."""

from __future__ import annotations

import os
import select
import termios
import tty
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from typing import Final, TypeVar

import click

_MAX_INPUT_BYTES: Final = 1 << 20

_PAUSE_S: Final = 0.2  # a paste is over after this long without input

_LONG_PAUSE_S: Final = 1.0  # the same while the secret is incomplete, to allow for a slow connection

_FINAL_BYTES: Final = (b"\n", b"\r", b"\x04")  # Enter and Ctrl-D

_T = TypeVar("_T")


def read_secret(prompt: str, parse: Callable[[str], _T]) -> _T:
    """Read a pasted or piped secret, and return what `parse` makes of it, or raise its ValueError. A pipe is read only
    until the secret is complete.

    A paste may span several lines and carry other text, which the shell would run as commands and keep in its history.
    So on a terminal, the input ends only with Enter followed by a pause, and nothing is left for the shell.
    """
    is_terminal = os.isatty(0)
    with _prompt_without_echo(prompt) if is_terminal else nullcontext():
        text = _read_input(parse, is_terminal=is_terminal)
    return parse(text.decode("utf-8", "replace"))


def _read_input(parse: Callable[[str], object], *, is_terminal: bool) -> bytes:
    """Read standard input until one of these happens, and return what was read:

    - The input ends, or reaches _MAX_INPUT_BYTES.
    - On a terminal, the user presses Enter, and a pause follows.
    - On a pipe, the text so far is a complete secret, which means that `parse` accepts it.
    """
    text = b""
    while len(text) < _MAX_INPUT_BYTES:
        piece = os.read(0, 1 << 16)
        if not piece:
            break
        text += piece

        is_complete = _can_parse(text, parse)
        if is_terminal:
            has_pressed_enter = piece.endswith(_FINAL_BYTES)
            timeout_s = _PAUSE_S if is_complete else _LONG_PAUSE_S  # how long to wait for more of a paste
            if has_pressed_enter and not _has_input_within(timeout_s):
                break
        elif is_complete:
            break
    return text


def _has_input_within(timeout_s: float) -> bool:
    readable, _, _ = select.select([0], [], [], timeout_s)
    return bool(readable)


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
