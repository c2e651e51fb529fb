"""A laptop is back as soon as its network is, and a false alarm costs it nothing."""

from __future__ import annotations

from collections.abc import Callable
from itertools import permutations, product

import pytest

from tests.lab.owner import Owner
from tests.sim.cluster import Cluster
from tests.sim.world.computer import Computer
from tests.sim.world.internet import Kind, Site
from tests.sim.world.second_day import World
from tests.sim.world.traffic import Traffic, list_all_pauses
from wesher.agent.address.uplink import REPORT_BURST, REPORT_INTERVAL_S

pytestmark = pytest.mark.full

LONG_ABSENCE_S = 330  # by then, the others have dropped the member and its tunnel
PING_INTERVAL_S = 0.1

Event = Callable[[World, Computer], None]


@pytest.fixture(autouse=True)
def _prompt_kernel(monkeypatch: pytest.MonkeyPatch) -> None:
    """The simulated helper's random stalls are longer than the times that are measured here."""
    monkeypatch.setattr("tests.sim.helper.SLOW_SHARE", 0.0)


def add_home(world: World, *, is_symmetric: bool = False, blocks_udp: bool = False) -> Site:
    site = world.add_site(Kind.HOME, (4,))
    site.is_symmetric, site.blocks_udp = is_symmetric, blocks_udp
    return site


def start_mesh(cluster: Cluster, round_trip_s: float = 0.03, **router: bool) -> tuple[World, Computer]:
    """Return a server, a desktop behind NAT, and a laptop behind this `router` that has just been talking to both."""
    world = World(cluster, Kind.PUBLIC, (4,))
    world.internet.latency_s = 0.45 * round_trip_s, 0.55 * round_trip_s
    world.add_computer(add_home(world))
    laptop = world.add_computer(add_home(world, **router))
    laptop.allows_direct = not router.get("is_symmetric")  # each vain attempt at NAT traversal loses packets
    world.set_up()
    for other in world.computers[:-1]:
        Traffic(laptop, other, 0.5, ends_at=cluster.underlay.now + 40)
    cluster.run(40)
    return world, laptop


def start_pings(world: World) -> list[Traffic]:
    return [Traffic(one, other, PING_INTERVAL_S) for one, other in permutations(world.computers, 2)]


def wake(world: World, laptop: Computer, *, has_kernel_wireguard: bool = True) -> None:
    laptop.host.unplug()
    laptop.suspend(LONG_ABSENCE_S, has_kernel_wireguard=has_kernel_wireguard)
    world.cluster.run(LONG_ABSENCE_S + 3)
    laptop.host.configure()


def wake_with_old_sessions(world: World, laptop: Computer) -> None:
    wake(world, laptop, has_kernel_wireguard=False)


def wake_with_a_static_address(world: World, laptop: Computer) -> None:
    laptop.suspend(LONG_ABSENCE_S, has_kernel_wireguard=True)
    world.cluster.run(LONG_ABSENCE_S)


def come_online(world: World, laptop: Computer) -> None:
    laptop.host.unplug()
    world.cluster.run(40)
    laptop.host.configure()


def plug_the_cable_back_in(world: World, laptop: Computer) -> None:
    world.cut(lambda sender, receiver, _: laptop.host in (sender, receiver))
    world.cluster.run(LONG_ABSENCE_S)
    world.mend()
    laptop.host.on_addresses_changed()


def switch_networks(world: World, laptop: Computer) -> None:
    add_home(world).plug_in(laptop.host, 77)


def move_to_a_hotel(world: World, laptop: Computer) -> None:
    add_home(world, blocks_udp=True).plug_in(laptop.host, 77)


def reboot(world: World, laptop: Computer) -> None:
    world.stop(laptop)
    world.cluster.run(30)
    laptop.power_on()


BACK_WITHIN_S: dict[Event, float] = {
    wake: 1.0,
    wake_with_old_sessions: 1.0,
    wake_with_a_static_address: 2.0,  # only gossip's next timer notices
    come_online: 1.0,
    plug_the_cable_back_in: 2.5,  # the laptop has given up on the others too, and they must refute that
    switch_networks: 1.0,
    move_to_a_hotel: 3.0,
    reboot: 1.0,  # without Python's startup
}


@pytest.mark.parametrize("has_owner", [False, True])
@pytest.mark.parametrize("event", BACK_WITHIN_S)
def test_a_laptop_is_back_as_soon_as_its_network_is(cluster: Cluster, event: Event, has_owner: bool) -> None:
    cluster.owner = Owner(net=cluster.overlay_net) if has_owner else None
    world, laptop = start_mesh(cluster)
    event(world, laptop)
    pings = [Traffic(laptop, other, PING_INTERVAL_S) for other in world.computers[:-1]]
    cluster.run(12)
    assert [one.list_pauses(BACK_WITHIN_S[event]) for one in pings] == [[], []]


def test_either_end_is_back_soon_after_a_reboot_although_joining_takes_a_while(cluster: Cluster) -> None:
    """The end with the lower key sets up the saved tunnel before it knows of a relay."""
    world, _ = start_mesh(cluster, round_trip_s=0.15)
    for one, other in [*permutations(world.computers[1:])] * 2:
        reboot(world, one)
        pings = Traffic(one, other, PING_INTERVAL_S)
        cluster.run(12)
        pings.stop()
        assert pings.list_pauses(2.5) == []


def flap_the_route(world: World, laptop: Computer) -> None:
    """The default route comes and goes, while a more specific one carries the tunnels."""
    for seconds in (1, 4, *[0.3, 0.2] * 10, 2, 15):
        laptop.host.has_default_route = not laptop.host.has_default_route
        laptop.host.on_addresses_changed()
        world.cluster.run(seconds)


def step_the_clock(world: World, laptop: Computer) -> None:
    for seconds in (3600, -7200):
        laptop.step_clock(seconds)
        world.cluster.run(5)


def flap_the_route_in_the_past(world: World, laptop: Computer) -> None:
    """The peers would refuse a new handshake."""
    laptop.step_clock(-3600)
    flap_the_route(world, laptop)


def stall_the_agent(world: World, laptop: Computer) -> None:
    laptop.pause(11)
    world.cluster.run(11)


PATHS = {"punched": {}, "relayed": {"is_symmetric": True}, "over TCP": {"blocks_udp": True}}


@pytest.mark.parametrize(
    ("event", "path", "round_trip_s"),
    [
        *product([flap_the_route], PATHS, [0.03, 0.3]),
        (step_the_clock, "punched", 0.03),
        (flap_the_route_in_the_past, "punched", 0.03),
        (stall_the_agent, "punched", 0.03),
    ],
)
def test_a_false_alarm_costs_no_packet_and_no_session(
    cluster: Cluster, event: Event, path: str, round_trip_s: float
) -> None:
    world, laptop = start_mesh(cluster, round_trip_s, **PATHS[path])
    pings = start_pings(world)
    handshakes = dict(laptop.system.device.handshakes)
    event(world, laptop)
    cluster.run(3)
    assert list_all_pauses(pings) == []
    assert laptop.system.device.handshakes == handshakes


def test_a_false_alarm_keeps_idle_tunnels_whose_peers_have_a_firewall(cluster: Cluster) -> None:
    world, laptop = start_mesh(cluster)
    world.computers[1].host.has_firewall = True
    cluster.run(20)
    handshakes = dict(laptop.system.device.handshakes)
    flap_the_route(world, laptop)
    assert laptop.system.device.handshakes == handshakes


def test_a_flapping_route_keeps_the_sessions_although_the_link_takes_a_moment(cluster: Cluster) -> None:
    world, laptop = start_mesh(cluster, is_symmetric=True)
    handshakes = dict(laptop.system.device.handshakes)
    laptop.host.unplug()
    cluster.run(0.2)
    world.cut(lambda sender, receiver, _: laptop.host in (sender, receiver))
    laptop.host.configure()
    cluster.run(0.8)
    world.mend()
    cluster.run(10)
    assert laptop.system.device.handshakes == handshakes


def test_a_flapping_route_causes_little_gossip(cluster: Cluster) -> None:
    world, laptop = start_mesh(cluster)
    assert laptop.agent is not None
    node, began_at = laptop.agent.core.node, cluster.now
    before = node.me.incarnation
    flap_the_route(world, laptop)
    assert 0 < node.me.incarnation - before <= REPORT_BURST + (cluster.now - began_at) / REPORT_INTERVAL_S
