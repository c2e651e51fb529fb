"""Recorded announcements of members that are gone: they do not bring a member back, even after a long time."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.sim.network import HIDDEN
from tests.sim.underlay import nothing_is_cut
from tests.unit.agent.swim.single_node import (
    LAN,
    STRANGER,
    alive,
    discard_output,
    entry,
    find_member,
    make_node_with,
    sealed,
    stream,
    take_messages,
    take_packets,
    take_stream_actions,
)
from tests.unit.agent.swim.virtual_network import START, TODAY, VirtualNetwork, all_count_live, endpoint
from wesher.agent.swim.ended_incarnations import EndedIncarnations
from wesher.agent.swim.event import MemberJoined
from wesher.agent.swim.io import StreamConnected, StreamData
from wesher.agent.swim.membership import DEAD_REPLY_INTERVAL_S
from wesher.agent.swim.node import Node
from wesher.common.wire.messages import Dead, NodeState, PushNodeState, PushPull, Suspect

LATER = START + 10 * LAN.gossip_to_the_dead


def make_node_that_forgot_b(accuser: str) -> Node:
    """Return a node that has forgotten b. The last incarnation of b was 5."""
    node = make_node_with("b", "c")
    node.receive_datagram(sealed(alive("b", 2, 5), Dead(5, "b", accuser)), STRANGER, START)
    while find_member(node, "b") is not None:
        node.handle_timer(node.get_timer())
    discard_output(node)
    return node


@pytest.mark.parametrize("accuser", ["b", "c"], ids=["left", "failed"])
def test_a_recorded_announcement_does_not_bring_a_forgotten_member_back(accuser):
    """It can have any ended incarnation, and any former address."""
    node = make_node_that_forgot_b(accuser)
    for recorded in (alive("b", 2, 1), alive("b", 2, 5), alive("b", 7, 4, b"old")):
        node.receive_datagram(sealed(recorded), STRANGER, LATER)
    assert node.drain_events() == []
    assert find_member(node, "b") is None


@pytest.mark.parametrize("accuser", ["b", "c"], ids=["left", "failed"])
def test_a_returning_member_is_informed_and_announces_a_higher_incarnation(accuser):
    """It may be a restarted Go node, or a node that was behind a long cut."""
    node = make_node_that_forgot_b(accuser)
    node.receive_datagram(sealed(alive("b", 7, 1)), endpoint(7), LATER)
    assert list(take_packets(node)) == [(endpoint(7), (Dead(5, "b", "a"),))]
    node.receive_datagram(sealed(alive("b", 7, 6)), endpoint(7), LATER)
    assert [type(event) for event in node.drain_events()] == [MemberJoined]
    assert find_member(node, "b").state is NodeState.ALIVE


def test_two_halves_that_have_forgotten_each_other_are_joined_by_one_push_pull():
    """Each half assumes that the present incarnations of the other half have ended."""
    network = VirtualNetwork(42)
    hosts = network.start_mesh(8)
    inside = {host.at for host in hosts[:4]}

    def is_other_half_forgotten() -> bool:
        return all(len(host.node.members()) == 4 for host in hosts)

    network.weather.cut = lambda _, source, to: (source in inside) != (to in inside)
    network.until(is_other_half_forgotten, within=300)

    network.weather.cut = nothing_is_cut
    network.join(hosts[0], hosts[7])
    network.until(lambda: all_count_live((hosts[0], hosts[7]), 8), within=1)
    network.until(lambda: all_count_live(hosts, 8), within=3 * LAN.push_pull_interval)


@pytest.mark.covers("T-54")
def test_a_flood_of_recordings_causes_only_one_reply_a_second():
    """Otherwise an attacker could use the replies to flood the member's old address."""
    node = make_node_that_forgot_b("b")
    for number in range(100):
        node.receive_datagram(sealed(alive("b", 2, 5)), STRANGER, LATER + number * DEAD_REPLY_INTERVAL_S / 100)
    assert len(list(take_packets(node))) == 1
    node.receive_datagram(sealed(alive("b", 2, 5)), STRANGER, LATER + DEAD_REPLY_INTERVAL_S)
    assert len(list(take_packets(node))) == 1


def test_the_last_incarnation_of_each_name_is_kept():
    """Only the latest names are kept, because an attacker with the key can invent any number of them."""
    ended = EndedIncarnations(3)
    for name, incarnation in (("a", 5), ("b", 6), ("a", 4), ("c", 7)):
        ended.add(name, incarnation)
    assert [ended.get_last_incarnation(name) for name in "abcd"] == [5, 6, 7, 0]
    ended.add("d", 8)
    assert [ended.get_last_incarnation(name) for name in "abcd"] == [5, 0, 7, 8]
    assert list(EndedIncarnations(2, ended)) == [("c", 7), ("d", 8)]


def test_ended_incarnations_are_returned_for_the_next_run():
    """They include forgotten members, and members that are gone but still in the table."""
    node = make_node_that_forgot_b("b")
    node.receive_datagram(sealed(Dead(1, "c", "x")), STRANGER, LATER)
    assert node.get_ended_incarnations() == [("b", 5), ("c", 1)]
    node.receive_datagram(sealed(alive("b", 2, 6), Dead(6, "b", "b")), STRANGER, LATER)
    assert dict(node.get_ended_incarnations()) == {"b": 6, "c": 1}


def test_only_as_many_ended_incarnations_are_returned_as_there_may_be_members():
    """These are the latest ones."""
    node = make_node_with("b", "c", config=replace(LAN, max_members=3))
    for number in range(5):
        node.forget(f"n{number}", START)
    node.receive_datagram(sealed(Dead(1, "c", "x")), STRANGER, START)
    assert [name for name, _ in node.get_ended_incarnations()] == ["n3", "n4", "c"]


@pytest.mark.parametrize(("incarnation", "is_told"), [(4, True), (5, True), (6, False)])
def test_a_forgotten_member_that_answers_a_join_learns_of_its_death_at_the_dialled_address(incarnation, is_told):
    """The address that it advertises may be out of reach."""
    node = make_node_that_forgot_b("c")
    node.join([endpoint(9)], LATER)
    ((number, _),) = take_stream_actions(node)
    node.receive_stream(StreamConnected(number), LATER)
    node.receive_stream(StreamData(number, stream(PushPull(True, (entry("b", 2, incarnation),)))), LATER)
    told = [message for to, message in take_messages(node, Suspect) if to == endpoint(9)]
    assert told == ([Suspect(5, "b", "a")] if is_told else [])


def join_and_list_b(node: Node, number: int, *answer: PushNodeState) -> list[tuple[int, NodeState]]:
    """Join the node at `endpoint(number)`, and return what the request says about b."""
    node.drain_actions()
    node.join([endpoint(number)], LATER)
    ((dialled, _),) = take_stream_actions(node)
    node.receive_stream(StreamConnected(dialled), LATER)
    ((_, request),) = take_stream_actions(node)
    node.receive_stream(StreamData(dialled, stream(PushPull(True, answer))), LATER)
    assert request.join
    return [(one.incarnation, one.state) for one in request.nodes if one.name == "b"]


def test_the_next_join_at_its_address_tells_a_forgotten_member_of_its_death():
    """The suspicion may never arrive, because UDP may be blocked."""
    node = make_node_that_forgot_b("c")
    assert join_and_list_b(node, 9, entry("b", 2, 4)) == []
    assert [join_and_list_b(node, number) for number in (8, 9, 9)] == [[], [(5, NodeState.DEAD)], []]


def test_the_next_join_does_not_report_the_death_of_a_member_that_is_back():
    node = make_node_that_forgot_b("c")
    join_and_list_b(node, 9, entry("b", 2, 5))
    node.receive_datagram(sealed(alive("b", 2, 6)), STRANGER, LATER)
    assert join_and_list_b(node, 9) == [(6, NodeState.ALIVE)]


@pytest.mark.parametrize(("addresses", "is_told"), [(3, True), (4, False)])
def test_deaths_are_kept_for_no_more_addresses_than_there_can_be_members(addresses, is_told):
    node = make_node_with(config=replace(LAN, max_members=3))
    node.receive_datagram(sealed(alive("b", 2, 5), Dead(5, "b", "b")), STRANGER, START)
    node.forget("b", START)
    for number in range(9, 9 + addresses):
        join_and_list_b(node, number, entry("b", 2, 5))
    assert bool(join_and_list_b(node, 9)) is is_told


@pytest.mark.parametrize("first", [entry("b", 2, 5), entry("x", 9)], ids=["back", "not admitted"])
def test_a_member_that_is_back_and_a_stranger_learn_of_no_death_when_they_answer_a_join(first):
    node = make_node_with(is_admitted=lambda name, _: name != "x")
    node.receive_datagram(sealed(alive("b", 2, 5), Dead(5, "b", "b")), STRANGER, START)
    node.forget("b", START)
    node.receive_datagram(sealed(alive("b", 2, TODAY + 60)), STRANGER, START)
    node.join([endpoint(9)], START)
    ((number, _),) = take_stream_actions(node)
    node.receive_stream(StreamConnected(number), START)
    node.receive_stream(StreamData(number, stream(PushPull(True, (first,)))), START)
    assert take_messages(node, Suspect) == []


@pytest.mark.parametrize(("incarnation", "told"), [(5, 1), (4, 0)])
def test_one_public_member_gets_a_suspicion_of_a_forgotten_members_last_incarnation(incarnation, told):
    """Others think that member alive, and pass the suspicion on even if this node has no path to it."""
    node = make_node_that_forgot_b("c")
    hidden = [alive(f"h{number}", number, meta=HIDDEN) for number in range(20, 24)]
    public = [alive(name, number) for name, number in (("d", 4), ("e", 5), ("left", 6))]
    node.receive_datagram(sealed(*hidden, *public, Dead(1, "left", "left"), Dead(1, "c", "c")), STRANGER, LATER)
    for second in range(10):
        node.receive_datagram(sealed(alive("b", 2, incarnation)), STRANGER, LATER + second)
        sent = take_messages(node, Suspect)
        assert len(sent) == told
        assert set(sent) <= {(endpoint(4), Suspect(5, "b", "a")), (endpoint(5), Suspect(5, "b", "a"))}


def test_the_suspicion_goes_to_the_member_that_has_gossiped_the_announcement():
    """All others may have forgotten b as well, and would ignore the suspicion."""
    node = make_node_that_forgot_b("c")
    node.receive_datagram(sealed(*(alive(f"p{number}", number) for number in range(4, 10))), STRANGER, LATER)
    for number in range(4, 10):
        node.receive_datagram(sealed(alive("b", 2, 5)), endpoint(number), LATER + number)
        assert take_messages(node, Suspect) == [(endpoint(number), Suspect(5, "b", "a"))]


def test_the_suspicion_goes_to_a_live_member_if_the_one_that_has_gossiped_the_announcement_has_left():
    node = make_node_with("c", "d")
    node.forget("b", START)
    node.receive_datagram(sealed(Dead(1, "d", "d")), endpoint(3), START)
    discard_output(node)

    node.receive_datagram(sealed(alive("b", 9, TODAY)), endpoint(3), START)
    assert [to for to, _ in take_messages(node, Suspect)] == [endpoint(2)]


def test_only_one_suspicion_is_sent_if_several_members_advertise_the_address_of_the_gossip():
    """Otherwise, invented members would turn one packet into many."""
    node = make_node_that_forgot_b("c")
    node.receive_datagram(sealed(alive("p", 4), alive("q", 4)), STRANGER, LATER)
    node.receive_datagram(sealed(alive("b", 2, 5)), endpoint(4), LATER)
    assert take_messages(node, Suspect) == [(endpoint(4), Suspect(5, "b", "a"))]


def test_no_suspicion_is_sent_for_a_dead_member_that_is_still_in_the_table():
    """The others have heard of its death too."""
    node = make_node_with("b", "c")
    node.receive_datagram(sealed(Dead(1, "b", "c"), alive("b", 2, 1, b"restarted")), STRANGER, START)
    assert take_messages(node, Dead, Suspect) == [(endpoint(2), Dead(1, "b", "a"))]
