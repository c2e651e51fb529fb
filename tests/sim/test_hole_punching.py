"""NAT traversal between two laptops, behind every kind of router. wesher/agent/mesh/traversal/ describes the
procedure."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from ipaddress import ip_address
from itertools import combinations_with_replacement, permutations

import pytest

from tests.lab.owner import Owner
from tests.sim import helper
from tests.sim.cluster import Cluster
from tests.sim.network import PORT
from tests.sim.world.computer import Computer
from tests.sim.world.host import ETHERNET_INDEX, TUNNEL_INDEX, Host
from tests.sim.world.internet import Kind, Packet
from tests.sim.world.second_day import World
from tests.sim.world.traffic import Traffic
from tests.sim.world.wireguard import PORT as WIREGUARD_PORT
from wesher.agent.mesh.traversal.attempts import MIN_INTERVAL_S, PUNCH_REST_S, RETRY_DELAY_S, STABLE_S
from wesher.agent.mesh.traversal.datagrams import Go, Located, Offer, Probe, Ready, TraversalMessage, encode_traversal
from wesher.agent.tunnels import rendezvous
from wesher.common.wire.endpoint import Endpoint

IPV4, BOTH = (4,), (4, 6)

ROUTERS = {
    "firewall": None,
    "home": {},
    "open": {"is_open": True},
    "cone": {"moves_ports": True},
    "symmetric": {"is_symmetric": True},
}


@pytest.fixture(autouse=True)
def _steady_helper(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(helper, "SLOW_SHARE", 0.0)  # the promised times are for a helper that doesn't stall


def add_laptop(world: World, router: str, versions: tuple[int, ...] = IPV4) -> Computer:
    features = ROUTERS[router]
    site = world.add_site(Kind.PUBLIC if features is None else Kind.HOME, versions)
    vars(site).update({"is_symmetric": False, "is_open": False, "moves_ports": False} | (features or {}))
    return world.add_computer(site, has_firewall=features is None)


@dataclass
class Pair:
    world: World
    one: Computer
    other: Computer

    @property
    def is_direct(self) -> bool:
        return all(a.describe_path(b).startswith("direct") for a, b in permutations((self.one, self.other)))

    @property
    def attempts(self) -> int:
        return self.one.agent.tunnels.puncher.results.total()

    @property
    def reasons(self) -> list[str]:
        return [a.read_peer(b)["path_reason"] for a, b in permutations((self.one, self.other))]

    def punch(self) -> None:
        traffic = Traffic(self.one, self.other)
        self.world.cluster.until(lambda: self.attempts > 0 and self.is_direct, within=10, what="a direct path")
        traffic.stop()

    def cut(self, *, is_one_way: bool = False) -> None:
        ends = [(self.one.host, self.other.host), (self.other.host, self.one.host)][: 2 - is_one_way]
        self.world.cut(lambda sender, receiver, _: (sender, receiver) in ends)


def start(
    cluster: Cluster, *routers: str, versions: tuple[int, ...] = IPV4, prepare: Callable[[Pair], None] = lambda _: None
) -> Pair:
    """Return the first two laptops of a settled mesh, which has one server and a laptop behind each of `routers`."""
    world = World(cluster, Kind.PUBLIC, IPV4)
    pair = Pair(world, *[add_laptop(world, router, versions) for router in routers or ("home", "home")][:2])
    prepare(pair)
    world.start()
    cluster.run(cluster.rng.uniform(10, 40))
    assert not pair.is_direct
    return pair


TRAVERSABLE = [
    pair for pair in combinations_with_replacement(ROUTERS, 2) if "symmetric" not in pair and pair != ("open", "open")
]


@pytest.mark.parametrize("routers", TRAVERSABLE, ids="-".join)
def test_a_ping_per_second_makes_a_tunnel_direct_within_ten_seconds(cluster: Cluster, routers: tuple[str, str]) -> None:
    start(cluster, *routers).punch()


@pytest.mark.parametrize("has_owner", [False, True])
@pytest.mark.parametrize("routers", [("home", "cone"), ("open", "home"), ("home", "open")], ids="-".join)
def test_the_switch_loses_less_than_half_a_second(cluster: Cluster, routers: tuple[str, str], has_owner: bool) -> None:
    cluster.owner = Owner(net=cluster.overlay_net) if has_owner else None
    pair = start(cluster, *routers)
    traffic = Traffic(pair.one, pair.other, 0.01)
    cluster.run(8)
    assert pair.is_direct
    assert sum(traffic.list_pauses()) < 0.5
    relay = pair.world.hub.agent.core.gossip.relay
    relayed = relay.queues.packets
    cluster.run(5)
    assert relay.queues.packets == relayed


def test_a_tunnel_becomes_direct_even_if_a_neighbour_had_taken_wireguards_port(cluster: Cluster) -> None:
    def take_port(pair: Pair) -> None:
        neighbour = Host(pair.world.internet, has_firewall=False)
        pair.one.host.site.plug_in(neighbour, 20)
        neighbour.send("udp", WIREGUARD_PORT, Endpoint(pair.world.hub.host.addresses[4], WIREGUARD_PORT), b"")

    pair = start(cluster, prepare=take_port)
    pair.punch()
    assert f":{WIREGUARD_PORT}" in pair.one.describe_path(pair.other)
    assert f":{WIREGUARD_PORT}" not in pair.other.describe_path(pair.one)


def test_an_attempt_that_a_stalled_helper_has_missed_is_repeated_soon(cluster: Cluster) -> None:
    pair = start(cluster)
    Traffic(pair.one, pair.other, 0.1)
    relay, ends = pair.world.hub.agent.core.gossip.relay, (pair.one.overlay_addr, pair.other.overlay_addr)
    cluster.underlay.until(lambda: relay.is_paused(*ends, pair.world.hub.life.loop.time()), within=10)
    pair.one.helper.pause(cluster.underlay.now + 1)
    cluster.run(MIN_INTERVAL_S + 5)
    assert (pair.is_direct, pair.attempts) == (True, 2)


def test_stalls_in_a_row_do_not_use_up_the_only_attempt_over_ipv6(cluster: Cluster) -> None:
    pair = start(cluster, "symmetric", "symmetric", versions=BOTH)
    Traffic(pair.one, pair.other, 0.1)
    relay, ends = pair.world.hub.agent.core.gossip.relay, (pair.one.overlay_addr, pair.other.overlay_addr)
    for _ in range(2):
        cluster.underlay.until(lambda: relay.is_paused(*ends, pair.world.hub.life.loop.time()), within=20)
        pair.one.helper.pause(cluster.underlay.now + 1)
        cluster.run(3)
    cluster.run(MIN_INTERVAL_S + 5)
    assert (pair.is_direct, pair.attempts) == (True, 3)


def test_symmetric_nats_are_bypassed_over_ipv6(cluster: Cluster) -> None:
    pair = start(cluster, "symmetric", "symmetric", versions=BOTH)
    pair.punch()
    assert str(pair.other.host.addresses[6]) in pair.one.describe_path(pair.other)


def test_ipv4_is_tried_soon_after_ipv6_has_failed(cluster: Cluster) -> None:
    pair = start(cluster, versions=BOTH)
    pair.world.cut(lambda _, __, packet: packet.to.ip.version == 6)
    Traffic(pair.one, pair.other)
    cluster.run(25)
    assert (pair.is_direct, pair.attempts) == (True, 2)


def test_a_symmetric_nat_gets_three_brief_attempts_an_hour_and_more_at_a_new_address(cluster: Cluster) -> None:
    pair = start(cluster, "home", "symmetric")
    traffic = Traffic(pair.one, pair.other, 0.1)
    cluster.run(5 * RETRY_DELAY_S)
    assert pair.attempts == len(traffic.list_pauses()) == 3
    assert max(traffic.list_pauses()) < 1
    assert pair.reasons == ["failed", "failed"]
    assert PUNCH_REST_S - 300 < pair.one.read_peer(pair.other)["direct_retry_s"] < PUNCH_REST_S

    pair.other.host.site.is_symmetric = False
    pair.other.host.site.renumber()
    cluster.until(lambda: pair.is_direct, within=60, what="a new attempt")


@pytest.mark.parametrize("laptops", [2, 5])
def test_an_idle_mesh_makes_no_attempt(cluster: Cluster, laptops: int) -> None:
    pair = start(cluster, *["home"] * laptops)
    cluster.run(400)
    assert not any(computer.agent.tunnels.puncher.results.total() for computer in pair.world.computers)
    assert pair.reasons == ["idle", "idle"]


def test_a_quiet_tunnel_stays_direct_even_with_packet_loss(cluster: Cluster) -> None:
    pair = start(cluster)
    pair.punch()
    pair.world.internet.loss = 0.02
    for _ in range(60):
        cluster.run(10)
        assert pair.is_direct
    assert pair.attempts == 1


DEATHS: dict[str, Callable[[Pair], None]] = {
    "cut": Pair.cut,
    "cut in one direction": lambda pair: pair.cut(is_one_way=True),
    "cut in the other": lambda pair: Pair(pair.world, pair.other, pair.one).cut(is_one_way=True),
    "new address": lambda pair: pair.one.host.site.renumber(),
    "the peer's new address": lambda pair: pair.other.host.site.renumber(),
    "cut while the peer's agent is down": lambda pair: (pair.other.kill_agent(), pair.cut()),
}


@pytest.mark.parametrize("loss", [0.0, 0.02])
@pytest.mark.parametrize("death", DEATHS)
def test_a_dead_direct_path_falls_back_within_five_seconds(cluster: Cluster, death: str, loss: float) -> None:
    """The path is old enough to have keys that the relay hasn't seen."""
    pair = start(cluster, prepare=lambda pair: setattr(pair.other, "split", True))
    pair.punch()
    cluster.run(200)
    pair.world.internet.loss = loss
    traffic = Traffic(pair.one, pair.other, 0.1)
    cluster.run(cluster.rng.uniform(2, 3))
    DEATHS[death](pair)
    cluster.run(12)
    assert 2 < max(traffic.list_pauses()) < 5


def test_a_lost_path_is_tried_again_after_a_minute_or_at_once_at_a_new_address(cluster: Cluster) -> None:
    pair = start(cluster)
    Traffic(pair.one, pair.other)
    cluster.run(10 + STABLE_S)
    pair.cut()
    cluster.run(RETRY_DELAY_S - 5)
    assert (pair.is_direct, pair.attempts, pair.reasons) == (False, 1, ["lost", "lost"])
    pair.world.mend()
    cluster.run(20)
    assert (pair.is_direct, pair.attempts) == (True, 2)
    pair.one.host.site.renumber()
    cluster.run(15)
    assert (pair.is_direct, pair.attempts) == (True, 3)


def test_a_direct_path_outlives_the_relay_and_a_brief_outage_without_one(cluster: Cluster) -> None:
    pair = start(cluster)
    pair.punch()
    traffic = Traffic(pair.one, pair.other, 0.1)
    pair.world.hub.power_off()
    cluster.run(90)
    assert traffic.list_pauses() == []
    pair.cut()
    cluster.run(6)
    pair.world.mend()
    cluster.run(10)
    assert max(traffic.list_pauses()) < 7


def test_a_restarted_agent_keeps_the_direct_path_and_watches_it(cluster: Cluster) -> None:
    pair = start(cluster, "home", "cone", prepare=lambda pair: setattr(pair.one, "split", True))
    pair.punch()
    traffic = Traffic(pair.one, pair.other, 0.1)
    pair.one.kill_agent()
    cluster.run(5)
    pair.one.power_on()
    cluster.run(15)
    assert (pair.is_direct, traffic.list_pauses()) == (True, [])
    pair.cut()
    cluster.run(10)
    assert max(traffic.list_pauses()) < 5


@pytest.mark.parametrize("is_sender", [True, False])
def test_no_direct_keeps_the_public_address_from_the_peer(cluster: Cluster, is_sender: bool) -> None:
    pair = start(cluster, versions=BOTH, prepare=lambda pair: setattr(pair.one, "allows_direct", False))
    crossed: list[Packet] = []

    def note(sender: Host, receiver: Host, packet: Packet) -> bool:
        if {sender, receiver} == {pair.one.host, pair.other.host}:
            crossed.append(packet)
        return False

    pair.world.cut(note)
    source, to = (pair.one, pair.other) if is_sender else (pair.other, pair.one)
    traffic = Traffic(source, to, 0.1)
    cluster.run(80)
    assert (crossed, traffic.list_pauses()) == ([], [])
    assert pair.reasons == ["disabled", "declined"]


def test_no_direct_ends_the_direct_path_that_an_earlier_agent_has_left(cluster: Cluster) -> None:
    pair = start(cluster, prepare=lambda pair: setattr(pair.one, "split", True))
    pair.punch()
    cluster.run(5)
    pair.one.kill_agent()
    pair.one.allows_direct = False
    cluster.run(2)
    pair.one.power_on()
    Traffic(pair.other, pair.one)
    cluster.run(10)
    assert pair.one.describe_path(pair.other).startswith("relayed")
    assert pair.other.describe_path(pair.one).startswith("relayed")


# --- lies


def inject(
    to: Computer, source: Computer, message: TraversalMessage, interface: int = TUNNEL_INDEX, port: int = PORT
) -> None:
    ends = Endpoint(source.overlay_addr, port), Endpoint(to.overlay_addr, PORT)
    to.host.receive(Packet("udp", *ends, encode_traversal(message)), interface)


@pytest.mark.parametrize(
    "lie",
    ["169.254.169.254:5000", "192.168.1.1:5000", "127.0.0.1:5000", "100.64.0.1:5000", "9.9.9.9:53", "overlay:5000"],
)
def test_a_peer_cannot_aim_the_tunnel_at_a_private_address_or_a_low_port(cluster: Cluster, lie: str) -> None:
    pair = start(cluster, prepare=lambda pair: setattr(pair.other, "split", True))
    host, port = lie.replace("overlay", str(pair.world.hub.overlay_addr)).split(":")
    pair.other.kill_agent()
    traffic = Traffic(pair.one, pair.other, 0.05)
    for _ in range(20):
        inject(pair.one, pair.other, Offer(ipv4=(ip_address(host), int(port)), wants_answer=True))
        inject(pair.one, pair.world.hub, Go(pair.other.overlay_addr))
        cluster.run(0.1)
    assert (pair.attempts, traffic.list_pauses()) == (0, [])


def test_a_lying_relay_costs_only_a_brief_attempt_now_and_then(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It invents a new endpoint each time, which makes the ends forget their failures."""
    pair, ports = start(cluster), iter(range(2000, 3000))
    monkeypatch.setattr(rendezvous, "Located", lambda _: Located((ip_address("9.9.9.9"), next(ports))))
    traffic = Traffic(pair.one, pair.other, 0.1)
    cluster.run(120)
    assert 3 < pair.attempts <= 120 / MIN_INTERVAL_S
    assert max(traffic.list_pauses()) < 1


@pytest.mark.parametrize("loses_relay", [False, True])
def test_a_peer_cannot_vouch_for_a_strangers_endpoint_through_the_relay(cluster: Cluster, loses_relay: bool) -> None:
    pair = start(cluster, prepare=lambda pair: setattr(pair.other, "split", True))
    pair.other.kill_agent()
    pair.world.cut(lambda sender, *_: sender is pair.other.host)  # its kernel's replies would pull WireGuard back
    inject(pair.one, pair.other, Offer(ipv4=(ip_address("9.9.9.9"), 5000), round_trip_ms=2000, wants_answer=True))
    cluster.run(0.5)
    inject(pair.one, pair.world.hub, Go(pair.other.overlay_addr))
    cluster.run(0.02)
    inject(pair.one, pair.other, Probe(wants_answer=False))
    if loses_relay:
        pair.world.hub.stop()
    cluster.run(1.5)
    assert "9.9.9.9" in pair.one.describe_path(pair.other)
    cluster.run(0.6)
    assert "9.9.9.9" not in pair.one.describe_path(pair.other)


def test_a_third_node_can_neither_pause_a_tunnel_nor_move_it(cluster: Cluster) -> None:
    """Nor can a user on the relay's host, or a stranger who forges its overlay address outside the tunnels."""
    pair = start(cluster, "home", "home", "home", prepare=lambda pair: setattr(pair.other, "split", True))
    hub, third, bait = pair.world.hub, pair.world.computers[3], (ip_address("9.9.9.9"), 5000)
    pair.other.kill_agent()
    traffic = Traffic(pair.one, pair.other, 0.05)
    for _ in range(20):
        inject(pair.one, pair.other, Offer(ipv4=bait, wants_answer=True))  # so that it awaits the signal
        inject(pair.one, third, Go(pair.other.overlay_addr))
        inject(pair.one, hub, Go(pair.other.overlay_addr), ETHERNET_INDEX)
        inject(pair.one, hub, Go(pair.other.overlay_addr), port=40000)
        inject(hub, pair.other, Ready(pair.one.overlay_addr, 2000), port=40000)
        inject(hub, third, Ready(pair.one.overlay_addr, 2000))
        inject(hub, pair.other, Ready(pair.one.overlay_addr, 2000), ETHERNET_INDEX)
        cluster.run(0.1)
    assert (pair.attempts, traffic.list_pauses()) == (0, [])
    inject(pair.one, hub, Go(pair.other.overlay_addr))
    cluster.run(1)
    assert pair.attempts == 1
