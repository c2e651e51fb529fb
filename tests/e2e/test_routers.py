"""The lab's routers, clouds and firewalls do what real ones do. Otherwise, the tests of hidden members would show
nothing.

A test shows that a datagram is lost by a later one that arrives. So it needs no time limit.
"""

from __future__ import annotations

import socket
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack

import pytest

from tests.lab import Backbone, Cloud, Kind, Lab, Node, Router, bound, close_firewall, make_public
from tests.lab.clouds import TunnelPackets
from tests.lab.namespaces import inside

pytestmark = [pytest.mark.root, pytest.mark.nightly, pytest.mark.hosts("plain", because="it makes its own networks")]

GOSSIP, WIREGUARD = 7946, 51820

Source = tuple[str, int]


class Port:
    """A UDP port of a node."""

    def __init__(self, sock: socket.socket, node: Node) -> None:
        self._sock = sock
        self._number = sock.getsockname()[1]
        self._node = node

    def send(self, to: Port | Source, data: str = "lost") -> None:
        """Send a datagram to a port at the address by which others reach its node, or to another address."""
        self._sock.sendto(data.encode(), (to._node.address, to._number) if isinstance(to, Port) else to)

    def receive(self) -> tuple[str, Source]:
        """Return the next datagram, and the address from which it comes."""
        data, source = self._sock.recvfrom(99)
        return data.decode(), source

    def ask(self, other: Port, at: str | None = None) -> Source:
        """Send a question to another port, and get the answer. Return the source that the other node sees."""
        self.send(other if at is None else (at, other._number), "question")
        question, source = other.receive()
        other.send(source, "answer")
        answer, _ = self.receive()
        assert (question, answer) == ("question", "answer")
        return source


Open = Callable[..., Port]


@pytest.fixture
def open_port() -> Iterator[Open]:
    """Return a function that opens a UDP port on a node."""
    with ExitStack() as stack:

        def make(node: Node, number: int = GOSSIP) -> Port:
            with inside(node.inside):
                sock = stack.enter_context(socket.socket(socket.AF_INET, socket.SOCK_DGRAM))
            sock.settimeout(bound(5))
            sock.bind(("", number))
            return Port(sock, node)

        yield make


@pytest.mark.parametrize("kind", Kind)
def test_a_router_lets_in_only_answers(lab: Lab, open_port: Open, kind: Kind) -> None:
    """A stranger knows the address and the port from which a node has asked another one. That does not help."""
    node, asked, stranger = lab.nodes
    make_public(asked)
    make_public(stranger)
    Router(lab, [node], kind)
    here, there, elsewhere = map(open_port, lab.nodes)

    source = here.ask(there)
    elsewhere.send(source)
    there.send(source, "answered")

    assert here.receive()[0] == "answered"


@pytest.mark.parametrize(
    ("kind", "is_as_expected"),
    [
        (Kind.KEEP, lambda ports: set(ports) == {GOSSIP}),
        (Kind.OPEN, lambda ports: set(ports) == {GOSSIP}),
        (Kind.FIREWALL, lambda ports: set(ports) == {GOSSIP}),
        (Kind.MOVED, lambda ports: len(set(ports)) == 1 and 40000 <= ports[0] < 50000),
        (Kind.DOUBLE, lambda ports: len(set(ports)) == 1 and 40000 <= ports[0] < 50000),
        (Kind.RANDOM, lambda ports: len(set(ports)) > 1),
    ],
)
def test_each_kind_of_router_treats_source_ports_in_its_way(
    make_lab: Callable[[int], Lab], open_port: Open, kind: Kind, is_as_expected: Callable[[list[int]], bool]
) -> None:
    """One port of the node asks several ports of another one."""
    lab = make_lab(2)
    node, asked = lab.nodes
    make_public(asked)
    Router(lab, [node], kind)
    here = open_port(node)

    ports = [here.ask(open_port(asked, number))[1] for number in range(5000, 5005)]

    assert is_as_expected(ports), ports


@pytest.mark.parametrize(("kind", "keeps_port"), [(Kind.KEEP, True), (Kind.OPEN, False)])
def test_an_unsolicited_packet_takes_the_port_of_an_open_router_away(
    make_lab: Callable[[int], Lab], open_port: Open, kind: Kind, keeps_port: bool
) -> None:
    lab = make_lab(2)
    node, public = lab.nodes
    make_public(public)
    router = Router(lab, [node], kind)
    here, outside = map(open_port, lab.nodes)
    address, _ = open_port(node, WIREGUARD).ask(outside)

    outside.send((address, GOSSIP))

    assert (here.ask(outside) == (router.address, GOSSIP)) == keeps_port


def test_a_new_flow_gets_the_port_of_the_sockets_newest_flow(lab: Lab, open_port: Open) -> None:
    """Hole punching depends on this once a neighbour has taken the usual port, and the simulator's routers copy it."""
    node, neighbour, public = lab.nodes
    make_public(public)
    Router(lab, [node, neighbour])
    here = open_port(node, WIREGUARD)
    earlier, contested, later = (open_port(public, number) for number in range(5000, 5003))
    open_port(neighbour, WIREGUARD).ask(contested)

    usual, fallback, following = (here.ask(port)[1] for port in (earlier, contested, later))

    assert usual == WIREGUARD != fallback == following


def test_the_backbone_delays_packets_and_loses_its_share(make_lab: Callable[[int], Lab], open_port: Open) -> None:
    lab = make_lab(2)
    node, public = lab.nodes
    make_public(public)
    Router(lab, [node], Kind.DOUBLE)
    here, outside = map(open_port, lab.nodes)
    with Backbone(lab, delay_s=0.1) as backbone:
        here.ask(outside)  # after which the Ethernet addresses are known
        began = time.monotonic()
        here.ask(outside)
        assert time.monotonic() - began >= 0.2

        backbone.loss = 0.5
        for _ in range(100):
            here.send(outside, "perhaps")
        arrived = [outside.receive()]
        backbone.loss = 0
        here.send(outside, "last")
        arrived += iter(outside.receive, ("last", arrived[0][1]))
        assert 20 < len(arrived) < 80


def test_nodes_behind_one_router_reach_each_other_and_others_can_have_their_addresses(
    make_lab: Callable[[int], Lab], open_port: Open
) -> None:
    """Two homes have the same private addresses. Each router has a public address of its own."""
    lab = make_lab(4)
    laptop, nas, desk, public = lab.nodes
    make_public(public)
    home, office = Router(lab, [laptop, nas]), Router(lab, [desk])
    assert laptop.address == desk.address
    assert home.address != office.address
    at_laptop, at_nas, at_desk, outside = map(open_port, lab.nodes)

    assert at_nas.ask(at_laptop) == (nas.address, GOSSIP)
    assert at_laptop.ask(outside)[0] == home.address
    assert at_desk.ask(outside)[0] == office.address


def test_a_router_that_moves_ends_its_connections(make_lab: Callable[[int], Lab], open_port: Open) -> None:
    """The next datagram comes from the new address. Nothing gets in at the old one."""
    lab = make_lab(2)
    node, public = lab.nodes
    make_public(public)
    router = Router(lab, [node])
    here, outside = map(open_port, lab.nodes)
    before = here.ask(outside)
    assert before[0] == router.address

    router.move()

    after = here.ask(outside)
    assert before[0] != after[0] == router.address
    outside.send(before)
    outside.send(after, "answered")
    assert here.receive()[0] == "answered"


def test_a_router_can_block_tunnels_but_not_gossip(make_lab: Callable[[int], Lab], open_port: Open) -> None:
    """Both directions are blocked, also for connections that the router knows."""
    lab = make_lab(2)
    node, public = lab.nodes
    make_public(public)
    router = Router(lab, [node])
    (gossip, tunnel), (far_gossip, far_tunnel) = (
        [open_port(each, number) for number in (GOSSIP, WIREGUARD)] for each in lab.nodes
    )
    source = tunnel.ask(far_tunnel)

    router.block_tunnels()
    tunnel.send(far_tunnel)
    far_tunnel.send(source)
    gossip.ask(far_gossip)

    router.unblock_tunnels()
    tunnel.ask(far_tunnel)


def test_a_cloud_translates_public_addresses_to_the_private_ones_of_its_servers(lab: Lab, open_port: Open) -> None:
    """Two clouds have the same private addresses. Ports stay the same, and the security group opens three of them."""
    server, other, public = lab.nodes
    make_public(public)
    cloud, second = Cloud(lab, [server]), Cloud(lab, [other])
    assert cloud.local_address(server) == second.local_address(other)
    here, there, outside = map(open_port, lab.nodes)
    assert server.address not in server.run("ip", "address").stdout

    assert there.ask(here) == (other.address, GOSSIP)
    assert here.ask(there) == (server.address, GOSSIP)
    assert outside.ask(here) == (public.address, GOSSIP)

    closed, tunnel = open_port(server, 5000), open_port(server, WIREGUARD)
    outside.send(closed)
    outside.ask(tunnel)
    assert closed.ask(outside) == (server.address, 5000)


def test_servers_of_one_cloud_meet_at_private_and_public_addresses(
    make_lab: Callable[[int], Lab], open_port: Open
) -> None:
    """The cloud counts the packets of each way."""
    lab = make_lab(2)
    cloud = Cloud(lab, lab.nodes)
    here, there = (open_port(node, WIREGUARD) for node in lab.nodes)
    first, second = lab.nodes

    assert here.ask(there) == (first.address, WIREGUARD)
    assert cloud.count_tunnel_packets() == TunnelPackets(private=0, public=2)
    assert here.ask(there, at=cloud.local_address(second)) == (cloud.local_address(first), WIREGUARD)
    assert cloud.count_tunnel_packets() == TunnelPackets(private=2, public=2)


def test_without_hairpin_servers_of_one_cloud_meet_only_at_private_addresses(
    make_lab: Callable[[int], Lab], open_port: Open
) -> None:
    """Others still reach the public addresses."""
    lab = make_lab(3)
    *servers, public = lab.nodes
    make_public(public)
    cloud = Cloud(lab, servers, hairpin=False)
    here, there, outside = map(open_port, lab.nodes)

    here.send(there)
    here.ask(there, at=cloud.local_address(servers[1]))
    outside.ask(there)


def test_a_cloud_can_give_a_server_another_public_address(make_lab: Callable[[int], Lab], open_port: Open) -> None:
    """The server is reached at the new address, and no longer at the old one."""
    lab = make_lab(2)
    server, public = lab.nodes
    make_public(public)
    cloud = Cloud(lab, [server])
    here, outside = map(open_port, lab.nodes)
    before = here.ask(outside)

    cloud.move(server)

    outside.send(before)
    outside.ask(here)
    assert before != here.ask(outside) == (server.address, GOSSIP)


def test_a_closed_firewall_lets_in_only_answers(make_lab: Callable[[int], Lab], open_port: Open) -> None:
    """The firewall is on the node itself."""
    lab = make_lab(2)
    node = lab.nodes[0]
    close_firewall(node)
    here, there = map(open_port, lab.nodes)

    there.send(here)
    here.ask(there)
