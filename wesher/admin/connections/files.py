"""The files of the record, in a directory that only root and the helper's user can open.

    coverage.json       which period the files cover
    2027-01-05.log      the entries that end on that day, in UTC; lines are only ever appended

A line is `FIRST LAST COUNT TYPE JSON`, where the JSON has the entry's other fields. Lines that agree after the three
numbers add up, so a search decodes each distinct entry only once. A later release can add members to the JSON, and
lines that start with `#`.
"""

from __future__ import annotations

import json
import os
import re
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from typing import Annotated, Final

from wesher.common.connections.entries import (
    DAY_S,
    MAX_TIME,
    Connection,
    Entry,
    Gap,
    RoutedSince,
    Span,
    Surroundings,
    Time,
    Visit,
    read_time,
    repeat,
)
from wesher.common.host.files import open_regular_file, write_file
from wesher.common.parsing.bounded_json import parse_json, to_json
from wesher.common.parsing.fields import make_pattern_validator
from wesher.common.parsing.formats import StoredFile
from wesher.common.service.instance import Instance

MAX_DAY_BYTES: Final = 16 << 20
"""A day's file takes no more connections than this, which is enough for 3,000 different ones in every hour."""

_MAX_READ_BYTES: Final = 2 * MAX_DAY_BYTES  # gaps are appended even to a full file

HEADER: Final = f"# wesher format {StoredFile.CONNECTIONS.version}\n"

_DAY_FILE: Final = re.compile(r"[0-9]{4}-[0-9]{2}-[0-9]{2}\.log")
_TYPES: Final = {kind.__name__.encode(): kind for kind in (Connection, Visit, Gap)}

_read_count: Final = range(1 << 40).index

RuleDigest = Annotated[str, make_pattern_validator("[0-9a-f]{16}")]


@dataclass(frozen=True, kw_only=True)
class Moment:
    """What the wall clock showed, and how long the `boot` with this ID had lasted by then."""

    wall: Time
    uptime_s: int = 0
    boot: Annotated[str, make_pattern_validator("[0-9a-f-]{0,36}")] = "-"


@dataclass(frozen=True, kw_only=True)
class Timekeeping:
    """What recorder/timekeeping.py knew at the `moment`.

    ages        the start of each day, and the seconds that have passed since the last write to its file
    pause       the time before this boot, which those don't include yet
    setback_s   how far the clock has gone back without going forward again
    """

    moment: Moment
    ages: tuple[tuple[Time, int], ...] = ()
    pause: tuple[Time, Time] | None = None
    setback_s: int = 0


@dataclass(frozen=True, kw_only=True)
class State:
    """All entries and gaps from `since` to `until` are in the files.

    is_running     the recorder hasn't stopped in good order since it wrote this
    counters_mark  when it stopped: the mark of the counts that it has left in the kernel
    helper_stamp   if the node had no tunnels when it stopped: a number that changes whenever a helper starts
    rules          for each access rule in force, since when it has been

    Version 1.0.0 leaves out `timekeeping` and `surroundings`.
    """

    format: int = StoredFile.CONNECTIONS_STATE.version
    since: Time
    until: Time
    is_running: bool = True
    counters_mark: Annotated[str, make_pattern_validator("[0-9a-f+]+")] | None = None
    helper_stamp: int | None = None
    rules: tuple[tuple[RuleDigest, Time], ...] = ()
    routed_since: RoutedSince = ()
    timekeeping: Timekeeping | None = None
    surroundings: Surroundings | None = None


@dataclass(frozen=True, kw_only=True)
class _Format:
    format: int = 1


def locate_record(instance: Instance) -> str:
    """Return the record's directory. The dot keeps it apart from the directories of an instance of any name."""
    return "/var/lib/wesher.connections" + (f"-{instance.name}" if instance.name else "")


def locate_socket(instance: Instance) -> str:
    """Return the socket at which the recorder can be asked to bring the files up to date."""
    return f"/run/{os.path.basename(locate_record(instance))}/sync"


def read_state(directory: str) -> State | None:
    """Return the record's state, or None if it is missing or damaged. Raises OSError, and LaterFormat."""
    path = f"{directory}/{StoredFile.CONNECTIONS_STATE.file_name}"
    try:
        content = _read(path)
        version = parse_json(content, _Format).format
    except (FileNotFoundError, ValueError):
        return None

    StoredFile.CONNECTIONS_STATE.check_json(path, {"format": version})
    with suppress(ValueError):
        return parse_json(content, State)
    return None


def write_state(directory: str, state: State) -> None:
    """Raises OSError."""
    write_file(f"{directory}/{StoredFile.CONNECTIONS_STATE.file_name}", json.dumps(to_json(state)).encode("ascii"))


def locate_day(directory: str, seconds: int) -> str:
    return f"{directory}/{datetime.fromtimestamp(seconds, UTC):%Y-%m-%d}.log"


def list_days(directory: str) -> dict[int, str]:
    """Return the path of each day's file, by the start of that day. Raises OSError."""
    days = {}
    for name in sorted(filter(_DAY_FILE.fullmatch, os.listdir(directory))):
        with suppress(ValueError):  # there is no such day
            start = datetime.fromisoformat(name.removesuffix(".log")).replace(tzinfo=UTC)
            days[read_time(int(start.timestamp()))] = f"{directory}/{name}"
    return days


def encode_line(entry: Entry) -> str:
    fields = {name: value for name, value in to_json(entry).items() if name not in ("first", "last", "count")}
    text = json.dumps(fields, separators=(",", ":"))
    return f"{entry.first} {entry.last} {entry.count} {type(entry).__name__} {text}\n"


def read_entries(directory: str, since: int) -> Iterator[Entry]:
    """Yield the entries that end at `since` or later. Equal ones are joined, unless they are gaps: one that a wrong
    clock has stretched would swallow the others. Raises OSError, and LaterFormat."""
    return decode_days(_read_days(directory, since), since)


def _read_days(directory: str, since: int) -> Iterator[tuple[int, bytes]]:
    for start, path in list_days(directory).items():
        if start + DAY_S > since:
            with suppress(FileNotFoundError):  # it has just expired
                content = _read(path)
                StoredFile.CONNECTIONS.check_text(path, content[:64].decode("ascii", "replace"))
                yield start, content


def decode_days(days: Iterable[tuple[int, bytes]], since: int) -> Iterator[Entry]:
    """Like `read_entries`, for the start of each day and the content of its file. A day with a line that can't be read
    gets a gap."""
    spans_by_text: dict[bytes, list[Span]] = {}
    damaged_days = set()
    for start, content in days:
        *lines, _ = content.split(b"\n")  # the recorder may be in the middle of the last line
        for line in lines:
            if not line or line.startswith(b"#"):
                continue
            try:
                first, last, count, text = line.split(b" ", 3)
                span = Span(read_time(int(first)), read_time(int(last)), _read_count(int(count)))
            except ValueError:
                damaged_days.add(start)
                continue
            if span.last >= since:
                spans_by_text.setdefault(text, []).append(span)

    for text, spans in spans_by_text.items():
        type_name, _, fields = text.partition(b" ")
        try:
            entry = parse_json(fields, _TYPES[type_name])
        except (KeyError, ValueError):
            damaged_days.update(span.last - span.last % DAY_S for span in spans)
            continue
        if isinstance(entry, Gap):
            yield from (replace(entry, first=span.first, last=span.last) for span in spans)
        else:
            yield from repeat(entry, spans)

    yield from repeat(Gap(reason="damaged"), [Span(start, min(start + DAY_S, MAX_TIME)) for start in damaged_days])


def _read(path: str) -> bytes:
    with open(path, "rb", opener=open_regular_file) as file:  # root mustn't follow a link that the recorder has planted
        return file.read(_MAX_READ_BYTES)
