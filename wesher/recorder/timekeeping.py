"""Tell how old each day of the record is, and when the wall clock was changed, without trusting that clock.

The uptime can't be set, so within one boot it gives both answers. The *pause* between two boots can only be measured
with the wall clock, for which a laptop that was off for a month looks just like a clock that is a month fast. So a
pause counts towards the days' ages for at most MAX_PAUSE_S, and only once the next boot gives no cause for doubt.

A clock that goes back is always noticed. If it is slow from then on, its correction may hide in a later pause, so the
first pause that is long enough for that counts as a change too.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

from wesher.admin.connections.files import Moment, Timekeeping
from wesher.common.connections.entries import DAY_S, MAX_CLOCK_ERROR_S

MAX_PAUSE_S: Final = DAY_S
"""This covers a laptop's nights, and is the most that a wrong clock can take from the oldest day."""


class Timekeeper:
    """Keeps the ages of the record's `days`, each of which is given by its start. A day's age is the time that has
    passed since the last write to its file."""

    def __init__(self, saved: Timekeeping, days: Collection[int]) -> None:
        self._moment = saved.moment
        self._pause = saved.pause
        self._setback_s = saved.setback_s

        # A day without a saved age comes from a crash or from an earlier release. It was last written before its end.
        saved_ages = dict(saved.ages)
        last_write = min(saved.moment.wall, max(days, default=0) + DAY_S)
        self._ages = {day: saved_ages.get(day, max(0, last_write - day - DAY_S)) for day in days}

    def export(self) -> Timekeeping:
        ages = tuple(self._ages.items())
        return Timekeeping(moment=self._moment, ages=ages, pause=self._pause, setback_s=self._setback_s)

    def advance(self, now: Moment) -> tuple[int, int] | None:
        """Let the days age until `now`. If the clock may have been changed since the last call, return what it showed
        then and what it shows now, in ascending order."""
        before = self._moment
        self._moment = now

        is_same_boot = now.boot == before.boot and now.uptime_s >= before.uptime_s
        elapsed_s = now.uptime_s - before.uptime_s if is_same_boot else 0
        for day in self._ages:
            self._ages[day] += elapsed_s

        jump_s = now.wall - before.wall - elapsed_s
        if jump_s < -MAX_CLOCK_ERROR_S:
            self._pause = None  # the clock may have been fast at its end
            self._setback_s = min(-jump_s, self._setback_s or -jump_s)
            return min(now.wall, before.wall), max(now.wall, before.wall)

        if not is_same_boot:
            self._count_pause()
            self._pause = before.wall, now.wall

        may_undo_setback = 0 < self._setback_s <= jump_s + MAX_CLOCK_ERROR_S
        if jump_s > MAX_CLOCK_ERROR_S and (is_same_boot or may_undo_setback):
            self._setback_s = 0 if may_undo_setback else max(0, self._setback_s - jump_s)
            return before.wall, now.wall
        return None

    def _count_pause(self) -> None:
        """Add the last pause to the ages of the days that were over by its end."""
        if self._pause is None:
            return
        first, last = self._pause
        for day in self._ages:
            if day + DAY_S <= last:
                self._ages[day] += max(0, min(last - first, MAX_PAUSE_S))

    def note_write(self, day: int) -> None:
        self._ages[day] = 0

    def forget(self, day: int) -> None:
        del self._ages[day]

    def is_expired(self, day: int, keep_s: float) -> bool:
        """Return whether both the day's age and its date say that all of it is older than `keep_s`. A date in the
        future says nothing."""
        now = self._moment.wall
        return self._ages.setdefault(day, 0) >= keep_s and (day + DAY_S <= now - keep_s or day > now)
