"""First contacts, relays and peers with wireguard-go, as the kernel's WireGuard handles them."""

from __future__ import annotations

import signal
from collections.abc import Callable

import pytest

from tests.lab import Kind, Lab, Node, Router, fixtures, make_public, until
from tests.lab.backends import KERNEL, USERSPACE
from tests.lab.first_contact import connect_to_new_hidden_node
from tests.lab.mesh import await_mesh, start, status

pytestmark = [pytest.mark.vm, pytest.mark.nightly]

make_lab = fixtures.make_lab


def find_relay(node: Node, other: Node) -> str | None:
    return next(peer["relay"] for peer in status(node)["peers"] if peer["name"] == other.name)


@pytest.mark.timeout(3600)
def test_the_first_connection_to_each_of_ten_new_nodes_behind_nat_succeeds(make_lab: Callable[[int], Lab]) -> None:
    lab = make_lab(1)
    (server,) = lab.nodes
    make_public(server)
    start(server)
    until(lambda: status(server)["node"]["backend"] == KERNEL, 10, "the server is up")
    for _ in range(10):
        (daemon,) = connect_to_new_hidden_node(lab, server).daemons
        daemon.signal(signal.SIGTERM)  # the guest is too slow for eleven nodes
        daemon.wait(10)


def test_a_mesh_of_mixed_backends_fails_over_to_another_relay(make_lab: Callable[[int], Lab]) -> None:
    """Each backend runs on one relay and on one hidden node."""
    lab = make_lab(4)
    first, second, laptop, desk = lab.nodes
    second.backend = desk.backend = USERSPACE
    for node in (first, second):
        make_public(node)
    for node in (laptop, desk):
        Router(lab, [node], Kind.RANDOM)

    for node in lab.nodes:
        contact = () if node is first else ("--join", first.address)
        start(node, "--no-direct", *contact)
        until(lambda n=node: status(n), 10, f"{node.name} is up")
    await_mesh(lab.nodes)
    assert [status(node)["node"]["backend"] for node in lab.nodes] == [KERNEL, USERSPACE, KERNEL, USERSPACE]
    laptop.run("ping", "-c1", "-s", "1392", desk.name)

    relays = {first.name: first, second.name: second}
    used_relay = relays.pop(str(find_relay(laptop, desk)))
    used_relay.link_down()

    (other,) = relays
    until(lambda: find_relay(laptop, desk) == find_relay(desk, laptop) == other, 30, "the other relay is used")
    until(lambda: laptop.ping(desk.name) and desk.ping(laptop.name), 5, "it works")
