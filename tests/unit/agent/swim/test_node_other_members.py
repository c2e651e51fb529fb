"""Messages about other members: joins, name conflicts, suspicions, deaths and returns."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.sim.network import HIDDEN
from tests.unit.agent.swim.single_node import (
    HERE,
    LAN,
    RING,
    STRANGER,
    alive,
    discard_output,
    find_member,
    make_node_with,
    sealed,
    take_broadcasts,
    take_messages,
    take_packets,
)
from tests.unit.agent.swim.virtual_network import PORT, START, endpoint, make_node
from wesher.agent.swim.event import (
    MemberGone,
    MemberJoined,
    MemberSuspected,
    MemberUpdated,
    NameConflictDetected,
    UnknownNodeGone,
)
from wesher.agent.swim.member import Member
from wesher.common.wire.codec import encode
from wesher.common.wire.messages import Alive, Dead, NodeState, Suspect
from wesher.common.wire.packet import decrypt_packet


def test_an_announced_node_becomes_a_member():
    """The announcement is passed on."""
    node = make_node_with()
    announcement = alive("b", 2, 5, b"meta")
    node.receive_datagram(sealed(announcement), STRANGER, START + 1)
    assert node.drain_events() == [MemberJoined(find_member(node, "b"))]
    assert find_member(node, "b") == Member("b", endpoint(2).ip.packed, PORT, b"meta", 5, NodeState.ALIVE, START + 1)
    node.handle_timer(START + 2)
    assert set(take_messages(node, Alive)) == {(endpoint(2), announcement)}


def test_a_member_keeps_the_port_that_it_announces():
    """It can differ from this node's port."""
    node = make_node_with()
    announcement = replace(alive("b", 2), port=7000)
    node.receive_datagram(sealed(announcement), STRANGER, START)
    assert find_member(node, "b").endpoint == endpoint(2, 7000)
    assert take_broadcasts(node) == [encode(announcement)]


def test_an_alive_message_with_another_address_is_a_name_conflict():
    """It changes nothing, and is not passed on. Its incarnation does not matter."""
    node = make_node_with("b", "c")
    before = find_member(node, "b")
    node.receive_datagram(sealed(alive("b", 9, 1000, b"mine")), endpoint(9), START)
    assert node.drain_events() == [NameConflictDetected(before, endpoint(9))]
    assert find_member(node, "b") == before
    node.handle_timer(START + 1)
    assert take_messages(node, Alive) == []


def test_an_alive_message_with_this_nodes_name_and_another_address_is_a_name_conflict():
    """Another node has the same name. If both refuted each other's messages, they would never stop."""
    node = make_node_with("b")
    before = node.me
    node.receive_datagram(sealed(alive("a", 9, 1000)), endpoint(9), START)
    assert node.drain_events() == [NameConflictDetected(before, endpoint(9))]
    assert node.me == before


@pytest.mark.parametrize("incarnation", [1, 5])
def test_a_dead_members_name_is_not_free_for_an_earlier_incarnation(incarnation):
    """Such an announcement can be a recording.

    A member that has moved announces a higher incarnation: see test_name_takeovers.py.
    """
    node = make_node_with("b", "c")
    node.receive_datagram(sealed(alive("b", 2, 5), Dead(5, "b", "c")), STRANGER, START)
    node.drain_events()
    node.receive_datagram(sealed(alive("b", 9, incarnation, b"old")), STRANGER, START)
    assert [(type(e), e.member.name) for e in node.drain_events()] == [(NameConflictDetected, "b")]


@pytest.mark.parametrize("accuser", ["b", ""])
def test_a_leave_can_come_without_an_accuser(accuser):
    """memberlist before 0.1.6 sends it like this, and the Go wesher 0.2 uses such a version."""
    node = make_node_with("b")
    leave = Dead(1, "b", accuser)
    node.receive_datagram(sealed(leave), STRANGER, START)
    assert [(type(e), e.member.state) for e in node.drain_events()] == [(MemberGone, NodeState.LEFT)]
    assert take_broadcasts(node) == [encode(leave)]  # passed on unchanged


@pytest.mark.parametrize(
    ("known_death", "reply"), [(Dead(100, "b", "c"), Dead(100, "b", "a")), (Dead(100, "b", "b"), Dead(100, "b", "b"))]
)
@pytest.mark.parametrize("incarnation", [2, 100])
def test_a_restarted_member_with_a_low_incarnation_is_informed_and_announces_a_higher_one(
    known_death, reply, incarnation
):
    """Go nodes begin with a low incarnation at each start.

    The member gets the dead message about it at its own address. Until it answers, the table does not change.
    """
    node = make_node_with("b")
    node.receive_datagram(sealed(alive("b", 2, 100, b"old key"), known_death), STRANGER, START)
    discard_output(node)
    before = find_member(node, "b")
    restarted = make_node("b", endpoint(2), incarnation=incarnation, meta=b"new key")
    node.receive_datagram(sealed(restarted.me.as_alive()), STRANGER, START + 1)
    assert find_member(node, "b") == before
    assert node.drain_events() == []
    assert take_broadcasts(node) == []
    (packet,) = node.drain_actions()
    assert packet.to == endpoint(2)
    assert decrypt_packet(packet.data, RING).messages == (reply,)
    restarted.receive_datagram(packet.data, HERE, START + 1)
    node.receive_datagram(sealed(restarted.me.as_alive()), endpoint(2), START + 1)
    assert [(type(e), e.member.meta, e.member.incarnation) for e in node.drain_events()] == [
        (MemberJoined, b"new key", 101)
    ]


def test_a_late_copy_of_a_dead_members_last_announcement_is_ignored():
    """It has the known metadata, so the node does not even reply."""
    node = make_node_with("b")
    node.receive_datagram(sealed(alive("b", 2, 100, b"key"), Dead(100, "b", "c")), STRANGER, START)
    discard_output(node)
    node.receive_datagram(sealed(alive("b", 2, 100, b"key"), alive("b", 2, 99, b"key")), STRANGER, START)
    assert node.drain_actions() == []
    assert find_member(node, "b").state is NodeState.DEAD


def test_a_recorded_announcement_does_not_bring_a_dead_member_back():
    """An attacker only causes replies to the old address, at most one a second."""
    node = make_node_with("b")
    announcements = [alive("b", 2, incarnation, b"key %d" % incarnation) for incarnation in (2, 3, 4)]
    node.receive_datagram(sealed(*announcements, Dead(4, "b", "c")), STRANGER, START)
    discard_output(node)
    before = find_member(node, "b")
    for moment, announcement in enumerate(announcements * 3):
        node.receive_datagram(sealed(announcement), STRANGER, START + moment)
    assert find_member(node, "b") == before
    assert [to for to, _ in take_packets(node)] == [endpoint(2)] * 6
    assert node.drain_events() == []


def test_a_restarted_member_is_informed_at_most_once_a_second():
    """Otherwise a packet with a thousand copies of an announcement would cause a thousand replies."""
    node = make_node_with("b", "c")
    node.receive_datagram(sealed(Dead(1, "b", "x"), Dead(1, "c", "x")), STRANGER, START)
    discard_output(node)
    restarted = [alive("b", 2, 1, b"new key"), alive("c", 3, 1, b"new key")]
    node.receive_datagram(sealed(*restarted, *restarted), STRANGER, START + 1)
    assert [to for to, _ in take_packets(node)] == [endpoint(2), endpoint(3)]
    node.receive_datagram(sealed(*restarted), STRANGER, START + 1)
    assert list(take_packets(node)) == []
    node.receive_datagram(sealed(*restarted), STRANGER, START + 2)
    assert [to for to, _ in take_packets(node)] == [endpoint(2), endpoint(3)]


def test_new_metadata_are_reported_but_a_new_incarnation_alone_is_not():
    """The agent does not need to know of each refutation."""
    node = make_node_with("b")
    node.receive_datagram(sealed(alive("b", 2, 2)), STRANGER, START)
    assert node.drain_events() == []
    node.receive_datagram(sealed(alive("b", 2, 3, b"new")), STRANGER, START)
    assert node.drain_events() == [MemberUpdated(find_member(node, "b"))]


def test_the_time_since_when_a_member_is_alive_changes_only_after_a_death():
    """Operators see this time. A new incarnation alone does not change it."""
    node = make_node_with("b")
    node.receive_datagram(sealed(alive("b", 2, 2, b"new")), STRANGER, START + 5)
    assert find_member(node, "b").state_changed_at == START
    node.receive_datagram(sealed(Dead(2, "b", "c")), STRANGER, START + 6)
    node.receive_datagram(sealed(alive("b", 2, 3)), STRANGER, START + 7)
    assert (find_member(node, "b").state, find_member(node, "b").state_changed_at) == (NodeState.ALIVE, START + 7)


def test_a_suspicion_and_its_refutation_are_both_reported():
    """Operators see the state of each member."""
    node = make_node_with("b")
    node.receive_datagram(sealed(Suspect(1, "b", "c")), STRANGER, START + 1)
    node.receive_datagram(sealed(alive("b", 2, 2)), STRANGER, START + 2)
    assert [(type(e), e.member.state, e.member.state_changed_at) for e in node.drain_events()] == [
        (MemberSuspected, NodeState.SUSPECT, START + 1),
        (MemberUpdated, NodeState.ALIVE, START + 2),
    ]
    node.handle_timer(START + 60)
    assert not any(isinstance(event, MemberGone) for event in node.drain_events())


@pytest.mark.covers("C-97")
@pytest.mark.parametrize(("meta", "is_informed"), [(b"", False), (HIDDEN, True)])
def test_a_hidden_member_learns_of_a_suspicion_at_once(meta, is_informed):
    """Older members do not reach it, and suspect it again and again. Gossip could be too slow for the refutation."""
    node = make_node_with()
    node.receive_datagram(sealed(alive("b", 2, meta=meta)), STRANGER, START)
    discard_output(node)
    node.receive_datagram(sealed(suspicion := Suspect(1, "b", "c")), STRANGER, START)
    assert take_messages(node, Suspect) == ([(endpoint(2), suspicion)] if is_informed else [])


def test_further_accusers_are_passed_on_once_until_there_are_enough():
    """Each of them shortens the suspicion on the other nodes too."""
    node = make_node_with(*"bcdefgh")
    for accuser, passed_on in (("c", True), ("d", True), ("d", False), ("c", False), ("e", True), ("f", False)):
        suspicion = Suspect(1, "b", accuser)
        node.receive_datagram(sealed(suspicion), STRANGER, START)
        assert take_broadcasts(node) == ([encode(suspicion)] if passed_on else [])


def test_a_suspect_member_that_does_not_refute_is_declared_dead_at_the_deadline():
    """The node then gossips its own dead message."""
    node = make_node_with("b")
    node.receive_datagram(sealed(Suspect(1, "b", "c")), STRANGER, START)
    node.drain_events()
    node.handle_timer(START + 3.999)
    assert find_member(node, "b").state is NodeState.SUSPECT
    node.handle_timer(START + 4)
    assert node.drain_events() == [
        MemberGone(Member("b", endpoint(2).ip.packed, PORT, b"", 1, NodeState.DEAD, START + 4))
    ]
    node.handle_timer(START + 5)
    assert (endpoint(2), Dead(1, "b", "a")) in take_messages(node, Dead)


def test_the_leave_of_a_forgotten_member_is_removed_from_the_queue():
    """Without other members to send it to, it would stay for ever."""
    node = make_node_with("b")
    node.receive_datagram(sealed(Dead(1, "b", "b")), STRANGER, START)
    while (now := node.get_timer()) < START + LAN.gossip_to_the_dead + 5:
        node.handle_timer(now)
    assert [member.name for member in node.members()] == ["a"]
    assert take_broadcasts(node) == []


def test_accusations_of_unknown_members_are_ignored():
    """They do not add a member to the table."""
    node = make_node_with("b")
    node.receive_datagram(sealed(Suspect(1, "x", "b"), Dead(1, "y", "b"), Dead(1, "z", "z")), STRANGER, START)
    assert [member.name for member in node.members()] == ["a", "b"]
    assert node.drain_events() == [UnknownNodeGone("y"), UnknownNodeGone("z")]


def test_new_members_beyond_the_limit_are_dropped():
    """An attacker can invent many names. Messages about known members still count."""
    node = make_node_with("b", config=replace(LAN, max_members=3))
    node.receive_datagram(sealed(*(alive(f"fake{n}", 10 + n) for n in range(10))), STRANGER, START)
    assert [member.name for member in node.members()] == ["a", "b", "fake0"]
    assert node.counters == {"too many members": 9}
    node.receive_datagram(sealed(alive("b", 2, 2, b"new")), STRANGER, START)
    assert find_member(node, "b").meta == b"new"


@pytest.mark.parametrize("vsn", [bytes([3, 5, 3, 0, 0, 0]), bytes([1, 1, 1, 0, 0, 0]), bytes([1, 5, 2, 1, 1, 1])])
def test_a_node_with_another_protocol_version_does_not_become_a_member(vsn):
    """Go nodes would refuse each push/pull that has such a member."""
    node = make_node_with()
    node.receive_datagram(sealed(alive("b", 2, vsn=vsn)), STRANGER, START)
    assert find_member(node, "b") is None
    assert node.counters == {"protocol version": 1}


def test_the_live_others_are_the_alive_and_the_suspect_members():
    node = make_node_with("b", "c", "d")
    node.receive_datagram(sealed(Suspect(1, "c", "b"), Dead(1, "d", "b")), STRANGER, START)
    assert [member.name for member in node.get_live_others()] == ["b", "c"]
