"""A laptop reaches the NAS at home through a machine next to it. Both are behind routers, so a public member relays."""

from __future__ import annotations

import socket
from collections.abc import Callable

import pytest

from tests.lab import Kind, Lab, Node, Router, make_public, until
from tests.lab.mesh import start, status
from tests.lab.namespaces import inside

pytestmark = [pytest.mark.root, pytest.mark.hosts("plain", because="it makes its own networks")]

DEVICE = """
import socket, sys
with socket.create_server(("", 80)) as server:
    while True:
        connection, _ = server.accept()
        with connection:
            connection.sendall(sys.argv[1].encode())
"""


def who_answers(node: Node, address: str) -> str:
    """Return the name of the device that answers a node at this address."""
    with inside(node.inside), socket.create_connection((address, 80), 2) as connection:
        return connection.makefile().read()


def test_a_laptop_reaches_the_nas_through_a_relay_when_away_and_directly_at_home(
    make_lab: Callable[[int], Lab],
) -> None:
    lab = make_lab(5)
    server, neighbour, nas, away, at_home = lab.nodes
    make_public(server)
    Router(lab, [neighbour, nas, at_home])
    Router(lab, [away], Kind.FIREWALL)
    nas.start_program("python3", "-c", DEVICE, "NAS")
    only_nas = f"{nas.address}/32"
    neighbour.start("gateway", "--watch", "--routes", only_nas)
    start(server)
    start(at_home, "--join", server.address, "--accept-routes", only_nas, "--inside", only_nas)
    until(lambda: status(server)["peers"], 10, "the laptop at home is in the mesh")
    until(lambda: who_answers(at_home, nas.address) == "NAS", 10, "it reaches the NAS without a gateway")

    start(neighbour, "--join", server.address, "--routes", f"{only_nas}={nas.address}")
    start(away, "--join", server.address, "--accept-routes", only_nas, "--no-direct")  # so that it stays relayed

    until(lambda: who_answers(away, nas.address) == "NAS", 20, "the other laptop reaches the NAS")
    (way,) = [peer["relay"] for peer in status(away)["peers"] if peer["name"] == neighbour.name]
    assert way == server.name
