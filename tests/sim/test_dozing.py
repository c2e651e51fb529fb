"""What a dozing node costs, what wakes it, and that it neither heals late nor serves a revoked node.

The scenario `dozing_day` puts dozing nodes through all everyday events."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from math import inf

import pytest

from tests.sim.cluster import Cluster
from tests.sim.network import PORT
from tests.sim.world.computer import Computer
from tests.sim.world.host import ETHERNET_INDEX, TUNNEL_INDEX
from tests.sim.world.internet import Kind, Packet
from tests.sim.world.meter import measure, start_idle_mesh
from tests.sim.world.second_day import HEAL_WITHIN_S, World, get_new_address
from tests.sim.world.traffic import Traffic
from wesher.agent import local_node
from wesher.agent.swim.probing.dozing import DOZING_CHECK_S, MAX_SILENCE_S
from wesher.agent.swim.probing.schedule import ProbeSchedule
from wesher.agent.tunnels.path_monitor import CHECK_INTERVAL_S
from wesher.common.metadata.node import NodeMeta, encode
from wesher.common.wire.endpoint import Endpoint
from wesher.common.wire.messages import NodeState


def start_dozing_mesh(cluster: Cluster, public: int, hidden: int, *, has_owner: bool = True) -> World:
    world = start_idle_mesh(cluster, public, hidden, has_owner=has_owner)
    await_dozing(world, world.computers[public:])
    return world


def await_dozing(world: World, laptops: list[Computer]) -> None:
    world.cluster.until(lambda: all(laptop.node.dozing_with for laptop in laptops), within=200, what="they doze")
    world.cluster.run(40)  # for the last push/pull


def await_heartbeat(world: World, laptop: Computer) -> None:
    """Run until `laptop` has just received a heartbeat, which is the worst moment for a fault."""
    heartbeats = laptop.node._schedule.heartbeats
    world.cluster.until(lambda: heartbeats.deadline == inf, within=MAX_SILENCE_S, what="it answers")
    world.cluster.until(lambda: heartbeats.deadline < inf, within=MAX_SILENCE_S, what="a heartbeat")


def measure_mb_per_h(world: World, laptops: list[Computer], seconds: float) -> float:
    return sum(measure(world, laptops, seconds).values())


# --- traffic


def test_a_dozing_laptop_with_an_owner_keeps_to_its_budget_even_while_another_is_off(cluster: Cluster) -> None:
    world = start_dozing_mesh(cluster, 1, 2)
    _, laptop, other = world.computers
    other.power_off()
    cluster.run(400)
    assert 0.04 < measure_mb_per_h(world, [laptop], DOZING_CHECK_S) < 0.055  # a real network adds ARP


def test_a_direct_path_to_another_laptop_keeps_neither_awake(cluster: Cluster) -> None:
    world = start_idle_mesh(cluster, 1, 2, has_owner=True)
    _, laptop, other = world.computers
    for site in world.sites:
        site.is_symmetric = False
    Traffic(laptop, other, ends_at=cluster.underlay.now + 30)
    cluster.run(30)
    await_dozing(world, [laptop, other])

    traffic = measure(world, [laptop], 600)
    assert laptop.describe_path(other).startswith("direct")
    assert sum(traffic.values()) < 0.13, traffic


def test_packet_loss_fails_nobody_and_costs_little(cluster: Cluster) -> None:
    world = start_dozing_mesh(cluster, 1, 2)
    incarnations = [computer.node.me.incarnation for computer in world.computers]
    world.internet.loss = 0.02
    assert measure_mb_per_h(world, world.computers[1:], 1200) < 0.35
    assert [computer.node.me.incarnation for computer in world.computers] == incarnations


# --- waking


def test_news_about_another_laptop_arrives_at_once_and_wakes_nobody(cluster: Cluster) -> None:
    """There are more laptops than the watcher's gossip would reach by itself."""
    world = start_dozing_mesh(cluster, 1, 7, has_owner=False)
    _, leaving, *laptops = world.computers
    world.stop(leaving)
    cluster.run(1)
    assert {laptop.node.get_member(leaving.name).state for laptop in laptops} == {NodeState.LEFT}

    for _ in range(80):
        cluster.run(1)
        assert all(laptop.node.dozing_with for laptop in laptops)
    assert {laptop.node.get_member(leaving.name) for laptop in laptops} == {None}


def test_lasting_use_wakes_a_laptop_and_its_watcher_probes_it_again(cluster: Cluster) -> None:
    world = start_dozing_mesh(cluster, 1, 1)
    hub, laptop = world.computers
    Traffic(hub, laptop)
    cluster.until(lambda: not laptop.node.dozing_with, within=30, what="it wakes")
    cluster.run(1)
    laptop.power_off()
    cluster.run(3)
    assert hub.node.get_member(laptop.name).state is not NodeState.ALIVE


def lose_hub_briefly(world: World, _: Computer) -> None:
    world.hub.power_off()
    world.cluster.run(0.5)
    world.hub.power_on()


FAULTS: dict[str, Callable[[World, Computer], None]] = {
    "its router's address": get_new_address,
    "the server's address": lambda world, _: get_new_address(world, world.hub),
    "the server's power": lose_hub_briefly,
    "UDP": lambda _, laptop: setattr(laptop.host.site, "blocks_udp", True),
}


@pytest.mark.parametrize("fault", FAULTS)
def test_a_laptop_that_sends_nothing_is_reached_again_in_time(cluster: Cluster, fault: str) -> None:
    world = World(cluster, Kind.PUBLIC, (4,), has_dns_name=True)
    laptop, other = (world.add_computer(world.add_site(Kind.HOME, (4,))) for _ in range(2))
    world.set_up()
    await_dozing(world, [laptop, other])
    await_heartbeat(world, laptop)

    FAULTS[fault](world, laptop)
    deadline = cluster.now + HEAL_WITHIN_S
    for caller in (world.hub, other):
        replies: list[None] = []
        while not replies:
            assert cluster.now < deadline
            caller.host.ping(laptop.overlay_addr, partial(replies.append, None))
            cluster.run(0.5)


@pytest.mark.parametrize(
    ("interface", "port", "is_believed"),
    [(TUNNEL_INDEX, PORT, True), (ETHERNET_INDEX, PORT, False), (TUNNEL_INDEX, 40_000, False)],
)
def test_a_heartbeat_only_counts_from_the_gossip_port_in_the_tunnel(
    cluster: Cluster, interface: int, port: int, is_believed: bool
) -> None:
    world = start_dozing_mesh(cluster, 1, 1)
    hub, laptop = world.computers
    heartbeat = Packet("udp", Endpoint(laptop.overlay_addr, port), Endpoint(hub.overlay_addr, PORT), b"")
    laptop.power_off()
    for _ in range(6):
        hub.host.receive(heartbeat, interface)
        cluster.run(5)
    assert (hub.node.get_member(laptop.name).state is NodeState.ALIVE) is is_believed


# --- revocations


@pytest.fixture
def stolen_watcher(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> tuple[World, Computer, Computer]:
    """A dozing laptop's watcher has been revoked, and keeps that to itself. No honest node can reach the laptop."""
    world = start_dozing_mesh(cluster, 6, 1)
    *servers, laptop = world.computers
    stolen = cluster.machines[laptop.node.dozing_with]
    honest = [server for server in servers if server is not stolen]
    cluster.until(lambda: len(laptop.disk.load().revocation_sources) == 6, within=1, what="it knows all sources")

    # The thief's agent takes in no news. The honest servers only answer.
    cluster.forged = True
    monkeypatch.setattr(stolen.agent.core.local_node.ownership, "merge", lambda _: False)
    monkeypatch.setattr(stolen.node._membership, "on_message", lambda *_: None)
    for server in honest:
        monkeypatch.setattr(server.agent.core.gossip, "send", lambda *_: None)
    for server in servers:
        monkeypatch.setattr(server.node, "_probe_and_reap", lambda _: None)
        monkeypatch.setattr(server.node, "_start_push_pull", lambda _: None)

    cluster.publish(honest[-1], cluster.owner.revoke(stolen.node_key))  # and only this one knows
    cluster.run(150)
    assert stolen.node_key not in laptop.revoked_in_helper
    assert laptop.node.dozing_with == stolen.name
    return world, stolen, laptop


PACKETS: dict[str, Callable[[Computer, Computer], object]] = {
    "an empty datagram to a closed port": lambda stolen, laptop: stolen.host.send(
        "udp", 40_000, Endpoint(laptop.overlay_addr, 53), b""
    ),
    "one from the laptop": lambda stolen, laptop: laptop.host.send(
        "udp", 40_000, Endpoint(stolen.overlay_addr, 53), b""
    ),
}


@pytest.mark.covers("T-69")
@pytest.mark.parametrize("packet", PACKETS)
def test_a_single_packet_makes_a_dozing_laptop_ask_all_its_sources(stolen_watcher, packet: str) -> None:
    world, stolen, laptop = stolen_watcher
    laptop.host.has_firewall = stolen.host.has_firewall = True  # so that not even an ICMP error goes back
    for computer in (laptop, stolen):
        computer.host.receive_from_link = partial(computer.host.receive, interface=ETHERNET_INDEX)

    PACKETS[packet](stolen, laptop)
    has_arrived = lambda: stolen.node_key in laptop.revoked_in_helper  # noqa: E731
    world.cluster.until(has_arrived, within=CHECK_INTERVAL_S + 1, what="the revocation arrives")


@pytest.mark.nightly
@pytest.mark.covers("T-69")
def test_without_any_packet_the_revocation_arrives_with_the_next_check(stolen_watcher) -> None:
    world, stolen, laptop = stolen_watcher
    has_arrived = lambda: stolen.node_key in laptop.revoked_in_helper  # noqa: E731
    world.cluster.until(has_arrived, within=DOZING_CHECK_S, what="the revocation arrives")


# --- other versions


@pytest.mark.parametrize("older", ["server", "laptop"])
def test_with_an_older_node_at_either_end_a_laptop_is_merely_idle(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, older: str
) -> None:
    """An older server makes no offer, and an older laptop ignores it."""
    if older == "server":
        monkeypatch.setattr(ProbeSchedule, "on_pinged_by_hidden", lambda *_: b"")
    else:
        on_pinged = ProbeSchedule.on_pinged
        monkeypatch.setattr(ProbeSchedule, "on_pinged", lambda *args, **_: on_pinged(*args, may_doze=False))
    world = start_idle_mesh(cluster, 1, 1, has_owner=True)
    assert 0.6 < measure_mb_per_h(world, world.computers[1:], 240) < 0.95


def test_a_laptop_stops_saying_that_it_dozes_when_its_watcher_is_downgraded(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An older watcher would take that for "alert", and probe it at full pace."""
    world = start_dozing_mesh(cluster, 1, 1)
    hub, laptop = world.computers
    hub.kill_agent()
    cluster.run(2)
    monkeypatch.setattr(ProbeSchedule, "on_pinged_by_hidden", lambda *_: b"")
    hub.power_on()
    cluster.run(150)
    assert laptop.node.dozing_with is None
    assert 0.6 < measure_mb_per_h(world, [laptop], 240) < 0.95


def test_a_go_member_gets_neither_an_offer_nor_a_heartbeat(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """It would log an error for each empty datagram. An agent with a Go node's metadata plays it."""
    world = World(cluster, Kind.PUBLIC, (4,))
    go = world.add_computer(world.add_site(Kind.PUBLIC, (4,)), name="a-go")  # the first in line for watching
    laptop = world.add_computer(world.add_site(Kind.HOME, (4,)))

    def encode_like_go(meta: NodeMeta) -> bytes:
        is_go = go.helper is not None and meta.public_key == go.helper.public_key
        return encode(NodeMeta(meta.overlay_addr, meta.public_key, meta.meta_format, claim=None) if is_go else meta)

    monkeypatch.setattr(local_node, "encode", encode_like_go)
    world.start()
    received: list[object] = []
    monkeypatch.setattr(go.node, "receive_keepalive", lambda *arguments: received.append(arguments))
    monkeypatch.setattr(go.node._schedule, "on_ack", lambda _, payload, __: payload and received.append(payload))
    monkeypatch.setattr(go.node._schedule, "on_pinged_by_hidden", lambda _: b"")

    cluster.run(300)
    assert not received
    assert laptop.node.dozing_with in (None, world.hub.name)
    world.expect_healing()
