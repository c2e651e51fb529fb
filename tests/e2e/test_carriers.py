"""Tunnels over TCP, on real sockets and in the agent's sandbox. tests/sim/test_carriers.py has more of their timing."""

from __future__ import annotations

import os
import select
import signal
import socket
import subprocess
from collections.abc import Callable
from contextlib import ExitStack, suppress

import pytest

from tests.e2e.diagnosis import findings, why
from tests.lab import Backbone, Daemon, Lab, Node, Pinging, Router, connect_ipv6, make_public, until
from tests.lab.faults import expect
from tests.lab.firewall_rules import UNREADABLE, dropping, rules
from tests.lab.hotel import (
    SERVER6,
    Hotel,
    assert_transfer_arrives,
    build_hotel,
    connect_only_by_ipv6,
    read_path,
    read_peer,
)
from tests.lab.mesh import CLUSTER_KEY, await_mesh, managed_names, read_metrics, start, states
from tests.lab.namespaces import inside
from tests.lab.owned_daemons import OWNED, Begin, approve, key_of, start_approved, with_and_without_owner
from tests.lab.split_layout import start_agent, start_split
from wesher.agent.mesh.relay.carrier_admission import MAX_CARRIERS, Standing
from wesher.agent.mesh.relay.carrier_format import encode_packets, encode_preamble
from wesher.common.wording.faults import Fault

pytestmark = [pytest.mark.root, pytest.mark.hosts("plain", because="it makes its own networks")]

CARRIED, OVER_UDP = ("direct", "over_tcp"), ("direct", "reachable")
REDIRECT = "table inet web { chain in { type nat hook prerouting priority dstnat; tcp dport 443 redirect to :7946; }; }"


def check_in(hotel: Hotel, begin: Begin, port: int = 7946, contact: str = "") -> Daemon:
    """Start the mesh while the hotel lets out only `port`, and return the server's daemon."""
    hotel.router.allow_only_tcp(port)
    daemon = begin(hotel.server)
    begin(hotel.desk, "--join", hotel.server.address)
    begin(hotel.laptop, "--join", f"{contact or hotel.server.address}:{port}")
    hotel.await_pings("the laptop is in")
    # Each end of a tunnel sees the first handshake in its own reading of the counters, and only then writes the name.
    others = hotel.server, hotel.desk
    until(lambda: all(hotel.laptop.name in managed_names(one) for one in others), 10, "the others have its name")
    return daemon


def is_closed(connection: socket.socket) -> bool:
    """A relay sends nothing to a connection that isn't a peer's, so only its end makes it readable."""
    return bool(select.select([connection], [], [], 0)[0])


def assert_nobody_has_failed(daemon: Daemon, since: int) -> None:
    lines = daemon.stderr_text()[since:]
    assert "stopped answering" not in lines
    assert "failed" not in lines


@with_and_without_owner
@pytest.mark.parametrize("way_out", [7946, pytest.param(443, marks=pytest.mark.nightly), "IPv6"])
def test_a_laptop_without_udp_reaches_the_whole_mesh(lab: Lab, begin: Begin, way_out: int | str) -> None:
    hotel = server, desk, laptop, router = build_hotel(lab)
    if way_out == "IPv6":
        connect_ipv6(router)
        connect_only_by_ipv6(hotel)
        check_in(hotel, begin, contact=f"[{SERVER6}]")
    else:
        rules(server, REDIRECT * (way_out == 443))
        check_in(hotel, begin, int(way_out))

    for sender, receiver in ((laptop, server), (server, laptop), (laptop, desk), (desk, laptop)):
        assert_transfer_arrives(sender, receiver, 2_000_000)
    assert read_path(laptop, server) == read_path(server, laptop) == CARRIED
    assert read_peer(server, laptop)["endpoint"].startswith("2a01:" if way_out == "IPv6" else "84.57.")
    assert read_path(laptop, desk) == ("relayed", "over_tcp")
    assert "over TCP" in laptop.wesher("status").stdout
    assert f'wesher_peer_path{{peer="{laptop.name}",path="direct",reason="over_tcp"}} 1' in read_metrics(server)
    until(lambda: all(findings(node) == [] for node in lab.nodes), 20, "nothing is wrong, as the desk shows")
    assert "over TCP, because" in laptop.wesher("why", desk.name).stdout
    assert set(why(laptop, server.name).links.values()) == {"ok"}
    assert "accepts UDP, but from this network" in laptop.wesher("why", server.name).stdout


@pytest.mark.parametrize("options", [(), pytest.param(OWNED, marks=pytest.mark.nightly)], ids=["open", "owned"])
def test_the_tunnel_follows_the_network_and_outlives_its_connection_and_both_agents(
    lab: Lab, options: tuple[str, ...]
) -> None:
    hotel = server, desk, laptop, router = build_hotel(lab)
    arguments = {server: options, **dict.fromkeys((desk, laptop), (*options, "--join", server.address, "--no-direct"))}
    running = {node: start_split(node, *arguments[node]) for node in lab.nodes}
    if options:
        approve(server, *lab.nodes)
    await_mesh(lab.nodes)
    assert read_path(laptop, server) == OVER_UDP

    router.allow_only_tcp(7946)
    hotel.await_pings("UDP has stopped")
    assert read_path(laptop, server) == CARRIED

    for fate, within in (("reject with tcp reset", 3), ("drop", 20)):
        port = hotel.find_carrier()
        router.router.nft(
            f"table ip cut {{ chain c {{ type filter hook forward priority -2; tcp sport {port} {fate}; }}; }}"
        )
        hotel.await_pings(f"after {fate}", within)
        assert port not in hotel.list_carriers()

    for node in (server, laptop):
        running[node].agent.signal(signal.SIGKILL)
        running[node].agent.wait(5)
        start_agent(node, *arguments[node])
        until(lambda: desk.ping(laptop.name), 10, f"the agent of {node.name} is back")

    router.allow_all()
    until(lambda: read_path(laptop, server) == read_path(server, laptop) == OVER_UDP, 20, "UDP has returned")
    hotel.await_pings("over UDP", 5)
    until(lambda: not hotel.list_carriers(), 5, "the carrier is closed")


@pytest.mark.nightly  # the simulator has this too
@with_and_without_owner
def test_the_other_relay_takes_over_when_one_dies(make_lab: Callable[[int], Lab], begin: Begin) -> None:
    lab = make_lab(4)
    hotel, second = build_hotel(lab), lab.nodes[3]
    make_public(second)
    check_in(hotel, begin)
    begin(second, "--join", hotel.server.address)
    until(lambda: hotel.laptop.ping(second.name) and hotel.desk.ping(second.name), 30, "both reach the second relay")
    relays = {node.name: node for node in (hotel.server, second)}
    relays.pop(read_peer(hotel.laptop, hotel.desk)["relay"]).link_down()

    until(lambda: hotel.laptop.ping(hotel.desk.name), 30, "the desk answers again")
    assert read_peer(hotel.laptop, hotel.desk)["relay"] in relays


@pytest.mark.parametrize("begin", [start, pytest.param(start_approved, marks=pytest.mark.nightly)])
def test_a_saturated_and_lossy_uplink_gets_nobody_declared_failed(lab: Lab, begin: Begin) -> None:
    hotel = build_hotel(lab)
    daemon = check_in(hotel, begin)
    until(lambda: set(states(hotel.server).values()) == {"alive"}, 20, "all are alive")
    with inside(hotel.router.router):
        subprocess.run(
            ["/sbin/tc", *"qdisc add dev wan root tbf rate 10mbit burst 16k latency 50ms".split()], check=True
        )
    for node in lab.nodes:
        node.run("ip", "link", "set", "eth0", "gso_max_segs", "1")
    until(lambda: why(hotel.laptop, hotel.server.name).links["tunnel"] == "ok", 10, "it has settled")
    since, carriers = len(daemon.stderr_text()), hotel.list_carriers()

    assert_transfer_arrives(hotel.laptop, hotel.server, 8_000_000)
    with Backbone(lab) as backbone:
        backbone.loss = 0.03
        assert_transfer_arrives(hotel.laptop, hotel.server, 1_500_000)
    assert_nobody_has_failed(daemon, since)
    assert set(carriers) & set(hotel.list_carriers())


@pytest.mark.covers("T-93")
@pytest.mark.parametrize("begin", [start, pytest.param(start_approved, marks=pytest.mark.nightly)])
def test_a_strangers_connections_displace_only_each_other(lab: Lab, begin: Begin) -> None:
    """The stranger is in the same hotel, so the relay can't tell it from the laptop by its address."""
    hotel = build_hotel(lab)
    daemon, relay_key = check_in(hotel, begin), key_of(hotel.server)
    stranger = lab.add_node()
    hotel.router.add(stranger)

    def count_descriptors() -> int:
        return len(os.listdir(f"/proc/{daemon.agent_pid}/fd"))

    def connect(held: ExitStack, cluster_key: bytes, nonce: bytes) -> socket.socket:
        with inside(stranger.inside):
            connection = held.enter_context(socket.create_connection((hotel.server.address, 7946), 10))
        with suppress(ConnectionError):
            connection.sendall(encode_preamble(cluster_key, relay_key, nonce) + encode_packets([bytes(32)] * 200))
        return connection

    before, pinging = count_descriptors(), Pinging(hotel.laptop.start_program, hotel.server.name, 0.05)
    with ExitStack() as held:
        strangers = [connect(held, os.urandom(32), os.urandom(16)) for _ in range(5)]
        first, *replays = [connect(held, CLUSTER_KEY, b"an overheard one") for _ in range(5)]
        until(lambda: all(map(is_closed, (*strangers, *replays))), 4, "they are refused")
        assert not is_closed(first), "or the others have only timed out"
    with ExitStack() as held:
        for _ in range(500):
            connect(held, CLUSTER_KEY, os.urandom(16))
        room = 2 * MAX_CARRIERS[Standing.SILENT]
        until(
            lambda: room - 8 <= count_descriptors() - before <= room + 8, 4, "with the cluster key, it fills its room"
        )
        assert pinging.losses() == set()
        until(lambda: count_descriptors() - before <= 4, 20, "their time is up")


def have_no_findings(*nodes: Node) -> bool:
    return all(findings(node) == [] for node in nodes)


@pytest.mark.cures("OVER_TCP", "ONLY_TCP_ARRIVES", "NEEDLESSLY_OVER_TCP")
def test_a_relays_closed_udp_ports_are_reported_although_tcp_hides_them(lab: Lab) -> None:
    server, other, laptop = lab.nodes
    make_public(server)
    make_public(other)
    Router(lab, [laptop])
    dropping(server, f"{UNREADABLE} iifname eth0 ct state new meta l4proto udp")
    start(server)
    start(laptop, "--join", server.address)
    until(lambda: laptop.ping(server.name), 30, "the tunnel works")

    until(lambda: findings(laptop) == [expect(Fault.OVER_TCP, names=server.name)], 20, "the laptop has a doubt")
    until(lambda: findings(server) == [expect(Fault.ONLY_TCP_ARRIVES, names=laptop.name)], 20, "so has the server")
    assert why(laptop, server.name).links["gossip"] == "unknown"

    start(other, "--join", server.address)
    certain = expect(Fault.NEEDLESSLY_OVER_TCP, names=server.name, other=other.name)
    until(lambda: findings(laptop) == [certain], 30, "another server settles it")
    assert why(laptop, server.name).link == "gossip"

    rules(server, "")
    until(lambda: have_no_findings(server, other, laptop), 60, "nothing is wrong")
    assert read_path(laptop, server) == OVER_UDP
