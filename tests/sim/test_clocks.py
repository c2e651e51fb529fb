"""A machine whose clock is wrong by days until it is set. This happens to machines without a battery for their
clock."""

from __future__ import annotations

from typing import Any

import pytest

from tests.sim.cluster import Cluster
from tests.sim.machine import SimulatedMachine
from tests.sim.scenarios import start_mesh
from tests.sim.virtual_system import virtual_system
from wesher.common.wire.timestamps import MAX_CLOCK_SKEW_S

MAX_HEALING_S = 120.0
"""Seconds in which a mesh is complete again. tests/sim/scenarios.py explains the time limits."""

DAY = 86_400


def problems(cluster: Cluster, machine: SimulatedMachine) -> list[str]:
    """Return the problems that `wesher status` shows on this machine."""
    answers: list[Any] = []

    async def ask() -> None:
        assert machine.agent is not None
        answers.append(await machine.agent.api.get_status())

    assert machine.life is not None
    machine.life.loop.create_task(ask())
    machine.life.loop.wake()
    cluster.until(lambda: bool(answers), within=10, what="an answer")
    found = answers[0]["problems"]
    assert isinstance(found, list)
    return found


def start_with_wrong_clock(cluster: Cluster, seconds: int) -> list[SimulatedMachine]:
    """Return a mesh of three machines. The clock of the last one is wrong by `seconds`, and it has run for a while."""
    machines = start_mesh(cluster, 3)
    machines[2].crash()
    machines[2].step_clock(seconds)
    cluster.run(5)
    machines[2].start(machines[0])
    cluster.run(100)
    return machines


@pytest.mark.parametrize("days", [-30, -2, 2, 3000])
def test_a_node_whose_clock_is_wrong_by_days_or_years_is_a_member_like_any_other(days: int) -> None:
    with virtual_system():
        cluster = Cluster("a wrong clock")
        machines = start_with_wrong_clock(cluster, days * DAY)
        cluster.converge(machines, within=MAX_HEALING_S)
        assert [problems(cluster, machine) for machine in machines] == [[], [], []]
        cluster.end()


def test_status_reports_a_clock_that_is_decades_ahead() -> None:
    """The node answers, but the others ignore its incarnation. Without this message, an operator would search for a
    firewall."""
    with virtual_system():
        cluster = Cluster("a clock far ahead")
        machines = start_with_wrong_clock(cluster, MAX_CLOCK_SKEW_S + DAY)
        assert problems(cluster, machines[0])[0].startswith("CLOCK_AHEAD ")
        cluster.end()


@pytest.mark.parametrize("hours", [-1, 6, 23, 7200])
def test_a_node_stays_visible_after_its_fast_clock_is_corrected(hours: int) -> None:
    """The node began with an incarnation that the others ignore, because their clocks do not explain it. When its clock
    is corrected, it must begin again with a lower one."""
    with virtual_system():
        cluster = Cluster("a clock ahead")
        machines = start_with_wrong_clock(cluster, MAX_CLOCK_SKEW_S + hours * 3600)
        machines[2].step_clock(-machines[2].clock_ahead)
        cluster.converge(machines, within=MAX_HEALING_S)
        cluster.end()
