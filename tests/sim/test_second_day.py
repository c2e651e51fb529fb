"""Faults that users have met, each in a world of its own. The scenario `second_day` draws such worlds at random."""

from __future__ import annotations

import logging
import re
from collections.abc import Iterator
from contextlib import nullcontext
from functools import partial
from itertools import pairwise

import pytest

from tests.lab.owner import Owner
from tests.sim.cluster import Cluster, Fault
from tests.sim.virtual_system import virtual_system
from tests.sim.world.computer import Computer
from tests.sim.world.host import Host
from tests.sim.world.internet import ANSWERED_FLOW_S, FORWARDED_PORTS, UNANSWERED_FLOW_S, Kind, Packet
from tests.sim.world.second_day import EVENTS, World, move
from tests.sim.world.traffic import Traffic
from tests.sim.world.wireguard import PORT as WIREGUARD_PORT
from wesher.agent.address.nat_detection import NatDetector
from wesher.agent.mesh.paths.selection import Paths
from wesher.common.metadata.node import decode
from wesher.common.wire.endpoint import Endpoint

IPV4, IPV6, BOTH = (4,), (6,), (4, 6)


@pytest.fixture
def cluster(request: pytest.FixtureRequest) -> Iterator[Cluster]:
    with virtual_system(level=logging.INFO, report=print):
        made = Cluster(request.node.originalname, report=print)
        yield made
        made.end()


def start(cluster: Cluster, hub: Kind, *others: Kind, has_dns_name: bool = False) -> World:
    """Return a working mesh of a first server, and of one more computer at each of the `others` sites."""
    world = World(cluster, hub, IPV4, has_dns_name=has_dns_name)
    for kind in others:
        world.add_computer(world.add_site(kind, IPV4))
    world.set_up()
    return world


@pytest.mark.parametrize("downtime_s", [3, 400])
@pytest.mark.parametrize("is_clean", [True, False])
def test_the_quick_start_survives_reboots_of_its_cloud_server(
    cluster: Cluster, is_clean: bool, downtime_s: int
) -> None:
    world = start(cluster, Kind.CLOUD, Kind.HOME, Kind.HOME)
    for _ in range(2):
        world.stop(world.hub) if is_clean else world.hub.power_off()
        cluster.run(downtime_s)
        world.hub.power_on()
        world.expect_healing()
        cluster.run(5)


def test_a_laptop_returns_after_everybody_has_forgotten_it_and_removed_its_tunnels(cluster: Cluster) -> None:
    world = start(cluster, Kind.PUBLIC, Kind.HOME, Kind.HOME)
    cluster.run(10)
    world.cut(lambda sender, receiver, _: world.computers[1].host in (sender, receiver))
    cluster.run(400)
    world.mend()
    world.expect_healing()


def test_a_laptop_finds_a_forgotten_server_that_advertises_another_ip_version(cluster: Cluster) -> None:
    """It remembers the server's death for longer than the server, and cannot say so at the advertised address."""
    world = World(cluster, Kind.PUBLIC, BOTH)
    world.add_computer(world.add_site(Kind.PUBLIC, IPV6))
    laptop = world.add_computer(world.add_site(Kind.HOME, IPV4))
    world.set_up()
    world.stop(world.hub)
    world.hub.power_on()
    world.expect_healing()
    cluster.run(30)
    world.cut(lambda sender, receiver, _: laptop.host in (sender, receiver))
    cluster.run(100)
    world.mend()
    world.expect_calm()


def test_nobody_forgets_the_address_that_worked_when_a_server_advertises_a_wrong_one(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    world = start(cluster, Kind.CLOUD, Kind.HOME, Kind.HOME)
    cluster.run(5)
    world.stop(world.hub)
    monkeypatch.setattr(NatDetector, "restore", lambda *_: None)
    world.hub.power_on()
    world.expect_healing()
    world.expect_calm()


def test_a_node_that_has_missed_the_move_of_its_neighbour_to_a_public_address_follows_it(cluster: Cluster) -> None:
    """The private address, under which it still knows the server, never stops answering."""
    world = start(cluster, Kind.CLOUD)
    neighbour = world.add_computer(world.sites[0])
    world.join(neighbour)
    world.expect_healing()
    world.cut(lambda _, receiver, packet: receiver is neighbour.host and packet.protocol == "udp")
    world.join(world.add_computer(world.add_site(Kind.HOME, IPV4)))
    cluster.run(30)
    world.mend()
    world.expect_healing()
    assert {member.endpoint.ip for member in neighbour.node.members()} >= {*world.list_hub_addresses()}


def test_a_dns_name_follows_a_home_server_to_its_new_address(cluster: Cluster) -> None:
    world = start(cluster, Kind.HOME, Kind.HOME, Kind.HOME, has_dns_name=True)
    cluster.run(100)
    world.sites[0].renumber()
    world.update_dns()
    world.expect_healing()
    world.expect_calm()


@pytest.mark.parametrize("has_dns_name", [False, True])
def test_a_laptop_that_loses_ipv6_needs_the_dns_name_of_a_cloud_server_that_it_joined_over_ipv6(
    cluster: Cluster, has_dns_name: bool
) -> None:
    """No packet has ever carried the server's public IPv4 address, so without the name nobody can know it."""
    world = World(cluster, Kind.CLOUD, BOTH, has_dns_name=has_dns_name)
    laptop = world.add_computer(world.add_site(Kind.HOME, IPV6))
    world.set_up()
    assert EVENTS[move](world, laptop) == has_dns_name
    world.add_site(Kind.HOME, IPV4).plug_in(laptop.host, laptop.host.number)
    with nullcontext() if has_dns_name else pytest.raises(Fault, match="not healed"):
        world.expect_healing()


@pytest.mark.parametrize("has_hairpin", [False, True])
def test_a_desktop_next_to_a_home_server_reaches_a_laptop_elsewhere(cluster: Cluster, has_hairpin: bool) -> None:
    world = World(cluster, Kind.HOME, IPV4)
    world.sites[0].has_hairpin = has_hairpin
    desktop = world.add_computer(world.sites[0])
    world.add_computer(world.add_site(Kind.HOME, IPV4))
    world.set_up()
    world.stop(desktop)
    desktop.power_on()
    world.expect_healing()
    world.expect_calm()


@pytest.mark.parametrize("has_owner", [False, True])
def test_a_home_server_is_reached_although_the_router_lends_its_ports_to_a_desktop(
    cluster: Cluster, has_owner: bool
) -> None:
    """The router forgets its flows with its address, and the desktop is the first to send to the other server."""
    cluster.owner = Owner(net=cluster.overlay_net) if has_owner else None
    world = start(cluster, Kind.HOME, Kind.PUBLIC, has_dns_name=True)
    home, other = world.sites[0], world.computers[1]
    desktop = world.add_computer(home)
    world.join(desktop)
    if cluster.owner is not None:
        cluster.publish(world.hub, desktop.get_certificate(cluster.owner))
    world.expect_calm()
    home.renumber()
    world.update_dns()
    for port in FORWARDED_PORTS:
        desktop.host.send("udp", port, Endpoint(other.host.addresses[4], port), b"")
    cluster.run(5)
    for _ in range(90):
        replies: list[None] = []
        other.host.ping(world.hub.overlay_addr, partial(replies.append, None))
        cluster.run(1)
        assert replies
    assert other.check_status() == []


@pytest.mark.parametrize("has_desktop", [False, True])
def test_a_home_server_sends_keepalives_only_if_a_desktop_shares_its_router(
    cluster: Cluster, has_desktop: bool
) -> None:
    world = start(cluster, Kind.HOME, Kind.PUBLIC, Kind.PUBLIC)
    if has_desktop:
        world.join(world.add_computer(world.sites[0]))
    world.expect_calm()
    sent_at = [cluster.now]

    def record(sender: Host, receiver: Host, packet: Packet) -> bool:
        if (sender, receiver, packet.to.port) == (world.hub.host, world.computers[1].host, WIREGUARD_PORT):
            sent_at.append(cluster.now)
        return False

    world.cut(record)
    cluster.run(300)
    longest_gap_s = max(later - earlier for earlier, later in pairwise([*sent_at, cluster.now]))
    assert (longest_gap_s < UNANSWERED_FLOW_S) is has_desktop


@pytest.mark.parametrize("kind", [Kind.HOME, Kind.PUBLIC])
def test_nodes_without_a_common_ip_version_talk_through_one_that_has_both(cluster: Cluster, kind: Kind) -> None:
    world = World(cluster, Kind.PUBLIC, BOTH)
    world.add_computer(world.add_site(kind, IPV4))
    world.add_computer(world.add_site(Kind.PUBLIC, IPV6))
    world.set_up()
    world.expect_calm()


def test_neighbours_talk_directly_although_they_have_chosen_different_ip_versions(cluster: Cluster) -> None:
    world = World(cluster, Kind.PUBLIC, BOTH)
    home = world.add_site(Kind.HOME, BOTH)
    world.add_computer(home)
    world.add_computer(world.add_site(Kind.PUBLIC, IPV6))
    laptop = world.add_computer(world.add_site(Kind.CLOUD, IPV4), has_firewall=True)
    world.set_up()
    home.plug_in(laptop.host, 20)
    world.expect_healing()
    world.expect_calm()
    assert laptop.node.identity.own_ip.version == 6


def test_a_server_that_keeps_its_key_is_reached_before_wireguard_would_notice_its_restart(cluster: Cluster) -> None:
    """WireGuard waits 15 s for a reply before it starts a new handshake."""
    cluster.owner = Owner(net=cluster.overlay_net)
    world = start(cluster, Kind.PUBLIC, Kind.HOME, Kind.HOME)
    cluster.run(20)
    world.hub.power_off()
    world.hub.power_on()
    world.expect_healing()
    assert cluster.recoveries[-1][0] < 15


def test_a_relayed_session_outlives_a_crash_of_the_relays_agent(cluster: Cluster) -> None:
    world = World(cluster, Kind.PUBLIC, IPV4)
    world.hub.split = True
    laptop, desk = (world.add_computer(world.add_site(Kind.HOME, IPV4)) for _ in range(2))
    world.set_up()
    cluster.run(10)
    session = laptop.helper.device.handshakes[desk.helper.public_key]
    world.hub.kill_agent()
    world.hub.power_on()
    world.expect_healing()
    assert laptop.helper.device.handshakes[desk.helper.public_key] == session


def test_peers_find_a_node_whose_wireguard_port_was_changed_and_restored(cluster: Cluster) -> None:
    world = start(cluster, Kind.PUBLIC, Kind.PUBLIC)
    hub, other = world.computers
    assert other.helper is not None
    other.helper.device.port = 41234
    other.host.ping(hub.overlay_addr, lambda: None)
    cluster.until(lambda: other.helper.device.port == 51820, within=31, what="the helper restores the port")
    cluster.run(1)
    assert hub.describe_path(other).endswith(":51820")


def test_a_server_does_not_complain_that_sleeping_laptops_do_not_answer(cluster: Cluster) -> None:
    world = start(cluster, Kind.CLOUD, Kind.HOME)
    for computer in reversed(world.computers):
        cluster.run(5)
        world.stop(computer)
    world.hub.power_on()
    cluster.run(60)
    assert world.hub.list_problems() == []


def test_a_cloud_server_keeps_its_translated_address_through_a_crash_although_a_member_has_only_ipv6(
    cluster: Cluster,
) -> None:
    """It would still answer pings at the old address, so the members would never accept a new one."""
    world = World(cluster, Kind.CLOUD, (4, 6))
    for versions in (IPV4, (6,)):
        world.add_computer(world.add_site(Kind.PUBLIC, versions))
    world.set_up()
    cluster.run(30)
    advertised = world.hub.node.me.endpoint
    world.hub.power_off()
    world.hub.power_on()
    world.expect_healing()
    assert world.hub.node.me.endpoint == advertised


def test_two_laptops_with_one_name_say_so(cluster: Cluster) -> None:
    """The second joins while the first is off, and both advertise the same overlay address."""
    world = start(cluster, Kind.PUBLIC, Kind.HOME)
    laptop, twin = world.computers[1], world.add_computer(world.add_site(Kind.HOME, IPV4))
    world.stop(laptop)
    twin.name = twin.host_name = laptop.name
    world.join(twin)
    cluster.run(20)
    assert twin.list_problems() == []
    laptop.power_on()
    is_reported = lambda: all("NAME_SHARED n2" in one.list_problems() for one in (laptop, twin))  # noqa: E731
    cluster.until(is_reported, within=60, what="both report it")
    for _ in range(30):
        cluster.run(10)
        assert is_reported()


def test_the_log_shows_a_tunnel_moving_to_a_relay_and_back(
    cluster: Cluster, capsys: pytest.CaptureFixture[str]
) -> None:
    world = start(cluster, Kind.PUBLIC, Kind.PUBLIC, Kind.PUBLIC)
    one, other = world.computers[1:]
    world.block(one, other, is_total=False)
    world.expect_healing()
    world.mend()
    world.expect_calm()
    tried = re.findall(r"info: tunnel to 'n[23]': trying (.*)", capsys.readouterr().out)
    assert tried[0] == "relay 'n1'"
    assert tried[-1] in (str(one.host.addresses[4]), str(other.host.addresses[4]))


def test_the_checks_notice_a_tunnel_that_stays_on_a_dead_path(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    world = start(cluster, Kind.PUBLIC, Kind.PUBLIC, Kind.PUBLIC)
    monkeypatch.setattr(Paths, "observe", lambda *_: (False, []))
    one: Computer = world.computers[1]
    world.block(one, world.computers[2], is_total=False)
    with pytest.raises(Fault, match="not healed"):
        world.expect_healing()


def test_a_laptop_that_started_before_its_server_detects_nat_as_soon_as_it_joins(cluster: Cluster) -> None:
    """An unanswered request must not count as asking, or the next one would share its connection and SYN backoff."""
    world = World(cluster, Kind.PUBLIC, IPV4)
    laptop = world.add_computer(world.add_site(Kind.HOME, IPV4))
    world.hub.power_off()
    laptop.take_token(world.hub.name, world.hub.host.addresses[4])
    laptop.power_on()
    cluster.run(3.3)
    world.hub.power_on()
    cluster.until(lambda: world.hub.resolve(laptop.name) is not None, within=10, what="the join")
    cluster.until(lambda: laptop.node.identity.is_hidden, within=2.5, what="NAT detection")


def test_a_laptop_moves_from_ipv6_to_ipv4_although_only_hidden_nodes_know_the_servers_ipv4(cluster: Cluster) -> None:
    """The server has switched to IPv6 for the laptop, and then didn't answer pings at its translated IPv4 address."""
    cluster.owner = Owner(net=cluster.overlay_net)
    world = World(cluster, Kind.CLOUD, BOTH)
    laptop, desktop = (world.add_computer(world.add_site(Kind.HOME, versions)) for versions in (IPV6, IPV4))
    world.set_up()
    cluster.run(10)
    assert world.hub.node.identity.endpoint.ip.version == 6
    desktop.host.site.plug_in(laptop.host, 20)
    world.expect_healing()
    world.expect_calm()


def test_a_dual_stack_server_is_a_relay_from_the_moment_it_starts(cluster: Cluster) -> None:
    """If it advertised its second address before it had started relaying, its clients would give it up."""
    world = World(cluster, Kind.PUBLIC, BOTH)
    world.add_computer(world.add_site(Kind.PUBLIC, IPV4))
    world.set_up()
    world.stop(world.hub)
    world.hub.power_on()
    for _ in range(200):
        cluster.run(0.01)
        assert world.hub.node is None or decode(world.hub.node.me.meta).is_relay


def test_a_desktop_does_not_punch_a_hole_in_the_port_that_its_router_forwards(cluster: Cluster) -> None:
    """The router would give that port to the desktop's flow, and the laptop could no longer reach the home server."""
    world = start(cluster, Kind.HOME, Kind.PUBLIC)
    home, elsewhere = world.sites[0], world.add_site(Kind.HOME, IPV4)
    home.is_symmetric = elsewhere.is_symmetric = False
    desktop, laptop = world.add_computer(home), world.add_computer(elsewhere)
    for computer in (desktop, laptop):
        world.join(computer)
    world.expect_calm()
    world.stop(world.hub)
    cluster.run(ANSWERED_FLOW_S + 10)
    traffic = Traffic(desktop, laptop)
    cluster.run(12)
    world.hub.power_on()
    cluster.run(60)
    traffic.stop()
    world.expect_healing()
    world.expect_calm()
