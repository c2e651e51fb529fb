"""The last incarnations of forgotten members, kept so that a replayed announcement cannot bring one back.

An attacker can replay packets without the cluster key, and gossip forgets a member a minute after it dies or leaves, so
its last incarnation is kept here for longer. If a member really is back with a lower one, this node tells it so, and
the member announces a higher one (`Decision.REPLY_DEAD` in members.py).
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator


class EndedIncarnations:
    """The last incarnations of the `max_names` latest forgotten members. `entries` come from an earlier run."""

    def __init__(self, max_names: int, entries: Iterable[tuple[str, int]] = ()) -> None:
        self._max_names = max_names
        self._incarnations: dict[str, int] = {}
        for name, incarnation in entries:
            self.add(name, incarnation)

    def __iter__(self) -> Iterator[tuple[str, int]]:
        return iter(self._incarnations.items())

    def add(self, name: str, incarnation: int) -> None:
        """Record that `name` is gone, so that its announcements up to `incarnation` no longer count."""
        earlier = self._incarnations.pop(name, incarnation)  # so that the name moves to the end
        self._incarnations[name] = max(incarnation, earlier)
        if len(self._incarnations) > self._max_names:
            oldest = next(iter(self._incarnations))
            del self._incarnations[oldest]

    def get_last_incarnation(self, name: str) -> int:
        """Return the last recorded incarnation of `name`, or 0."""
        return self._incarnations.get(name, 0)
