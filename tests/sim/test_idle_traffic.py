"""What a quiet mesh costs a node behind NAT, and that the savings don't delay the news."""

from __future__ import annotations

from functools import partial

import pytest

from tests.sim.cluster import Cluster
from tests.sim.world.computer import Computer
from tests.sim.world.meter import measure, start_idle_mesh
from wesher.wire.messages import NodeState


def get_state(observer: Computer, of: Computer) -> NodeState:
    return next(member.state for member in observer.node.members() if member.name == of.name)


@pytest.mark.parametrize(
    ("public", "has_owner", "budget_mb_per_h"),
    [
        (1, False, 1.6),
        (2, True, 3.9),
        pytest.param(13, True, 5.0, marks=pytest.mark.nightly),
        pytest.param(13, False, 2.4, marks=pytest.mark.nightly),
    ],
)
def test_an_idle_laptop_in_a_mesh_of_14_keeps_to_its_budget(
    cluster: Cluster, public: int, has_owner: bool, budget_mb_per_h: float
) -> None:
    world = start_idle_mesh(cluster, public, 14 - public, has_owner=has_owner)
    traffic = measure(world, world.computers[public:], 300)
    assert budget_mb_per_h / 2 < sum(traffic.values()) < budget_mb_per_h, traffic


def test_the_watcher_suspects_a_dead_laptop_at_once_and_the_others_confirm_that(cluster: Cluster) -> None:
    world = start_idle_mesh(cluster, 1, 6, has_owner=False)
    for laptop in world.computers[1:4]:
        laptop.power_off()
        cluster.run(3)
        assert get_state(world.hub, laptop) is NodeState.SUSPECT
        cluster.run(7)  # a single accuser would wait for 14 s
        assert {get_state(one, laptop) for one in world.running} == {NodeState.DEAD}
        cluster.run(30)


def test_a_laptop_reopens_its_tunnel_when_its_watchers_pings_stop(cluster: Cluster) -> None:
    """Its router has forgotten all flows, and the next keepalive may be 25 s away."""
    world = start_idle_mesh(cluster, 1, 8, has_owner=False)
    for laptop in world.computers[1:5]:
        assert laptop.host.site is not None
        laptop.host.site.renumber()
        cluster.run(3)
        replies: list[None] = []
        world.hub.host.ping(laptop.overlay_addr, partial(replies.append, None))
        cluster.run(0.5)
        assert replies
        cluster.run(40)


@pytest.mark.guards("C-99")
@pytest.mark.parametrize("is_laptop_behind", [False, True])
def test_a_brief_push_pull_brings_news_that_gossip_has_missed(cluster: Cluster, is_laptop_behind: bool) -> None:
    world = start_idle_mesh(cluster, 1, 1, has_owner=False)
    behind, ahead = reversed(world.computers) if is_laptop_behind else world.computers
    ahead.node.update_meta(ahead.node.me.meta)
    ahead.node._outbox.broadcasts.drop(ahead.name)
    cluster.run(16)
    assert ahead.node.me.as_alive() in [member.as_alive() for member in behind.node.members()]
