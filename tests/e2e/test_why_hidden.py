"""`wesher why` names the cause for which a hidden member has no tunnel. The remedy that it names then works."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from tests.e2e.diagnosis import assert_blocked, assert_good, find, why
from tests.lab import Cloud, Kind, Lab, Node, Router, make_public, until
from tests.lab.faults import expect_cause, expect_fix
from tests.lab.firewall_rules import dropping, rules
from tests.lab.mesh import await_mesh, start, states, status
from wesher.common.wording.faults import Fault

pytestmark = [pytest.mark.root, pytest.mark.hosts("plain", because="it makes its own networks")]


@pytest.fixture
def homes(make_lab: Callable[[int], Lab]) -> tuple[Node, Node, Node, Router]:
    """Return a public server, a laptop and a desktop in different homes, and the laptop's router."""
    lab = make_lab(3)
    server, laptop, desktop = lab.nodes
    make_public(server)
    router, _ = Router(lab, [laptop], Kind.RANDOM), Router(lab, [desktop])
    return server, laptop, desktop, router


def test_the_relay_of_a_healthy_tunnel_is_named(homes: tuple[Node, Node, Node, Router]) -> None:
    """No step is broken for any of them."""
    server, laptop, desktop, _ = homes
    start(server)
    for node in (laptop, desktop):
        start(node, "--join", server.address)
    await_mesh(homes[:3])
    for node, other in ((server, laptop), (laptop, server), (laptop, desktop), (desktop, laptop)):
        assert_good(node, other)
    expected = f"relayed by {server.name}, because NAT traversal has failed, probably due to a symmetric NAT"
    assert expected in laptop.wesher("why", desktop.name).stdout
    assert expected in laptop.wesher("ping", desktop.name).stdout
    assert f"via {server.name} (NAT traversal failed)" in laptop.wesher("status").stdout
    assert why(server, laptop.name, desktop.name).remedy == ""
    assert "outside the tunnel" not in server.wesher("ping", laptop.name).stdout


def test_neighbours_in_a_cloud_are_tested_at_their_private_addresses(make_lab: Callable[[int], Lab]) -> None:
    """This cloud lets no server reach the public addresses of its neighbours. That is no fault."""
    lab = make_lab(3)
    outside, first, second = lab.nodes
    make_public(outside)
    cloud = Cloud(lab, [first, second], hairpin=False)
    start(outside)
    for node in (first, second):
        start(node, "--join", outside.address)
    await_mesh(lab.nodes)
    assert_good(first, second)
    assert f"{cloud.local_address(second)}:7946 responds over TCP and UDP" in first.wesher("why", second.name).stdout


@pytest.mark.nightly  # a server with a closed port has the same remedies (test_hidden_status.py)
def test_an_office_that_drops_the_tunnel_of_a_hidden_member_is_named(homes: tuple[Node, Node, Node, Router]) -> None:
    server, laptop, _, router = homes
    router.block_tunnels()
    start(server, "--no-relay")  # or the tunnel would run over TCP
    start(laptop, "--join", server.address)
    until(lambda: states(laptop).get(server.name), 30, "the laptop has joined")
    assert_blocked(laptop, server)
    router.unblock_tunnels()
    assert_good(laptop, server)


def test_the_firewall_of_a_hidden_member_that_drops_gossip_from_the_tunnel_is_named_from_both_ends(
    homes: tuple[Node, Node, Node, Router],
) -> None:
    """The command that opens the port works for the tunnel, too."""
    server, laptop, *_ = homes
    start(server)
    start(laptop, "--join", server.address)
    await_mesh([server, laptop])
    dropping(laptop, "iifname wgoverlay tcp dport 7946")
    found = find(server, laptop, expect_cause(Fault.CLOSED_THERE, port=7946, name=laptop.name))
    assert found.remedy == expect_fix(Fault.CLOSED_THERE, name=laptop.name)
    remedy = find(laptop, server, expect_cause(Fault.CLOSED_HERE, port=7946, name=laptop.name)).remedy
    laptop.run("sh", "-ec", remedy.partition(", run: ")[2].replace("sudo ", ""))
    assert_good(laptop, server)


@pytest.mark.nightly  # a unit test shows that the first fault on the way through the relay is named
def test_the_firewall_of_a_relay_that_drops_packets_from_the_tunnel_is_named(
    homes: tuple[Node, Node, Node, Router],
) -> None:
    """All tunnels to the relay work, but it does not get the packets that it must forward."""
    server, laptop, desktop, _ = homes
    dropping(server, "iifname wgoverlay udp dport 7946")
    start(server)
    for node in (laptop, desktop):
        start(node, "--join", server.address)
    until(lambda: states(laptop).get(desktop.name), 60, "the laptop knows the desktop")
    found = find(laptop, desktop, f"no response through the relay {server.name}: ")
    assert found.remedy == expect_fix(Fault.TUNNELLED_DROPPED, name=server.name, interface="wgoverlay")
    rules(server, "")
    assert_good(laptop, desktop)


@pytest.mark.cures("HIDDEN")
def test_a_member_whose_options_hide_the_router_from_it_is_named_from_both_ends(
    homes: tuple[Node, Node, Node, Router],
) -> None:
    """It announces an address that only its own network has. Without the option, it finds its way alone."""
    server, laptop, *_ = homes
    start(server)
    running = start(laptop, "--join", server.address, "--bind-addr", laptop.address)
    until(lambda: status(laptop)["peers"], 30, "the laptop has joined")
    for node, other in ((server, laptop), (laptop, server)):
        until(lambda n=node, o=other: why(n, o.name).remedy == expect_fix(Fault.HIDDEN), 60, "it is named")
    running.kill()
    start(laptop, "--join", server.address)
    assert_good(server, laptop)
