"""What nodes report after everyday events: the cause, and nothing that merely follows from it."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.lab.faults import expect, expect_cause
from tests.sim.cluster import Cluster
from tests.sim.world.computer import Computer
from tests.sim.world.internet import Kind
from tests.sim.world.owned import OwnedWorld
from tests.sim.world.second_day import World
from wesher.common.wording.faults import Fault

IPV4 = (4,)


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
    assert away.check_status() == [expect(Fault.FAILED, name=crashed.name), expect(Fault.STOPPED, name=leaver.name)]
    assert leaver.name not in {peer.name for peer in away.helper.peers}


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
    warnings = 0
    for computer in world.computers:
        for loop in computer.loops:
            warnings += sum("two nodes have the name" in line.text for line in loop.log_lines)
    return warnings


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


def test_a_revoked_laptop_reports_only_its_revocation(cluster: Cluster):
    world = start(cluster, Kind.HOME, make=OwnedWorld)
    hub, laptop = world.computers
    assert cluster.owner is not None
    cluster.publish(hub, cluster.owner.revoke(laptop.node_key))
    cluster.run(60)
    assert laptop.list_problems() == ["KEY_REVOKED_HERE"]


@pytest.mark.parametrize("is_restarted", [False, True], ids=["running", "restarted"])
def test_a_laptop_whose_server_is_gone_reports_that_once(cluster: Cluster, is_restarted: bool):
    world = start(cluster, Kind.HOME)
    hub, laptop = world.computers
    hub.power_off()
    if is_restarted:
        laptop.power_off()
        laptop.power_on()
    cluster.run(60)
    assert len(laptop.list_problems()) == 1
    assert laptop.check_status() == [expect(Fault.PUBLIC_FAILED, names=hub.name)]


@pytest.mark.parametrize("is_restarted", [False, True], ids=["running", "restarted"])
def test_a_laptop_with_an_old_cluster_key_blames_the_key(cluster: Cluster, is_restarted: bool):
    world = start(cluster, Kind.HOME)
    hub, laptop = world.computers
    hub.power_off()
    configure = hub._config
    hub._config = lambda contacts: replace(configure(contacts), cluster_key=bytes(32))  # type: ignore[method-assign]
    hub.disk.content = None
    hub.power_on()
    if is_restarted:
        laptop.power_off()
        laptop.power_on()
    cluster.run(60)
    assert [*map(expect_cause(Fault.OTHER_KEY).is_start_of, laptop.check_status())] == [True]


def test_a_new_node_does_not_seem_to_have_reached_the_mesh_before_its_request_is_listed(cluster: Cluster) -> None:
    """`wesher join` prints the owner's command as soon as approval is the only problem, and a script then runs it."""
    world = start(cluster, make=OwnedWorld)
    laptop = world.add_computer(world.add_site(Kind.HOME, IPV4))
    world.join(laptop)
    cluster.until(lambda: laptop.list_problems() == ["NOT_SIGNED_HERE"], within=10, what="only approval is missing")
    assert [one.request.name for one in world.hub.node.list_waiting(cluster.underlay.now)] == [laptop.name]
