"""WireGuard ignores a handshake that is older than the last one with the same key, and the mesh must get over that."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from tests.lab.owner import Owner
from tests.sim.cluster import Cluster
from tests.sim.network import PORT as GOSSIP_PORT
from tests.sim.world.computer import Computer
from tests.sim.world.host import Host
from tests.sim.world.internet import Kind, Packet
from tests.sim.world.second_day import HEAL_AFTER_CLOCK_WITHIN_S, World
from tests.sim.world.traffic import Traffic
from tests.sim.world.wireguard import PORT as WIREGUARD_PORT
from tests.sim.world.wireguard import REJECT_AFTER_TIME_S
from wesher.agent.mesh.paths.unanswered import make_bitmap
from wesher.common.metadata.node import decode
from wesher.common.wire.endpoint import Endpoint

HOUR_S, DAY_S, YEAR_S = 3600, 86_400, 365 * 86_400
IDLE_S = REJECT_AFTER_TIME_S + 20


def start(cluster: Cluster, *kinds: Kind, has_owner: bool = True, blocks_udp: bool = False) -> World:
    """Return a mesh of a public hub and these sites, in which the last computer has started the latest handshakes."""
    cluster.owner = Owner(net=cluster.overlay_net) if has_owner else None
    world = World(cluster, Kind.PUBLIC, (4,))
    for kind in kinds:
        world.add_computer(world.add_site(kind, (4,)))
    world.sites[-1].blocks_udp = blocks_udp
    world.set_up()
    cluster.run(IDLE_S)
    reach_all(world, world.computers[-1])
    return world


def reach_all(world: World, source: Computer, within_s: float = HEAL_AFTER_CLOCK_WITHIN_S) -> None:
    """Ping in one direction only, since a handshake from the other end would hide the fault."""
    waiting, began_at = set(world.computers) - {source}, world.cluster.now
    while waiting:
        assert world.cluster.now < began_at + within_s, [one.name for one in waiting]
        for other in filter(waiting.__contains__, world.computers):
            source.host.ping(other.overlay_addr, lambda other=other: waiting.discard(other))
        world.cluster.run(1)
    world.cluster.report(f"reached all after {world.cluster.now - began_at:.0f} s")


def boot(world: World, computer: Computer, step_s: int) -> None:
    computer.power_off()
    computer.step_clock(step_s)
    computer.host.site.renumber()
    world.cluster.run(2)
    computer.power_on()


@pytest.mark.parametrize(
    ("blocks_udp", "step_s"), [(False, HOUR_S), (False, 30 * DAY_S), (False, 50 * YEAR_S), (True, HOUR_S)]
)
def test_a_node_that_boots_in_the_past_gets_back_in(cluster: Cluster, blocks_udp: bool, step_s: int) -> None:
    world = start(cluster, Kind.HOME, Kind.HOME, blocks_udp=blocks_udp)
    board = world.computers[-1]
    boot(world, board, -step_s)
    assert world.hub.ignores_handshakes_of(board)
    reach_all(world, board)
    world.expect_calm()


@pytest.mark.parametrize("has_owner", [False, True])
def test_idle_tunnels_recover_for_good_from_a_step_of_a_running_clock(cluster: Cluster, has_owner: bool) -> None:
    world = start(cluster, Kind.PUBLIC, Kind.PUBLIC, has_owner=has_owner)
    _, other, stepped = world.computers
    stepped.step_clock(-HOUR_S)
    assert other.ignores_handshakes_of(stepped)
    cluster.run(IDLE_S)
    reach_all(world, stepped)
    cluster.run(IDLE_S)
    reach_all(world, stepped, within_s=2)


@pytest.mark.parametrize("step_s", [HOUR_S, YEAR_S, 30 * YEAR_S])
def test_a_node_gets_back_in_after_its_fast_clock_is_corrected(cluster: Cluster, step_s: int) -> None:
    world = start(cluster, Kind.HOME)
    fast = world.computers[-1]
    boot(world, fast, step_s)
    cluster.run(30)
    boot(world, fast, -step_s)
    assert world.hub.ignores_handshakes_of(fast)
    reach_all(world, fast)
    world.expect_calm()


def test_status_names_the_clock_first_but_only_while_handshakes_are_ignored(cluster: Cluster) -> None:
    world = start(cluster, Kind.HOME)
    board = world.computers[-1]
    boot(world, board, -HOUR_S)
    cluster.run(24)
    assert board.list_problems()[0].startswith("CLOCK_BEHIND ")
    reach_all(world, board)
    cluster.run(30)
    assert board.check_status() == []


@pytest.mark.parametrize("has_owner", [False, True])
def test_a_snapshot_from_weeks_ago_gets_back_in(cluster: Cluster, has_owner: bool) -> None:
    """Nothing on its disk shows that its clock is behind, and the others have restarted since."""
    world = start(cluster, Kind.HOME, Kind.HOME, has_owner=has_owner)
    restored = world.computers[-1]
    snapshot = restored.disk.content
    for computer in world.computers:
        computer.power_off()
        computer.step_clock(30 * DAY_S)
        computer.power_on()
    reach_all(world, restored)
    restored.power_off()
    restored.disk.content = snapshot
    restored.step_clock(-30 * DAY_S)
    restored.power_on()
    reach_all(world, restored)
    world.expect_calm()


@pytest.mark.parametrize("has_owner", [False, True])
@pytest.mark.parametrize("blocks_udp", [False, True])
@pytest.mark.parametrize("with_hub", [False, True])
def test_a_snapshot_gets_back_in_although_the_others_remember_a_far_higher_incarnation(
    cluster: Cluster, has_owner: bool, blocks_udp: bool, with_hub: bool
) -> None:
    """They have no tunnel through which to tell it. If the hub is restored too, only a hidden node remembers."""
    world = start(cluster, Kind.HOME, Kind.HOME, has_owner=has_owner, blocks_udp=blocks_udp)
    board = world.computers[-1]
    restored = [world.hub, board] if with_hub else [board]
    snapshots = {computer: computer.disk.content for computer in restored}

    boot(world, board, 30 * DAY_S)
    reach_all(world, board)
    board.power_off()
    board.step_clock(-30 * DAY_S)
    board.host.site.renumber()
    cluster.run(IDLE_S)

    if with_hub:
        world.hub.power_off()
    for computer, snapshot in snapshots.items():
        computer.disk.content = snapshot
        computer.power_on()
    reach_all(world, board)


def record(world: World, port: int) -> Callable[[], None]:
    """Record the datagrams for this port of the hub, until the returned function has a stranger replay them."""
    stranger, payloads = Host(world.internet, has_firewall=False), []
    world.add_site(Kind.PUBLIC, (4,)).plug_in(stranger, 10)
    stranger.is_on, to = True, Endpoint(world.hub.host.addresses[4], port)

    def listen(_: Host, __: Host, packet: Packet) -> bool:
        if (packet.protocol, packet.to) == ("udp", to):
            payloads.append(packet.payload)
        return False

    def replay() -> None:
        world.mend()
        assert payloads
        for payload in payloads:
            assert stranger.send("udp", port, to, payload)
            world.cluster.run(0.01)

    world.cut(listen)
    return replay


@pytest.mark.parametrize("has_owner", [False, True])
def test_replaying_the_gossip_of_a_recovery_resets_nothing(cluster: Cluster, has_owner: bool) -> None:
    world = start(cluster, Kind.PUBLIC, has_owner=has_owner)
    hub, stepped = world.computers
    stepped.step_clock(-HOUR_S)
    cluster.run(IDLE_S)
    replay = record(world, GOSSIP_PORT)
    reach_all(world, stepped)
    cluster.run(IDLE_S)
    before = hub.helper.device.list_statuses()
    replay()
    cluster.run(HEAL_AFTER_CLOCK_WITHIN_S)
    assert hub.helper.device.list_statuses() == before


def test_a_replayed_handshake_that_restores_the_old_timestamp_only_delays_the_recovery(cluster: Cluster) -> None:
    world = start(cluster, Kind.HOME)
    hub, board = world.computers
    replay = record(world, WIREGUARD_PORT)
    boot(world, board, 0)
    reach_all(world, board)
    boot(world, board, -HOUR_S)
    cluster.until(lambda: not hub.ignores_handshakes_of(board), within=HEAL_AFTER_CLOCK_WITHIN_S, what="the reset")
    replay()
    cluster.run(1)
    assert hub.ignores_handshakes_of(board)
    reach_all(world, board)


@pytest.mark.parametrize("kind", [Kind.PUBLIC, Kind.HOME])
def test_a_recovered_tunnel_outlasts_a_stranger_who_keeps_replaying_handshakes(cluster: Cluster, kind: Kind) -> None:
    """The hub has forgotten the recording's timestamp, so its WireGuard follows it once, until the next packet."""
    world = start(cluster, kind)
    hub, board = world.computers
    replay = record(world, WIREGUARD_PORT)
    boot(world, board, 0)
    reach_all(world, board)
    world.mend()
    boot(world, board, -HOUR_S)
    reach_all(world, board)
    traffic = Traffic(board, hub, interval_s=0.2)
    for _ in range(40):
        cluster.run(10)
        replay()
    assert sum(traffic.list_pauses()) < 1


def test_a_false_request_does_not_disturb_a_working_tunnel(cluster: Cluster) -> None:
    world = start(cluster, Kind.HOME)
    hub, laptop = world.computers
    traffic = Traffic(hub, laptop, interval_s=0.2)
    laptop.life.loop.call_soon(laptop.agent.core.local_node.advertise_unanswered, make_bitmap([hub.node_key]))
    cluster.run(HEAL_AFTER_CLOCK_WITHIN_S)
    assert decode(hub.node.get_member(laptop.name).meta).unanswered
    assert traffic.list_pauses() == []
