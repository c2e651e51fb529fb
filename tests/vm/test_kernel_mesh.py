"""Complete nodes on the kernel's WireGuard, in both layouts. The tests show what differs from wireguard-go."""

from __future__ import annotations

import json
import os
import signal
from collections.abc import Iterator
from contextlib import ExitStack
from ipaddress import ip_network

import pytest

from tests.lab import Kind, Lab, Node, Pinging, Router, make_public, until
from tests.lab.backends import AUTO
from tests.lab.mesh import INTERFACE, await_mesh, has_nothing_left, managed_names, peer_keys, public_key, start, status
from tests.lab.split_layout import PREPARE, start_agent, start_helper
from wesher.warden.addressing import derive

pytestmark = pytest.mark.vm

NETWORK, HOST = "172.20.7.0/24", "172.20.7.1"


@pytest.fixture
def pair() -> Iterator[tuple[Node, Node]]:
    """Return two machines on one network."""
    with ExitStack() as stack:
        lab = stack.enter_context(Lab(2))
        first, second = lab.nodes
        yield first, second


def index(node: Node) -> int:
    """Return the index of the overlay link."""
    (link,) = json.loads(node.run("ip", "-json", "link", "show", "dev", INTERFACE).stdout)
    return int(link["ifindex"])


def await_ping(node: Node, other: Node) -> None:
    """Wait until `other` answers a ping to the address of its hosts line."""
    until(lambda: node.ping(managed_names(node)[other.name]), 20, f"{node.name} pings {other.name}")


@pytest.mark.nightly
def test_a_mesh_on_the_kernels_wireguard_survives_a_lost_link_and_leaves_nothing(pair: tuple[Node, Node]) -> None:
    """The nodes choose the kernel's WireGuard by themselves. If another program deletes the link, the node ends with
    one log line, and the next start makes a new link with a new key."""
    first, second = pair
    first.backend = second.backend = AUTO
    running = start(first)
    leaver = start(second, "--join", first.address)
    await_ping(first, second)
    await_ping(second, first)
    assert {"kernel"} == {status(node)["node"]["backend"] for node in pair}
    key, old = public_key(first), index(first)

    first.run("ip", "link", "del", "dev", INTERFACE)

    assert running.wait(10) == 1
    assert 1 == running.stderr_text().count("ERROR helper: ")
    start(first)
    await_ping(first, second)
    assert index(first) != old
    assert public_key(first) != key
    leaver.signal(signal.SIGTERM)
    assert leaver.wait(60) == 0
    assert has_nothing_left(second, but_held={first.name})
    until(lambda: not peer_keys(first), 5, "the other has dropped its tunnel")
    assert set(managed_names(first)) == {second.name}


@pytest.mark.nightly
def test_no_ping_is_lost_on_ipv6_when_a_killed_agent_restarts(pair: tuple[Node, Node]) -> None:
    """The helper keeps the kernel's tunnels. Overlay and underlay are IPv6."""
    first, second = pair
    net = ("--overlay-net", "fd00:1234::/64")
    first.run("sh", "-c", PREPARE)
    start_helper(first, *net)
    agent = start_agent(first, *net, "--bind-addr", first.address6)
    start(second, *net, "--bind-addr", second.address6, "--join", first.address6)
    await_ping(second, first)
    key, old = public_key(first), index(first)
    target = managed_names(second)[first.name]
    pings = Pinging(second.start_program, target, every=0.2)

    agent.signal(signal.SIGKILL)
    agent.wait(30)
    start_agent(first, *net, "--bind-addr", first.address6)
    until(lambda: status(first)["mesh"]["alive"] == 2, 20, "the new agent is in the mesh")

    assert pings.losses() == set()
    assert (key, old) == (public_key(first), index(first))
    assert set(managed_names(first)) == {second.name}


@pytest.mark.nightly
def test_a_start_replaces_the_link_of_a_killed_node_but_no_foreign_link(pair: tuple[Node, Node]) -> None:
    """The kernel's link stays when its processes end. A link without our alias, but with a key, is foreign."""
    first, second = pair
    killed = start(first)
    until(lambda: status(first), 20, "up")
    key, agent = public_key(first), killed.agent_pid
    killed.signal(signal.SIGKILL)
    killed.wait(30)
    until(lambda: not os.path.exists(f"/proc/{agent}"), 20, "its agent is gone too")
    assert public_key(first) == key

    again = start(first)
    until(lambda: status(first) and public_key(first) != key, 20, "up again with a new key")
    again.signal(signal.SIGTERM)
    assert again.wait(60) == 0

    private = second.run("wg", "genkey").stdout
    second.write("/run/foreign", private.encode())
    second.run("ip", "link", "add", INTERFACE, "type", "wireguard")
    second.run("wg", "set", INTERFACE, "private-key", "/run/foreign")
    before = public_key(second)
    refused = start(second)
    assert refused.wait(60) == 1
    assert f"ip link del dev {INTERFACE}" in refused.stderr_text()
    assert 1 == refused.stderr_text().count("\n")
    assert before == public_key(second)


def test_a_start_replaces_the_link_of_a_crashed_go_wesher_but_not_of_a_running_one(
    pair: tuple[Node, Node],
) -> None:
    """The launcher recognizes the link by its address, which follows from the host name. Its key and port prove
    nothing."""
    node, _ = pair
    node.write("/run/go", node.run("wg", "genkey").stdout.encode())
    node.run("ip", "link", "add", INTERFACE, "type", "wireguard")
    node.run("wg", "set", INTERFACE, "private-key", "/run/go", "listen-port", "51820")
    own = derive(ip_network("10.0.0.0/8"), node.name.encode(), 0)
    node.run("ip", "address", "add", f"{own}/32", "dev", INTERFACE)
    node.run("ip", "link", "set", "dev", INTERFACE, "up")
    before = public_key(node)

    node.run("cp", "/bin/sleep", "/run/wesher-go")
    alive = node.start_program("/run/wesher-go", "600")
    until(alive.alive, 10, "a program of that name runs")
    refused = start(node)
    assert refused.wait(60) == 1
    assert f"ip link del dev {INTERFACE}" in refused.stderr_text()
    assert before == public_key(node)

    alive.kill()
    alive.wait(10)
    start(node)
    until(lambda: status(node) and public_key(node) != before, 20, "up, with a key of its own")


@pytest.fixture(scope="module")
def hidden_mesh() -> Iterator[tuple[Node, Node, Node]]:
    """Return a public node with a network behind it, and two hidden nodes that accept this network and stay relayed.

    The last test ends the public node.
    """
    with Lab(3) as lab:
        public, laptop, desk = lab.nodes
        make_public(public)
        public.run("ip", "address", "add", f"{HOST}/24", "dev", "lo")
        start(public, "--routes", NETWORK)
        for node in (laptop, desk):
            Router(lab, [node], Kind.RANDOM)
            start(node, "--join", public.address, "--accept-routes", NETWORK, "--no-direct")
        await_mesh(lab.nodes)
        yield public, laptop, desk


def test_hidden_nodes_use_a_relay_with_packets_of_full_size(hidden_mesh: tuple[Node, Node, Node]) -> None:
    """A relayed packet passes the interface of its sender twice: as a packet for the peer, and encrypted as one for the
    relay."""
    public, laptop, desk = hidden_mesh
    laptop.run("ping", "-c1", "-s", "1392", desk.name)
    for node, other in ((laptop, desk), (desk, laptop)):
        shown = status(node)
        assert shown["node"]["backend"] == "kernel"
        assert {peer["name"]: peer["relay"] for peer in shown["peers"]} == {
            public.name: None,
            other.name: public.name,
        }


def test_a_network_is_refused_at_once_when_its_only_gateway_has_left(hidden_mesh: tuple[Node, Node, Node]) -> None:
    """wireguard-go drops such packets, so programs wait. Here they get an error."""
    gateway, member, _ = hidden_mesh
    until(lambda: member.ping(HOST), 5, "the member reaches the network")

    gateway.daemons[-1].signal(signal.SIGTERM)

    def ping() -> str:
        return member.run("ping", "-n", "-c1", "-W5", HOST, check=False).stdout

    until(lambda: "Host Unreachable" in ping(), 10, "the network is refused")
