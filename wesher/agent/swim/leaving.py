"""Announcing this node's leave by gossip (protocol 5.12). A leave cannot be cancelled."""

from __future__ import annotations

from math import inf


class LeaveBroadcast:
    """The progress of the leave. It takes at most `timeout` seconds."""

    def __init__(self, timeout: float) -> None:
        self.is_over = False
        self._timeout = timeout
        self._until: float | None = None

    @property
    def has_begun(self) -> bool:
        """True once the leave has begun, even after it has finished."""
        return self._until is not None

    @property
    def deadline(self) -> float:
        """The time at which the leave times out, or infinity if it isn't in progress."""
        if self._until is None or self.is_over:
            return inf
        return self._until

    def begin(self, now: float) -> bool:
        """Begin the leave, or return False if it has already begun."""
        if self._until is not None:
            return False
        self._until = now + self._timeout
        return True

    def try_finish(self, now: float, *, is_broadcast_done: bool, has_live_members: bool) -> bool:
        """Finish the leave if it has been sent often enough, no other member is live, or it has timed out. Return True
        only from the call that finishes it."""
        if self._until is None or self.is_over:
            return False
        self.is_over = is_broadcast_done or not has_live_members or now >= self._until
        return self.is_over
