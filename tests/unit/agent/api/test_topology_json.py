"""The answer to /graph. Its rows and columns match, and the data from members are limited."""

from __future__ import annotations

import json
from typing import Any

import pytest

from tests.unit.agent.swim.virtual_network import PORT, START, endpoint
from tests.unit.cli import graphs
from tests.unit.cli.shown import read
from wesher.admin.control.command_answers import GraphReport
from wesher.agent.api.topology import MAX_UNKNOWN_NAMES, build_graph
from wesher.agent.swim.event import ViewQueryFinished
from wesher.agent.swim.member import Member
from wesher.common.wire.extensions import Handshake
from wesher.common.wire.messages import NodeState, PushNodeState


def member(name: str, number: int, state: NodeState = NodeState.ALIVE) -> Member:
    """Return a member at `endpoint(number)`."""
    return Member(name, endpoint(number).ip.packed, PORT, b"", 1, state, START)


def entry(name: str, state: NodeState = NodeState.ALIVE) -> PushNodeState:
    """Return what another member reports about a member."""
    return PushNodeState(name, endpoint(9).ip.packed, PORT, b"", 1, state)


def answer(*others: Member, own: tuple[Handshake, ...] = (), **views: ViewQueryFinished) -> dict[str, Any]:
    """Return the answer of the node `a`, which knows `others`, as a client reads it."""
    me = member("a", 1)
    found = json.loads(json.dumps(build_graph(me=me, members=[me, *others], own_handshakes=own, views=views)))
    assert isinstance(found, dict)
    read(GraphReport, found)  # as a command does
    return found


def test_rows_and_columns_match():
    """The first row is the view of this node itself. A member that was not asked has no row, and one that did not
    answer has an empty one."""
    entries = (entry("a"), entry("b"), entry("c", NodeState.SUSPECT), entry("d", NodeState.LEFT))
    found = answer(
        member("b", 2),
        member("c", 3, NodeState.DEAD),
        member("d", 4),
        own=(Handshake("b", 12), Handshake("d", None)),
        b=ViewQueryFinished(endpoint(2), "", entries, (Handshake("a", 11),)),
        c=ViewQueryFinished(endpoint(3), "no answer"),
    )
    assert found == graphs.graph(
        ["a", "b", "c", "d"],
        graphs.row("a", ["alive", "alive", "failed", "alive"], [None, 12, None, None]),
        graphs.row("b", ["alive", "alive", "suspect", "left"], [11, None, None, None]),
        graphs.row("c", None, None, "NO_REPORT"),
        not_asked=1,
    )


def test_a_member_that_has_left_is_shown_only_if_another_one_sees_it_alive():
    """A live member that only others know is shown, too."""
    assert answer(member("b", 2, NodeState.LEFT))["names"] == ["a"]
    entries = (
        entry("a"),
        entry("b"),
        entry("x", NodeState.SUSPECT),
        entry("y", NodeState.DEAD),
        entry("z", NodeState.LEFT),
    )
    found = answer(member("b", 2, NodeState.LEFT), member("c", 3), c=ViewQueryFinished(endpoint(3), "", entries))
    assert found["names"] == ["a", "b", "c", "x"]
    assert found["observers"][0]["sees"] == ["alive", "left", "alive", None]
    assert found["observers"][1]["sees"] == ["alive", "alive", None, "suspect"]
    assert found["observers"][1]["handshakes"] is None


def test_a_member_that_leaves_after_its_answer_keeps_its_row():
    """Each row needs a column."""
    found = answer(member("b", 2, NodeState.LEFT), b=ViewQueryFinished(endpoint(2), "", (entry("b"),)))
    assert found["names"] == ["a", "b"]
    assert len(found["observers"]) == 2


@pytest.mark.covers("T-42")
def test_the_number_of_names_that_only_others_know_is_limited():
    """An attacker can invent thousands of them."""
    entries = tuple(entry(f"x{number:04}") for number in range(MAX_UNKNOWN_NAMES + 2))
    found = answer(member("b", 2), b=ViewQueryFinished(endpoint(2), "", entries))
    assert len(found["names"]) == 2 + MAX_UNKNOWN_NAMES
    assert found["names_left_out"] == 2
    assert "x0256" not in found["names"]
    found = answer(member("b", 2), b=ViewQueryFinished(endpoint(2), "", entries[:-2]))
    assert (len(found["names"]), found["names_left_out"]) == (2 + MAX_UNKNOWN_NAMES, 0)


def test_the_reason_for_a_missing_answer_is_a_code():
    """The other member may have chosen the text of the failure."""
    for is_unreadable, code in ((False, "NO_REPORT"), (True, "BAD_REPORT")):
        view = ViewQueryFinished(endpoint(2), "its own words", is_unreadable=is_unreadable)
        assert answer(member("b", 2), b=view)["observers"][1]["failure"] == code
