"""The first server of a mesh is in a cloud, and learns its public address only from the requests of others."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from tests.lab import Cloud, Lab, Router, until
from tests.lab.mesh import announced, ask, await_mesh, start, states, status
from tests.lab.owned_daemons import OWNED, Begin, approve, start_approved, with_and_without_owner
from wesher.admin.control.command_answers import InvitationData

pytestmark = [pytest.mark.root, pytest.mark.hosts("plain", because="it makes its own networks")]


@with_and_without_owner
def test_a_neighbour_does_not_take_the_public_address_from_the_first_server(
    make_lab: Callable[[int], Lab], begin: Begin
) -> None:
    """The neighbour joins at the private address, and so sees only that one. A machine at home still needs the public
    one, and so does the next token."""
    lab = make_lab(3)
    first, neighbour, home = lab.nodes
    cloud = Cloud(lab, [first, neighbour], hairpin=False)
    Router(lab, [home])

    begin(first)
    until(lambda: status(first), 10, "up")
    begin(home, "--join", first.address)
    until(lambda: states(first) == {home.name: "alive"}, 20, "the machine at home has joined")

    def has_neighbour_joined() -> bool:
        return bool(status(neighbour)["node"]["gossip_addr"]) and states(neighbour)[first.name] == "alive"

    begin(neighbour, "--join", cloud.local_address(first))
    until(has_neighbour_joined, 20, "joined")
    until(lambda: neighbour.ping(first.name), 20, "the neighbour pings the first server")

    contacts = [contact["addr"] for contact in ask(first, InvitationData)["contacts"]]
    assert contacts[:2] == [first.address, cloud.local_address(first)]
    until(lambda: home.ping(first.name), 20, "the machine at home pings it too")


def test_the_founder_of_a_mesh_with_an_owner_learns_its_public_address_from_an_approved_node(
    make_lab: Callable[[int], Lab],
) -> None:
    """While the machine at home waits for approval it is a stranger, and the server believes nothing that it says."""
    lab = make_lab(2)
    server, home = lab.nodes
    cloud = Cloud(lab, [server])
    Router(lab, [home])
    start_approved(server)
    daemon = start(home, *OWNED, "--join", server.address)
    until(lambda: announced(home) == "hidden", 20, "the server has answered its address request")
    assert announced(server) == cloud.local_address(server)

    approve(server, home)

    await_mesh(lab.nodes)
    assert announced(server) == server.address
    assert cloud.local_address(server) not in daemon.stderr_text()
