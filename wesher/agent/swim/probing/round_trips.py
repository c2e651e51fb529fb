"""How long each member takes to answer, and how much longer than usual it must therefore be waited for.

The fixed timeouts allow for USUAL_ROUND_TRIP_S, which is enough between continents. A satellite link takes up to a
second, and a relayed path may cross two of them. Timeouts that covered this would slow down every mesh, so they only
grow by the member's *lag*, the part of its round trip that exceeds the usual one.
"""

from __future__ import annotations

from wesher.common.config.timing import compute_lag


class RoundTrips:
    """`seconds` has the round trip of each member's last direct ack, by name."""

    def __init__(self) -> None:
        self.seconds: dict[str, float] = {}
        self._late: dict[str, float] = {}
        self._doubted: set[str] = set()

    def record(self, name: str, seconds: float, *, is_late: bool) -> None:
        """Record an ack. It takes two late ones in a row, since the first may only have waited for a handshake."""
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
        """Like `get_lag`, but a doubted member gets that of the slowest one, which may be its relay."""
        return compute_lag(max(self.seconds.values(), default=0.0)) if name in self._doubted else self.get_lag(name)

    def drop(self, name: str) -> None:
        self._doubted.discard(name)
        self.seconds.pop(name, None)
        self._late.pop(name, None)
