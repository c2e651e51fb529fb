"""`wesher graph` against real daemons. It shows which members see each other, which tunnels had a handshake, and which
members do not answer."""

from __future__ import annotations

import json
from collections.abc import Callable
from typing import Any

import pytest

from tests.lab import Lab, Node, until
from tests.lab.layouts import Layout
from tests.lab.mesh import (
    await_direct_paths,
    await_mesh,
    join_up,
    managed_names,
    pings_by_name,
    start,
    start_mesh,
    states,
)
from tests.lab.turns import on_ipv4

pytestmark = pytest.mark.root


def graph(node: Node) -> dict[str, Any]:
    """Return the answer of `wesher graph --json`."""
    answer = json.loads(node.wesher("graph", "--json").stdout)
    assert isinstance(answer, dict)
    return answer


def text(node: Node) -> list[str]:
    """Return the lines of `wesher graph`."""
    return node.wesher("graph").stdout.splitlines()


def rows(node: Node) -> dict[str, list[str | None] | None]:
    """Return how each member sees the others, in the order of their names. A member that has not answered has None."""
    return {row["name"]: row["sees"] for row in graph(node)["observers"]}


def test_all_members_of_a_complete_mesh_see_each_other_and_have_had_handshakes(
    layout: Layout, make_lab: Callable[[int], Lab]
) -> None:
    """The answer is the same on each node, and in each format."""
    nodes = make_lab(3).nodes
    join_up(layout.start, nodes)
    await_mesh(nodes)
    for node in nodes:
        answer = graph(node)
        assert answer["from"] == node.name
        assert answer["names"] == ["node1", "node2", "node3"]
        assert rows(node) == dict.fromkeys(answer["names"], ["alive"] * 3)
        for number, row in enumerate(answer["observers"]):
            ages = row["handshakes"]
            assert ages.pop(number) is None
            assert all(age is not None and age < 60 for age in ages)
    assert text(nodes[0]) == [
        "3 nodes, 3 answered; 3 of 3 pairs see each other",
        "          1 2 3",
        "1  node1  \\ . .",
        "2  node2  . \\ .",
        "3  node3  . . \\",
        "each row shows how one node sees the others:   \\ itself   . sees it, handshake within 3m",
    ]
    assert nodes[0].wesher("graph", "--format", "dot").stdout.count("dir=none, style=solid") == 3


def test_the_graph_of_a_cut_mesh_shows_which_members_do_not_see_each_other(make_lab: Callable[[int], Lab]) -> None:
    """It does so on both sides. Members on the other side cannot answer, and the command does not wait long for them.

    The command itself heals nothing. After the end of the cut, the graph is complete again.
    """
    lab = make_lab(3)
    one, two, three = lab.nodes
    start_mesh(lab.nodes)
    await_direct_paths(lab.nodes)
    lab.partition([one, two], [three])
    until(lambda: states(one)["node3"] == "failed", 30, "failed to one side")
    until(lambda: set(states(three).values()) == {"failed"}, 60, "failed to the other")
    until(lambda: states(two)["node3"] == "failed", 10, "to both of them")
    assert rows(two) == {"node1": ["alive", "alive", "failed"], "node2": ["alive", "alive", "failed"], "node3": None}
    told = text(one)
    assert told[0].startswith("has not answered, and no node sees it: node3 (")
    assert told[1] == "3 nodes, 2 answered; 1 of 1 pairs see each other"
    assert rows(three) == {"node1": None, "node2": None, "node3": ["failed", "failed", "alive"]}
    lab.heal()
    until(lambda: rows(one) == dict.fromkeys(("node1", "node2", "node3"), ["alive"] * 3), 30, "whole again")


@on_ipv4
def test_a_link_that_is_cut_in_one_direction_has_no_handshake(make_lab: Callable[[int], Lab]) -> None:
    """node3's packets don't reach node1. The two still see each other, because node2 pings each on the other's behalf,
    but it doesn't relay their tunnel."""
    one, two, three = nodes = make_lab(3).nodes
    three.run("ip", "neighbour", "add", one.address, "lladdr", "02:00:00:00:00:01", "dev", "eth0", "nud", "permanent")
    start(two, "--no-relay")
    for node in (one, three):
        start(node, "--join", two.address)
    for node in nodes:
        until(lambda n=node: list(states(n).values()) == ["alive"] * 2, 20, f"{node.name} has both")
    for node in (one, three):
        until(lambda n=node: pings_by_name(two, n), 10, f"node2 pings {node.name}")
    assert not one.ping(managed_names(two)[three.name])
    missing = "no handshake yet: node1 <-> node3"
    until(lambda: text(two)[0] == missing, 10, "both ends report the missing handshake")
    assert "3 nodes, 3 answered; 3 of 3 pairs see each other" == text(two)[1]
    assert ["has not answered: node3 (no answer)", missing] == text(one)[:2]


def test_the_graph_shows_that_only_one_of_two_members_sees_the_other(make_lab: Callable[[int], Lab]) -> None:
    """node1 has room for two other members, and one member too many knows node1.

    If node1 has not pinged node3 yet, node4 takes its place.
    """
    nodes = make_lab(4).nodes
    small, *others = nodes
    start(small, "--max-peers", "1")
    for number, node in enumerate(others, 2):
        start(node, "--join", others[0].address if number > 3 else small.address)
        until(lambda n=node, m=number: len(graph(n)["names"]) == m, 20, f"{node.name} knows {number}")

    def missing() -> list[str]:
        """Return the members that node1 does not know, as soon as it answers."""
        return [f"node{number}" for number, state in enumerate(rows(others[0])["node1"] or (), 1) if state is None]

    until(lambda: missing() in (["node3"], ["node4"]), 20, "node1 does not know one of them")
    (unknown,) = missing()
    until(lambda: rows(others[0])[unknown] == ["alive"] * 4, 20, "which knows it")
    assert f"sees the other, but is not seen by it: {unknown} -> node1" in text(others[0])
    assert unknown in graph(small)["names"]


def test_a_single_node_reports_that_it_knows_no_other_member(make_lab: Callable[[int], Lab]) -> None:
    """This is no error."""
    (node,) = make_lab(1).nodes
    start(node)
    until(lambda: text(node) == ["this node knows no other nodes"], 10, "it is up")
