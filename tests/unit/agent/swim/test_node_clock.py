"""A node's clock: incarnations far ahead of it are ignored, and a wrong clock does no lasting harm."""

from __future__ import annotations

import pytest

from tests.unit.agent.swim.single_node import HERE, STRANGER, alive, find_member, make_node_with, sealed
from tests.unit.agent.swim.virtual_network import START, TODAY, make_node
from wesher.agent.swim.event import ClockSkewDetected, MemberGone, UnknownNodeGone
from wesher.common.wire.messages import Dead, Suspect
from wesher.common.wire.timestamps import MAX_CLOCK_SKEW_S

LIMIT = TODAY + MAX_CLOCK_SKEW_S


@pytest.mark.parametrize("known", [True, False])
def test_an_incarnation_far_ahead_of_the_clock_is_ignored(known):
    """A member could not refute a message with the highest incarnation."""
    node = make_node_with(*("b" if known else ""))
    before = find_member(node, "b")
    too_high = LIMIT + 1
    messages = (
        alive("b", 2, too_high, b"evil"),
        Suspect(too_high, "b", "x"),
        Dead(too_high, "b", "b"),
        Dead(too_high, "a", "x"),
    )
    node.receive_datagram(sealed(*messages), STRANGER, START)
    assert find_member(node, "b") == before
    assert node.me.incarnation == 1
    assert node.drain_events() == [ClockSkewDetected("b"), *([] if before else [UnknownNodeGone("b")])]
    assert node.counters == {"incarnation ahead of the clock": 1}


def test_the_limit_for_incarnations_rises_with_the_time():
    node = make_node_with()
    later = LIMIT + 10 * 86_400
    node.receive_datagram(sealed(alive("b", 2, later)), STRANGER, START)
    assert find_member(node, "b") is None
    node.receive_datagram(sealed(alive("b", 2, later)), STRANGER, START + 10 * 86_400)
    assert find_member(node, "b").incarnation == later


def test_an_attacker_cannot_drive_an_incarnation_so_high_that_others_ignore_it():
    """Each accusation has the node's own incarnation, and only this node receives it.

    The highest refutation exceeds the limit by one, so other nodes accept it a second later.
    """
    node = make_node_with("b")
    for _ in range(100):
        accused = max(LIMIT, node.me.incarnation)
        node.receive_datagram(sealed(Suspect(accused, "a", "x")), STRANGER, START)
    assert node.me.incarnation == LIMIT + 1
    other = make_node_with()
    other.receive_datagram(sealed(alive("b", 2, LIMIT + 1)), STRANGER, START)
    assert find_member(other, "b") is None
    assert other.drain_events() == [ClockSkewDetected("b")]
    other.receive_datagram(sealed(alive("b", 2, LIMIT + 1)), STRANGER, START + 1)
    assert find_member(other, "b").incarnation == LIMIT + 1


def test_a_node_begins_again_if_its_incarnation_rose_while_its_clock_was_not_set():
    """One message is enough for an attacker to raise it. When the clock is set, other members accept the node again."""
    node = make_node_with("b")
    node.set_wall_clock(1000, START)
    node.receive_datagram(sealed(Suspect(1 << 30, "a", "x")), STRANGER, START)
    assert node.me.incarnation == (1 << 30) + 1
    node.set_wall_clock(TODAY, START)
    assert node.me.incarnation == TODAY
    node.set_wall_clock(TODAY + 1, START + 1)
    assert node.me.incarnation == TODAY


@pytest.mark.parametrize(("ahead", "is_reset"), [(-1, False), (1, False), (600, False), (601, True)])
def test_an_incarnation_that_others_accept_is_not_reset(ahead, is_reset):
    """A refutation may be a second above the limit. After a reset, others would ignore the node's lower incarnation."""
    node = make_node("a", HERE, incarnation=LIMIT + ahead)
    node.set_wall_clock(TODAY, START)
    assert node.me.incarnation == (TODAY if is_reset else LIMIT + ahead)


def test_a_corrected_clock_does_not_disturb_the_leave_at_a_former_address():
    node = make_node_with("b", incarnation=2 * LIMIT)
    node.change_address(STRANGER.ip.packed, START)
    before = node.me
    node.set_wall_clock(TODAY, START)
    assert (node.me, before.is_live) == (before, False)


def test_incarnations_are_accepted_after_the_clock_has_been_corrected():
    node = make_node_with()
    later = LIMIT + 100 * 86_400
    node.receive_datagram(sealed(alive("b", 2, later)), STRANGER, START)
    assert find_member(node, "b") is None
    node.set_wall_clock(later, START)
    node.receive_datagram(sealed(alive("b", 2, later)), STRANGER, START)
    assert find_member(node, "b").incarnation == later


def test_members_can_be_declared_dead_after_the_clock_was_set_back():
    """Their incarnations are then ahead of the clock.

    Earlier, the node ignored its own failed probes and suspicions of such members, and its timer did not advance.
    """
    node = make_node_with()
    later = LIMIT + 100 * 86_400
    node.set_wall_clock(later, START)
    node.receive_datagram(sealed(alive("b", 2, later), alive("c", 3, later)), STRANGER, START)
    node.receive_datagram(sealed(Suspect(later, "c", "x")), STRANGER, START)
    node.set_wall_clock(TODAY, START)
    while node.get_timer() < START + 60:
        now = node.get_timer()
        node.handle_timer(now)
        assert node.get_timer() > now
    assert {event.member.name for event in node.drain_events() if isinstance(event, MemberGone)} == {"b", "c"}
