"""How long each member takes to answer, and how much longer than usual it must therefore be waited for.

The fixed timeouts allow for USUAL_ROUND_TRIP_S, which is enough between continents. A satellite link takes up to a
second, and a relayed path may cross two of them. Timeouts that covered this would slow down every mesh, so they only
grow by the member's *lag*, the part of its round trip that exceeds the usual one.
"""

from __future__ import annotations

from wesher.common.config.timing import compute_lag


class RoundTrips:
    """The measured round trips. `seconds` has that of each member's last direct ack, by name."""

    def __init__(self) -> None:
        self.seconds: dict[str, float] = {}
        self._late: dict[str, float] = {}
        self._doubted: set[str] = set()

    def record(self, name: str, seconds: float, *, is_late: bool) -> None:
        """Record the round trip of an ack. A late one counts only if the one before was late too, since the first may
        only have waited for a handshake. The shorter of the two is then recorded."""
        earlier = self._late.pop(name, None)
        if is_late:
            if earlier is None:
                self._late[name] = seconds
                return
            seconds = min(earlier, seconds)
        self.seconds[name] = seconds
        self._doubted.discard(name)

    def doubt(self, name: str) -> None:
        """Record a failed probe, whose ack may only have been too slow to be measured."""
        self._doubted.add(name)

    def get_lag(self, name: str) -> float:
        """Return the member's lag in seconds, which is 0 until it has answered."""
        return compute_lag(self.seconds.get(name, 0.0))

    def get_possible_lag(self, name: str) -> float:
        """Like `get_lag`, but after a failed probe, return the lag of the slowest member, which may be its relay."""
        if name in self._doubted:
            return compute_lag(max(self.seconds.values(), default=0.0))
        return self.get_lag(name)

    def drop(self, name: str) -> None:
        self._doubted.discard(name)
        self.seconds.pop(name, None)
        self._late.pop(name, None)
