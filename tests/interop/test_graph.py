"""`wesher graph` with a Go node, which answers with its view of the members, but has no handshakes to report."""

from __future__ import annotations

import json
from collections.abc import Callable

import pytest

from tests.interop.go import GoPeers, WesherMeta
from tests.lab import Lab, until
from tests.lab.mesh import await_mesh, start
from wesher.common.wire.extensions import HandshakeRequest, encode_extensions

pytestmark = [pytest.mark.root, pytest.mark.go]


@pytest.mark.covers("C-29")
def test_the_graph_shows_the_view_of_a_go_node_without_handshakes(
    make_lab: Callable[[int], Lab], peers: GoPeers
) -> None:
    """The question is a full exchange without entries. The request for handshakes follows as the state of an
    application, which the Go node ignores."""
    one, two, theirs = make_lab(3).nodes
    start(one)
    start(two, "--join", one.address)
    await_mesh([one, two])
    go = peers.start("go", theirs.address, node=theirs, meta=WesherMeta.of("go"), join=[one.address])

    def rows() -> dict[str, list[object]]:
        answer = json.loads(one.wesher("graph", "--json").stdout)
        assert answer["names"] == ["go", "node1", "node2"]
        return {row["name"]: [row["sees"], row["handshakes"] is None] for row in answer["observers"]}

    whole = ["alive"] * 3
    until(lambda: rows() == {"go": [whole, True], "node1": [whole, False], "node2": [whole, False]}, 20, "all are seen")
    lines = one.wesher("graph").stdout.splitlines()
    assert "3 nodes, 3 answered; 3 of 3 pairs see each other" in lines
    assert "do not report handshakes (Go nodes): go" in lines
    assert "1  go     \\ ! !" in lines  # this Go node has no WireGuard, and the others report that
    assert "2  node1  ! \\ ." in lines
    go.await_event("state", join=False, state=encode_extensions([HandshakeRequest()]).hex())
    assert set(go.members()) == {"go", "node1", "node2"}
