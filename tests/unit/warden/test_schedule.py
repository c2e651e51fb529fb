"""When the helper checks the host, and how its repairs back off while another program keeps undoing them."""

from __future__ import annotations

from itertools import pairwise

import pytest

from wesher.warden.schedule import Schedule


def run_checks(schedule: Schedule, count: int, *, has_found: bool) -> list[float]:
    """Run the next checks when they are due, and return the seconds from each to the one after it."""
    times = [schedule.check_at]
    for _ in range(count):
        assert schedule.may_repair(times[-1])
        schedule.on_checked(times[-1], times[-1], has_found=has_found)
        times.append(schedule.check_at)
    return [later - earlier for earlier, later in pairwise(times)]


def test_a_quiet_host_is_checked_at_once_and_then_every_thirty_seconds() -> None:
    schedule = Schedule()
    assert schedule.check_at == 0
    assert run_checks(schedule, 3, has_found=False) == [30, 30, 30]


@pytest.mark.parametrize(("peer_count", "interval_s"), [(400, 30), (1000, 75)])
def test_many_peers_stretch_the_regular_check_only(peer_count: int, interval_s: int) -> None:
    schedule = Schedule()
    schedule.on_checked(0, 0, has_found=False, peer_count=peer_count)
    assert schedule.check_at == interval_s
    schedule.on_change(1)
    assert schedule.check_at == 1.1


def test_a_stream_of_notifications_brings_the_check_forward_and_never_postpones_it() -> None:
    schedule = Schedule()
    run_checks(schedule, 1, has_found=False)
    for now in (5.0, 5.05, 5.09):
        schedule.on_change(now)
    assert schedule.check_at == pytest.approx(5.1)


def test_the_pause_between_repairs_doubles_up_to_a_minute_and_is_short_again_after_two_quiet_ones() -> None:
    schedule = Schedule()
    assert run_checks(schedule, 8, has_found=True) == [2, 4, 8, 16, 32, 60, 60, 60]
    for is_short in (False, False, True):  # 60, 120 and 180 s after the last repair
        now = schedule.check_at
        schedule.on_checked(now, now, has_found=False)
        assert schedule.may_repair(now + 1) is is_short
        schedule.check_at = now + 60
    assert run_checks(schedule, 2, has_found=True) == [2, 4]


def test_a_program_that_undoes_each_repair_at_once_causes_no_busy_loop() -> None:
    schedule, repair_count = Schedule(), 0
    while (now := schedule.check_at) < 600:
        is_repaired = schedule.may_repair(now)
        schedule.on_checked(now, now, has_found=is_repaired)
        if is_repaired:
            repair_count += 1
            schedule.on_change(now)
    assert repair_count == 14


def test_a_change_during_a_pause_is_checked_soon_and_repaired_when_the_pause_is_over() -> None:
    schedule = Schedule()
    run_checks(schedule, 6, has_found=True)
    end = schedule.check_at
    schedule.on_change(end - 50)
    assert schedule.check_at == pytest.approx(end - 49.9)
    assert not schedule.may_repair(schedule.check_at)
    schedule.on_checked(schedule.check_at, schedule.check_at, has_found=False)
    assert schedule.check_at == end
    assert schedule.may_repair(end)


@pytest.mark.parametrize("has_found", [False, True])
def test_a_slow_check_is_followed_by_a_rest_of_ten_times_its_duration(has_found: bool) -> None:
    schedule = Schedule()
    schedule.on_checked(100.0, 104.0, has_found=has_found)
    schedule.on_change(104.0)
    assert schedule.check_at == 144.0


def test_no_check_is_slow_enough_to_put_off_the_next_for_more_than_a_minute() -> None:
    """An agent can make checks slow, by having thousands of addresses blocked."""
    schedule = Schedule()
    schedule.on_checked(100.0, 130.0, has_found=False)
    assert schedule.check_at == 190.0
