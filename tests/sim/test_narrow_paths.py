"""Lines that drop large packets without a word. wesher/agent/mesh/paths/mtu.py has the rules."""

from __future__ import annotations

from ipaddress import IPv6Network

import pytest

from tests.sim import helper
from tests.sim.cluster import Cluster
from tests.sim.world.computer import Computer
from tests.sim.world.host import Host
from tests.sim.world.internet import Kind, Line, Packet, Site
from tests.sim.world.second_day import HEAL_WITHIN_S, World
from tests.sim.world.traffic import Traffic, list_all_pauses
from tests.sim.world.wireguard import PORT as WIREGUARD_PORT
from wesher.agent.mesh.paths.mtu import AVOID_S
from wesher.agent.tunnels.size_tests import SizeTester
from wesher.common.wording.faults import Fault

IPV4, BOTH = (4,), (4, 6)

PPPOE_BYTES = 1492  # enough for a tunnel over IPv4, but not over IPv6
LINES = {"both": (PPPOE_BYTES, PPPOE_BYTES), "up": (PPPOE_BYTES, 1500), "down": (1500, PPPOE_BYTES)}

MAX_TRIAL_S = 6.0
"""How long large packets may be held up while a tunnel tries a narrow path."""


@pytest.fixture(autouse=True)
def _steady_helper(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(helper, "SLOW_SHARE", 0.0)


def add(world: World, kind: Kind, versions: tuple[int, ...], *, is_symmetric: bool = False) -> Computer:
    site = world.add_site(kind, versions)
    site.is_symmetric = is_symmetric
    return world.add_computer(site)


def get_site(computer: Computer) -> Site:
    assert computer.host.site is not None
    return computer.host.site


def download(one: Computer, other: Computer) -> Traffic:
    return Traffic(one, other, 0.5, is_full_sized=True)


def drop_large_packets(world: World, one: Computer, other: Computer, limit_bytes: int = 1400) -> None:
    """Narrow only the direct path between two computers."""
    world.cut(lambda a, b, packet: {a, b} == {one.host, other.host} and packet.size > limit_bytes)


def assert_no_problems(world: World) -> None:
    assert [problem for computer in world.computers for problem in computer.list_problems()] == []


@pytest.mark.parametrize("line", LINES)
@pytest.mark.parametrize("can_punch_ipv4", [True, False])
def test_two_homes_give_up_a_narrow_ipv6_path_for_ipv4_or_the_relay(
    cluster: Cluster, line: str, can_punch_ipv4: bool
) -> None:
    world = World(cluster, Kind.PUBLIC, IPV4)
    laptop, nas = add(world, Kind.HOME, BOTH), add(world, Kind.HOME, BOTH, is_symmetric=not can_punch_ipv4)
    get_site(laptop).line = Line(*LINES[line])
    world.set_up()
    traffic = download(laptop, nas)
    cluster.run(200)
    (trial_s,) = traffic.list_pauses(1.5)
    assert trial_s < MAX_TRIAL_S
    assert laptop.read_peer(nas)["path_reason"] == ("punched" if can_punch_ipv4 else "narrow")
    assert_no_problems(world)


@pytest.mark.parametrize("kind", [Kind.PUBLIC, Kind.HOME])
@pytest.mark.parametrize("mtus", [(1420, 1420), (1420, 1280), (1280, 1420)])
def test_a_direct_path_that_narrows_is_left_and_not_pulled_back(
    cluster: Cluster, kind: Kind, mtus: tuple[int, int]
) -> None:
    world = World(cluster, Kind.PUBLIC, IPV4)
    ends = add(world, kind, IPV4), add(world, Kind.PUBLIC, IPV4)
    for computer, mtu in zip(ends, mtus, strict=True):
        computer.set_mtu(mtu)
    world.set_up()
    traffic = download(*sorted(ends, key=lambda one: -one.mtu))
    cluster.run(30)
    drop_large_packets(world, *ends)
    cluster.run(200)
    (pause_s,) = traffic.list_pauses()
    assert pause_s < HEAL_WITHIN_S
    assert ends[0].read_peer(ends[1])["path_reason"] == "narrow"
    assert_no_problems(world)


def test_neighbours_on_a_narrow_lan_find_another_path_and_return_once_it_is_repaired(cluster: Cluster) -> None:
    world = World(cluster, Kind.PUBLIC, IPV4)
    laptop = add(world, Kind.HOME, IPV4)
    nas = world.add_computer(get_site(laptop))
    drop_large_packets(world, laptop, nas)
    world.set_up()
    cluster.run(HEAL_WITHIN_S)
    traffic = download(laptop, nas)
    cluster.run(10)
    assert traffic.list_pauses() == []
    traffic.stop()
    world.mend()
    cluster.until(lambda: laptop.describe_path(nas).startswith("direct 192.168."), within=AVOID_S, what="the LAN")


def test_a_narrow_path_to_the_only_relay_is_replaced_by_its_other_address(cluster: Cluster) -> None:
    world = World(cluster, Kind.PUBLIC, BOTH)
    laptop, nas = add(world, Kind.HOME, BOTH), add(world, Kind.HOME, IPV4, is_symmetric=True)
    world.set_up()
    cluster.run(10)
    version = 6 if "[" in laptop.describe_path(world.hub) else 4
    world.cut(lambda a, b, packet: laptop.host in (a, b) and packet.to.ip.version == version and packet.size > 1400)
    download(laptop, nas)
    cluster.run(HEAL_WITHIN_S)
    traffic = download(laptop, nas)
    cluster.run(150)
    assert traffic.list_pauses(1.5) == []
    assert_no_problems(world)


@pytest.mark.parametrize("public_nodes", [1, 2])
def test_without_a_wide_path_small_packets_pass_and_the_mtu_in_the_report_helps(
    cluster: Cluster, public_nodes: int
) -> None:
    world = World(cluster, Kind.PUBLIC, IPV4)
    servers = [world.hub, *(add(world, Kind.PUBLIC, IPV4) for _ in range(public_nodes - 1))]
    laptop = add(world, Kind.HOME, IPV4)
    nas = add(world, Kind.HOME, IPV4, is_symmetric=True)
    get_site(laptop).line = Line(1404, 1404)
    world.set_up()

    small = [Traffic(laptop, other) for other in (*servers, nas)]
    cluster.run(150)
    assert list_all_pauses(small, 3) == []
    assert laptop.list_problems() == [Fault.NO_WIDE_PATH.encode(",".join(server.name for server in servers), 1344)]

    for computer in (laptop, *servers):
        world.stop(computer)
        computer.set_mtu(1344)
        computer.power_on()
    world.expect_healing()
    cluster.run(HEAL_WITHIN_S)
    large = download(nas, laptop), download(laptop, world.hub)
    cluster.run(HEAL_WITHIN_S)
    assert list_all_pauses(large, 1.5) == []
    assert_no_problems(world)


@pytest.mark.parametrize(("limit_bytes", "fault"), [(1404, Fault.NO_WIDE_PATH), (1308, Fault.NO_PATH_FOR_IPV6)])
def test_an_idle_ipv6_overlay_reports_a_narrow_line_until_it_is_repaired(
    cluster: Cluster, limit_bytes: int, fault: Fault
) -> None:
    cluster.overlay_net = IPv6Network("fd00:1::/64")
    world = World(cluster, Kind.PUBLIC, IPV4)
    server = add(world, Kind.PUBLIC, IPV4)
    get_site(server).line = Line(down_bytes=limit_bytes)
    world.set_up()
    cluster.run(HEAL_WITHIN_S)
    assert server.list_problems() == [fault.encode(world.hub.name, limit_bytes - 60)]
    get_site(server).line = Line()
    cluster.run(HEAL_WITHIN_S)
    assert_no_problems(world)


@pytest.mark.parametrize("trouble", ["loss", "icmp", "Go peer"])
def test_nothing_else_is_taken_for_a_narrow_path(
    cluster: Cluster, trouble: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    world = World(cluster, Kind.PUBLIC, IPV4)
    one, other = add(world, Kind.PUBLIC, IPV4), add(world, Kind.PUBLIC, IPV4)
    if trouble == "icmp":
        get_site(one).line = Line(1400, 1400, reports=True)
    if trouble == "Go peer":
        monkeypatch.setattr(SizeTester, "on_probe", lambda *_: None)
    world.set_up()
    if trouble == "loss":
        world.cut(lambda _, __, packet: packet.source.port == WIREGUARD_PORT and cluster.rng.random() < 0.25)
    download(one, other)
    for _ in range(300):
        cluster.run(1)
        assert one.describe_path(other).startswith("direct")
        assert_no_problems(world)


def test_an_idle_tunnel_is_tested_once(cluster: Cluster) -> None:
    world, large = World(cluster, Kind.PUBLIC, IPV4), list[Packet]()
    laptop = add(world, Kind.HOME, IPV4)

    def note(host: Host, packet: Packet) -> None:
        if host is laptop.host and packet.size == 1480:
            large.append(packet)

    world.internet.on_wire = note
    world.set_up()
    cluster.run(600)
    assert len(large) == 4  # a probe and its echo from each end


def test_servers_without_a_wide_path_try_each_other_as_relays_once_and_then_leave_their_tunnels_alone(
    cluster: Cluster,
) -> None:
    """While the tunnel between two of them is relayed, neither can relay to the other for a third node."""
    world = World(cluster, Kind.PUBLIC, IPV4)
    first, second = add(world, Kind.PUBLIC, IPV4), add(world, Kind.PUBLIC, IPV4)
    get_site(world.hub).line = Line(1400, 1400)
    world.set_up()
    cluster.run(50)
    for _ in range(300):
        assert all(one.describe_path(world.hub).startswith("direct") for one in (first, second))
        cluster.run(1)
