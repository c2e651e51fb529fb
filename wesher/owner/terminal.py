"""Everything that the user of wesher-owner sees or types.

rich passes escape sequences through and obeys [markup], so all text is cleaned here, and markup is off. What a node has
said is held back until `show_remarks`, which a command that signs only reaches after its last question. Otherwise a
node could pose a harmless question of its own, and let the answer fall on the real one (F-120).
"""

from __future__ import annotations

import getpass
import json
import re
import sys
import termios
import textwrap
import threading
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, nullcontext, suppress
from typing import Final, NamedTuple, TextIO

import rich.table
from rich.console import Console
from rich.progress import Progress, SpinnerColumn, TextColumn, TimeElapsedColumn
from rich.text import Text

from wesher.common.output.messages import CommandError
from wesher.common.output.screen import format_prose, has_colours, is_animated, measure_width, paint_labels
from wesher.common.wording.text import Span, abbreviate_list, fold, replace_unprintable, shorten, wrap

MAX_REMARKS: Final = 24  # per node and occasion
_MAX_REMARK_CHARS: Final = 1000
_LOG_WIDTH_CHARS: Final = 1 << 20  # where there is no terminal, nothing is folded

_remarks: dict[str, dict[str, None]] = {}
"""The nodes that have said each text."""


class Table(NamedTuple):
    """A cell is a `Span`, or anything with a text. Without `headings`, there is no line for them."""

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
    show_verbatim(json.dumps(value))


def say(*parts: Shown) -> None:
    """Print anything else. A lost terminal must not stop the work halfway."""
    with suppress(OSError):
        _write(sys.stderr, parts)


def warn(text: str) -> None:
    say(f"warning: {text}")


@contextmanager
def noting(text: str) -> Iterator[None]:
    """Have `text` printed after any error or interruption."""
    try:
        yield
    except BaseException as error:
        error.add_note(text)
        raise


def quote(name: str, remarks: Iterable[object]) -> None:
    """Keep what a node has said for `show_remarks`."""
    lines = [line for line in (str(one).strip() for one in remarks) if line]
    for line in (*lines[:MAX_REMARKS], *["..."] * (len(lines) > MAX_REMARKS)):
        _remarks.setdefault(shorten(line, _MAX_REMARK_CHARS), {})[name] = None


def show_remarks() -> None:
    """Show each remark once, after the names of all nodes that have made it."""
    remarks = [(f"{abbreviate_list([*names], 3)}:", replace_unprintable(text)) for text, names in _remarks.items()]
    _remarks.clear()
    indent = 2 + max((len(label) for label, _ in remarks), default=0)
    with suppress(OSError):
        for label, text in remarks:
            lines = _fold_remark(replace_unprintable(label).ljust(indent), text, measure_width(sys.stderr))
            print(paint_labels("\n".join(lines), sys.stderr), file=sys.stderr, flush=True)


def _fold_remark(label: str, text: str, max_width: int | None) -> Iterator[str]:
    """No line may overflow, or its rest could pass for another node's. So a command that is wider than the terminal
    goes on after a backslash, and can still be pasted whole."""
    for line in wrap(text, max_width, label):
        pieces = [line]
        if max_width is not None and len(line) > max_width:
            command, _, comment = line.partition("  # ")
            words = re.findall(r"^ *\S+|(?:'[^']*'|\S)+", command) or [""]
            *continued, last = fold(words, max_width - 2, indent=4)
            pieces = [*(f"{one} \\" for one in continued), last, *[f"  # {comment}"] * bool(comment)]
        for piece in pieces:
            yield from textwrap.wrap(
                piece, max_width or _LOG_WIDTH_CHARS, subsequent_indent="    ", break_on_hyphens=False
            )


def _write(stream: TextIO, parts: Sequence[Shown]) -> None:
    for part in parts:
        if isinstance(part, str):
            print(format_prose(replace_unprintable(part).rstrip(), stream), file=stream)
        elif isinstance(part, Verbatim):
            stream.writelines(f"{replace_unprintable(line).rstrip()}\n" for line in part.lines)
        elif part.rows:
            console = _make_console(stream)
            with console.capture() as capture:
                console.print(_render(part))
            stream.write("".join(f"{line.rstrip()}\n" for line in capture.get().splitlines()))
    stream.flush()


def _make_console(stream: TextIO) -> Console:
    is_terminal = stream.isatty()
    return Console(
        file=stream,
        force_terminal=is_terminal,
        color_system="auto" if has_colours(stream) else None,
        width=measure_width(stream) if is_terminal else _LOG_WIDTH_CHARS,
        height=None if is_terminal else 1,
        markup=False,
        emoji=False,
        highlight=False,
    )


def _render(table: Table) -> rich.table.Table:
    """A long cell folds within its column, so it is never cut short, and can't start a line as another node."""
    rendered = rich.table.Table(box=None, pad_edge=False, show_header=bool(table.headings))
    for heading in table.headings or [""] * len(table.rows[0]):
        rendered.add_column(heading, overflow="fold")
    for row in table.rows:
        spans = (cell if isinstance(cell, Span) else Span(str(cell)) for cell in row)
        rendered.add_row(*(Text(replace_unprintable(text), style=colour or "") for text, colour in spans))
    return rendered


# --- Progress


class _Steps:
    """The lines with each host's step and elapsed time. They only exist while there are any, so that nothing else has
    to share the screen with them."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._progress: Progress | None = None

    @contextmanager
    def showing(self, text: str) -> Iterator[None]:
        with self._lock:
            if self._progress is None:
                columns = SpinnerColumn("line"), TextColumn("{task.description}", markup=False), TimeElapsedColumn()
                self._progress = Progress(
                    *columns,
                    console=_make_console(sys.stderr),
                    transient=True,
                    redirect_stdout=False,
                    refresh_per_second=4,
                )
                self._progress.start()
            progress = self._progress
            task = progress.add_task(replace_unprintable(text))
        try:
            yield
        finally:
            with self._lock, suppress(OSError):
                progress.remove_task(task)
                if not progress.tasks:
                    self._progress = None
                    progress.stop()


_steps: Final = _Steps()


def announce(names: Sequence[str], activity: str) -> None:
    """Say that a step begins, where `track` can't show it."""
    if names and not is_animated(sys.stderr):
        say(f"{abbreviate_list(names)}: {activity}")


@contextmanager
def track(name: str, activity: str) -> Iterator[None]:
    """On a terminal, show the host's step while it lasts. Print nothing meanwhile. Any thread may call this."""
    if is_animated(sys.stderr):
        with _steps.showing(f"{name}: {activity}"):
            yield
    else:
        yield


@contextmanager
def step(name: str, activity: str, *, may_ask: bool = False) -> Iterator[None]:
    """Like `announce` and `track` together. If ssh `may_ask` meanwhile, the step stays a plain line."""
    if may_ask or not is_animated(sys.stderr):
        say(f"{name}: {activity}")
    with nullcontext() if may_ask else track(name, activity):
        yield


# --- Questions


def has_terminal() -> bool:
    with suppress(OSError), open("/dev/tty", "rb"):
        return True
    return False


def ask(question: str, *parts: Shown) -> bool:
    """Show `parts` on the terminal itself, and return whether the user agrees. There must be one."""
    with open("/dev/tty", encoding="utf-8", errors="replace") as keyboard, open("/dev/tty", "w") as screen:
        _write(screen, parts)
        termios.tcflush(keyboard, termios.TCIFLUSH)  # it may answer a question that a server has faked (F-120)
        print(format_prose(f"{replace_unprintable(question)} [y/N]", screen) + " ", end="", file=screen, flush=True)
        return keyboard.readline().strip().lower() in ("y", "yes")


def confirm(
    question: str,
    *parts: Shown,
    warnings: Sequence[str] = (),
    is_given: bool = False,
    option: str = "--yes",
    no: str = "cancelled",
) -> None:
    """Raise CommandError with the text `no` unless the user agrees, or has done so by passing `option`. That doesn't
    count if there are `warnings`, which nobody can have agreed to in advance."""
    if warnings:
        parts, is_given, option = (*parts, *(f"WARNING: {text}" for text in warnings)), False, ""
    if is_given:
        say(*parts)
    elif not has_terminal():
        say(*parts)
        fix = f"if you agree, pass {option}" if option else "run this command on one"
        raise CommandError(f'there is no terminal to ask "{question}"; {fix}')
    elif not ask(question, *parts):
        raise CommandError(no)


def read_password(prompt: str) -> str:
    """Ask with getpass, which discards pending input by itself. Raises CommandError on Ctrl-D."""
    try:
        return getpass.getpass(prompt)
    except EOFError:
        raise CommandError("cancelled") from None
