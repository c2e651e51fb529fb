"""The first server of a mesh is in a cloud, and learns its public address only from the requests of others."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from tests.e2e.mesh import ask, start, states, status
from tests.lab import Cloud, Lab, Router, until
from wesher.control.answers import InvitationData

pytestmark = [pytest.mark.root, pytest.mark.hosts("plain", because="it makes its own networks")]


@pytest.mark.smoke
def test_a_neighbour_does_not_take_the_public_address_from_the_first_server(make_lab: Callable[[int], Lab]) -> None:
    """The neighbour joins at the private address, and so sees only that one. A machine at home still needs the public
    one, and so does the next token."""
    lab = make_lab(3)
    first, neighbour, home = lab.nodes
    cloud = Cloud(lab, [first, neighbour], hairpin=False)
    Router(lab, [home])
    start(first)
    until(lambda: status(first), 10, "up")
    start(home, "--join", first.address)
    until(lambda: states(first) == {home.name: "alive"}, 20, "the machine at home has joined")
    start(neighbour, "--join", cloud.local_address(first))
    until(lambda: status(neighbour)["node"]["gossip_addr"] and states(neighbour)[first.name] == "alive", 20, "joined")
    until(lambda: neighbour.ping(first.name), 20, "the neighbour pings the first server")
    contacts = [contact["addr"] for contact in ask(first, InvitationData)["contacts"]]
    assert contacts[:2] == [first.address, cloud.local_address(first)]
    assert home.ping(first.name)
