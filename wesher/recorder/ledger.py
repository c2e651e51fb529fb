"""Write entries to the record's files and to the journal, within bounds.

An entry is written at once if it is new, so a power cut loses at most the last few seconds of who connected. Repeats
are added up in memory, and written once an hour, before a search, and at the end.

Nothing is ever deleted to make room, so nobody can push an entry out. What exceeds a limit leaves a gap instead.
Each *tier* of connections has limits of its own, so that a scan, which is all refusals and probes, can't crowd out a
connection that has carried data.
"""

from __future__ import annotations

import json
import math
import os
from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Final, NamedTuple

from privhelper.bounds import Address
from wesher.admin.connections import files
from wesher.admin.connections.files import Moment, State, Timekeeping
from wesher.common.connections.entries import DAY_S, Connection, Gap, Span, Visit, join_spans, repeat
from wesher.common.connections.wording import to_public_json
from wesher.common.host.files import open_regular_file, sync_directory
from wesher.common.output import messages
from wesher.recorder.counters import Flow
from wesher.recorder.timekeeping import Timekeeper

HOUR_S: Final = 3600

MAX_ADMITTED_PER_HOUR: Final = 1024
MAX_REFUSED_PER_HOUR: Final = 32


class _Tier(NamedTuple):
    """The limits for one kind of connection.

    quota   how many different entries a source may have at once, and regains in an hour. All addresses that are neither
            a node's nor a guest's count as one source, because a gateway can make them up
    share   how much of a day's file may be in use for them to still be added
    """

    quota: int
    share: float


_REFUSED: Final = _Tier(MAX_REFUSED_PER_HOUR, share=0.5)
_PROBES: Final = _Tier(MAX_ADMITTED_PER_HOUR, share=0.75)  # admitted, but only the first packet has come
_ACTIVE: Final = _Tier(MAX_ADMITTED_PER_HOUR, share=1.0)

AnyEntry = Connection | Visit | Gap


class Ledger:
    """The record in `directory`. `log` takes each entry as a line of JSON. No method raises OSError: what can't be
    written still goes to the `log`, and leaves a gap."""

    def __init__(self, directory: str, state: State, log: Callable[[str], None]) -> None:
        self.state = state
        self._directory = directory
        self._log = log
        self._pending: dict[AnyEntry, list[Span]] = {}
        self._this_hour: set[AnyEntry] = set()
        self._last_hour: set[AnyEntry] = set()
        self._active_this_hour: set[AnyEntry] = set()
        self._used_quota: dict[tuple[Address | None, _Tier], float] = {}
        self._is_failing = False

        days: Collection[int] = ()
        with suppress(OSError):  # `expire` reports that
            days = files.list_days(directory)
        self._timekeeper = Timekeeper(state.timekeeping or Timekeeping(moment=Moment(wall=state.until)), days)

    def note_time(self, now: Moment) -> bool:
        """Let the days age, and return whether the clock has been changed, which leaves a gap."""
        change = self._timekeeper.advance(now)
        if change is not None:
            first, last = change
            self._write([Gap(first=first, last=last, reason="clock")])
        return change is not None

    def add(self, entries: Iterable[AnyEntry], first: int, last: int, active: Collection[Flow] = ()) -> None:
        """Record that the `entries` have happened between these times. The `active` flows have had more than their
        first packet."""
        for (address, tier), used in list(self._used_quota.items()):
            self._used_quota[address, tier] = used - tier.quota * (last - first) / HOUR_S
            if self._used_quota[address, tier] <= 0:
                del self._used_quota[address, tier]

        new_entries = []
        for wanted in entries:
            entry = self._apply_quota(wanted, active)
            span = Span(first, last, entry.count)
            if entry in self._this_hour or entry in self._last_hour:
                self._postpone(entry, span)
            else:
                new_entries += repeat(entry, [span])
            self._this_hour.add(entry)
        self._write(new_entries)

    def save(self, state: State) -> bool:
        """Write all that is pending, and then the `state`. Return whether the record on disk is complete now."""
        pending = self._pending
        self._pending = {}
        self._write([repeated for entry, spans in pending.items() for repeated in repeat(entry, spans)])
        if self._pending:  # that has left a gap, for which there may be room
            with suppress(OSError):
                self._append([gap for entry, spans in self._pending.items() for gap in repeat(entry, spans)])
                self._pending = {}

        return self.save_state(state)

    def save_state(self, state: State) -> bool:
        """Write only the `state`, unless a loss has yet to be noted on disk. Return whether it has been written."""
        self.state = state
        if any(Gap(reason=reason) in self._pending for reason in ("disk", "full", "refusals")):
            return False
        try:
            files.write_state(self._directory, replace(state, timekeeping=self._timekeeper.export()))
        except OSError as error:
            self._warn(error)
            return False
        return True

    def end_hour(self, now: int) -> None:
        """Write the hour's repeats."""
        is_idle = all(isinstance(entry, Gap) for entry in self._pending)
        if not is_idle:
            self.save(replace(self.state, until=now))

        self._last_hour = self._this_hour
        self._this_hour = set()
        self._active_this_hour = set()

    def expire(self, keep_s: float) -> bool:
        """Delete the days that were older than that at the last `note_time`, and return whether any others are left."""
        try:
            days = files.list_days(self._directory)
            expired = [start for start in days if self._timekeeper.is_expired(start, keep_s)]
            if expired:
                # The state has to stop vouching for those days first, unless it can't because they fill the disk.
                end = min(max(expired) + DAY_S, int(self._timekeeper.export().moment.wall - keep_s))
                is_saved = self.save(replace(self.state, since=max(self.state.since, end)))
                for start in expired:
                    os.unlink(days[start])
                    self._timekeeper.forget(start)
                if not is_saved:
                    self.save(self.state)
        except OSError as error:
            self._warn(error)
            return True
        return len(days) > len(expired)

    def _apply_quota(self, entry: AnyEntry, active: Collection[Flow]) -> AnyEntry:
        """Return the entry or, if its source has lately had too many different ones, the gap that it leaves."""
        if not isinstance(entry, Connection):
            return entry

        tier = _PROBES if entry.is_admitted else _REFUSED
        if entry.is_admitted and (entry.address, entry.destination, entry.protocol, entry.port) in active:
            tier = _ACTIVE

        if entry not in self._this_hour:
            address = None if entry.kind == "other" else entry.address
            used = self._used_quota.get((address, tier), 0) + 1
            if used > tier.quota:
                return Gap(source=entry.source, address=address, reason="overflow" if entry.is_admitted else "refusals")
            self._used_quota[address, tier] = used

        if tier is _ACTIVE:
            self._active_this_hour.add(entry)
        return entry

    def _find_lack_of_room(self, entry: AnyEntry, file_bytes: int) -> str:
        """Return the reason for a gap if a file of this size can't take the entry, or else "". A gap about all sources
        always fits."""
        if isinstance(entry, Gap) and entry.address is None:
            return ""

        tier = _ACTIVE
        if isinstance(entry, Connection) and entry not in self._active_this_hour:
            tier = _PROBES if entry.is_admitted else _REFUSED
        if file_bytes < tier.share * files.MAX_DAY_BYTES:
            return ""
        return "refusals" if tier is _REFUSED else "full"

    def _postpone(self, entry: AnyEntry, span: Span) -> None:
        self._pending[entry] = join_spans([*self._pending.get(entry, ()), span], entry.MAX_PAUSE_S)

    def _note_loss(self, entry: AnyEntry, reason: str) -> None:
        """Extend the pending gap for this `reason` over an entry that hasn't been stored."""
        gap = Gap(reason=reason)
        self._pending[gap] = join_spans([*self._pending.get(gap, ()), Span(entry.first, entry.last)], math.inf)

    def _write(self, entries: Sequence[AnyEntry]) -> None:
        """Log the entries, and append them to the files. Those that don't get there leave a pending gap."""
        if not entries:
            return
        for entry in entries:
            self._log(json.dumps(to_public_json(entry)))

        try:
            self._append(entries)
            self._is_failing = False
        except OSError as error:
            self._warn(error)
            for entry in entries:
                self._note_loss(entry, "disk")

    def _append(self, entries: Sequence[AnyEntry]) -> None:
        """Append the entries to the files of their days, as far as those have room. Raises OSError."""
        entries_by_day: dict[int, list[AnyEntry]] = {}
        for entry in entries:
            entries_by_day.setdefault(entry.last - entry.last % DAY_S, []).append(entry)

        for day, days_entries in entries_by_day.items():
            self._timekeeper.note_write(day)
            path = files.locate_day(self._directory, day)
            with open(path, "a+b", buffering=0, opener=open_regular_file) as file:
                old_size = os.fstat(file.fileno()).st_size
                if old_size == 0:
                    text = files.HEADER
                else:  # a power cut may have left half a line
                    text = "" if os.pread(file.fileno(), 1, old_size - 1) == b"\n" else "\n"

                lines = [text]
                size = old_size
                for entry in days_entries:
                    if reason := self._find_lack_of_room(entry, size):
                        self._note_loss(entry, reason)
                    else:
                        lines.append(files.encode_line(entry))
                        size += len(lines[-1])

                content = "".join(lines).encode("ascii")
                try:
                    while content:
                        content = content[file.write(content) :]
                    os.fdatasync(file.fileno())
                except OSError:
                    file.truncate(old_size)
                    raise
            if old_size == 0:
                sync_directory(self._directory)

    def _warn(self, error: OSError) -> None:
        if not self._is_failing:
            messages.warn(f"cannot write to {self._directory}: {error.strerror}; entries only go to the journal")
        self._is_failing = True
