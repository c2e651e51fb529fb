"""This node's health score (protocol 5.8). Missing answers may mean that this node is slow, so it waits longer."""

from __future__ import annotations


class Awareness:
    """The health score. It is 0 for a healthy node, and at most `limit` - 1."""

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self.score = 0

    def apply(self, delta: int) -> None:
        """Change the score by `delta`, within its limits."""
        self.score = max(0, min(self._limit - 1, self.score + delta))

    def scale(self, seconds: float) -> float:
        """Return how long this node should wait for an answer that a healthy node would wait `seconds` for."""
        return seconds * (self.score + 1)
