"""The agent's timings that the options and the commands depend on."""

from __future__ import annotations

from typing import Final

PROFILES: Final = ("mesh", "lan", "wan")  # the names of the profiles, the default first

MAX_HANDSHAKE_AGE_S: Final = 180.0
"""WireGuard does not use the keys of an older handshake, so the tunnel may no longer work."""

MAX_DEFERRAL_S: Final = 8.0
"""A node's name goes into the hosts file after this long even if its tunnel doesn't work. It is enough to repeat a lost
handshake, or to give up a direct path for a relay."""

USUAL_ROUND_TRIP_S: Final = 0.3

MAX_LAG_S: Final = 2.0
"""Limits how long somebody who delays acks can put off the detection of a failure."""


def compute_lag(round_trip_s: float) -> float:
    """Return the seconds by which a round trip lengthens the timeouts (probing/round_trips.py)."""
    return min(max(0.0, round_trip_s - USUAL_ROUND_TRIP_S), MAX_LAG_S)
