"""What a quiet mesh costs a node behind NAT, and that the savings don't delay the news."""

from __future__ import annotations

from functools import partial

import pytest

from tests.lab.owner import Owner
from tests.sim.cluster import Cluster
from tests.sim.world.computer import Computer
from tests.sim.world.internet import Kind
from tests.sim.world.meter import SETTLE_S, measure, start_idle_mesh
from tests.sim.world.second_day import OFFICE, UNTIL_IDLE_S, World
from tests.sim.world.traffic import Traffic
from wesher.agent.swim.probing.dozing import MAX_SILENCE_S
from wesher.common.config.options import Route
from wesher.common.wire.endpoint import Endpoint
from wesher.common.wire.messages import NodeState
from wesher.warden.options import AcceptedSubnet


def get_state(observer: Computer, of: Computer) -> NodeState:
    return next(member.state for member in observer.node.members() if member.name == of.name)


@pytest.mark.parametrize(
    ("public", "has_owner", "budget_mb_per_h"),
    [
        (1, False, 0.06),
        pytest.param(2, True, 0.1, marks=pytest.mark.nightly),
        pytest.param(13, True, 0.6, marks=pytest.mark.nightly),
        pytest.param(13, False, 0.6, marks=pytest.mark.nightly),
    ],
)
def test_an_idle_laptop_in_a_mesh_of_14_keeps_to_its_budget(
    cluster: Cluster, public: int, has_owner: bool, budget_mb_per_h: float
) -> None:
    world = start_idle_mesh(cluster, public, 14 - public, has_owner=has_owner)
    traffic = measure(world, world.computers[public:], 300)
    assert budget_mb_per_h / 2 < sum(traffic.values()) < budget_mb_per_h, traffic


@pytest.mark.parametrize(("public", "count"), [(1, 100), pytest.param(2, 1000, marks=pytest.mark.full)])
def test_revocations_add_at_most_a_tenth_to_the_idle_traffic_of_any_node(
    cluster: Cluster, public: int, count: int
) -> None:
    world = start_idle_mesh(cluster, public, 3, has_owner=True)
    groups = world.computers[:public], world.computers[public:]
    before = [sum(measure(world, group, 240).values()) for group in groups]

    assert cluster.owner is not None
    cluster.publish(world.hub, *(cluster.owner.revoke(number.to_bytes(32)) for number in range(count)))
    cluster.run(SETTLE_S + 60)

    for computer in world.computers:
        assert computer.agent is not None
        assert len(computer.agent.core.local_node.ownership.revoked) == count
    for group, usual in zip(groups, before, strict=True):
        assert sum(measure(world, group, 240).values()) < 1.1 * usual


def test_a_laptop_that_asks_for_revocations_at_a_servers_second_address_is_idle_too(cluster: Cluster) -> None:
    cluster.owner = Owner(net=cluster.overlay_net)
    world = World(cluster, Kind.PUBLIC, (4, 6), has_dns_name=True)
    laptops = [world.add_computer(world.add_site(Kind.HOME, versions)) for versions in ((4, 6), (6,))]
    world.set_up()
    cluster.run(UNTIL_IDLE_S)
    assert sum(measure(world, laptops, 240).values()) < 0.7  # only the first one dozes


def use(world: World, laptop: Computer, how: str) -> float:
    """Start some traffic to `laptop`, and return how much longer a fault may then go unnoticed, in seconds."""

    def stream() -> None:
        world.hub.host.send("udp", 5004, Endpoint(address, 5004), bytes(1000))
        world.internet.clock.after(0.5, stream)

    address = laptop.overlay_addr
    if how == "one-way":
        laptop.host.has_firewall = True  # so that not even an ICMP error goes back
        stream()
    elif how != "idle":
        Traffic(world.hub if how == "from the server" else world.computers[-1], laptop)
    world.cluster.run(UNTIL_IDLE_S + world.rng.uniform(0, MAX_SILENCE_S))
    return MAX_SILENCE_S if how == "idle" else 0.0


@pytest.mark.parametrize(
    ("how", "others", "suspicion_s"),
    [("idle", "idle", 15), ("from the server", "idle", 15), ("from the server", "in use", 7)],
)
def test_the_watcher_soon_suspects_a_dead_laptop_and_those_in_use_confirm_that(
    cluster: Cluster, how: str, others: str, suspicion_s: float
) -> None:
    """Dozing laptops confirm nothing, and a single accuser waits for 14 s."""
    world = start_idle_mesh(cluster, 1, 5, has_owner=False)
    if others == "in use":
        for other in world.computers[3:]:
            Traffic(other, world.hub)
    for laptop in world.computers[1:3]:
        extra_s = use(world, laptop, how)
        laptop.power_off()
        cluster.run(3 + extra_s)
        assert get_state(world.hub, laptop) is not NodeState.ALIVE
        cluster.run(suspicion_s)
        assert {get_state(one, laptop) for one in world.running} == {NodeState.DEAD}


@pytest.mark.parametrize("how", ["idle", "from the server", "from a laptop", "one-way"])
def test_a_laptop_reopens_its_tunnel_when_its_watchers_pings_stop(cluster: Cluster, how: str) -> None:
    """Its router has forgotten all flows, and the next keepalive may be 25 s away."""
    world = start_idle_mesh(cluster, 1, 4, has_owner=False)
    for laptop in world.computers[1:4]:
        assert laptop.host.site is not None
        extra_s = use(world, laptop, how)
        laptop.host.site.renumber()
        cluster.run(3 + extra_s)
        replies: list[None] = []
        world.hub.host.ping(laptop.overlay_addr, partial(replies.append, None))
        cluster.run(0.5)
        assert replies


def test_gateways_that_nobody_has_been_using_fail_over_within_seconds(cluster: Cluster) -> None:
    world = World(cluster, Kind.PUBLIC, (4,))
    user, *gateways = (world.add_computer(world.add_site(Kind.HOME, (4,))) for _ in range(5))
    user.accepted = [AcceptedSubnet(OFFICE)]
    for gateway in gateways:
        gateway.routes, gateway.host.subnets = [Route(OFFICE)], [OFFICE]
    world.set_up()

    def find_gateway() -> str:
        assert user.helper is not None
        return next(peer.name for peer in user.helper.peers if peer.subnets)

    for _ in gateways[1:]:
        use(world, user, "idle")
        cluster.machines[failed := find_gateway()].power_off()
        cluster.run(4.5)
        assert find_gateway() != failed


def test_an_idle_laptop_fetches_news_on_time_even_if_all_gossip_is_lost(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    world = start_idle_mesh(cluster, 1, 3, has_owner=False)
    for computer in world.computers:
        queue = computer.node._outbox.broadcasts
        monkeypatch.setattr(queue, "take", lambda *args, take=queue.take, **options: take(*args, **options)[:0])
    hub = world.hub.node
    hub.update_meta(hub.me.meta)
    cluster.run(20)
    for laptop in world.computers[1:]:
        assert hub.me.as_alive() in [member.as_alive() for member in laptop.node.members()]


@pytest.mark.covers("C-99")
@pytest.mark.parametrize("is_laptop_behind", [False, True])
def test_a_brief_push_pull_brings_news_that_gossip_has_missed(cluster: Cluster, is_laptop_behind: bool) -> None:
    world = start_idle_mesh(cluster, 1, 1, has_owner=False)
    behind, ahead = reversed(world.computers) if is_laptop_behind else world.computers
    ahead.node.update_meta(ahead.node.me.meta)
    ahead.node._outbox.broadcasts.drop(ahead.name)
    cluster.run(121)
    assert ahead.node.me.as_alive() in [member.as_alive() for member in behind.node.members()]
