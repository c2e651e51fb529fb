"""The clocks: the monotonic one for deadlines, and the wall clock for times that other nodes or files see."""

from __future__ import annotations

import time
from typing import Final

EPOCH_2020: Final = 1_577_836_800
"""2020-01-01 00:00:00 UTC in Unix time. Incarnations and claims count from here, so 32 bits last until 2156."""


def monotonic() -> float:
    return time.monotonic()


def uptime() -> float:
    """Return the seconds since the host booted. Unlike `monotonic`, this includes the time that it was suspended."""
    return time.clock_gettime(time.CLOCK_BOOTTIME)


def wall() -> float:
    """Return the seconds since 1970."""
    return time.time()


def seconds_since_2020() -> int:
    """Return the wall clock's seconds since 2020, or 0 if it shows an earlier time."""
    return max(0, int(time.time()) - EPOCH_2020)


def format_date(time_since_2020_s: int) -> str:
    """Return a time in UTC, such as 2027-03-31T12:00Z."""
    return time.strftime("%Y-%m-%dT%H:%MZ", time.gmtime(EPOCH_2020 + time_since_2020_s))
