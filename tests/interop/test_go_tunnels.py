"""The tunnel to a member that replaces all its WireGuard peers at each change of the mesh, as the Go wesher does."""

from __future__ import annotations

import json
from collections.abc import Callable
from dataclasses import replace

import pytest

from tests.interop.go import GoPeers
from tests.interop.mixed_cluster import DEVICE_FILE, device, give_tunnels, overlay
from tests.lab import Lab, Node, Pinging, Router, make_public, until
from tests.lab.dozing import await_dozing
from tests.lab.homes import DIRECT_WITHIN_S, keep_pinging
from tests.lab.mesh import INTERFACE, public_key, read_counter, start, status

pytestmark = [pytest.mark.root, pytest.mark.go]

UNREACHABLE_IN_TUNNEL = r"(Failed fallback ping|Push/Pull with node2 failed): |Was able to connect to node2 but other"
"""What a Go node logs while it has no tunnel to the hidden node."""


def has_session(node: Node) -> bool:
    """Return whether the node's WireGuard has had a handshake with its only peer since that was set."""
    return not node.run("wg", "show", INTERFACE, "latest-handshakes").stdout.endswith("\t0\n")


def drop_session(node: Node) -> bool:
    """Replace the node's peer, and return whether the session is still gone afterwards. It may be back already, because
    our node repeats its request for 15 s after the member has joined."""
    node.run("wg", "setconf", INTERFACE, DEVICE_FILE)
    return not has_session(node)


@pytest.mark.covers("C-95")
def test_a_member_that_has_lost_its_sessions_begins_new_ones_at_the_next_change(
    make_lab: Callable[[int], Lab], peers: GoPeers
) -> None:
    """Nobody sends a packet through the tunnel. So without the request of our node, there would be no handshake."""
    ours, theirs, third = make_lab(3).nodes
    start(ours)
    until(lambda: INTERFACE in ours.links() and len(public_key(ours)) > len("(none)"), 10, "our node has a key")
    meta = give_tunnels(theirs, ours)
    peers.start(theirs.name, theirs.address, node=theirs, meta=meta, join=[ours.address])
    until(lambda: has_session(theirs), 10, "the tunnel works")

    until(lambda: drop_session(theirs), 10, "the member has no session")
    peers.start(third.name, third.address, node=third, join=[ours.address])

    until(lambda: has_session(theirs), 10, "the member has a new session")
    assert ours.ping(meta.overlay)


@pytest.mark.parametrize("is_contact", [False, True], ids=["remembered", "contact"])
def test_a_go_node_that_is_dialled_while_it_restarts_notices_our_node(
    make_lab: Callable[[int], Lab], peers: GoPeers, is_contact: bool
) -> None:
    """A Go wesher only sets up its tunnels after an event. Its start is drawn out here, so that a call falls in it."""
    ours, theirs = make_lab(2).nodes
    peers.allow("Refuting a|Failed to send indirect ping")  # it has restarted, and has no tunnels
    go = peers.start(theirs.name, theirs.address, node=theirs)
    options = ("--join", theirs.address) if is_contact else ()
    start(ours, *options)
    until(lambda: status(ours), 10, "our node is up")
    go.join(ours.address)
    go.await_event("join", name=ours.name)
    go.leave()

    go = peers.start(theirs.name, theirs.address, node=theirs, slow_start=3)

    go.await_event("join", name=ours.name)


def count_filtered(node: Node) -> int:
    """Return the number of packets that the node's loop filter has dropped."""
    qdiscs = json.loads(node.run("tc", "-json", "-statistics", "qdisc", "show", "dev", INTERFACE).stdout)
    return sum(qdisc["drops"] for qdisc in qdiscs if qdisc["kind"] == "clsact")


@pytest.mark.covers("C-95")
def test_a_hidden_node_reopens_its_tunnel_and_never_roams_into_it(
    make_lab: Callable[[int], Lab], peers: GoPeers
) -> None:
    """The Go node's endpoint for a hidden node is that node's overlay address. So the handshake initiation that its
    datagram causes waits inside the tunnel, and arrives as soon as our node has reopened it."""
    lab = make_lab(3)
    public, laptop, theirs = lab.nodes
    make_public(public)
    make_public(theirs)
    Router(lab, [laptop])
    start(public)
    start(laptop, "--join", public.address)
    until(lambda: status(laptop)["node"]["hidden"] and laptop.ping(public.name), 10, "the laptop is in the mesh")

    meta = give_tunnels(theirs, laptop)
    theirs.write(DEVICE_FILE, theirs.read(DEVICE_FILE).replace(laptop.address.encode(), overlay(laptop.name).encode()))
    peers.allow(UNREACHABLE_IN_TUNNEL)
    go = peers.start(theirs.name, theirs.address, node=theirs, meta=meta, join=[public.address])
    until(lambda: laptop.ping(theirs.name), 10, "the tunnel works")

    before = count_filtered(laptop)
    theirs.run("bash", "-ec", f"wg setconf {INTERFACE} {DEVICE_FILE}; echo > /dev/udp/{overlay(laptop.name)}/9")
    go.announce(replace(meta, shape="v026"))

    until(lambda: count_filtered(laptop) > before, 10, "the initiation arrives through the tunnel")
    assert f"{theirs.address}:51820" in {peer.endpoint for peer in device(laptop).peers}
    until(lambda: theirs.ping(overlay(laptop.name)), 5, "the tunnel works again")


@pytest.mark.nightly
def test_a_busy_tunnel_to_a_go_node_gets_no_attempt_at_hole_punching(
    make_lab: Callable[[int], Lab], peers: GoPeers
) -> None:
    """The Go node would complain about the offer, and the tunnel would pause."""
    public, laptop, theirs = (lab := make_lab(3)).nodes
    make_public(public)
    make_public(theirs)
    Router(lab, [laptop])
    start(public)
    start(laptop, "--join", public.address)
    until(lambda: status(laptop)["node"]["hidden"] and laptop.ping(public.name), 10, "the laptop is in the mesh")
    peers.allow(UNREACHABLE_IN_TUNNEL)
    peers.start(theirs.name, theirs.address, node=theirs, meta=give_tunnels(theirs, laptop), join=[public.address])
    until(lambda: laptop.ping(theirs.name), 10, "the tunnel works")

    pinging = Pinging(laptop.start_program, theirs.name, 0.05)
    keep_pinging(pinging, DIRECT_WITHIN_S)

    assert (pinging.losses(), read_counter(laptop, "wesher_nat_traversals_total")) == (set(), 0)


def test_a_node_that_joins_through_a_go_node_knows_by_then_that_it_is_hidden(
    make_lab: Callable[[int], Lab], peers: GoPeers
) -> None:
    """The Go node would refuse a second address for a minute after the first one has failed."""
    public, laptop, theirs = (lab := make_lab(3)).nodes
    make_public(public)
    make_public(theirs)
    Router(lab, [laptop])
    peers.allow(UNREACHABLE_IN_TUNNEL)
    go = peers.start(theirs.name, theirs.address, node=theirs)
    start(public, "--join", theirs.address)
    go.await_event("join", name=public.name)

    start(laptop, "--join", theirs.address)

    assert go.await_event("join", name=laptop.name)["addr"] == overlay(laptop.name)


@pytest.mark.nightly
def test_a_node_that_dozes_keeps_its_tunnel_to_a_go_node_and_gives_it_no_cause_to_complain(
    make_lab: Callable[[int], Lab], peers: GoPeers
) -> None:
    """The Go node would log an error for each heartbeat, and suspect a member that ignores its pings."""
    public, laptop, theirs = (lab := make_lab(3)).nodes
    make_public(public)
    make_public(theirs)
    Router(lab, [laptop])
    start(public)
    daemon = start(laptop, "--join", public.address)
    until(lambda: status(laptop)["node"]["hidden"] and laptop.ping(public.name), 10, "the laptop is in the mesh")
    peers.allow(UNREACHABLE_IN_TUNNEL)
    meta = give_tunnels(theirs, laptop)
    go = peers.start(theirs.name, theirs.address, node=theirs, meta=meta, join=[public.address])
    until(lambda: laptop.ping(theirs.name), 10, "the tunnel works")

    await_dozing(laptop)
    assert theirs.ping(overlay(laptop.name))

    go.leave()
    until(lambda: f"node '{theirs.name}' left" in daemon.stderr_text(), 10, "the laptop hears the news")
