"""The delays between two tries to reach a missing member, and the order of the tries. Delays grow up to a limit, are
random, and never end."""

from __future__ import annotations

from itertools import pairwise
from math import inf
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from wesher.agent.mesh.discovery.backoff import (
    DELAY_FACTOR,
    INITIAL_DELAY_S,
    MAX_DELAY_AFTER_LEAVE_S,
    MAX_DELAY_S,
    Backoff,
    RetrySchedule,
)


@pytest.mark.covers("C-73")
@given(st.integers(0, 2**32))
def test_each_delay_is_near_its_step_and_below_twenty_seconds(seed):
    """The steps grow by half, up to 12 s. A delay is between half and one and a half of its step."""
    backoff = Backoff(Random(seed))
    for number in range(50):
        step = min(MAX_DELAY_S, INITIAL_DELAY_S * DELAY_FACTOR**number)
        assert 0.5 * step <= backoff.take_next_delay() <= 1.5 * step < 20.0


def test_the_first_delays_are_short():
    """A node that starts at the same time is reached within seconds: five tries take less than 10 s."""
    print("seed 0")
    backoff = Backoff(Random(0))
    assert sum(backoff.take_next_delay() for _ in range(5)) < 10


def test_two_nodes_have_different_delays():
    """The delays depend on a random number."""
    waits = {Backoff(Random(seed)).take_next_delay() for seed in range(20)}
    assert len(waits) == 20


# --- the schedule


def tries(
    schedule: RetrySchedule, absent: dict[str, float], seconds: float, *, room: int = 9, step: float = 0.1
) -> list[float]:
    """Return the times at which a member was tried. The schedule is asked every `step` seconds, beginning at 0."""
    return [n * step for n in range(int(seconds / step)) for _ in schedule.take_due(absent, (), room, n * step)]


def test_an_absent_member_is_tried_at_once_and_then_less_and_less_often():
    """There are at least four tries in the first five seconds. Later there is one every 6 to 18 s, without an end."""
    found = tries(RetrySchedule(Random(1)), {"a": MAX_DELAY_S}, 600)
    assert found[0] < 1
    assert len([at for at in found if at < 5]) >= 4
    late = [after - before for before, after in pairwise(found) if before > 60]
    assert 0.5 * MAX_DELAY_S - 0.2 <= min(late) <= max(late) <= 1.5 * MAX_DELAY_S + 0.2


def test_a_member_that_left_is_tried_often_at_first_and_then_rarely():
    """So a forged leave is noticed within seconds, and a real one causes little traffic."""
    found = tries(RetrySchedule(Random(1)), {"a": MAX_DELAY_AFTER_LEAVE_S}, 7200)
    assert len([at for at in found if at < 5]) >= 4
    assert max(after - before for before, after in pairwise(found)) > 200


def test_the_delays_begin_again_after_a_member_has_come_back():
    """If it is absent again, the first delays are short."""
    schedule = RetrySchedule(Random(1))
    tries(schedule, {"a": MAX_DELAY_S}, 600)
    assert schedule.take_due({}, (), 9, 600) == []
    assert schedule.get_next_due_time(()) == inf
    schedule.take_due({"a": MAX_DELAY_S}, (), 9, 601)
    assert schedule.get_next_due_time(()) < 602


def test_the_first_members_are_tried_first_if_only_a_few_can_be_tried():
    """The others stay due."""
    schedule = RetrySchedule(Random(1))
    absent = dict.fromkeys("cab", MAX_DELAY_S)
    assert schedule.take_due(absent, (), 9, 0.0) == []
    assert schedule.take_due(absent, (), 2, 5.0) == ["c", "a"]
    assert schedule.get_next_due_time(()) <= 5.0
    assert schedule.take_due(absent, (), 2, 5.0) == ["b"]
    assert schedule.take_due(absent, (), 2, 5.0) == []


def test_a_member_is_not_tried_again_before_the_last_try_has_ended():
    """A try without an answer takes longer than the first delays. So the next try is due as soon as it ends."""
    schedule = RetrySchedule(Random(1))
    schedule.take_due({"a": MAX_DELAY_S}, (), 9, 0.0)
    assert schedule.take_due({"a": MAX_DELAY_S}, (), 9, 1.0) == ["a"]
    assert schedule.take_due({"a": MAX_DELAY_S}, ("a",), 9, 11.0) == []
    assert schedule.get_next_due_time(("a",)) == inf
    assert schedule.take_due({"a": MAX_DELAY_S}, (), 9, 11.0) == ["a"]


def test_nodes_try_the_same_member_at_different_times():
    """Otherwise all nodes that have lost a member would connect to it in the same moment."""
    firsts = set()
    for seed in range(20):
        schedule = RetrySchedule(Random(seed))
        schedule.take_due({"a": MAX_DELAY_S}, (), 9, 0.0)
        firsts.add(schedule.get_next_due_time(()))
    assert len(firsts) == 20


def test_after_a_reset_the_delays_are_short_again():
    """The delays are as short as at the start."""
    backoff = Backoff(Random(3))
    for _ in range(20):
        backoff.take_next_delay()
    backoff.reset()
    assert 0.5 * INITIAL_DELAY_S <= backoff.take_next_delay() <= 1.5 * INITIAL_DELAY_S
    assert 0.5 * INITIAL_DELAY_S * DELAY_FACTOR <= backoff.take_next_delay() <= 1.5 * INITIAL_DELAY_S * DELAY_FACTOR


def test_all_absent_members_can_be_made_due_at_once():
    """This includes a member that left long ago. One that is being tried comes next. After that, the delays are as
    short as at the start."""
    schedule = RetrySchedule(Random(1))
    absent = {"a": MAX_DELAY_S, "b": MAX_DELAY_AFTER_LEAVE_S, "c": MAX_DELAY_S}
    tries(schedule, absent, 3600)
    assert schedule.take_due(absent, (), 9, 3600) != ["a", "b", "c"]
    schedule.retry_now(3600.5)
    assert schedule.get_next_due_time(("c",)) == 3600.5
    assert schedule.take_due(absent, ("c",), 9, 3600.5) == ["a", "b"]
    assert schedule.take_due(absent, (), 9, 3600.5) == ["c"]
    assert schedule.get_next_due_time(()) <= 3600.5 + 1.5 * INITIAL_DELAY_S
    schedule.retry_now(3601)
    assert schedule.take_due({}, (), 9, 3601) == []
