"""A revoked node's best tricks, one by one. The scenario `a_thief_lies` mixes them at random."""

from __future__ import annotations

import logging
from collections.abc import Iterator

import pytest

from tests.lab.owner import Owner
from tests.sim.cluster import Cluster, Fault
from tests.sim.virtual_system import virtual_system
from tests.sim.world.internet import Kind
from tests.sim.world.second_day import World
from tests.sim.world.thief import Tactics, Thief, expect_revocation, restart, steal
from wesher.mesh.known_doors import KnownDoors

pytestmark = pytest.mark.guards("T-69")


@pytest.fixture
def world() -> Iterator[World]:
    """A hub, the server that will be stolen, and two laptops. Nobody has --join."""
    with virtual_system(level=logging.INFO, report=print):
        cluster = Cluster("thief", report=print)
        cluster.owner = Owner(net=cluster.overlay_net)
        made = World(cluster, Kind.PUBLIC, (4,))
        for kind in (Kind.PUBLIC, Kind.HOME, Kind.HOME):
            made.add_computer(made.add_site(kind, (4,)))
        made.set_up()
        for computer in made.computers:
            computer.contacts = []
        yield made
        cluster.end()


def lie_until_revoked(world: World, tactics: Tactics) -> None:
    """The laptop hears the lies both before and after a restart."""
    _, stolen, laptop, _ = world.computers
    steal(world, stolen, laptop, tactics)
    world.cluster.run(20)
    restart(world, laptop)
    world.cluster.run(30)
    world.mend()
    expect_revocation(world, stolen, laptop)


def test_a_laptop_that_believes_all_members_at_the_thiefs_addresses_finds_them_again(world: World) -> None:
    lie_until_revoked(world, Tactics([Thief.move_to_his_address], 1000, ()))
    world.expect_healing()


def test_without_known_doors_it_never_hears_of_the_revocation(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(KnownDoors, "take_next", lambda _: [])
    with pytest.raises(Fault, match="the revocation arrives"):
        lie_until_revoked(world, Tactics([Thief.move_to_his_address], 1000, ()))


def test_members_get_their_addresses_back_even_if_the_thief_forwards_their_pings(world: World) -> None:
    lie_until_revoked(world, Tactics([Thief.move_to_his_address], 1000, ("udp",)))
    world.expect_healing()
    world.expect_calm()


def test_a_laptop_finds_another_one_that_the_thief_has_made_it_forget(world: World) -> None:
    """The other one has to refute that, and can't be told without a tunnel."""
    lie_until_revoked(world, Tactics([Thief.have_forgotten], 1000, ()))
    world.expect_healing()
