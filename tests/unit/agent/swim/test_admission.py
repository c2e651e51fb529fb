"""The selection of members for a full table: long known members come first, and invented ones last."""

from __future__ import annotations

from dataclasses import replace
from random import Random

import pytest

from tests.unit.agent.swim.single_node import (
    LAN,
    STRANGER,
    alive,
    discard_output,
    find_member,
    make_node_with,
    sealed,
    stream,
    take_messages,
)
from tests.unit.agent.swim.virtual_network import KEY, START, endpoint, make_node
from wesher.agent.swim.admission import MAX_PROBED_NEWCOMERS, RANKING_INTERVAL_S, AdmissionControl
from wesher.agent.swim.event import MemberJoined
from wesher.agent.swim.io import Connect, StreamConnected, StreamData
from wesher.agent.swim.members import Members
from wesher.agent.swim.node import Node
from wesher.common.wire.messages import Ack, Alive, Dead, NodeState, Ping

WITHOUT_DEATHS = replace(LAN, suspicion_mult=1000, push_pull_interval=1000.0)
"""Silent members do not die here. An attacker can refute the suspicions of members that it has invented."""


def let_members_answer(node: Node, answering: set[str], seconds: float = 30.0, now: float = START) -> float:
    """Let time pass. Only the members in `answering` answer pings. Return the new time."""
    end = now + seconds
    while now < end:
        now = max(now, node.get_timer())
        node.handle_timer(now)
        for to, ping in take_messages(node, Ping):
            if ping.node in answering:
                node.receive_datagram(sealed(Ack(ping.seq_no)), to, now + 0.01)
    discard_output(node)
    return now


def announce(node: Node, *newcomers: Alive, now: float) -> set[str]:
    """Announce newcomers, and answer the pings to them. Return the names of the pinged members."""
    pinged = set()
    for announcement in newcomers:
        node.receive_datagram(sealed(announcement), STRANGER, now)
        for to, ping in take_messages(node, Ping):
            pinged.add(ping.node)
            node.receive_datagram(sealed(Ack(ping.seq_no)), to, now + 0.01)
    return pinged


def get_names(node: Node) -> set[str]:
    """Return the names in the table, without the node itself."""
    return {member.name for member in node.members()} - {"a"}


def make_full_node(*answering: str, size: int = 4) -> tuple[Node, float]:
    """Return a node with b, c and d and without a free place, and the time.

    Only the members in `answering` answer pings.
    """
    node = make_node_with("b", "c", "d", config=replace(WITHOUT_DEATHS, max_members=size))
    return node, let_members_answer(node, set(answering))


def test_a_newcomer_takes_the_place_of_a_member_that_never_answered():
    """An attacker can invent such members, and announce them as long as it likes."""
    node, now = make_full_node("b", "d")
    assert announce(node, alive("e", 5), now=now) == {"e"}
    assert get_names(node) == {"b", "d", "e"}
    assert [type(event) for event in node.drain_events()] == [MemberJoined]


def test_a_newcomer_does_not_displace_a_member_that_answers():
    """Both have the same rank, so the older member stays."""
    node, now = make_full_node("b", "c", "d")
    announce(node, alive("e", 5), now=now)
    assert get_names(node) == {"b", "c", "d"}
    assert node.counters["too many members"] == 2
    assert node.round_trips.keys() == {"b", "c", "d"}


def test_a_newcomer_that_does_not_answer_gets_no_place():
    """Otherwise invented members could have the place in turn, each until it is probed."""
    node, now = make_full_node("b", "d")
    node.receive_datagram(sealed(alive("e", 5), alive("e", 5)), STRANGER, now)
    assert [ping.node for _, ping in take_messages(node, Ping)] == ["e"]
    now = let_members_answer(node, {"b", "d"}, seconds=5, now=now)
    assert get_names(node) == {"b", "c", "d"}
    assert announce(node, alive("e", 5), now=now) == {"e"}  # it is probed again, because its answer may have been lost
    assert get_names(node) == {"b", "d", "e"}


def test_only_a_limited_number_of_newcomers_is_probed_at_the_same_time():
    """Newcomers that did not answer before get only half of the places. So they do not block other newcomers."""
    node, now = make_full_node("b", "d")
    node._admission._max_names = 2 * MAX_PROBED_NEWCOMERS
    flood = [alive(f"x{number}", 9) for number in range(MAX_PROBED_NEWCOMERS)]

    def count_pings() -> int:
        for announcement in flood:
            node.receive_datagram(sealed(announcement), STRANGER, now)
        return len(take_messages(node, Ping))

    assert count_pings() == MAX_PROBED_NEWCOMERS
    assert announce(node, alive("e", 5), now=now) == set()
    now = let_members_answer(node, {"b", "d"}, seconds=5, now=now)
    assert count_pings() == MAX_PROBED_NEWCOMERS // 2
    assert announce(node, alive("e", 5), now=now) == {"e"}


def test_missing_answers_are_recorded_for_a_limited_number_of_names():
    """The latest names are kept."""
    admission = AdmissionControl(Members(Random(1)), dict, 3)
    for name in "abcd":
        admission.record_no_answer(name)
    assert [admission.get_max_probes(name) == MAX_PROBED_NEWCOMERS for name in "abcd"] == [True, False, False, False]


@pytest.mark.covers("T-47")
def test_members_at_one_address_can_keep_only_one_place():
    """An attacker with the key can answer for any number of names at its own address."""
    node = make_node("a", endpoint(1), config=replace(WITHOUT_DEATHS, max_members=5))
    node.receive_datagram(sealed(alive("b", 2), *(alive(f"x{number}", 9) for number in range(3))), STRANGER, START)
    now = let_members_answer(node, {"b", "x0", "x1", "x2"})
    announce(node, *(alive(f"x{number}", 9) for number in range(3, 9)), now=now)
    assert get_names(node) == {"b", "x0", "x1", "x2"}
    announce(node, alive("c", 3), alive("d", 4), alive("e", 5), now=now)
    assert {"b", "c", "d"} < get_names(node)
    assert len(get_names(node)) == 4


def test_an_address_belongs_to_the_member_that_answers_there_now():
    """Here the former member has failed, and a new machine has got its address."""
    node, now = make_full_node("b", "c", "d", size=9)
    node.receive_datagram(sealed(Dead(1, "b", "c"), alive("new", 2)), STRANGER, now)
    now = let_members_answer(node, {"c", "d", "new"}, now=now)
    assert node.get_answered_keys().keys() == {"c", "d", "new"}


def test_a_returning_member_displaces_the_member_that_became_known_last():
    """Gossip forgets a member during a long reboot. Meanwhile an attacker with many addresses can fill the table."""
    known = {"b": 0, "old": 1, "c": 2, "d": 3}
    node = make_node("a", endpoint(1), config=replace(WITHOUT_DEATHS, max_members=4), seniority=lambda: known)
    node.receive_datagram(sealed(alive("b", 2), alive("c", 3), alive("d", 4)), STRANGER, START)
    now = let_members_answer(node, {"b", "c", "d"})
    announce(node, alive("new", 8), now=now)
    assert get_names(node) == {"b", "c", "d"}
    announce(node, alive("old", 9), now=now)
    assert get_names(node) == {"b", "c", "old"}


def test_a_known_member_that_does_not_answer_keeps_its_place():
    """It has failed, or its host is restarting. It may have answered in an earlier run of this node."""
    node = make_node(
        "a", endpoint(1), config=replace(WITHOUT_DEATHS, max_members=4), seniority=lambda: {"b": 0, "c": 1, "d": 2}
    )
    node.receive_datagram(sealed(alive("b", 2), alive("c", 3), alive("d", 4)), STRANGER, START)
    now = let_members_answer(node, {"b"})
    announce(node, alive("new", 8), now=now)
    assert get_names(node) == {"b", "c", "d"}


def test_members_are_ranked_as_known_then_new_then_doubtful():
    """Of the known members, those that have been known longest come first."""
    node = make_node_with(*"bcdef", config=replace(WITHOUT_DEATHS, max_members=9), seniority=lambda: {"d": 0, "c": 5})
    let_members_answer(node, {"b", "c", "d", "e"})
    node.receive_datagram(sealed(alive("new", 8), alive("twin", 2)), STRANGER, START)
    order = [member.name for member in node.rank_members()]
    assert order == ["d", "c", "b", "e", "a", "new", "f", "twin"]


def test_an_answer_over_a_stream_counts_too():
    """A firewall may block UDP between the two nodes."""
    node = make_node_with("b", config=WITHOUT_DEATHS)
    now = START
    while not node.missed_pings:
        now = max(now, node.get_timer())
        node.handle_timer(now)
        for action in node.drain_actions():
            if isinstance(action, Connect):
                node.receive_stream(StreamConnected(action.stream), now)
                probe = node._stream_table[action.stream].probe
                assert probe is not None
                node.receive_stream(StreamData(action.stream, stream(Ack(probe.seq_no))), now)
    assert node.get_answered_keys() == {"b": KEY}


def test_a_displaced_member_leaves_no_data_behind():
    """Its suspicion is removed. If it was gone already, a recorded announcement does not bring it back."""
    node, now = make_full_node("b", "d")
    node.receive_datagram(sealed(Dead(1, "c", "b")), STRANGER, now)
    announce(node, alive("e", 5), now=now)
    assert find_member(node, "c") is None
    assert ("c", 1) in node.get_ended_incarnations()
    suspicious, now = make_full_node("b", "d")
    assert find_member(suspicious, "c").state is NodeState.SUSPECT
    announce(suspicious, alive("e", 5), now=now)
    assert suspicious._membership._suspicions.keys() == set()
    assert ("c", 1) not in suspicious.get_ended_incarnations()


def test_a_flood_of_newcomers_sorts_the_table_once_a_second():
    """So each announcement costs little, however many members there are."""
    rankings = []
    node = make_node_with(
        "b", "c", config=replace(WITHOUT_DEATHS, max_members=3), seniority=lambda: rankings.append(1) or {}
    )
    now = let_members_answer(node, {"b", "c"})
    for number in range(50):
        announce(node, alive(f"x{number}", 10 + number), now=now + number * RANKING_INTERVAL_S / 50)
    assert len(rankings) == 1
    announce(node, alive("late", 9), now=now + RANKING_INTERVAL_S)
    assert len(rankings) == 2


def test_a_ranked_member_that_is_no_longer_in_the_table_is_skipped():
    """The ranking can be a second old."""
    node, now = make_full_node("b")
    announce(node, alive("e", 5), now=now)
    (other,) = get_names(node) - {"b", "e"}
    node._members.remove(other)
    announce(node, alive("f", 6), alive("g", 7), now=now)
    assert get_names(node) == {"b", "e", "f"}
