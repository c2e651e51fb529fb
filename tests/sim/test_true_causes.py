"""What nodes report after everyday events: the cause, and nothing that merely follows from it."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.lab.faults import expect
from tests.sim.cluster import Cluster
from tests.sim.virtual_system import virtual_system
from tests.sim.world.computer import Computer
from tests.sim.world.internet import Kind
from tests.sim.world.second_day import World
from wesher.faults import Fault

IPV4 = (4,)


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    with virtual_system():
        cluster = Cluster("true causes")
        yield cluster
        cluster.end()


def start(cluster: Cluster, *kinds: Kind, make: type[World] = World) -> World:
    """Return a mesh of a public server, and a computer at a site of each kind."""
    world = make(cluster, Kind.PUBLIC, IPV4)
    for kind in kinds:
        world.add_computer(world.add_site(kind, IPV4))
    world.set_up()
    return world


def disconnect(world: World, computer: Computer) -> None:
    world.cut(lambda sender, receiver, _: computer.host in (sender, receiver))


@pytest.mark.parametrize("kind", [Kind.PUBLIC, Kind.HOME])
@pytest.mark.parametrize("absence", ["off", "cut off", "asleep"])
def test_a_node_that_was_away_learns_who_has_left_and_who_has_failed(cluster: Cluster, kind: Kind, absence: str):
    world = start(cluster, kind, Kind.HOME, Kind.PUBLIC)
    _, away, leaver, crashed = world.computers
    if absence == "off":
        world.stop(away)
    else:
        disconnect(world, away)
        away.pause(200 * (absence == "asleep"))
    world.stop(leaver)
    crashed.power_off()
    cluster.run(200)
    world.mend()
    away.power_on()
    cluster.run(60)
    assert away.check_status() == [expect(Fault.FAILED, name=crashed.name)]
    assert away.resolve(leaver.name) is None


def test_a_leave_does_not_hide_a_later_failure(cluster: Cluster):
    """The server has only seen the leave, and is back before the node that has seen the rest reconnects."""
    world = start(cluster, Kind.PUBLIC, Kind.PUBLIC)
    hub, witness, crashed = world.computers
    world.stop(crashed)
    cluster.run(5)
    world.stop(hub)
    crashed.power_on()
    world.expect_healing()
    crashed.power_off()
    cluster.run(120)
    hub.power_on()
    cluster.run(60)
    assert witness.check_status() == [expect(Fault.FAILED, name=crashed.name)]


def count_conflict_warnings(world: World) -> int:
    lines = (line for computer in world.computers for loop in computer.loops for line in loop.log_lines)
    return sum("two nodes have the name" in line.text for line in lines)


def test_a_node_that_crashes_and_returns_at_another_address_is_no_namesake(cluster: Cluster):
    world = start(cluster, Kind.PUBLIC, Kind.PUBLIC)
    moved = world.computers[1]
    for number in (20, 21, 20):
        moved.power_off()
        world.add_site(Kind.PUBLIC, IPV4).plug_in(moved.host, number)
        moved.power_on()
        cluster.run(90)
    world.expect_healing()
    assert count_conflict_warnings(world) == 0


def test_two_running_nodes_with_one_name_are_logged(cluster: Cluster):
    world = start(cluster, Kind.PUBLIC)
    world.join(world.add_computer(world.add_site(Kind.PUBLIC, IPV4), name=world.computers[1].name))
    cluster.until(lambda: count_conflict_warnings(world) > 0, within=300, what="a warning")
