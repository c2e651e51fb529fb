"""Find the names that a pattern matches, in a time that only depends on how many it does."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Iterator


class SortedNames:
    """Names and patterns, in lower case. This is the reverse of `PatternIndex`, which finds the patterns for a name."""

    def __init__(self, names: Iterable[str]) -> None:
        self._names = sorted({name.lower() for name in names})

    def select(self, patterns: Iterable[str]) -> Iterator[str]:
        """Yield, for each of the `patterns`, the names that it matches and the patterns that lie within it."""
        for pattern in map(str.lower, patterns):
            stem = pattern.removesuffix("*")
            for position in range(bisect_left(self._names, stem), len(self._names)):
                name = self._names[position]
                is_match = name == pattern or (pattern != stem and name.startswith(stem))
                if not is_match:
                    break
                yield name
