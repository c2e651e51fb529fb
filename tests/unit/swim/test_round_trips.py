"""How much longer a slow member is waited for."""

from __future__ import annotations

import pytest

from wesher.swim.round_trips import MAX_LAG_S, RoundTrips


@pytest.mark.parametrize(
    ("acks_s", "lag_s"),
    [
        pytest.param([0.3], 0, id="between continents"),
        pytest.param([1.3, 0.1, 1.3], 0, id="handshakes"),
        pytest.param([1.3, 1.0], 0.7, id="a handshake on a slow link"),
        pytest.param([1.0, 1.0, 0.1], 0, id="back on a fast link"),
        pytest.param([9.0, 9.0], MAX_LAG_S, id="held back by an attacker"),
    ],
)
def test_only_a_member_that_is_consistently_slow_has_a_lag(acks_s: list[float], lag_s: float) -> None:
    round_trips = RoundTrips()
    for seconds in acks_s:
        round_trips.record("ship", seconds, is_late=seconds > 0.5)
    assert round_trips.get_lag("ship") == pytest.approx(lag_s)
