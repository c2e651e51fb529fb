"""A user's traffic between two computers, and how long it is interrupted."""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial
from itertools import pairwise
from math import inf

from tests.sim.world.computer import Computer


class Traffic:
    """Pings `to` by name every `interval_s`, from now until `ends_at`."""

    def __init__(
        self,
        source: Computer,
        to: Computer,
        interval_s: float = 1.0,
        ends_at: float = inf,
        *,
        is_full_sized: bool = False,
    ) -> None:
        self._is_full_sized = is_full_sized
        self.ends_at = ends_at
        self._source = source
        self._to = to
        self._interval_s = interval_s
        self._clock = source.host.internet.clock
        self._sent_at: list[float] = []
        self._answered_at: list[float] = []  # when those were sent that got an answer
        self._send()

    def stop(self) -> None:
        self.ends_at = -inf

    def forget(self) -> None:
        """Disregard all pings so far, such as those that had to find a path first."""
        self._sent_at.clear()
        self._answered_at = []

    def list_pauses(self, min_s: float = 0.0) -> list[float]:
        """Return how long each run of lost pings has lasted, if longer than `min_s`. The last second doesn't count."""
        times = [self._sent_at[0] - self._interval_s, *sorted(self._answered_at), self._sent_at[-1] - 1]
        pauses = (later - earlier - self._interval_s for earlier, later in pairwise(times))
        return [pause for pause in pauses if pause > max(min_s, self._interval_s / 2)]

    def _send(self) -> None:
        now = self._clock.now
        address = self._source.resolve(self._to.name)
        if now < self.ends_at:
            self._sent_at.append(now)
            if address is not None:
                self._source.host.ping(
                    address, partial(self._answered_at.append, now), is_full_sized=self._is_full_sized
                )
            self._clock.after(self._interval_s, self._send)


def list_all_pauses(traffics: Iterable[Traffic], min_s: float = 0.0) -> list[float]:
    """Return the pauses of all `traffics` that are longer than `min_s`."""
    return [pause for traffic in traffics for pause in traffic.list_pauses(min_s)]
