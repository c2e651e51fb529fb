"""Which times from other nodes are plausible. All of them, including incarnations, count seconds since 2020."""

from __future__ import annotations

from typing import Final

MAX_CLOCK_SKEW_S: Final = 20 * 365 * 86_400
"""Seconds by which another node's clock may be ahead. Incarnations begin as seconds since 2020."""

MAX_TIMESTAMP_SKEW_S: Final = 86_400
"""The same for the times of forget messages and address claims, which no later message can correct."""

MIN_VALID_TIME_S: Final = 189_000_000
"""December 2025, in seconds since 2020. A clock that reads earlier has not been set since boot."""

MAX_VALID_TIME_S: Final = 1 << 31
"""The highest incarnation that counts while the clock is not set. The clock reaches it in 2088."""


def compute_max_valid_time(seconds_since_2020: int, skew_s: int = MAX_CLOCK_SKEW_S) -> int:
    """Return the highest incarnation that is accepted at this time."""
    return seconds_since_2020 + skew_s if seconds_since_2020 >= MIN_VALID_TIME_S else MAX_VALID_TIME_S


def is_ahead_of_clock(incarnation: int, seconds_since_2020: int) -> bool:
    """Return whether `incarnation` is too far ahead of the clock to count."""
    return incarnation > compute_max_valid_time(seconds_since_2020)


def is_in_future(timestamp: int, seconds_since_2020: int) -> bool:
    """Return whether the time of a forget message or an address claim is too far ahead of the clock to count."""
    return timestamp > compute_max_valid_time(seconds_since_2020, MAX_TIMESTAMP_SKEW_S)
