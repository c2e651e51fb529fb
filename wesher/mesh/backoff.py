"""The times for new tries to reach missing nodes: exponential backoff with jitter, without an end.

The first steps are those of the Go wesher (0.5 s, times 1.5), but this node never gives up. The delay is limited, so
that a peer that comes back is reached within half a minute. A member that has left is tried less and less often. It is
tried at all because an attacker can forge a leave."""

from __future__ import annotations

from math import inf
from typing import TYPE_CHECKING, Final, Generic, TypeVar

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping
    from random import Random

INITIAL_DELAY_S: Final = 0.5
DELAY_FACTOR: Final = 1.5
MAX_DELAY_S: Final = 8.0
"""Seconds from the beginning of one try to the beginning of the next, up to 12 with jitter."""

MAX_DELAY_AFTER_LEAVE_S: Final = 300.0
"""Seconds. A quarter of an hour after its leave, a member is tried about every five minutes."""

_Target = TypeVar("_Target")


class Backoff:
    """The delays before tries to reach one node, in seconds. They grow up to `max_delay`, and vary by up to half."""

    def __init__(self, rng: Random, max_delay: float = MAX_DELAY_S) -> None:
        self._rng = rng
        self._max_delay = max_delay
        self._delay = INITIAL_DELAY_S

    def get_next_delay(self) -> float:
        """Return the delay before the next try, and increase the delays after it."""
        wait = self._delay * self._rng.uniform(0.5, 1.5)
        self._delay = min(self._max_delay, self._delay * DELAY_FACTOR)
        return wait

    def reset(self) -> None:
        """Make the next delay as short as the first."""
        self._delay = INITIAL_DELAY_S


class RetrySchedule(Generic[_Target]):
    """The times at which absent members are tried again. Times are in seconds on a monotonic clock of the caller."""

    def __init__(self, rng: Random) -> None:
        self._rng = rng
        self._backoffs: dict[_Target, Backoff] = {}
        self._due_at: dict[_Target, float] = {}

    def get_next_due_time(self, in_progress: Collection[_Target]) -> float:
        """Return when the next member must be tried, except those `in_progress`; inf if there is none."""
        return min((at for target, at in self._due_at.items() if target not in in_progress), default=inf)

    def take_due(
        self, max_delays: Mapping[_Target, float], in_progress: Collection[_Target], limit: int, now: float
    ) -> list[_Target]:
        """Return at most `limit` members to try now, in the order of `max_delays`. Schedule their next tries.

        `max_delays` has all absent members, each with its longest delay. If a member was not in it at the last call,
        its delays begin with the shortest. A try that is still `in_progress` is not repeated before it ends."""
        for target in self._due_at.keys() - max_delays.keys():
            del self._due_at[target], self._backoffs[target]
        for target, longest in max_delays.items():
            if target not in self._due_at:
                self._backoffs[target] = Backoff(self._rng, longest)
                self._due_at[target] = now + self._backoffs[target].get_next_delay()
        due = [target for target in max_delays if target not in in_progress and self._due_at[target] <= now][:limit]
        for target in due:
            self._due_at[target] = now + self._backoffs[target].get_next_delay()
        return due

    def retry_now(self, now: float) -> None:
        """Let `take_due` return all members now, and again after short delays."""
        for target, backoff in self._backoffs.items():
            backoff.reset()
            self._due_at[target] = now
