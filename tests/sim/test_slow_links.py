"""A round trip of one second, as by satellite. The `slow_second_day` scenario puts such meshes through faults."""

from __future__ import annotations

import pytest

from tests.lab.owner import Owner
from tests.sim.cluster import Cluster
from tests.sim.world.internet import Kind
from tests.sim.world.meter import measure
from tests.sim.world.second_day import UNTIL_IDLE_S
from tests.sim.world.slow import MAX_DELAY_S, SlowWorld


def start(cluster: Cluster, *kinds: Kind, is_symmetric: bool = False) -> SlowWorld:
    world = SlowWorld(cluster, Kind.PUBLIC, (4,))
    for kind in kinds:
        site = world.add_site(kind, (4,))
        site.delay_s, site.is_symmetric = MAX_DELAY_S, is_symmetric
        world.add_computer(site)
    world.set_up()
    return world


@pytest.mark.parametrize("has_owner", [False, True])
def test_every_node_learns_how_it_is_reached_and_gets_direct_paths(cluster: Cluster, has_owner: bool) -> None:
    cluster.owner = Owner(net=cluster.overlay_net) if has_owner else None
    world = start(cluster, Kind.CLOUD, Kind.HOME, Kind.HOME)
    world.expect_calm()
    assert [one.node.identity.is_hidden for one in world.computers] == [False, False, True, True]
    assert not world.computers[1].node.me.endpoint.ip.is_private


@pytest.mark.covers("C-111")
def test_laptops_that_are_two_seconds_apart_suspect_nobody_and_become_idle(cluster: Cluster) -> None:
    world = start(cluster, Kind.HOME, Kind.HOME, is_symmetric=True)
    cluster.run(UNTIL_IDLE_S)
    incarnations = [one.node.me.incarnation for one in world.computers]
    assert sum(measure(world, world.computers[1:], 600).values()) < 1.0  # the simulated TCP repeats its segments here
    assert [one.node.me.incarnation for one in world.computers] == incarnations


@pytest.mark.parametrize("kind", [Kind.PUBLIC, Kind.HOME])
def test_nobody_keeps_suspecting_a_server_that_is_two_seconds_away_through_a_relay(
    cluster: Cluster, kind: Kind
) -> None:
    """Its acks all come after the usual deadline, so they can't show how long to wait for them."""
    world = SlowWorld(cluster, Kind.PUBLIC, (4, 6))
    world.add_computer(world.add_site(Kind.PUBLIC, (6,)))
    world.add_computer(world.add_site(kind, (4,)))
    for site in world.sites:
        site.delay_s = MAX_DELAY_S
    world.set_up()
    cluster.run(90)
    incarnations = [one.node.me.incarnation for one in world.computers]
    cluster.run(90)
    assert [one.node.me.incarnation for one in world.computers] == incarnations
