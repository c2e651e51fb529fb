"""When to retry missing nodes: exponential backoff with jitter, forever.

The first steps match the Go wesher's (0.5 s, times 1.5), but we never give up, and the delay is capped so that a node
that comes back is reached within half a minute. A member that has left is retried far less often, and only because an
attacker could have forged its leave.
"""

from __future__ import annotations

from math import inf
from typing import TYPE_CHECKING, Final, Generic, TypeVar

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping
    from random import Random

INITIAL_DELAY_S: Final = 0.5
DELAY_FACTOR: Final = 1.5
MAX_DELAY_S: Final = 8.0
"""From the start of one attempt to the start of the next; up to 12 s with jitter."""

MAX_DELAY_AFTER_LEAVE_S: Final = 300.0
"""A quarter of an hour after it left, a member is retried about every five minutes."""

_Target = TypeVar("_Target")


class Backoff:
    """The delays between attempts to reach one node, in seconds. They grow to `max_delay`, with +/-50 % jitter."""

    def __init__(self, rng: Random, max_delay: float = MAX_DELAY_S) -> None:
        self._rng = rng
        self._max_delay = max_delay
        self._delay = INITIAL_DELAY_S

    def take_next_delay(self) -> float:
        """Return the delay before the next attempt, and lengthen the following one."""
        wait = self._delay * self._rng.uniform(0.5, 1.5)
        self._delay = min(self._max_delay, self._delay * DELAY_FACTOR)
        return wait

    def reset(self) -> None:
        self._delay = INITIAL_DELAY_S


class RetrySchedule(Generic[_Target]):
    """When to retry each absent member. Times are in seconds on the caller's monotonic clock."""

    def __init__(self, rng: Random) -> None:
        self._rng = rng
        self._backoffs: dict[_Target, Backoff] = {}
        self._due_at: dict[_Target, float] = {}

    def get_next_due_time(self, in_progress: Collection[_Target]) -> float:
        """Return when the next attempt is due, ignoring the members `in_progress`, or infinity if there is none."""
        due_times = (due_at for target, due_at in self._due_at.items() if target not in in_progress)
        return min(due_times, default=inf)

    def take_due(
        self, max_delays: Mapping[_Target, float], in_progress: Collection[_Target], limit: int, now: float
    ) -> list[_Target]:
        """Return at most `limit` members to try now, in the order of `max_delays`, and schedule their next attempts.

        `max_delays` lists every absent member with its longest delay. One that is new since the last call starts with
        the shortest. An attempt that is still `in_progress` is not repeated."""
        for target in self._due_at.keys() - max_delays.keys():
            del self._due_at[target]
            del self._backoffs[target]

        for target, max_delay in max_delays.items():
            if target not in self._due_at:
                self._backoffs[target] = Backoff(self._rng, max_delay)
                self._due_at[target] = now + self._backoffs[target].take_next_delay()

        all_due = [target for target in max_delays if target not in in_progress and self._due_at[target] <= now]
        due = all_due[:limit]
        for target in due:
            self._due_at[target] = now + self._backoffs[target].take_next_delay()
        return due

    def retry_now(self, now: float) -> None:
        """Make every member due now, and reset its backoff."""
        for target, backoff in self._backoffs.items():
            backoff.reset()
            self._due_at[target] = now
