"""Which attempt two hidden nodes make, and when. tests/sim/test_hole_punching.py has whole meshes."""

from __future__ import annotations

from dataclasses import replace
from ipaddress import ip_address
from typing import get_args

import pytest
from hypothesis import given
from hypothesis import strategies as st

from wesher.agent.mesh.traversal.attempts import (
    DRAIN_S,
    HEAD_START_S,
    MAX_PAUSE_S,
    MIN_INTERVAL_S,
    PROBING_S,
    PUNCH_REST_S,
    RETRY_DELAY_S,
    STABLE_S,
    Attempt,
    RelayReason,
    Schedule,
)
from wesher.agent.mesh.traversal.datagrams import Offer
from wesher.common.wording.paths import PathReason

LOWER = Offer(ipv4=(ip_address("44.0.1.1"), 51820))
HIGHER = Offer(ipv4=(ip_address("44.0.2.1"), 40000))
IPV6 = (ip_address("2a01:4f8::1"), 51820)


class Ends:
    def __init__(self, lower: Offer = LOWER, higher: Offer = HIGHER) -> None:
        self.offers, self.schedules, self.now = [lower, higher], [Schedule(True), Schedule(False)], 0.0

    def plan(self) -> list[Attempt | RelayReason | None]:
        lower, higher = (one.complete(offer, self.now) for one, offer in zip(self.schedules, self.offers, strict=True))
        return [self.schedules[0].plan(lower, higher, self.now), self.schedules[1].plan(higher, lower, self.now)]

    def fail(self) -> tuple[int, str, float]:
        """Make an attempt fail, and skip the wait after it. Return its IP version, who sent first, and that wait."""
        lower, higher = self.plan()
        for schedule in self.schedules:
            schedule.on_failed(self.now)
        wait_s = self.schedules[0].retry_at - self.now
        self.now += wait_s - 1
        assert self.plan() == [None, None]
        self.now += 1

        if lower.delay_s == higher.delay_s:
            first = ""
        elif lower.delay_s < higher.delay_s:
            first = "lower"
        else:
            first = "higher"
        return lower.endpoint.ip.version, first, wait_s


@pytest.mark.parametrize(
    ("asks", "order"),
    [
        ((False, False), ["", "lower", "higher"]),
        ((True, True), ["", "lower", "higher"]),
        ((True, False), ["lower", "lower", ""]),
        ((False, True), ["higher", "higher", ""]),
    ],
)
def test_three_attempts_differ_in_who_sends_first_and_then_the_pair_rests(asks, order) -> None:
    ends = Ends(replace(LOWER, sends_first=asks[0]), replace(HIGHER, sends_first=asks[1]))
    expected = list(zip([4] * 3, order, [RETRY_DELAY_S, RETRY_DELAY_S, PUNCH_REST_S], strict=True))
    assert [ends.fail() for _ in range(6)] == expected * 2


def test_ipv6_comes_first_if_both_ends_have_it() -> None:
    assert Ends(replace(LOWER, ipv6=IPV6)).fail()[0] == 4
    both = Ends(replace(LOWER, ipv6=IPV6), replace(HIGHER, ipv6=IPV6))
    assert [both.fail()[::2] for _ in range(2)] == [(6, MIN_INTERVAL_S), (4, RETRY_DELAY_S)]
    only = Ends(Offer(ipv6=IPV6), replace(HIGHER, ipv6=IPV6))
    assert [only.fail()[::2] for _ in range(3)] == [(6, MIN_INTERVAL_S), (6, MIN_INTERVAL_S), (6, PUNCH_REST_S)]


def test_both_ends_name_the_same_obstacle() -> None:
    assert Ends(Offer(ipv6=IPV6)).plan() == [RelayReason.NO_ADDRESS] * 2
    assert Ends(Offer(declines=True)).plan() == [RelayReason.DISABLED, RelayReason.DECLINED]


def test_a_peer_that_declines_for_want_of_udp_is_not_said_to_have_opted_out() -> None:
    assert Ends(Offer(declines=True, is_over_tcp=True)).plan()[1] is RelayReason.PEER_OVER_TCP


@pytest.mark.parametrize("end", [0, 1])
def test_a_rest_ends_when_either_end_moves_or_restarts(end: int) -> None:
    ends = Ends()
    for change in ("move", "restart"):
        ends.plan()
        for schedule in ends.schedules:
            schedule.on_failed(ends.now)
        assert ends.plan() == [None, None]
        if change == "move":
            ends.offers[end] = Offer(ipv4=(ip_address("44.9.9.9"), 51820))
        else:
            ends.schedules[end] = Schedule(is_lower_key=not end)
        assert all(isinstance(plan, Attempt) for plan in ends.plan())


@pytest.mark.parametrize(("lasted_s", "last_wait_s"), [(STABLE_S - 1, PUNCH_REST_S), (STABLE_S, RETRY_DELAY_S)])
def test_a_path_that_keeps_dying_young_is_given_a_rest(lasted_s: float, last_wait_s: float) -> None:
    ends = Ends()
    for _ in range(3):
        ends.now = max(ends.now, ends.schedules[0].retry_at)
        ends.plan()
        for schedule in ends.schedules:
            schedule.on_lost(lasted_s, ends.now)
    assert ends.schedules[0].retry_at == ends.now + last_wait_s


def test_a_path_that_lasts_clears_the_record_of_early_deaths() -> None:
    schedule, waits = Schedule(is_lower_key=True), []
    for lasted_s in (1, 1, STABLE_S, 1, 1, 1):
        schedule.on_lost(lasted_s, 0.0)
        waits.append(schedule.retry_at)
    assert waits == [*[RETRY_DELAY_S] * 5, PUNCH_REST_S]


@pytest.mark.parametrize(("asked_s", "wait_s"), [(30, 30), (0xFFFF, PUNCH_REST_S)])
def test_an_end_waits_as_long_as_the_offers_ask_but_no_longer_than_a_rest(asked_s: int, wait_s: float) -> None:
    schedule = Schedule(is_lower_key=True)
    assert schedule.plan(replace(LOWER, wait_s=asked_s), replace(HIGHER, wait_s=asked_s), 100.0) is None
    assert schedule.retry_at == 100 + wait_s


def test_the_count_of_failures_always_fits_into_an_offer() -> None:
    schedule = Schedule(is_lower_key=True)
    schedule.complete(LOWER, 0.0)
    for _ in range(300):
        schedule.on_failed(0.0)
    assert schedule.complete(LOWER, 0.0).failures == 0xFF


def test_a_lost_path_over_ipv6_is_tried_again_before_ipv4() -> None:
    ends = Ends(replace(LOWER, ipv6=IPV6), replace(HIGHER, ipv6=IPV6))
    ends.plan()
    for schedule in ends.schedules:
        schedule.on_lost(1.0, ends.now)
    ends.now += RETRY_DELAY_S
    assert ends.fail()[0] == 6


def test_the_failures_before_a_path_was_found_no_longer_count_once_it_is_lost() -> None:
    schedule = Schedule(is_lower_key=True)
    schedule.complete(LOWER, 0.0)
    schedule.on_failed(0.0)
    schedule.on_lost(STABLE_S, STABLE_S)
    assert schedule.complete(LOWER, STABLE_S).failures == 0


def test_a_host_that_keeps_stalling_gets_only_three_attempts_in_a_row_for_free() -> None:
    schedule, waits = Schedule(is_lower_key=True), []
    for _ in range(8):
        schedule.on_failed(0.0, is_own_fault=True)
        waits.append(schedule.retry_at)
    assert waits == [*[MIN_INTERVAL_S] * 3, RETRY_DELAY_S] * 2


def test_the_end_that_is_nearer_to_the_relay_waits_until_the_other_has_the_signal() -> None:
    near, far = Ends(replace(LOWER, round_trip_ms=20), replace(HIGHER, round_trip_ms=220)).plan()
    assert near.delay_s - far.delay_s == pytest.approx(0.1)


@pytest.mark.parametrize(("sends_first", "head_start_s"), [(False, 0.0), (True, HEAD_START_S + 2 * 0.01)])
def test_the_pause_allows_for_the_round_trips_and_twice_for_the_slower_helper(
    sends_first: bool, head_start_s: float
) -> None:
    quick = replace(LOWER, round_trip_ms=50, setup_ms=10, sends_first=sends_first)
    first, second = Ends(quick, replace(HIGHER, round_trip_ms=50, setup_ms=30)).plan()
    assert (first.delay_s, second.delay_s) == pytest.approx((DRAIN_S, DRAIN_S + head_start_s))
    assert first.pause_s == pytest.approx(DRAIN_S + head_start_s + PROBING_S + 2 * 0.05 + 2 * 0.03)


u16 = st.integers(0, 0xFFFF)
lies = st.builds(
    Offer,
    ipv4=st.just(HIGHER.ipv4),
    round_trip_ms=u16,
    setup_ms=u16,
    failures=st.integers(0, 255),
    sends_first=st.booleans(),
)


@given(lies, lies)
def test_whatever_the_offers_say_both_ends_plan_the_same_brief_pause(lower: Offer, higher: Offer) -> None:
    one, other = Schedule(True).plan(lower, higher, 0.0), Schedule(False).plan(higher, lower, 0.0)
    assert one.pause_s == other.pause_s <= MAX_PAUSE_S
    assert all(0 < plan.delay_s <= plan.pause_s - PROBING_S for plan in (one, other))


def test_the_commands_know_every_reason() -> None:
    assert set(get_args(PathReason)) - {"reachable", "punched", "over_tcp"} == set(RelayReason)


def test_an_end_that_is_told_to_wait_takes_over_the_lower_count_of_failures() -> None:
    schedule = Schedule(is_lower_key=True)
    schedule.complete(LOWER, 0.0)
    schedule.on_failed(0.0)
    schedule.on_failed(0.0)
    own_offer = schedule.complete(LOWER, 0.0)
    assert own_offer.failures == 2

    peer_offer = replace(HIGHER, failures=1, wait_s=30)
    assert schedule.plan(own_offer, peer_offer, 0.0) is None
    assert schedule.complete(LOWER, 0.0).failures == 1
