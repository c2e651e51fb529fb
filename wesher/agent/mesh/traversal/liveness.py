"""Decide from WireGuard's byte counters when a punched path needs testing. One that carries replies never does.

A punched path dies whenever either router gets a new address or forgets the flow, and there may be no gossip on it to
reveal that. It is therefore watched more closely than other tunnels (paths/tunnel_silence.py). In the worst case,
detecting a dead path takes two reading intervals plus one test.
"""

from __future__ import annotations

from math import inf
from typing import Final

READING_INTERVAL_S: Final = 1.0

TEST_S: Final = 1.6
TEST_PROBE_INTERVAL_S: Final = 0.2
"""A test ends with the first answer. With 2 % packet loss, it is one in 10**11 that fails by chance."""

MAX_IDLE_S: Final = 25.0
"""An idle path is tested too, because most routers forget a UDP flow after 30 s."""

_KEEPALIVE_BYTES: Final = 32  # WireGuard's keepalive gets no answer


class Liveness:
    """Watches one punched path, starting from these counters. All times are on the node's monotonic clock."""

    def __init__(self, rx_bytes: int, tx_bytes: int) -> None:
        self._rx_bytes = rx_bytes
        self._tx_bytes = tx_bytes
        self._received_at = -inf

    def needs_test(self, rx_bytes: int, tx_bytes: int, now: float) -> bool:
        """Take the counters, and return whether the path has left data unanswered, or has been idle for too long."""
        has_received = rx_bytes != self._rx_bytes
        has_sent = tx_bytes > self._tx_bytes + _KEEPALIVE_BYTES
        self._rx_bytes = rx_bytes
        self._tx_bytes = tx_bytes

        if has_received:
            self._received_at = now
            return False
        return has_sent or now >= self._received_at + MAX_IDLE_S
