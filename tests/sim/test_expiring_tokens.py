"""A token that expires, among nodes whose clocks may be wrong."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.sim.cluster import Cluster
from tests.sim.virtual_system import virtual_system
from tests.sim.world.computer import Computer
from tests.sim.world.internet import Kind
from tests.sim.world.owned import PREFIX, OwnedWorld

DAY_S = 86_400


@pytest.fixture
def world() -> Iterator[OwnedWorld]:
    """A hub and a laptop, both approved."""
    with virtual_system():
        cluster = Cluster("expiry")
        made = OwnedWorld(cluster, Kind.PUBLIC, (4,))
        made.add_computer(made.add_site(Kind.HOME, (4,)))
        made.set_up()
        yield made
        cluster.end()


def launch(world: OwnedWorld, lifetime_s: int) -> Computer:
    instance = world.add_computer(world.add_site(Kind.PUBLIC, (4,)), name=f"{PREFIX}1")
    instance.use_token(world.owner, world.token, PREFIX, expires_at=int(world.hub.calendar()) + lifetime_s)
    world.instances.append(instance)
    world.join(instance)
    world.expect_healing()
    return instance


def list_tunnels(computer: Computer) -> set[str]:
    return {*computer.agent.tunnels.peer_sync.active_peers}


def list_faults(computer: Computer) -> list[str]:
    return [problem.split()[0] for problem in computer.list_problems()]


def test_its_nodes_are_announced_and_then_refused_even_after_a_restart(world: OwnedWorld) -> None:
    hub, laptop = world.computers
    instance = launch(world, 120)
    assert [list_faults(one) for one in world.computers] == [["TOKEN_EXPIRES"]] * 3
    world.cluster.run(130)
    assert (list_tunnels(hub), list_tunnels(laptop)) == ({laptop.name}, {hub.name})
    assert list_faults(instance)[0] == "TOKEN_EXPIRED_HERE"

    for computer in (hub, instance):
        computer.power_off()
        computer.power_on()
    world.cluster.run(60)
    assert (list_tunnels(hub), list_tunnels(laptop)) == ({laptop.name}, {hub.name})
    world.terminate(instance)
    world.cluster.run(300)
    assert hub.check_status() == laptop.check_status() == []


def test_a_distant_expiry_is_no_problem(world: OwnedWorld) -> None:
    launch(world, 15 * DAY_S)
    assert [list_faults(one) for one in world.computers] == [[]] * 3


@pytest.mark.parametrize("index", range(3), ids=["hub", "laptop", "instance"])
@pytest.mark.parametrize("restarts", [False, True])
def test_a_clock_that_was_ahead_does_no_lasting_harm(world: OwnedWorld, index: int, restarts: bool) -> None:
    hub, laptop = world.computers
    launch(world, 3600)
    wrong = world.computers[index]
    wrong.step_clock(7200)
    for _ in range(120):
        world.cluster.run(1)
        assert laptop.name in list_tunnels(hub)
        assert hub.name in list_tunnels(laptop)
    if restarts:
        wrong.power_off()
    wrong.step_clock(-7200)
    wrong.power_on()
    world.expect_healing()
