"""The list of nodes that this node has seen. They stay through failures, leaves and restarts, until their time is
over."""

from __future__ import annotations

from dataclasses import replace
from ipaddress import IPv4Address

import pytest

from tests.unit.agent.mesh.members import hide, key, member
from wesher.agent.mesh.discovery.known_nodes import MIN_SEARCH_S, KnownNodes
from wesher.agent.swim.member import Member
from wesher.common.state.cluster_keys import fingerprint
from wesher.common.state.saved_state import LastState, SavedNode
from wesher.common.wire.messages import NodeState

TODAY = 217_000_000
"""Seconds since 2020 in November 2026."""

HOUR = 3600
ALIVE, SUSPECT, DEAD, LEFT = NodeState.ALIVE, NodeState.SUSPECT, NodeState.DEAD, NodeState.LEFT
ME = member("me")


def remembering(*saved: SavedNode, forget_after: float = 72 * HOUR, most: int = 9, now: int = TODAY) -> KnownNodes:
    """Return the list at the start of a run."""
    return KnownNodes(saved, own_name="me", forget_after=forget_after, max_nodes=most, now=now)


def seen(remembered: KnownNodes) -> dict[str, tuple[LastState, int | None]]:
    """Return the last state of each node, and the time when it was last alive."""
    return {node.name: (node.last_state, node.last_alive_at) for node in remembered.nodes}


def a(state: NodeState, **changes: object) -> Member:
    """Return the member `a` in this state."""
    return replace(member("a", state=state), **changes)


@pytest.mark.parametrize(
    ("state", "last"),
    [(ALIVE, LastState.ALIVE), (SUSPECT, LastState.ALIVE), (DEAD, LastState.FAILED), (LEFT, LastState.LEFT)],
)
def test_the_last_state_of_a_member_and_its_last_time_alive_are_stored(state, last):
    """A suspect member is alive. A member that has failed or left was alive until this node noticed it."""
    remembered = remembering()
    remembered.observe([ME, a(ALIVE)], TODAY)
    remembered.observe([ME, a(state)], TODAY + HOUR)
    assert seen(remembered) == {"a": (last, TODAY + HOUR)}
    remembered.observe([ME, a(state)], TODAY + HOUR + 10)
    assert seen(remembered) == {"a": (last, TODAY + HOUR + 10 * (last is LastState.ALIVE))}


def test_a_member_that_gossip_has_forgotten_stays_in_the_list():
    """Gossip forgets dead members after a minute."""
    remembered = remembering()
    remembered.observe([ME, a(DEAD), member("b")], TODAY)
    remembered.observe([ME, member("b")], TODAY + 100)
    assert seen(remembered)["a"] == (LastState.FAILED, TODAY)


def test_the_last_address_and_the_last_metadata_of_a_member_are_stored():
    """The member has moved."""
    remembered = remembering(SavedNode("a", "192.0.2.1", b"old", TODAY - 5))
    moved = a(ALIVE, addr=IPv4Address("192.0.2.9").packed, meta=b"new")
    remembered.observe([ME, moved], TODAY)
    assert remembered.nodes == (SavedNode("a", "192.0.2.9", b"new", TODAY),)


def test_this_node_itself_is_not_remembered():
    """The state file may have this name, because this node had another one at that time."""
    remembered = remembering(SavedNode("me", "192.0.2.1", None))
    remembered.observe([ME], TODAY)
    assert remembered.nodes == ()


def test_a_member_that_was_not_alive_for_too_long_is_forgotten():
    """This happens only if another member is alive."""
    remembered = remembering(forget_after=HOUR)
    remembered.observe([ME, member("a"), member("b")], TODAY)
    remembered.observe([ME, member("b")], TODAY + HOUR)
    assert "a" in seen(remembered)
    remembered.observe([ME, member("b")], TODAY + HOUR + 1)
    assert "a" not in seen(remembered)


@pytest.mark.parametrize("others", [[], [a(DEAD)], [member("b", state=LEFT)]])
def test_a_node_that_is_alone_forgets_no_member(others):
    """This list is its only way back to the mesh."""
    remembered = remembering(SavedNode("a", "192.0.2.1", None, TODAY), SavedNode("b", "192.0.2.2", None, TODAY))
    remembered.observe([ME, *others], TODAY + 9999 * HOUR)
    assert set(seen(remembered)) == {"a", "b"}


def test_nodes_behind_nat_that_only_have_each_other_forget_no_member():
    """Nobody can call them, so the server that they remember is their only way back."""
    remembered = remembering(SavedNode("server", "192.0.2.1", None, TODAY))
    remembered.observe([hide(ME), hide(member("nas"))], TODAY + 9999 * HOUR)
    assert "server" in seen(remembered)
    remembered.observe([hide(ME), member("other-server")], TODAY + 9999 * HOUR)
    assert "server" not in seen(remembered)


def test_a_node_that_was_switched_off_for_days_searches_before_it_forgets():
    remembered = remembering(SavedNode("far", "192.0.2.1", None, TODAY - 100 * HOUR))
    remembered.observe([ME, member("neighbour")], TODAY + MIN_SEARCH_S - 1)
    assert "far" in seen(remembered)
    remembered.observe([ME, member("neighbour")], TODAY + MIN_SEARCH_S)
    assert "far" not in seen(remembered)


def test_a_member_with_a_missing_or_wrong_time_counts_as_alive_now():
    """Go stores no time. A clock may have been wrong when the file was written, or be wrong now."""
    saved = [
        SavedNode("go", "192.0.2.1", None),
        SavedNode("unset", "192.0.2.2", None, 1000),
        SavedNode("later", "192.0.2.3", None, TODAY + 1),
    ]
    remembered = remembering(*saved, forget_after=HOUR)
    assert seen(remembered) == dict.fromkeys(("go", "unset", "later"), (LastState.ALIVE, TODAY))


def test_no_member_is_forgotten_because_the_clock_is_set():
    """Before that, the node believes that it is 2020. The time of each member begins when the clock is right."""
    remembered = remembering(forget_after=HOUR, now=100)
    remembered.observe([ME, member("a"), member("b")], 200)
    remembered.observe([ME, member("b")], TODAY)
    assert seen(remembered)["a"] == (LastState.ALIVE, TODAY)
    remembered.observe([ME, member("b")], TODAY + HOUR + 1)
    assert "a" not in seen(remembered)


@pytest.mark.covers("T-48")
def test_in_a_full_list_the_first_members_stay():
    """A flood of invented members takes no place from them, neither in a run nor from the state file."""
    remembered = remembering(SavedNode("z", "192.0.2.1", None), most=3)
    flood = [member(f"x{number}") for number in range(20)]
    remembered.observe([ME, member("a"), *flood], TODAY)
    remembered.observe([ME, *flood], TODAY + 1)
    assert list(seen(remembered)) == ["z", "a", "x0"]
    assert [node.name for node in remembering(*remembered.nodes, most=2).nodes] == ["z", "a"]


@pytest.mark.parametrize("name", ["a b", "x" * 65, "b\udcff"])
def test_a_member_with_an_invalid_name_is_not_stored(name):
    """No peer can have such a name. It may come from gossip or from the state file."""
    remembered = remembering(SavedNode(name, "192.0.2.1", None))
    remembered.observe([ME, member(name, meta=b"")], TODAY)
    assert remembered.nodes == ()


def test_a_member_that_was_forgotten_on_request_returns_only_if_it_is_seen():
    """Until then, this node does not look for it."""
    remembered = remembering(SavedNode("a", "192.0.2.1", None))
    remembered.forget("a")
    remembered.forget("never seen")
    assert remembered.nodes == ()
    remembered.observe([ME, member("a")], TODAY)
    assert list(seen(remembered)) == ["a"]


def test_a_member_without_metadata_for_a_moment_keeps_its_old_ones():
    """This happens when a Go node starts. Otherwise this node could take the address of that member."""
    remembered = remembering()
    remembered.observe([ME, a(ALIVE)], TODAY)
    remembered.observe([ME, a(ALIVE, meta=b"")], TODAY)
    assert len(remembered.get_overlay_addrs()) == 1


# --- members that have answered


def test_members_that_have_answered_come_before_all_others():
    """The members that have answered are in the order in which they came. This order also survives a restart."""
    remembered = remembering()
    remembered.observe([ME, member("x"), member("a")], TODAY, {"a": b""})
    remembered.observe([ME, member("x"), member("a"), member("b")], TODAY, {"b": b""})
    assert list(seen(remembered)) == ["a", "b", "x"]
    assert remembered.seniority() == {"a": 0, "b": 1}
    assert remembering(*remembered.nodes).seniority() == {"a": 0, "b": 1}


def test_a_member_that_has_answered_replaces_the_last_that_never_did():
    """Otherwise a flood of invented members could fill the list, and this node would not look for real ones after a
    cut."""
    remembered = remembering(most=3)
    flood = [member(f"x{number}") for number in range(5)]
    remembered.observe([ME, *flood], TODAY)
    remembered.observe([ME, *flood, member("a"), member("b")], TODAY, {"a": b""})
    assert list(seen(remembered)) == ["a", "x0", "x1"]
    remembered.observe([ME, *flood, *map(member, "abcd")], TODAY, dict.fromkeys("bcd", b""))
    assert list(seen(remembered)) == ["a", "b", "c"]


def test_a_member_that_has_answered_once_keeps_its_place():
    """The member may have failed since, or have moved."""
    remembered = remembering()
    remembered.observe([ME, member("a")], TODAY, {"a": b""})
    remembered.observe([ME, a(DEAD)], TODAY)
    assert remembered.seniority() == {"a": 0}
    remembered.forget("a")
    assert remembered.seniority() == {}


def test_each_node_needs_the_key_under_which_it_answered_last():
    """The keys of the nodes known longest come first. Each node counts until it is forgotten."""
    remembered = remembering()
    remembered.observe([ME, member("x"), member("a"), member("b")], TODAY, {"a": b"new", "b": b"old"})
    assert remembered.get_needed_keys() == [fingerprint(b"new"), fingerprint(b"old")]
    remembered.observe([ME, a(DEAD), member("b")], TODAY, {"a": b"", "b": b"new"})
    assert remembered.get_needed_keys() == [fingerprint(b"new")]
    remembered.observe([ME, member("b", state=LEFT)], TODAY, {"b": b"newer"})
    assert remembering(*remembered.nodes).get_needed_keys() == [fingerprint(b"new"), fingerprint(b"newer")]
    remembered.forget("a")
    assert remembered.get_needed_keys() == [fingerprint(b"newer")]


def test_an_evicted_node_stays_evicted_until_another_one_has_its_name():
    """It is remembered for `wesher members`. Its successor has another key."""
    remembered = remembering()
    remembered.observe([ME, member("a"), member("b")], TODAY)
    remembered.mark_revoked({key("a")})
    remembered.observe([ME, member("b")], TODAY + 5)
    assert seen(remembered) == {"a": (LastState.REVOKED, TODAY), "b": (LastState.ALIVE, TODAY + 5)}
    remembered.observe([ME, member("a", public_key=key("new")), member("b")], TODAY + 6)
    remembered.mark_revoked({key("a")})
    assert seen(remembered)["a"] == (LastState.ALIVE, TODAY + 6)


def test_members_that_have_not_changed_are_neither_updated_nor_forgotten():
    remembered = KnownNodes((), own_name=ME.name, forget_after=HOUR, max_nodes=10, now=TODAY)
    remembered.observe([ME, member("a"), member("b")], TODAY)
    remembered.observe([ME, member("a"), member("b")], TODAY + 9 * HOUR, changed={"b"})
    assert [node.last_alive_at for node in remembered.nodes] == [TODAY, TODAY + 9 * HOUR]


def test_a_contact_that_gave_no_name_is_not_remembered_beside_the_member_at_its_address():
    """It would appear as a failed member once that node is removed."""
    address = str(a(ALIVE).endpoint.ip)
    unnamed = SavedNode(address, address, meta=None)
    elsewhere = SavedNode("203.0.113.9", "203.0.113.9", meta=None)
    remembered = remembering(unnamed, elsewhere)
    remembered.observe([ME, a(ALIVE)], TODAY)
    assert {node.name: node.proven_addr for node in remembered.nodes} == {"a": address, "203.0.113.9": ""}

    assert [node.name for node in remembering(unnamed, remembered.get("a")).nodes] == ["a"]


def test_a_contact_that_gave_no_name_is_also_recognized_at_a_translated_address():
    remembered = remembering(SavedNode("203.0.113.9", "203.0.113.9", meta=None))
    remembered.observe([ME, a(ALIVE)], TODAY)
    remembered.record_addresses({"a": IPv4Address("203.0.113.9")})
    remembered.observe([ME, a(ALIVE)], TODAY)
    assert {node.name: node.proven_addr for node in remembered.nodes} == {"a": "203.0.113.9"}
