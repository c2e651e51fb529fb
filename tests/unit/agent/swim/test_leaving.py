"""A leave: how the node announces it, when it is over, and that it cannot be undone."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.unit.agent.swim.single_node import (
    LAN,
    STRANGER,
    alive,
    make_node_with,
    sealed,
    take_broadcasts,
    take_messages,
)
from tests.unit.agent.swim.virtual_network import START, TODAY, endpoint, make_node
from wesher.agent.swim.event import LeaveFinished
from wesher.agent.swim.leaving import LeaveBroadcast
from wesher.common.wire.codec import encode
from wesher.common.wire.messages import Ack, Dead, NodeState, Ping, Suspect


def begin_leave(timeout: float = 5.0) -> LeaveBroadcast:
    """Return a leave that has begun."""
    leave = LeaveBroadcast(timeout)
    assert leave.begin(START)
    return leave


def test_a_leave_that_has_not_begun_cannot_end():
    """It has no deadline either."""
    leave = LeaveBroadcast(5.0)
    assert not leave.has_begun
    assert not leave.try_finish(START + 99, is_broadcast_done=True, has_live_members=False)
    assert leave.deadline == float("inf")


def test_a_leave_begins_only_once():
    """A second call does not move the deadline."""
    leave = begin_leave()
    assert not leave.begin(START + 3)
    assert leave.deadline == START + 5


@pytest.mark.parametrize(
    ("seconds", "is_announced", "has_members", "is_over"),
    [
        (0, False, True, False),
        (4.999, False, True, False),
        (5, False, True, True),  # exactly at the deadline
        (0, True, True, True),
        (0, False, False, True),
    ],
)
def test_a_leave_ends_when_it_is_announced_or_no_member_is_left_or_in_time(seconds, is_announced, has_members, is_over):
    """The first of the three counts. Then there is no deadline any more."""
    leave = begin_leave()
    assert leave.try_finish(START + seconds, is_broadcast_done=is_announced, has_live_members=has_members) is is_over
    assert leave.is_over is is_over
    assert leave.deadline == (float("inf") if is_over else START + 5)


def test_the_end_of_a_leave_is_reported_only_once():
    leave = begin_leave()
    assert leave.try_finish(START + 1, is_broadcast_done=True, has_live_members=True)
    assert not leave.try_finish(START + 1, is_broadcast_done=True, has_live_members=True)
    assert leave.is_over


# --- a node that leaves


def test_a_node_reports_the_end_of_its_leave_only_once():
    """Afterwards it runs until its process ends."""
    node = make_node_with("b")
    node.leave(START)
    finished = 0
    while node.get_timer() < START + 20:
        node.handle_timer(node.get_timer())
        finished += node.drain_events().count(LeaveFinished())
    assert finished == 1


def test_a_node_without_other_members_leaves_at_once():
    """There is no member that could receive the leave."""
    node = make_node("a", endpoint(1))
    node.leave(START)
    assert node.drain_events() == [LeaveFinished()]


def test_a_leave_does_not_end_at_once_if_one_live_member_is_left():
    """Here the other member is dead."""
    node = make_node_with("b", "c")
    node.receive_datagram(sealed(Dead(1, "b", "c")), endpoint(3), START)
    node.drain_events()
    node.leave(START)
    assert node.drain_events() == []
    node.handle_timer(START)
    assert node.drain_events() == []


def test_a_leave_names_the_node_itself_as_accuser_and_ends_after_its_last_packet():
    """With so few members, it is sent in four packets."""
    node = make_node_with("b")
    node.leave(START)
    assert node.me.state is NodeState.LEFT
    leaves = []
    while LeaveFinished() not in node.drain_events():
        node.handle_timer(node.get_timer())
        leaves += take_messages(node, Dead)  # by gossip, or in the packet of a ping
    assert leaves == [(endpoint(2), Dead(1, "a", "a"))] * 4


def test_a_leave_is_gossiped_at_once():
    """The process has little time left, and the next regular gossip round may be a fifth of a second away."""
    node = make_node_with("b")
    node.leave(START)
    assert node.get_timer() == START
    node.handle_timer(START)
    assert take_messages(node, Dead) == [(endpoint(2), Dead(1, "a", "a"))]


def test_a_leave_ends_at_once_if_all_other_members_have_left():
    node = make_node_with("b")
    node.receive_datagram(sealed(Dead(1, "b", "b")), STRANGER, START)
    node.drain_events()
    node.leave(START)
    assert node.drain_events() == [LeaveFinished()]


def test_a_node_can_leave_with_an_incarnation_ahead_of_the_clock():
    """An attacker has just driven its incarnation beyond the limit."""
    node = make_node_with("b")
    node.receive_datagram(sealed(Suspect(TODAY + 86_400, "a", "x")), STRANGER, START)
    assert node.me.incarnation == TODAY + 86_401
    node.leave(START)
    assert node.me.state is NodeState.LEFT
    assert take_broadcasts(node) == [encode(Dead(TODAY + 86_401, "a", "a"))]


def test_a_leaving_node_still_probes_other_members():
    """As in memberlist, it is a normal member until its leave is over."""
    node = make_node_with("b", "c", config=replace(LAN, retransmit_mult=1000))
    node.leave(START)
    pinged = set()
    while node.get_timer() < START + LAN.leave_timeout:
        node.handle_timer(node.get_timer())
        pinged |= {to for to, _ in take_messages(node, Ping)}
    assert pinged == {endpoint(2), endpoint(3)}


def test_a_leave_cannot_be_undone():
    """Accusations, announcements, a second leave and new metadata do not change it. Pings still get acks."""
    node = make_node_with("b")
    node.leave(START)
    left = node.me
    for late_message in (Suspect(9, "a", "b"), Dead(9, "a", "b"), alive("a", 1, 9), alive("a", 9, 9)):
        node.receive_datagram(sealed(late_message), STRANGER, START)
    node.leave(START + 1)
    node.update_meta(b"new")
    assert node.me == left
    node.receive_datagram(sealed(Ping(1, "a")), STRANGER, START + 1)
    assert [message for _, message in take_messages(node, Ack)] == [Ack(1)]


def test_a_leaving_node_does_not_gossip_to_itself():
    node = make_node_with("b", has_go_members=False)
    node.leave(START)
    node.handle_timer(START + LAN.gossip_interval)
    assert {to for to, _ in take_messages(node, Dead)} == {endpoint(2)}
