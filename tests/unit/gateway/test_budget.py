"""How often the watcher may repeat a task that is always due."""

from __future__ import annotations

import pytest

from wesher.gateway.budget import Budget


def list_runs(cpu_s: float) -> list[float]:
    """Return the times at which the task runs in an hour, given a chance every half second."""
    budget, runs = Budget(), []
    for now in (step / 2 for step in range(7200)):
        if budget.is_available(now):
            budget.charge(cpu_s, now)
            runs.append(now)
    return runs


@pytest.mark.parametrize("cpu_s", [0.01, 0.05, 0.3])
def test_a_task_gets_about_one_percent_of_a_core(cpu_s: float) -> None:
    assert len(list_runs(cpu_s)) * cpu_s / 3600 == pytest.approx(0.01, rel=0.05)


def test_a_few_changes_after_a_quiet_period_are_handled_at_once() -> None:
    assert list_runs(0.03)[:4] == [0, 0.5, 1, 1.5]


def test_even_the_slowest_task_runs_twice_a_minute() -> None:
    assert list_runs(5)[:3] == [0, 30, 60]
