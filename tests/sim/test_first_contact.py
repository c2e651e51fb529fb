"""A connection works as soon as the name resolves, however the two ends' handshakes fall."""

from __future__ import annotations

from itertools import permutations
from math import inf

import pytest

from tests.sim.cluster import Cluster
from tests.sim.world.computer import Computer
from tests.sim.world.host import Host
from tests.sim.world.internet import Kind, Packet
from tests.sim.world.second_day import World
from tests.sim.world.wireguard import PORT as WIREGUARD_PORT
from wesher.common.config.timing import MAX_DEFERRAL_S

STEP_S = 0.05
INITIATION = b"\x01\0\0\0"


def make_world(cluster: Cluster, round_trip_s: float, *others: Kind) -> World:
    """Return a public server and one more computer at each of the `others` sites. None of them runs yet."""
    world = World(cluster, Kind.PUBLIC, (4,))
    world.internet.latency_s = round_trip_s / 2, round_trip_s / 2
    for kind in others:
        world.add_computer(world.add_site(kind, (4,)))
    return world


def is_wireguard(_sender: Host, _receiver: Host, packet: Packet) -> bool:
    return WIREGUARD_PORT in (packet.to.port, packet.source.port)


def has_peer(one: Computer, other: Computer) -> bool:
    """Return whether `one` has the key that `other` has made at its latest start."""
    return bool(one.helper and other.helper and other.helper.public_key in one.helper.device.peers)


def ping_once(one: Computer, other: Computer, replies: set[tuple[str, str]]) -> None:
    address = one.resolve(other.name)
    assert address is not None
    one.host.ping(address, lambda: replies.add((one.name, other.name)))


@pytest.mark.parametrize("round_trip_s", [0.01, 0.15, 0.4])
@pytest.mark.parametrize("kind", [Kind.PUBLIC, Kind.CLOUD, Kind.HOME])
def test_the_very_first_packet_to_a_new_name_is_answered(cluster: Cluster, kind: Kind, round_trip_s: float) -> None:
    """The simulator's WireGuard drops a packet for a peer without an endpoint, as the kernel's does."""
    world = make_world(cluster, round_trip_s, kind, kind)
    world.hub.power_on()
    for computer in world.computers[1:]:
        world.join(computer)
    waiting, sent_at, replies = list(permutations(world.computers, 2)), {}, set()
    while len(replies) < 6:
        for one, other in [(one, other) for one, other in waiting if one.resolve(other.name)]:
            waiting.remove((one, other))
            sent_at[one.name, other.name] = cluster.now
            ping_once(one, other, replies)
        cluster.run(STEP_S)
        assert [pair for pair, at in sent_at.items() if cluster.now > at + 2 and pair not in replies] == []
        assert cluster.now < 20


def test_a_new_name_resolves_in_the_end_even_if_its_tunnel_never_works(cluster: Cluster) -> None:
    world = make_world(cluster, 0.01, Kind.PUBLIC)
    hub, other = world.computers
    world.cut(is_wireguard)
    hub.power_on()
    world.join(other)
    cluster.until(lambda: hub.resolve(other.name) is not None, within=MAX_DEFERRAL_S + 4, what="the name")


def test_a_known_name_resolves_after_a_reboot_before_its_tunnel_works(cluster: Cluster) -> None:
    world = make_world(cluster, 0.01, Kind.PUBLIC)
    hub, other = world.computers
    world.set_up()
    world.stop(hub)
    world.cut(is_wireguard)
    hub.power_on()
    cluster.until(lambda: hub.resolve(other.name) is not None, within=MAX_DEFERRAL_S / 2, what="the name")


@pytest.mark.parametrize("round_trip_s", [0.01, 0.15, 0.4])
def test_handshakes_that_cross_after_a_power_cut_are_repeated_within_two_seconds(
    cluster: Cluster, round_trip_s: float
) -> None:
    """Each end has a program that sends the moment the other's first initiation leaves, and then never again."""
    world = make_world(cluster, round_trip_s, Kind.PUBLIC)
    world.set_up()
    cluster.run(60)
    initiations: list[float] = []

    def cross(host: Host, packet: Packet) -> None:
        if isinstance(packet.payload, bytes) and packet.payload.startswith(INITIATION) and not initiations:
            initiations.append(cluster.now)
            for one, other in permutations(world.computers):
                if one.host is not host:
                    ping_once(one, other, set())

    def count_sessions() -> int:
        return sum(len(computer.helper.device.handshakes) for computer in world.computers if computer.helper)

    for computer in world.computers:
        computer.power_off()
    world.internet.on_wire = cross
    for computer in world.computers:
        computer.power_on()
    cluster.until(lambda: bool(initiations), within=5, what="a first initiation")
    cluster.run(initiations[0] + round_trip_s + 0.1 - cluster.now)
    assert count_sessions() == 0, "the handshakes have not crossed"
    cluster.run(initiations[0] + 2 - cluster.now)
    assert count_sessions() == 2


@pytest.mark.parametrize("lag_s", [0.0, 0.1, 0.2, 0.3])
def test_busy_programs_at_both_ends_never_wait_for_wireguards_retry(cluster: Cluster, lag_s: float) -> None:
    """Both ends boot at nearly the same time, and each pings the other as soon as it can resolve the name."""
    world = make_world(cluster, 0.4, Kind.PUBLIC)
    world.set_up()
    cluster.run(60)
    pairs, replies = list(permutations(world.computers)), set()
    for computer in world.computers:
        computer.power_off()
    for computer in world.computers:
        computer.power_on()
        cluster.run(lag_s)
    ready_at = inf
    while len(replies) < 2:
        for one, other in pairs:
            if one.resolve(other.name):
                ping_once(one, other, replies)
        if all(has_peer(*pair) for pair in pairs):
            ready_at = min(ready_at, cluster.now)
        cluster.run(STEP_S)
        assert cluster.now < min(ready_at + 3, 120)
