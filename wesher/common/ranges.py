"""Arithmetic on sets of 16-bit numbers, such as the ports of one protocol."""

from __future__ import annotations

from collections.abc import Iterable

Ranges = tuple[tuple[int, int], ...]
"""Each range is its first and its last number."""


def merge_ranges(ranges: Iterable[tuple[int, int]]) -> Ranges:
    """Return the same numbers as ranges in ascending order, of which no two overlap or touch."""
    return _invert(_invert(ranges))


def subtract_ranges(ranges: Iterable[tuple[int, int]], others: Iterable[tuple[int, int]]) -> Ranges:
    """Return the numbers in `ranges` that aren't among the `others`, as merged ranges."""
    return _invert((*_invert(ranges), *others))


def intersect_ranges(ranges: Iterable[tuple[int, int]], others: Iterable[tuple[int, int]]) -> Ranges:
    """Return the numbers that both have, as merged ranges."""
    return subtract_ranges(ranges, _invert(others))


def _invert(ranges: Iterable[tuple[int, int]]) -> Ranges:
    """Return the ranges from 0 to 65535 that these leave out."""
    past_the_end = (65536, 65536)  # so that the loop finds the last gap too
    gaps = []
    start = 0
    for first, last in (*sorted(ranges), past_the_end):
        if start < first:
            gaps.append((start, first - 1))
        start = max(start, last + 1)
    return tuple(gaps)
