"""Join a cluster that is already large. One exchange brings hundreds of members, and the daemon does not block.

The original handles its events in a queue of a hundred. With 102 members it hangs in the join, and ignores signals.
With 128 members, their number does not fit into the smallest integers of memberlist's format.
"""

from __future__ import annotations

import signal
from collections.abc import Callable

import pytest

from tests.interop.go import GoPeer, GoPeers
from tests.interop.mixed_cluster import Peer, device, overlay
from tests.interop.silent_members import add_gateway, announce, make_silent_members
from tests.lab import Daemon, Lab, Node, until
from tests.lab.mesh import has_nothing_left, managed_names, start, states, status
from wesher.common.config.timing import MAX_DEFERRAL_S

pytestmark = pytest.mark.root

STOP_LIMIT_S = 2


def assert_quick_stop(node: Node, daemon: Daemon, before: bytes) -> None:
    """Send SIGTERM, and assert that the node ends within two seconds, and that `leave` removes the rest."""
    daemon.signal(signal.SIGTERM)
    until(lambda: not daemon.alive(), STOP_LIMIT_S, f"{node.name} has ended after SIGTERM")
    assert daemon.wait(1) == 0
    node.wesher("leave")
    assert has_nothing_left(node)
    assert node.hosts() == before


@pytest.mark.parametrize("count", [102, 128, 500])
def test_a_node_can_join_a_large_cluster_and_stops_at_once(make_lab: Callable[[int], Lab], count: int) -> None:
    """All members are WireGuard peers and have hosts lines, although they do not answer. The daemon still answers
    commands."""
    ours, large = make_lab(2).nodes
    add_gateway(ours, large)
    others = make_silent_members(count - 1)
    others.append(announce(large, others))
    before = ours.hosts()
    daemon = start(ours, "--join", large.address)
    until(lambda: status(ours), 10, "our node is up")

    until(lambda: device(ours).peers == {other.peer for other in others}, 20, f"{count} are WireGuard peers")
    assert status(ours)["refused"] == status(ours)["problems"] == []
    names = {other.name for other in others}
    until(lambda: managed_names(ours).keys() == names, MAX_DEFERRAL_S + 5, f"{count} are names")

    assert_quick_stop(ours, daemon, before)


def test_a_node_stops_at_once_while_it_joins_a_large_cluster(make_lab: Callable[[int], Lab]) -> None:
    """WireGuard gets hundreds of peers at that time."""
    ours, large = make_lab(2).nodes
    add_gateway(ours, large)
    announce(large, make_silent_members(499))
    before = ours.hosts()
    daemon = start(ours, "--join", large.address)
    until(lambda: device(ours).peers, 20, "the first peers are there")

    assert_quick_stop(ours, daemon, before)


def test_a_node_stops_at_once_while_it_suspects_hundreds_of_members(make_lab: Callable[[int], Lab]) -> None:
    """A leave does not wait for members that do not answer."""
    ours, large = make_lab(2).nodes
    add_gateway(ours, large)
    others = make_silent_members(499)
    others.append(announce(large, others))
    before = ours.hosts()
    daemon = start(ours, "--join", large.address)
    until(lambda: device(ours).peers == {other.peer for other in others}, 20, "all are WireGuard peers")
    until(lambda: "suspect" in states(ours).values(), 20, "a member is suspected")

    assert_quick_stop(ours, daemon, before)


@pytest.mark.go
def test_a_node_can_join_a_go_node_that_knows_more_than_128_members(
    make_lab: Callable[[int], Lab], peers: GoPeers
) -> None:
    """The answer of the Go node has the number of entries as a longer signed integer. Go can read the entry of the
    wesher node too."""
    ours, large, theirs = make_lab(3).nodes
    add_gateway(ours, large, theirs)
    others = make_silent_members(200)
    others.append(announce(large, others))
    go = peers.start(theirs.name, theirs.address, node=theirs, push_pull_interval=3600)
    assert go.join(large.address) == 1
    until(lambda: len(go.members()) == 202, 10, "Go knows them all")
    before = ours.hosts()

    daemon = start(ours, "--join", theirs.address)

    until(lambda: device(ours).peers == {other.peer for other in others} | {as_peer(go)}, 20, "all are WireGuard peers")
    until(lambda: go.members()[ours.name]["read"]["master"]["key"] == device(ours).public_key, 5, "Go reads ours")
    assert_quick_stop(ours, daemon, before)


def as_peer(go: GoPeer) -> Peer:
    """Return a Go peer as wg(8) shows it."""
    return Peer(go.local()["read"]["master"]["key"], f"{go.address}:51820", f"{overlay(go.name)}/32")
