"""Tunnels over TCP, from a laptop whose network blocks UDP. tests/e2e/test_carriers.py has them on real sockets."""

from __future__ import annotations

import pytest

from tests.lab.owner import Owner
from tests.sim.cluster import Cluster
from tests.sim.world.computer import Computer
from tests.sim.world.host import Host
from tests.sim.world.internet import Kind, Packet, Site
from tests.sim.world.second_day import World, lose_agent
from tests.sim.world.traffic import Traffic
from wesher.agent import local_node
from wesher.agent.mesh.paths.tunnel_silence import PATIENCE_S
from wesher.agent.mesh.relay.carrier_format import HEADER
from wesher.agent.swim.io import StreamData
from wesher.agent.swim.streams.server import ADDRESS_CHECK_TIMEOUT_S
from wesher.agent.tunnels import path_monitor
from wesher.common.wire.endpoint import Endpoint

IPV4, IPV6, BOTH = (4,), (6,), (4, 6)


class Trip:
    """A server, a NAS at home, and a laptop in a hotel. `opened` lists the connections that were carriers."""

    def __init__(
        self, cluster: Cluster, versions: tuple[int, ...] = IPV4, *, blocks_udp: bool = True, servers: int = 1
    ) -> None:
        self.world = world = World(cluster, Kind.PUBLIC, BOTH)
        self.servers = [world.hub, *(world.add_computer(world.add_site(Kind.PUBLIC, IPV4)) for _ in range(servers - 1))]
        self.nas = world.add_computer(self._add_home(IPV4))
        self.hotel = self._add_home(versions)
        self.hotel.blocks_udp = blocks_udp
        self.laptop = world.add_computer(self.hotel)
        self.opened: set[Endpoint] = set()
        world.internet.on_wire = self._note
        world.set_up()

    def _add_home(self, versions: tuple[int, ...]) -> Site:
        site = self.world.add_site(Kind.HOME, versions)
        site.is_symmetric = False
        return site

    def _note(self, host: Host, packet: Packet) -> None:
        event = getattr(packet.payload, "event", None)
        if host is self.laptop.host and isinstance(event, StreamData) and event.data.startswith(HEADER):
            self.opened.add(packet.source)

    def measure_pause(self, to: Computer, seconds: float) -> float:
        """Return the longest pause in the laptop's pings during the next `seconds`."""
        traffic = Traffic(self.laptop, to, 0.1)
        self.world.cluster.run(seconds)
        traffic.stop()
        return max(traffic.list_pauses(), default=0.0)


def read_path(one: Computer, other: Computer) -> tuple[str, str]:
    peer = one.read_peer(other)
    return peer["path"], peer["path_reason"]


@pytest.mark.parametrize("has_owner", [False, True])
@pytest.mark.parametrize("versions", [IPV4, IPV6], ids=["IPv4", "IPv6"])
def test_a_laptop_without_udp_reaches_everybody_and_every_status_says_how(
    cluster: Cluster, versions: tuple[int, ...], has_owner: bool
) -> None:
    cluster.owner = Owner(net=cluster.overlay_net) if has_owner else None
    trip = Trip(cluster, versions)
    server, laptop, nas = trip.world.hub, trip.laptop, trip.nas
    trip.world.expect_calm()
    assert read_path(laptop, server) == read_path(server, laptop) == ("direct", "over_tcp")
    assert read_path(laptop, nas) == ("relayed", "over_tcp")
    assert laptop.read_peer(server)["endpoint"] in map(str, trip.world.list_hub_addresses())
    assert [computer.check_status() for computer in trip.world.computers] == [[], [], []]


@pytest.mark.parametrize("has_owner", [False, True])
def test_a_laptop_that_starts_without_udp_does_not_wait_for_a_handshake_to_time_out(
    cluster: Cluster, has_owner: bool
) -> None:
    cluster.owner = Owner(net=cluster.overlay_net) if has_owner else None
    trip = Trip(cluster)
    world, second = trip.world, trip.world.add_computer(trip.hotel)
    if cluster.owner:
        cluster.publish(world.hub, second.get_certificate(cluster.owner))
    world.join(second)
    traffic = Traffic(second, trip.nas, 0.1)
    cluster.run(20)
    assert sum(traffic.list_pauses()) < ADDRESS_CHECK_TIMEOUT_S + PATIENCE_S


def test_nobody_opens_a_carrier_while_udp_works(cluster: Cluster) -> None:
    trip = Trip(cluster, blocks_udp=False, servers=2)
    trip.world.expect_calm()
    assert not trip.opened
    trip.hotel.blocks_udp = True
    trip.world.expect_healing()
    assert trip.opened


def test_a_tunnel_returns_to_udp_with_hardly_a_pause_and_then_finds_a_direct_path_to_the_nas(cluster: Cluster) -> None:
    trip = Trip(cluster)
    assert trip.measure_pause(trip.nas, 60) == 0  # no attempt at NAT traversal interrupts it
    assert trip.measure_pause(trip.world.hub, 1) == 0
    trip.hotel.blocks_udp = False
    assert trip.measure_pause(trip.world.hub, 30) < 1
    assert read_path(trip.laptop, trip.world.hub) == ("direct", "reachable")
    trip.measure_pause(trip.nas, 60)
    assert read_path(trip.laptop, trip.nas) == ("direct", "punched")


def test_the_other_end_of_a_relayed_tunnel_learns_why_there_is_no_direct_path(cluster: Cluster) -> None:
    trip = Trip(cluster)
    trip.measure_pause(trip.nas, 40)
    assert read_path(trip.nas, trip.laptop) == ("relayed", "peer_over_tcp")


def test_a_connection_that_goes_silent_is_replaced(cluster: Cluster) -> None:
    trip = Trip(cluster)
    cluster.run(30)
    dead = set(trip.opened)
    ports = {source.port for source in dead}
    trip.world.cut(lambda _, __, packet: not ports.isdisjoint((packet.source.port, packet.to.port)))
    assert 1 < trip.measure_pause(trip.world.hub, 30) < 12
    assert len(trip.opened - dead) == 1


@pytest.mark.parametrize("end", ["laptop", "server"])
def test_a_new_agent_carries_on_over_tcp_without_trying_udp_first(cluster: Cluster, end: str) -> None:
    trip = Trip(cluster)
    cluster.run(30)
    computer = trip.laptop if end == "laptop" else trip.world.hub
    computer.split = True
    trip.world.stop(computer)
    computer.power_on()
    trip.world.expect_calm()
    traffic = Traffic(trip.nas, trip.laptop, 0.1)
    lose_agent(trip.world, computer)
    cluster.run(20)
    assert max(traffic.list_pauses()) < 6  # two of them without an agent


def test_a_laptop_that_has_given_up_all_paths_while_offline_gets_through_in_a_hotel(cluster: Cluster) -> None:
    trip = Trip(cluster, blocks_udp=False)
    for offline_s in (12, 18, 24, 30, 60):
        trip.hotel.blocks_udp = False
        cluster.run(40)
        assert read_path(trip.laptop, trip.world.hub) == ("direct", "reachable")
        trip.world.cut(lambda sender, receiver, _: trip.laptop.host in (sender, receiver))
        cluster.run(offline_s)
        trip.hotel.blocks_udp = True
        trip.world.mend()
        trip.world.expect_healing()


@pytest.mark.parametrize(("offline_s", "has_owner"), [(30, True), (300, False)])
def test_a_laptop_that_has_written_off_the_server_gets_back_in_after_a_restart_without_udp(
    cluster: Cluster, offline_s: int, has_owner: bool
) -> None:
    """It remembers that the server has failed, and only the server can refute that, so it has to be told over TCP."""
    cluster.owner = Owner(net=cluster.overlay_net) if has_owner else None
    trip = Trip(cluster, blocks_udp=False)
    trip.world.expect_calm()
    trip.world.cut(lambda sender, receiver, _: trip.laptop.host in (sender, receiver))
    cluster.run(offline_s)
    trip.world.stop(trip.laptop)
    trip.hotel.blocks_udp = True
    trip.world.mend()
    trip.laptop.power_on()
    trip.world.expect_healing()


def test_the_other_relay_takes_over_when_one_dies(cluster: Cluster) -> None:
    trip = Trip(cluster, servers=2)
    trip.world.expect_calm()
    in_use = next(one for one in trip.servers if one.name == trip.laptop.read_peer(trip.nas)["relay"])
    in_use.power_off()
    trip.world.expect_healing()


def test_a_laptop_opens_only_a_few_carriers_and_reaches_the_other_servers_through_those(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(path_monitor, "MAX_CARRIED_RELAYS", 2)
    trip = Trip(cluster, servers=4)
    trip.world.expect_calm()
    paths = sorted(read_path(trip.laptop, server)[0] for server in trip.servers)
    assert paths[0] == "direct"
    assert paths[2:] == ["relayed", "relayed"]


def test_no_carrier_is_opened_to_a_node_that_does_not_offer_it(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A Go node has no flags at all. This relay has only the other one."""
    monkeypatch.setattr(local_node, "CARRIER_FLAG", 0)
    trip = Trip(cluster, blocks_udp=False)
    trip.hotel.blocks_udp = True
    cluster.run(90)
    assert not trip.opened


def test_a_relay_that_was_reached_through_another_gets_its_own_carrier_so_that_it_can_serve(cluster: Cluster) -> None:
    """Only the first server has IPv6, so it is the only relay for a desk without IPv4."""
    trip = Trip(cluster, blocks_udp=False, servers=2)
    world, (first, second) = trip.world, trip.servers
    desk = world.add_computer(world.add_site(Kind.HOME, IPV6))
    world.join(desk)
    world.block(trip.laptop, first, is_total=True)
    trip.hotel.blocks_udp = True
    cluster.run(40)
    # It retries the carrier now and then, for two seconds each time.
    cluster.until(lambda: trip.laptop.describe_path(first).startswith("relayed"), within=5, what="a relay")
    assert trip.laptop.read_peer(first)["relay"] == second.name
    world.mend()
    cluster.until(lambda: trip.laptop.describe_path(first) == "over TCP", within=60, what="a carrier")
    world.expect_healing()


def test_what_a_laptop_could_not_gossip_without_udp_follows_as_soon_as_it_has_a_carrier(cluster: Cluster) -> None:
    """A push/pull leaves it to datagrams to bring the other node any approvals that it lacks."""
    cluster.owner = owner = Owner(net=cluster.overlay_net)
    trip = Trip(cluster)
    server, neighbour = trip.world.hub, trip.world.add_computer(trip.hotel)  # the gossip is spent on this one
    trip.world.join(neighbour)
    cluster.run(3)
    cluster.publish(server, neighbour.get_certificate(owner))
    trip.world.expect_healing()
    for attempt in range(4):  # a regular push/pull may happen to come in time
        trip.world.stop(server)
        cluster.run(30)
        approval = owner.approve(f"new{attempt}", bytes([attempt + 9]) * 32, bytes(32), f"10.77.9.{attempt + 1}")
        cluster.publish(trip.laptop, approval)
        cluster.run(30)
        server.power_on()
        cluster.until(lambda: server.describe_path(trip.laptop) == "over TCP", within=30, what="a carrier")
        cluster.run(4)
        assert server.agent.core.local_node.ownership.has_statement(approval)
