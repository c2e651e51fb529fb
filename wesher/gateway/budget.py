"""Limit the CPU time of a recurring task, by making it wait in proportion to what it has just cost."""

from __future__ import annotations

from math import inf
from typing import Final

CPU_SHARE: Final = 0.01

MAX_WAIT_S: Final = 30.0
"""However much a task costs, what it has found must not become older than this."""

_MAX_CREDIT_S: Final = 15.0
"""How much of a quiet period is saved up, so that a few changes in a row are each handled at once."""


class Budget:
    """Says when a task may run again. All times are in seconds, on the monotonic clock."""

    def __init__(self) -> None:
        self._available_at = -inf

    def is_available(self, now: float) -> bool:
        return now >= self._available_at

    def charge(self, cpu_s: float, now: float) -> None:
        """Record that the task has used `cpu_s` of CPU time."""
        start = max(self._available_at, now - _MAX_CREDIT_S)
        wait_s = cpu_s / CPU_SHARE
        self._available_at = min(start + wait_s, now + MAX_WAIT_S)

    def postpone(self, until: float) -> None:
        self._available_at = until
