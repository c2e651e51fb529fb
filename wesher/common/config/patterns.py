"""Look up names among many patterns, in a time that doesn't depend on how many there are."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Generic, TypeVar

_T = TypeVar("_T")


class PatternIndex(Generic[_T]):
    """Items that each apply to some patterns. A pattern is a name, or the start of one followed by `*`.

    This agrees with `privhelper.rules.matches_name`, so case is ignored, and a pattern can be looked up too: it finds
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
