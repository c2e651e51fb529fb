"""A node's access rules apply to its own guests, by their names."""

from __future__ import annotations

import signal
import socket
from collections.abc import Callable

import pytest

from tests.e2e.diagnosis import findings
from tests.e2e.test_guest_exit import connects
from tests.e2e.test_guests import overlay_address
from tests.lab import Cloud, Lab, Node, make_public, until
from tests.lab.datagrams import stream_datagrams
from tests.lab.guests import connect, look_up
from tests.lab.mesh import await_mesh, start, status
from tests.lab.namespaces import inside
from tests.lab.owned_daemons import OWNED, approve, start_approved
from tests.lab.requirements import needs_lasting_tables

pytestmark = [pytest.mark.root, pytest.mark.hosts("plain", because="it makes its own networks"), needs_lasting_tables]

OFFICE, NAS = "192.168.7.0/24", "192.168.7.50"


def find_open_ports(source: Node, target: Node, address: str = "") -> set[int]:
    address = address or overlay_address(target)
    with stream_datagrams(source.inside.pid, target.inside.pid, address, (22, 5432, 8080)) as tally:
        until(lambda: tally.sent > 20, 5, "some datagrams are sent")
    return set(tally.arrived)


@pytest.mark.covers("T-68")
def test_a_guest_reaches_only_the_ports_that_its_node_allows_to_its_name(make_lab: Callable[[int], Lab]) -> None:
    """The subnet behind the node needs rules of its own. Neither the name server nor other nodes need any."""
    server, other, laptop, nas = make_lab(4).nodes
    nas.inside.ip(f"link add name lan type veth peer name lan netns {server.inside.pid}", "link set dev lan up")
    nas.inside.ip(f"address add {NAS}/24 dev lan")
    server.inside.ip("address add 192.168.7.1/24 dev lan", "link set dev lan up")
    server.run("sh", "-c", f"echo WESHER_ROUTES={OFFICE} >>/etc/default/wesher")
    add = ("guest", "add", "--endpoint", server.address)
    daemon = start(server)
    until(lambda: status(server), 10, "the node is up, without an owner yet")
    server.wesher(*add, "phone", "--reach", NAS)
    added = server.wesher(*add, "laptop", "--names")
    daemon.signal(signal.SIGTERM)
    daemon.wait(20)
    daemon = start_approved(server, "--allow", f"Lap*:22+8000-8099,lap*:{NAS}:5432,phone:5432,nas")
    start(other, *OWNED, "--join", server.address)
    approve(server, other)
    await_mesh([server, other])
    refused = server.wesher(*add, "tablet", check=False)
    assert (refused.returncode, f"wesher-owner guest add tablet --via {server.name}" in refused.stderr) == (1, True)
    server.wesher("gateway")
    connect(laptop, added.stdout)

    until(lambda: laptop.ping(overlay_address(server)), 5, "the laptop reaches its node")
    assert find_open_ports(laptop, server) == find_open_ports(laptop, server, "192.168.7.1") == {22, 8080}
    assert find_open_ports(laptop, nas, NAS) == {5432}
    assert find_open_ports(laptop, other) == {22, 5432, 8080}
    assert look_up(laptop, f"{other.name}.mesh") == overlay_address(other)

    daemon.signal(signal.SIGTERM)
    daemon.wait(20)
    start_approved(server, "--allow", "phone")
    assert "access rules" in str(findings(server))
    server.start("gateway", "--watch")
    until(lambda: "access rules" not in str(findings(server)), 20, "the watcher has adopted the new rules")
    assert find_open_ports(laptop, server) == set()


def test_a_rule_for_a_hub_in_a_cloud_covers_the_website_at_its_public_address(make_lab: Callable[[int], Lab]) -> None:
    """That address is on none of its interfaces."""
    lab = make_lab(2)
    server, laptop = lab.nodes
    make_public(laptop)
    Cloud(lab, [server], hairpin=False)
    daemon = start(server)
    until(lambda: status(server), 10, "the node is up, without an owner yet")
    added = server.wesher("guest", "add", "laptop", "--exit", "--endpoint", server.address)
    daemon.signal(signal.SIGTERM)
    daemon.wait(20)
    start_approved(server, "--allow", "laptop:443")
    server.wesher("gateway")
    connect(laptop, added.stdout)

    with inside(server.inside), socket.create_server(("", 443)), socket.create_server(("", 80)):
        until(lambda: connects(laptop, server.address, 443), 10, "the laptop reaches the site")
        assert not connects(laptop, server.address, 80)


def test_an_ipv6_mesh_with_an_owner_takes_guests_by_hand_and_explains_their_rights(
    make_lab: Callable[[int], Lab],
) -> None:
    (server,) = make_lab(1).nodes
    start(server, *OWNED, "--overlay-net", "fd00::/8", "--allow", "Lap*:22+8000-8099")
    until(lambda: status(server), 10, "the node is up")
    add = ("guest", "add", "--endpoint", server.address)
    assert "allow+=tablet:" in server.wesher(*add, "tablet").stderr
    assert "Other nodes" not in server.wesher(*add, "phone", "--reach", "2001:db8::50").stderr
    added = server.wesher(*add, "laptop")
    assert ("lap*:22+8000-8099" in added.stderr, "--reach" in added.stderr) == (True, True)
