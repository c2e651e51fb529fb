"""Everything that the user of wesher-owner sees or types.

A node's text may have escape sequences, so all text is cleaned here, and rich's [markup] is off. Any command in the
text also gets the user's --file and --key here (invocation.py).

A *remark* is a line of text from a node. Remarks are held back until `show_remarks`, and a command that signs doesn't
call that before its last question. Otherwise a node could print a harmless question of its own, and the user's answer
to it would be taken for the answer to ours.
"""

from __future__ import annotations

import getpass
import json
import re
import shutil
import sys
import termios
import textwrap
import threading
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Final, NamedTuple, TextIO

from rich.console import Console
from rich.live import Live
from rich.progress import Progress, SpinnerColumn, TextColumn, TimeElapsedColumn

from wesher.common.output.messages import CommandError
from wesher.common.output.screen import format_prose, has_colours, is_animated, measure_width, paint_labels
from wesher.common.wording.text import Colour, Span, abbreviate_list, fold, replace_unprintable, shorten, wrap
from wesher.owner.invocation import adapt_commands
from wesher.owner.tables import format_table

MAX_REMARKS: Final = 24  # per node and occasion
_MAX_REMARK_CHARS: Final = 1000
_LOG_WIDTH_CHARS: Final = 1 << 20  # where there is no terminal, nothing is folded
_SHELL_WORD: Final = re.compile(r"^ *\S+|(?:'[^']*'|\S)+")  # the first keeps its indentation; others may have quotes

_remarks: dict[str, dict[str, None]] = {}
"""The names of the nodes that have said each text. The inner dictionary serves as an ordered set."""


class Table(NamedTuple):
    """Rows to show in columns. A cell is a `Span`, or is shown with `str`. The `headings` may be empty."""

    headings: Sequence[str]
    rows: Sequence[Sequence[object]]


class Verbatim(NamedTuple):
    """Lines that are meant to be copied, and so must not be wrapped."""

    lines: Sequence[str]


Shown = Table | Verbatim | str


def join_paragraphs(*paragraphs: Iterable[Shown]) -> list[Shown]:
    """Return the parts of all paragraphs, with a blank line between those that have anything to show."""
    joined: list[Shown] = []
    for paragraph in paragraphs:
        parts = [part for part in paragraph if not isinstance(part, Table) or part.rows]
        if joined and parts:
            joined.append("")
        joined += parts
    return joined


def show(*parts: Shown) -> None:
    """Print a command's result."""
    _write(sys.stdout, parts)


def show_verbatim(*lines: str) -> None:
    """Print a result that is not prose, and so must not be wrapped."""
    show(Verbatim(lines))


def show_json(value: object) -> None:
    print(json.dumps(_adapt_strings(value)), flush=True)  # which escapes all but printable ASCII


def _adapt_strings(value: object) -> object:
    """Return a JSON value with the user's options in the commands that its strings mention."""
    if isinstance(value, str):
        return adapt_commands(value)
    if isinstance(value, dict):
        return {key: _adapt_strings(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [_adapt_strings(item) for item in value]
    return value


def say(*parts: Shown) -> None:
    """Print anything but a result, to standard error. That never fails, so a lost terminal can't stop the work."""
    with suppress(OSError):
        _write(sys.stderr, parts)


def warn(text: str) -> None:
    say(f"warning: {text}")


@contextmanager
def noting(text: str) -> Iterator[None]:
    """If an error or an interruption ends the block, have `text` printed below its message."""
    try:
        yield
    except BaseException as error:
        error.add_note(text)
        raise


def quote(name: str, remarks: Iterable[object]) -> None:
    """Keep lines that the node `name` may have written, for `show_remarks` to print after that name.

    They are held back so that they can't pass for one of our own questions. Their number and length are limited.
    """
    texts = [str(remark).strip() for remark in remarks]
    lines = [text for text in texts if text]
    if len(lines) > MAX_REMARKS:
        lines = [*lines[:MAX_REMARKS], "..."]
    for line in lines:
        speakers = _remarks.setdefault(shorten(line, _MAX_REMARK_CHARS), {})
        speakers[name] = None


def show_remarks() -> None:
    """Show each remark once, after the names of all nodes that have made it."""
    remarks = []
    for text, speakers in _remarks.items():
        label = f"{abbreviate_list(list(speakers), 3)}:"
        remarks.append((label, _make_printable(text, sys.stderr)))
    _remarks.clear()

    indent = 2 + max((len(label) for label, _ in remarks), default=0)
    with suppress(OSError):
        for label, text in remarks:
            padded_label = replace_unprintable(label).ljust(indent)
            lines = _fold_remark(padded_label, text, measure_width(sys.stderr))
            print(paint_labels("\n".join(lines), sys.stderr), file=sys.stderr, flush=True)


def _fold_remark(label: str, text: str, max_width: int | None) -> Iterator[str]:
    """Yield the lines of one remark of a node, after its `label`.

    No line is wider than `max_width`. The terminal would wrap a longer one, and the node could make the overflow look
    like another node's remark.
    """
    if max_width is not None:  # any character beyond ASCII may take two columns
        wide_count = sum(not character.isascii() for character in text)
        max_width = max(max_width - wide_count, max_width // 2)

    for line in wrap(text, max_width, label):
        pieces = [line]
        if max_width is not None and len(line) > max_width:  # `wrap` never breaks a command
            pieces = _fold_command(line, max_width)
        # A piece can still be too wide if it has a single long word, so break it by force.
        for piece in pieces:
            yield from textwrap.wrap(
                piece, max_width or _LOG_WIDTH_CHARS, subsequent_indent="    ", break_on_hyphens=False
            )


def _fold_command(line: str, max_width: int) -> list[str]:
    """Break a command into lines that go on after a backslash, so that it can still be pasted whole."""
    command, _, comment = line.partition("  # ")
    words = _SHELL_WORD.findall(command) or [""]
    *continued_lines, last_line = fold(words, max_width - 2, indent=4)  # leaves room for the backslash

    lines = [f"{text} \\" for text in continued_lines]
    lines.append(last_line)
    if comment:
        lines.append(f"  # {comment}")
    return lines


def _write(stream: TextIO, parts: Sequence[Shown]) -> None:
    """Print the parts to `stream`, each in its own format."""
    for part in parts:
        if isinstance(part, str):
            print(format_prose(_make_printable(part, stream).rstrip(), stream), file=stream)
        elif isinstance(part, Verbatim):
            stream.writelines(f"{_make_printable(line, stream).rstrip()}\n" for line in part.lines)
        elif part.rows:
            rows = [[_make_cell_printable(cell, stream) for cell in row] for row in part.rows]
            if part.headings:
                headings = [_make_cell_printable(Span(heading, Colour.HEADING), stream) for heading in part.headings]
                rows.insert(0, headings)
            stream.writelines(f"{line}\n" for line in format_table(rows, measure_width(stream)))
    stream.flush()


def _make_printable(text: str, stream: TextIO) -> str:
    """Return `text` with the user's options in its commands, and with `?` for each character that could harm a terminal
    or that the stream's encoding lacks."""
    text = replace_unprintable(adapt_commands(text))
    encoding = stream.encoding or "utf-8"
    return text.encode(encoding, "replace").decode(encoding)


def _make_cell_printable(cell: object, stream: TextIO) -> Span:
    """Return a table's cell with its text safe to print, and with its colour only if the stream shows colours."""
    if not isinstance(cell, Span):
        cell = Span(str(cell))
    return Span(_make_printable(cell.text, stream), cell.colour if has_colours(stream) else None)


# --- Progress


class _Steps:
    """The animated lines that show each host's step and elapsed time. The display only runs while it has a line, so
    that nothing else has to share the screen with it."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._display: Live | None = None
        self._progress = Progress(
            SpinnerColumn("line"), TextColumn("{task.description}", markup=False), TimeElapsedColumn()
        )

    @contextmanager
    def showing(self, text: str) -> Iterator[None]:
        """Show a line during the block. The first line starts the display, and the last one to go stops it."""
        with self._lock:
            task = self._progress.add_task(_make_printable(text, sys.stderr))
            if self._display is None:
                self._display = _make_display(self._progress)
                self._display.start(refresh=True)

        try:
            yield
        finally:
            with self._lock, suppress(OSError):
                self._progress.remove_task(task)
                if not self._progress.tasks:
                    display, self._display = self._display, None
                    display.stop()


def _make_display(progress: Progress) -> Live:
    """Return a display that redraws on a timer. A `Progress` that shows itself redraws every line for each new one."""
    console = Console(
        file=sys.stderr,
        force_terminal=sys.stderr.isatty(),
        color_system="auto" if has_colours(sys.stderr) else None,
        width=measure_width(sys.stderr) or _LOG_WIDTH_CHARS,
        height=shutil.get_terminal_size().lines,  # without it, rich takes any dumb terminal to have 80 columns
        markup=False,
        emoji=False,
        highlight=False,
    )
    return Live(progress, console=console, transient=True, redirect_stdout=False, refresh_per_second=4)


_steps: Final = _Steps()


def announce(names: Sequence[str], activity: str) -> None:
    """Print a line that says that a step begins on these hosts.

    This only prints where there is no animated display, as in a log. On a terminal, `track` shows the step instead.
    """
    if names and not is_animated(sys.stderr):
        say(f"{abbreviate_list(names)}: {activity}")


@contextmanager
def track(name: str, activity: str) -> Iterator[None]:
    """On a terminal, show a line with a spinner for the host's step while the block lasts. Elsewhere, do nothing.

    The block must not print anything. Any thread may call this.
    """
    if is_animated(sys.stderr):
        with _steps.showing(f"{name}: {activity}"):
            yield
    else:
        yield


@contextmanager
def step(name: str, activity: str, *, may_ask: bool = False) -> Iterator[None]:
    """Show that one host is busy with `activity` during the block: with a spinner on a terminal, and otherwise as a
    line.

    If ssh `may_ask` the user something meanwhile, it is always a plain line, because a spinner would overwrite the
    question.
    """
    if may_ask or not is_animated(sys.stderr):
        say(f"{name}: {activity}")
    if may_ask:
        yield
    else:
        with track(name, activity):
            yield


# --- Questions


def has_terminal() -> bool:
    with suppress(OSError), open("/dev/tty", "rb"):
        return True
    return False


def ask(question: str, *parts: Shown) -> bool:
    """Show `parts` on the terminal itself, and return whether the user agrees. The caller checks `has_terminal`."""
    with open("/dev/tty", encoding="utf-8", errors="replace") as keyboard, open("/dev/tty", "w") as screen:
        _write(screen, parts)
        # What has been typed so far may be the answer to a question that a server has faked.
        termios.tcflush(keyboard, termios.TCIFLUSH)
        prompt = format_prose(f"{_make_printable(question, screen)} [y/N]", screen)
        print(prompt + " ", end="", file=screen, flush=True)
        return keyboard.readline().strip().lower() in ("y", "yes")


def confirm(
    question: str,
    *parts: Shown,
    warnings: Sequence[str] = (),
    is_given: bool = False,
    option: str = "--yes",
    no: str = "cancelled",
) -> None:
    """Show `parts`, and have the user agree to `question`.

    `option` is the command-line option that agrees in advance, and `is_given` says whether the user has passed it. They
    are then only asked if there are `warnings`, which they can't have known of.

    Raises CommandError with the message `no` if the user declines, or with a fix if there is no terminal to ask on.
    """
    parts += tuple(f"WARNING: {text}" for text in warnings)

    if is_given and not warnings:
        say(*parts)
    elif not has_terminal():
        say(*parts)
        would_option_help = bool(option) and not warnings
        fix = f"if you agree, pass {option}" if would_option_help else "run this command on one"
        raise CommandError(f'there is no terminal to ask "{question}"; {fix}')
    elif not ask(question, *parts):
        raise CommandError(no)


def read_password(prompt: str) -> str:
    """Ask with getpass, which discards pending input by itself. Raises CommandError on Ctrl-D."""
    try:
        return getpass.getpass(prompt)
    except EOFError:
        raise CommandError("cancelled") from None
