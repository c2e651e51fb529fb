"""A Go node and a wesher node with the same name. The Go node came first and keeps the name. The wesher node reports
why it cannot join."""

from __future__ import annotations

import signal
from collections.abc import Callable

import pytest

from tests.interop.go import GoPeers
from tests.interop.mixed_cluster import MixedCluster
from tests.lab import Lab, until
from tests.lab.mesh import rename, start, status

pytestmark = [pytest.mark.root, pytest.mark.go]


@pytest.mark.parametrize("contact", ["ours", "itself"])
def test_a_wesher_node_with_the_name_of_a_go_node_reports_that_and_changes_nothing(
    contact: str, make_lab: Callable[[int], Lab], peers: GoPeers
) -> None:
    """It joins through another member, or through the Go node. When it stops, it sends no leave, because others would
    take that for a leave of the Go node."""
    cluster = MixedCluster(make_lab(3), peers)
    first, theirs, later = cluster.lab.nodes
    cluster.start_python(first, None)
    go = cluster.start_go(theirs, first)
    cluster.await_whole(20, "one of ours and a Go node are one cluster")
    peers.allow(rf"Conflicting address for {theirs.name}\.")
    peers.allow(rf"Refuting an alive message for '{theirs.name}'")
    mark = go.mark()

    rename(later, theirs.name)
    daemon = start(later, "--bind-addr", later.address, "--join", (first if contact == "ours" else theirs).address)

    taken = f"not joined: the node at {theirs.address} has the same name, {theirs.name}; rename this host"
    until(
        lambda: [problem.startswith(taken) for problem in status(later)["problems"]] == [True],
        20,
        "it reports the problem",
    )
    daemon.signal(signal.SIGTERM)
    assert daemon.wait(20) == 0
    cluster.assert_whole()
    assert not go.seen("leave", since=mark)
