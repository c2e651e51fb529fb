"""A restart or a reboot is no warning in any other node's log. A node that stays away is."""

from __future__ import annotations

import logging

import pytest

from tests.sim.cluster import Cluster
from tests.sim.world.computer import Computer
from tests.sim.world.meter import start_idle_mesh
from tests.sim.world.second_day import STOP_WITHIN_S, World
from wesher.agent.events import REBOOT_S, RESTART_S


def list_lines(computer: Computer, level: int = logging.WARNING) -> list[str]:
    assert computer.life is not None
    return [line.text for line in computer.life.loop.log_lines if line.level >= level]


def restart_agent(world: World, computer: Computer) -> None:
    """The helper keeps the tunnels, and the agent is slow to start."""
    computer.stop_agent()
    world.cluster.until(lambda: computer.life is None, within=STOP_WITHIN_S, what="the agent stops")
    world.cluster.run(40)
    computer.power_on()


def reboot(world: World, computer: Computer) -> None:
    world.stop(computer)
    world.cluster.run(REBOOT_S - 60)
    computer.power_on()


@pytest.fixture
def world(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> World:
    """A server, which is the only relay, and two laptops. Each has its helper as a separate service."""
    add = cluster.add
    monkeypatch.setattr(cluster, "add", lambda name, **options: add(name, split=True, **options))
    return start_idle_mesh(cluster, 1, 2, has_owner=True)


@pytest.mark.parametrize("index", [0, 1], ids=["server", "laptop"])
@pytest.mark.parametrize("restart", [restart_agent, reboot])
def test_no_other_node_warns_of_a_node_that_returns(world: World, restart, index: int) -> None:
    """Without the server, the laptops lose each other too."""
    computer = world.computers[index]
    others = [other for other in world.computers if other is not computer]
    before = [list_lines(other) for other in others]

    restart(world, computer)
    world.expect_healing()
    world.cluster.run(RESTART_S + REBOOT_S)

    assert [list_lines(other) for other in others] == before
    for other in others:
        noticed = (f"node '{computer.name}' stopped answering", f"node '{computer.name}' left")
        assert any(line.startswith(noticed) for line in list_lines(other, logging.INFO))


@pytest.mark.parametrize(
    ("stop", "within_s", "what"),
    [("crash", RESTART_S + 40, "failed"), ("stop", REBOOT_S + 10, "stayed away after shutting down")],
)
def test_every_other_node_warns_once_of_one_that_stays_away(
    world: World, stop: str, within_s: float, what: str
) -> None:
    *others, laptop = world.computers
    warning = f"node '{laptop.name}' {what} at {laptop.overlay_addr}"
    before = [list_lines(other) for other in others]

    getattr(laptop, stop)()
    world.cluster.run(within_s)
    assert [list_lines(other) for other in others] == [[*lines, warning] for lines in before]


def test_nobody_warns_of_a_node_that_has_left_for_good(world: World) -> None:
    *others, laptop = world.computers
    before = [list_lines(other) for other in others]
    laptop.leave()
    world.cluster.run(REBOOT_S + 10)
    assert [list_lines(other) for other in others] == before
