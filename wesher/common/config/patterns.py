"""Match many names with many patterns, without trying every pair."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Sequence
from typing import Final, Generic, TypeVar

_LAST_CHARACTER: Final = "\U0010ffff"

_T = TypeVar("_T")


class PatternIndex(Generic[_T]):
    """Items that each apply to some patterns. A pattern is a name, or the start of one followed by `*`.

    This agrees with `warden.rules.matches_name`, so case is ignored, and a pattern can be looked up too: it finds
    the items that apply to all of its names.
    """

    def __init__(self, entries: Iterable[tuple[Iterable[str], _T]]) -> None:
        self._items: list[_T] = []
        self._positions: dict[str, list[int]] = {}
        for patterns, item in entries:
            for pattern in patterns:
                self._positions.setdefault(pattern.lower(), []).append(len(self._items))
            self._items.append(item)
        self._stem_lengths = {len(pattern) - 1 for pattern in self._positions if pattern.endswith("*")}

    def find(self, name: str) -> Sequence[_T]:
        """Return the items that apply to `name`, in the order in which they were given."""
        name = name.lower()
        positions = set(self._positions.get(name, ()))
        for length in self._stem_lengths:
            positions.update(self._positions.get(f"{name[:length]}*", ()))
        return [self._items[position] for position in sorted(positions)]


class NameIndex:
    """The reverse of a `PatternIndex`: it holds names, and finds those that some patterns match."""

    def __init__(self, names: Iterable[str]) -> None:
        self._names = list(dict.fromkeys(names))
        self._sorted = sorted((name.lower(), position) for position, name in enumerate(self._names))
        self._results: dict[tuple[str, ...], Sequence[str]] = {}

    def select(self, patterns: Iterable[str]) -> Sequence[str]:
        """Return the names that match one of the `patterns`, in the order in which they were given."""
        patterns = tuple(patterns)
        if patterns not in self._results:
            positions: set[int] = set()
            for pattern in map(str.lower, patterns):
                stem = pattern.removesuffix("*")
                successor = stem + (_LAST_CHARACTER if pattern.endswith("*") else "\0")  # sorts after all matches
                start = bisect_left(self._sorted, (stem,))
                end = bisect_left(self._sorted, (successor,))
                positions.update(position for _, position in self._sorted[start:end])
            self._results[patterns] = [self._names[position] for position in sorted(positions)]
        return self._results[patterns]
