"""The five scenarios with which the original is tested, in both layouts and on typical machines.

The restart scenario runs on every host profile: in the CI on those that no other test has, and nightly on the rest. The
others run on one profile each. WESHER_LAB_HOST=each runs every scenario in both layouts on every profile.
"""

import os
import signal
from collections.abc import Callable, Iterable
from itertools import cycle, product

import pytest

from tests.lab import Lab, Node, until
from tests.lab.hosts import HOSTS
from tests.lab.layouts import LAYOUTS, Layout
from tests.lab.mesh import (
    INTERFACE,
    await_mesh,
    join_up,
    managed_names,
    overlay_addresses,
    overlay_routes,
    peer_keys,
    public_key,
    status,
)
from tests.lab.turns import CHOSEN, EACH, FOR_SCENARIOS, IN_TURN

pytestmark = pytest.mark.root

ALL_THREE = {"size": 3, "alive": 3, "suspect": 0, "failed": 0, "left": 0}
SECOND = "wgsecond"
CLUSTERS = {
    INTERFACE: ("--overlay-net", "10.20.0.0/16"),
    SECOND: (
        *("--interface", SECOND, "--overlay-net", "10.30.0.0/16"),
        *("--cluster-port", "7947", "--wireguard-port", "51821"),
    ),
}


def when(host: str) -> list[pytest.MarkDecorator]:
    """Return the mark that leaves a profile to the nightly run, if other tests of the CI have it too."""
    return [] if host in FOR_SCENARIOS or os.environ.get(CHOSEN) == EACH else [pytest.mark.nightly]


def on(places: Iterable[tuple[str, str]]) -> pytest.MarkDecorator:
    """Return a mark that runs a scenario once for each pair of a layout and a host profile."""
    rows = [
        pytest.param(layout, marks=[pytest.mark.hosts(host), *when(host)], id=f"{layout}-{host}")
        for layout, host in places
    ]
    return pytest.mark.parametrize("layout", rows, indirect=True)


if os.environ.get(CHOSEN) == EACH:
    on_each_host = on_any_host = on(product(LAYOUTS, HOSTS))
else:
    on_each_host = on(zip(cycle(LAYOUTS), (*FOR_SCENARIOS, *IN_TURN), strict=False))
    on_any_host = pytest.mark.usefixtures("layout")


@pytest.mark.covers("C-77")
@on_any_host
@pytest.mark.smoke
def test_three_nodes_become_a_mesh(layout: Layout, lab: Lab) -> None:
    """Every node pings every other by name. `status`, hosts file, routes and WireGuard agree."""
    join_up(layout.start, lab.nodes)

    for node in lab.nodes:
        until(lambda n=node: counts(n) == ALL_THREE, 5, "all are alive")  # after a change of an address too
        seen = status(node)
        assert [] == seen["refused"] == seen["problems"]
        assert managed_names(node) == {peer["name"]: peer["overlay_addr"] for peer in seen["peers"]}
        assert peer_keys(node) == {peer["public_key"] for peer in seen["peers"]}
        assert all(peer["last_handshake_s"] is not None for peer in seen["peers"])
        assert set(managed_names(node).values()) == overlay_routes(node)
        assert {seen["node"]["overlay_addr"]} == overlay_addresses(node)


@pytest.mark.covers("C-77")
@on_any_host
def test_five_nodes_become_a_mesh(layout: Layout, make_lab: Callable[[int], Lab]) -> None:
    """Every node pings every other by name."""
    join_up(layout.start, make_lab(5).nodes)


@pytest.mark.covers("C-71", "C-77")
@on_each_host
def test_a_restarted_node_returns_to_the_mesh_with_a_new_key(layout: Layout, lab: Lab) -> None:
    """It finds the mesh by its state file alone. The other nodes use its new key as soon as it is up."""
    running = join_up(layout.start, lab.nodes)
    first, second, third = lab.nodes
    old = public_key(second)
    running[1].signal(signal.SIGTERM)
    assert 0 == running[1].wait(10)
    until(lambda: old not in peer_keys(first) | peer_keys(third), 10, "the old key is gone")

    layout.start(second)

    until(lambda: status(second), 10, "the node is up again")
    assert public_key(second) != old
    until(lambda: {public_key(second)} <= peer_keys(first) & peer_keys(third), 10, "the new key is in use")
    await_mesh(lab.nodes)


@pytest.mark.covers("C-77")
@on_any_host
def test_nodes_that_start_at_the_same_time_become_a_mesh(layout: Layout, lab: Lab) -> None:
    """Each has the others as contacts. The first one finds none of them, and tries again."""
    for node in lab.nodes:
        layout.start(node, "--join", ",".join(other.address for other in lab.nodes if other is not node))

    await_mesh(lab.nodes)


@pytest.mark.covers("C-77")
@on_any_host
def test_a_restart_in_one_cluster_does_not_affect_another_on_the_same_machine(
    layout: Layout, make_lab: Callable[[int], Lab]
) -> None:
    """Each cluster has its own link, net, ports, state and hosts lines."""
    first, second = nodes = make_lab(2).nodes
    running = {}
    for interface, arguments in CLUSTERS.items():
        running[interface] = layout.start(first, *arguments)
        layout.start(second, "--join", first.address, *arguments)
    for interface in CLUSTERS:
        until(lambda i=interface: is_pair(nodes, i), 20, f"{interface} is a mesh")
    key, lines = public_key(first, INTERFACE), managed_names(first, INTERFACE)
    old = public_key(first, SECOND)

    running[SECOND].signal(signal.SIGTERM)
    assert 0 == running[SECOND].wait(10)

    assert layout.leaves_no_trace(first, SECOND, but_held=managed_names(first, SECOND).keys())
    assert is_pair(nodes, INTERFACE)
    until(lambda: old not in peer_keys(second, SECOND), 2, "the others of the second cluster dropped it")

    layout.start(first, *CLUSTERS[SECOND])

    for interface in CLUSTERS:
        until(lambda i=interface: is_pair(nodes, i), 20, f"{interface} is a mesh, again or still")
    assert old != public_key(first, SECOND)
    assert (key, lines) == (public_key(first, INTERFACE), managed_names(first, INTERFACE))
    assert running[INTERFACE].alive()


def counts(node: Node) -> dict[str, int]:
    """Return the number of members in each state, as the node sees them."""
    return {name: count for name, count in status(node)["mesh"].items() if name in ALL_THREE}


def is_pair(nodes: list[Node], interface: str) -> bool:
    """Return whether the two nodes are a mesh through `interface`. Each must have the other's hosts line, and get an
    answer from that address."""
    return all(
        status(node, interface)["mesh"]["alive"] == 2
        and managed_names(node, interface).keys() == {other.name}
        and node.ping(managed_names(node, interface)[other.name])
        for node, other in (nodes, reversed(nodes))
    )
