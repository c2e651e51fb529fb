"""With an owner, a path that works counts for more than gossip. tests/sim/test_thief.py has whole meshes."""

from __future__ import annotations

import pytest

from privhelper.bounds import LOOPBACK
from tests.unit.agent.mesh.paths.path_model import ANSWERING, HIDDEN, LOCAL, OTHER, PUBLIC, Node, make_relayed_node
from wesher.agent.mesh.paths.order import Path


def make_working_node(path: str, *, is_certified: bool = True) -> Node:
    reach = (HIDDEN if path in ("relayed", "punched") else ANSWERING)._replace(is_certified=is_certified)
    if path == "direct":
        node = Node(reach)
    elif path == "carried":
        node = Node(reach._replace(working=None, tcp_addresses=[PUBLIC], prefers_tcp=True), is_hidden=True)
        node.working ^= {PUBLIC, LOOPBACK}
    else:
        node = make_relayed_node(reach)
    if path == "punched":
        node.punch()
    node.run(10)
    return node


@pytest.mark.parametrize("is_certified", [False, True])
@pytest.mark.parametrize("path", ["direct", "carried", "punched"])
def test_a_rumoured_address_moves_a_working_tunnel_only_without_an_owner(path: str, is_certified: bool) -> None:
    node = make_working_node(path, is_certified=is_certified)
    before = node.path
    node.hear(addresses=[OTHER], advertised=OTHER, working=None, tcp_addresses=[OTHER], prefers_tcp=False)
    assert node.path == (before if is_certified else Path(OTHER))


def test_a_tunnel_that_has_not_worked_yet_follows_the_rumour() -> None:
    node = Node(ANSWERING._replace(is_certified=True))
    node.hear(addresses=[OTHER], advertised=OTHER, working=None)
    assert node.path == Path(OTHER)


@pytest.mark.parametrize(
    ("path", "working", "advertised", "moves"),
    [
        ("direct", LOCAL, PUBLIC, True),
        ("direct", LOCAL, LOCAL, False),
        ("direct", OTHER, PUBLIC, False),
        ("direct", OTHER, OTHER, False),
        ("punched", OTHER, OTHER, False),
        ("relayed", OTHER, OTHER, True),
        ("carried", OTHER, OTHER, True),
    ],
    ids=str,
)
def test_a_direct_path_that_works_is_only_left_for_the_local_network(path, working, advertised, moves) -> None:
    """An answer to gossip proves little, because a liar's own address can pass gossip on."""
    node = make_working_node(path)
    before = node.path
    node.hear(addresses=[working, PUBLIC], advertised=advertised, working=working, prefers_tcp=False)
    assert node.path == (Path(working) if moves else before)
