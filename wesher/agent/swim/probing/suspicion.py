"""The suspicion against a member: who accuses it, and when it times out (Lifeguard; protocol 5.6).

Each independent accuser shortens it, so a lone node that receives nothing cannot quickly declare another dead.
"""

from __future__ import annotations

import math

from wesher.agent.swim.config import SwimConfig, suspicion_timeout


class Suspicion:
    """The suspicion against one member."""

    def __init__(self, config: SwimConfig, member_count: int, accuser: str, now: float) -> None:
        self._started = now
        self._accusers = {accuser}
        self._confirmations = 0
        wanted = config.suspicion_mult - 2
        # If there are too few members to confirm, waiting for confirmations would only delay the decision.
        self._expected_confirmations = wanted if member_count - 2 >= wanted else 0
        self._min_timeout = suspicion_timeout(config.suspicion_mult, member_count, config.probe_interval)
        self._max_timeout = self._min_timeout * config.suspicion_max_timeout_mult

    @property
    def deadline(self) -> float:
        """The time at which the member is declared dead, unless it refutes."""
        return self._started + compute_timeout(
            self._expected_confirmations, self._confirmations, self._min_timeout, self._max_timeout
        )

    def confirm(self, accuser: str) -> bool:
        """Count another accuser, or return False if it isn't new or there are already enough confirmations."""
        if self._confirmations >= self._expected_confirmations or accuser in self._accusers:
            return False
        self._accusers.add(accuser)
        self._confirmations += 1
        return True


def compute_timeout(expected_confirmations: int, confirmations: int, min_timeout: float, max_timeout: float) -> float:
    """Return the seconds from the first accusation until the member is declared dead."""
    if expected_confirmations < 1:
        return min_timeout
    fraction = math.log(confirmations + 1) / math.log(expected_confirmations + 1)
    timeout = max_timeout - fraction * (max_timeout - min_timeout)
    return max(min_timeout, math.floor(timeout * 1000) / 1000)
