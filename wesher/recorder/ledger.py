"""Write entries to the record's files and to the journal, within bounds.

An entry is written at once if it is new, so a power cut loses at most the last few seconds of who connected. Repeats
are added up in memory, and written once an hour, before a search, and at the end.

Nothing is ever deleted to make room, so nobody can push an entry out. What exceeds a limit leaves a gap instead.
"""

from __future__ import annotations

import json
import math
import os
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Final

from privhelper.addressing import Address
from wesher.admin.connections import files
from wesher.admin.connections.files import State
from wesher.common.connections.entries import DAY_S, Connection, Gap, Span, Visit, join_spans, repeat
from wesher.common.connections.wording import to_public_json
from wesher.common.host.files import open_regular_file, sync_directory
from wesher.common.output import messages

MAX_ADMITTED_PER_HOUR: Final = 1024
MAX_REFUSED_PER_HOUR: Final = 32
"""Different entries from one source. All addresses that are neither a node's nor a guest's count as one source, because
a gateway can make them up."""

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
        self._used_quota: Counter[tuple[Address | None, bool]] = Counter()
        self._is_failing = False

    def add(self, entries: Iterable[AnyEntry], first: int, last: int) -> None:
        """Record that the `entries` have happened between these times."""
        new_entries = []
        for wanted in entries:
            entry = self._apply_quota(wanted)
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

        self.state = state
        if self._pending:
            return False
        try:
            files.write_state(self._directory, state)
        except OSError as error:
            self._warn(error)
            return False
        return True

    def end_hour(self, now: int) -> None:
        """Write the hour's repeats, and renew the quotas."""
        self._last_hour = self._this_hour
        self._this_hour = set()
        self._used_quota.clear()

        is_idle = all(isinstance(entry, Gap) for entry in self._pending)
        if not is_idle:
            self.save(replace(self.state, until=now))

    def expire(self, before: float) -> bool:
        """Delete the days that have ended by that time, and return whether any others are left."""
        try:
            days = files.list_days(self._directory)
            expired = [start for start in days if start + DAY_S <= before]
            if expired:
                # The state has to stop vouching for those days first, unless it can't because they fill the disk.
                is_saved = self.save(replace(self.state, since=max(self.state.since, max(expired) + DAY_S)))
                for start in expired:
                    os.unlink(days[start])
                if not is_saved:
                    self.save(self.state)
        except OSError as error:
            self._warn(error)
            return True
        return len(days) > len(expired)

    def _apply_quota(self, entry: AnyEntry) -> AnyEntry:
        """Return the entry or, if its source has had too many different ones in this hour, the gap that it leaves."""
        if not isinstance(entry, Connection) or entry in self._this_hour:
            return entry

        address = None if entry.kind == "other" else entry.address
        quota = MAX_ADMITTED_PER_HOUR if entry.is_admitted else MAX_REFUSED_PER_HOUR
        if self._used_quota[address, entry.is_admitted] >= quota:
            return Gap(source=entry.source, address=address, reason="overflow" if entry.is_admitted else "refusals")
        self._used_quota[address, entry.is_admitted] += 1
        return entry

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
        entries_by_path: dict[str, list[AnyEntry]] = {}
        for entry in entries:
            entries_by_path.setdefault(files.locate_day(self._directory, entry.last), []).append(entry)

        for path, days_entries in entries_by_path.items():
            with open(path, "a+b", buffering=0, opener=open_regular_file) as file:
                old_size = os.fstat(file.fileno()).st_size
                if old_size == 0:
                    text = files.HEADER
                else:  # a power cut may have left half a line
                    text = "" if os.pread(file.fileno(), 1, old_size - 1) == b"\n" else "\n"

                lines = [text]
                size = old_size
                for entry in days_entries:
                    if reason := _find_lack_of_room(entry, size):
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


def _find_lack_of_room(entry: AnyEntry, file_bytes: int) -> str:
    """Return the reason for a gap if a file of this size can't take the entry, or else "". Refusals only get half of
    the room, and a gap about all sources always fits."""
    is_refusal = isinstance(entry, Connection) and not entry.is_admitted
    if is_refusal and file_bytes >= files.MAX_DAY_BYTES // 2:
        return "refusals"
    is_general_gap = isinstance(entry, Gap) and entry.address is None
    if file_bytes >= files.MAX_DAY_BYTES and not is_general_gap:
        return "full"
    return ""
