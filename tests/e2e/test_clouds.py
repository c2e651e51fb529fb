"""Servers in clouds, which translate a public address to the private one of each server."""

from __future__ import annotations

import signal
import sys

import pytest

from tests.lab import Cloud, Lab, Node, Router, make_public, until
from tests.lab.mesh import CLUSTER_KEY_TEXT, announced, await_mesh, start, status

pytestmark = [pytest.mark.root, pytest.mark.hosts("plain", because="it makes its own networks")]

LIE = """
import base64, secrets, socket, sys
from ipaddress import ip_address
from wesher.common.wire.codec import encode
from wesher.common.wire.extensions import AddressRequest, encode_extensions
from wesher.common.wire.keyring import Keyring
from wesher.common.wire.messages import PushPull
from wesher.common.wire.stream import encrypt_stream
key, member, lie = sys.argv[1:]
request = PushPull(False, (), encode_extensions([AddressRequest(ip_address(lie), "liar")]))
stream = socket.create_connection((member, 7946))
stream.sendall(encrypt_stream(encode(request), Keyring([base64.b64decode(key)]), secrets.token_bytes(12)))
stream.recv(1)
"""
"""Sends a server the address request of a member that has reached it at another address."""


def knows(node: Node, other: Node) -> bool:
    """Return whether `other` announces its real public address to the node."""
    return f"{other.address}:7946" in [peer["gossip_addr"] for peer in status(node)["peers"]]


def test_servers_keep_their_private_ways_when_the_first_member_elsewhere_joins(lab: Lab) -> None:
    """They begin to announce public addresses, but this cloud drops packets from inside to these."""
    first, second, elsewhere = lab.nodes
    cloud = Cloud(lab, [first, second], hairpin=False)
    make_public(elsewhere)
    start(first)
    start(second, "--join", cloud.local_address(first))
    await_mesh([first, second])
    assert announced(first) == cloud.local_address(first)
    start(elsewhere, "--join", first.address)
    until(lambda: all(announced(node) == node.address for node in lab.nodes), 30, "all announce public addresses")
    await_mesh(lab.nodes)
    assert cloud.count_tunnel_packets().public == 0


def test_members_follow_a_server_to_its_new_public_address(lab: Lab) -> None:
    """Its neighbour still reaches it, and answers for it. So no member suspects it."""
    elsewhere, neighbour, server = lab.nodes
    cloud = Cloud(lab, [neighbour, server])
    make_public(elsewhere)
    start(elsewhere)
    start(neighbour, "--join", elsewhere.address)
    running = start(server, "--join", elsewhere.address)
    await_mesh(lab.nodes)

    cloud.move(server)
    until(lambda: knows(elsewhere, server) and knows(neighbour, server), 60, "it has moved while it runs")
    await_mesh(lab.nodes)

    running.signal(signal.SIGTERM)
    running.wait(15)
    cloud.move(server)
    start(server)
    until(lambda: knows(elsewhere, server), 60, "it has moved while it was stopped")
    await_mesh(lab.nodes)


def test_a_lie_about_the_public_address_lasts_until_the_next_member_joins(lab: Lab) -> None:
    """The first server has nobody to ask, so it believes each holder of the cluster key."""
    first, honest, liar = lab.nodes
    Cloud(lab, [first])
    make_public(honest)
    make_public(liar)
    start(first)
    until(lambda: status(first), 10, "the first server is up")
    liar.run(sys.executable, "-c", LIE, CLUSTER_KEY_TEXT, first.address, "52.0.66.66")
    until(lambda: announced(first) == "52.0.66.66", 5, "it believes the lie")
    start(honest, "--join", first.address)
    until(lambda: announced(first) == first.address, 30, "it knows its address")
    await_mesh([first, honest])


@pytest.mark.covers("T-73")
def test_a_lie_about_the_public_address_ends_if_all_others_are_hidden(lab: Lab) -> None:
    """They lose the server, and ask again at the address at which they have joined it."""
    first, hidden, liar = lab.nodes
    Cloud(lab, [first])
    Router(lab, [hidden])
    make_public(liar)
    server = start(first)
    start(hidden, "--join", first.address)
    await_mesh([first, hidden])
    liar.run(sys.executable, "-c", LIE, CLUSTER_KEY_TEXT, first.address, "52.0.66.66")
    until(lambda: "this node is reachable at 52.0.66.66" in server.stderr_text(), 5, "it believes the lie")
    until(lambda: announced(first) == first.address, 60, "it knows its address again")
    await_mesh([first, hidden])


@pytest.mark.covers("T-73")
def test_a_server_with_a_public_address_believes_no_other_one(lab: Lab) -> None:
    first, liar, _ = lab.nodes
    make_public(first)
    make_public(liar)
    running = start(first)
    until(lambda: status(first), 10, "the server is up")
    liar.run(sys.executable, "-c", LIE, CLUSTER_KEY_TEXT, first.address, "52.0.66.66")
    assert "52.0.66.66" not in running.stderr_text()
    assert announced(first) == first.address
