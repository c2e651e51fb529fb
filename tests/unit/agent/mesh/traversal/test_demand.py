"""Telling a user's traffic from gossip, by WireGuard's counter and the agent's own account."""

from __future__ import annotations

import pytest

from wesher.agent.mesh.traversal.demand import BUSY_BYTES, LEAK_BYTES_PER_S, STREAM_TAIL_S, Demand

PING_BYTES = 128


def observe(demand: Demand, sent: list[int], interval_s: float = 2.0) -> list[bool]:
    """Return the verdict after each of the readings, between which the counter grows by `sent`."""
    demand.observe(0, 1, 0.0)
    return [demand.observe(sum(sent[: n + 1]), 1, (n + 1) * interval_s) for n in range(len(sent))]


def test_a_ping_per_second_is_demand_after_four_seconds_and_soon_forgotten() -> None:
    assert observe(Demand(), [2 * PING_BYTES] * 2 + [0]) == [False, True, False]
    assert observe(Demand(), [10**9] + [0] * 6)[-1] is False


@pytest.mark.parametrize("sent", [[352, 0], [148, 0, 0, 148, 0] * 20, [64] * 100])
def test_test_packets_vain_handshakes_and_keepalives_are_no_demand(sent: list[int]) -> None:
    assert not any(observe(Demand(), sent))


@pytest.mark.parametrize(
    ("payload_bytes", "version", "counted_bytes"), [(0, 4, 64), (100, 4, 160), (101, 4, 176), (0, 6, 80)]
)
def test_gossip_is_subtracted_to_the_byte(payload_bytes: int, version: int, counted_bytes: int) -> None:
    for extra_bytes, is_busy in ((0, False), (1000, True)):
        demand = Demand()
        demand.observe(0, 1, 0.0)
        for _ in range(1000):
            demand.on_own_datagram(payload_bytes, version)
        assert demand.observe(1000 * counted_bytes + extra_bytes, 1, 2.0) is is_busy


def test_gossip_is_subtracted_from_one_reading_only() -> None:
    demand = Demand()
    demand.observe(0, 1, 0.0)
    for _ in range(10):
        demand.on_own_datagram(100, 4)
    gossip_bytes = 10 * 160
    assert not demand.observe(gossip_bytes, 1, 2.0)

    assert demand.observe(gossip_bytes + 1000, 1, 4.0)


def test_a_reading_that_includes_a_stream_or_a_handshake_does_not_count() -> None:
    demand = Demand()
    assert not demand.observe(5000, 1, 0.0)
    demand.on_own_stream(1.0)
    assert not demand.observe(10_000, 1, 2.0)
    assert not demand.observe(15_000, 2, 4.0)
    assert demand.observe(20_000, 2, 6.0)


@pytest.mark.parametrize("idle", [[], [0] * 10], ids=["new", "after a long silence"])
@pytest.mark.parametrize(("level", "is_busy"), [(BUSY_BYTES - 1, False), (BUSY_BYTES, True)])
def test_the_bucket_starts_empty_and_never_drains_below_that(idle: list[int], level: int, is_busy: bool) -> None:
    assert observe(Demand(), [*idle, level + LEAK_BYTES_PER_S], interval_s=1.0)[-1] is is_busy


def test_what_was_sent_before_the_first_reading_does_not_count() -> None:
    assert not Demand().observe(5000, 0, 0.0)


def test_demand_outlasts_a_burst_by_ten_seconds() -> None:
    assert all(observe(Demand(), [10**9] + [0] * 5))


@pytest.mark.parametrize(("after_s", "counts"), [(STREAM_TAIL_S, False), (STREAM_TAIL_S + 0.1, True)])
def test_the_last_packets_of_a_closed_stream_do_not_count(after_s: float, counts: bool) -> None:
    demand = Demand()
    demand.on_own_stream(1.0)
    demand.observe(0, 1, 1.0 + after_s)
    assert demand.observe(5000, 1, 3.0) is counts


def test_the_packets_of_a_relayed_tunnel_are_no_demand_for_the_relays() -> None:
    demand = Demand()
    demand.observe(0, 0, 0.0)
    assert not demand.observe(5000, 0, 1.0, has_relayed=True)
