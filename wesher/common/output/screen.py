"""How both programs look on a terminal. Anywhere else, a message is one line without colours, as scripts need.

wesher-owner draws its tables and its hosts' progress with rich. That takes longer to import than most commands of
wesher take to run, and uses escape sequences that root doesn't accept from a reader (host/reader.py).
"""

from __future__ import annotations

import os
import re
import signal
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from itertools import cycle
from typing import Final, TextIO

from wesher.common.wording.text import Colour, wrap

ERASE_LINE: Final = "\r\x1b[K"

_REDRAW_INTERVAL_S: Final = 0.25

_CODES: Final = {Colour.HEADING: 1, Colour.WRONG: 31, Colour.DOUBTFUL: 33}

_LABEL: Final = re.compile(r"(?im)^([^\s:][^:\n]*: +)?(error|warning):")

_lock: Final = threading.RLock()
"""Held by whoever writes while there may be a progress line. A child must not inherit it from the spinner's thread."""
os.register_at_fork(before=_lock.acquire, after_in_parent=_lock.release, after_in_child=_lock.release)

_is_drawn: Final = threading.Event()


def measure_width(stream: TextIO) -> int | None:
    """Return the terminal's width in characters, or None if there is none, or if it is unknown, as on a serial line."""
    if not stream.isatty():
        return None
    try:
        return os.get_terminal_size(stream.fileno()).columns or None
    except (OSError, ValueError):  # a reader has no descriptor of the terminal, so its stream remembers this
        return getattr(stream, "columns", None)


def is_animated(stream: TextIO) -> bool:
    return stream.isatty() and os.environ.get("TERM", "dumb") not in ("dumb", "unknown")


def has_colours(stream: TextIO) -> bool:
    """Return whether `stream` is a terminal that can show colours, and the user wants them (https://no-color.org)."""
    return stream.isatty() and os.environ.get("TERM") not in ("dumb", "unknown") and not os.environ.get("NO_COLOR")


def paint(text: str, colour: Colour | None) -> str:
    return f"\x1b[{_CODES[colour]}m{text}\x1b[0m" if colour else text


def paint_labels(text: str, stream: TextIO) -> str:
    """Colour the `error:` or `warning:` with which a line begins, perhaps after the name of a program or node."""

    def paint_label(match: re.Match[str]) -> str:
        prefix, label = match.groups(default="")
        colour = Colour.WRONG if label == "error" else Colour.DOUBTFUL
        return prefix + paint(f"{label}:", colour)

    return _LABEL.sub(paint_label, text) if has_colours(stream) else text


def format_prose(text: str, stream: TextIO) -> str:
    """Wrap and colour each line for `stream`. One that is indented by four spaces is a command, and stays whole."""
    width = measure_width(stream)
    lines = []
    for line in text.split("\n"):
        if line.startswith("    "):
            lines.append(line)
        else:
            lines += wrap(line, width)
    return paint_labels("\n".join(lines), stream)


@contextmanager
def progress(activity: str, *, is_logged: bool = False) -> Iterator[None]:
    """Show the activity and its elapsed time on standard error while the block runs. If that is not a terminal, print
    one line if `is_logged` is set, and otherwise nothing.

    The block may only print within `making_room`. It must not fork the command's unprivileged child (host/reader.py),
    which could inherit a lock that the spinner's thread holds.
    """
    if not is_animated(sys.stderr):
        if is_logged:
            with suppress(OSError):
                print(f"{activity} ...", file=sys.stderr, flush=True)
        yield
        return

    is_over = threading.Event()
    threading.Thread(target=_spin, args=(activity, is_over), daemon=True).start()
    try:
        yield
    finally:
        with making_room():
            is_over.set()


@contextmanager
def making_room() -> Iterator[None]:
    """Keep any progress line off the screen during the block."""
    with _lock:
        if _is_drawn.is_set():
            _is_drawn.clear()
            _draw("")
        yield


def _spin(activity: str, is_over: threading.Event) -> None:
    """Keep redrawing the progress line until `is_over` is set. This runs in a thread of its own."""
    signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())  # or the command could no longer defer them
    began = time.monotonic()

    for frame in cycle("-\\|/"):
        time.sleep(_REDRAW_INTERVAL_S)
        total_minutes, seconds = divmod(int(time.monotonic() - began), 60)
        hours, minutes = divmod(total_minutes, 60)
        with _lock:
            if is_over.is_set():
                return
            _is_drawn.set()
            _draw(f"{frame} {activity} {hours}:{minutes:02}:{seconds:02}")


def _draw(line: str) -> None:
    """Replace the progress line with `line`. It is cut to the terminal's width, since one that wraps can't be
    replaced."""
    with suppress(OSError):  # a lost terminal must not stop the work halfway
        width = measure_width(sys.stderr) or 80
        print(ERASE_LINE + line[: width - 1], end="", file=sys.stderr, flush=True)
