"""The rate limit for agents. A flood of requests gets a share of one processor, and an agent with few requests never
waits. No request is refused."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from privhelper.server import CPU_BURST_S, CPU_SHARE, LONGEST_DELAY_S, CpuBudget

works = st.lists(st.floats(0.0001, 0.2), min_size=1, max_size=200)


def test_an_agent_with_few_requests_never_waits() -> None:
    """Here it needs a tenth of a second of processor time, five times a second."""
    limit = CpuBudget()
    assert {0.0} == {limit.charge(0.1, number * 0.2) for number in range(1, 1000)}


def test_a_short_burst_of_requests_is_served_at_once() -> None:
    """An agent sends many requests when it starts, or when many members change at once."""
    limit = CpuBudget()
    assert [0.0] * 32 == [limit.charge(CPU_BURST_S / 32, 100.0) for _ in range(32)]
    assert limit.charge(0.1, 100.0) == pytest.approx(0.1 / CPU_SHARE)


@given(works)
def test_a_flood_of_requests_gets_only_its_share(spent: list[float]) -> None:
    """The next request comes as soon as the agent is read again."""
    limit, now = CpuBudget(), 0.0
    for each in spent:
        now += each
        now += limit.charge(each, now)
    assert sum(spent) <= CPU_BURST_S + CPU_SHARE * now + 1e-6


@given(works, st.floats(0, 1e6))
def test_no_pause_is_longer_than_the_limit(spent: list[float], each: float) -> None:
    """This holds after a request of any length."""
    limit = CpuBudget()
    rests = [limit.charge(work * each, 0.0) for work in spent]
    assert max(rests) <= LONGEST_DELAY_S


def test_unused_processor_time_is_not_saved_up() -> None:
    """After a day without requests, an agent has only the time of one burst."""
    limit = CpuBudget()
    assert limit.charge(CPU_BURST_S, 86400.0) == 0.0
    assert limit.charge(CPU_SHARE, 86400.0) == pytest.approx(1.0)


def test_after_a_pause_the_agent_can_ask_again() -> None:
    """The agent's next request does not wait."""
    limit = CpuBudget()
    rest = limit.charge(CPU_BURST_S + 0.5, 0.0)
    assert rest == pytest.approx(1.0)
    assert limit.charge(0.0, rest) == 0.0
