"""Messages about the node itself: it refutes wrong ones, and ignores old ones."""

from __future__ import annotations

from operator import eq

import pytest

from tests.unit.agent.swim.single_node import (
    HERE,
    STRANGER,
    make_node_with,
    sealed,
    take_broadcasts,
    take_messages,
    take_packets,
)
from tests.unit.agent.swim.virtual_network import PORT, START, endpoint, make_node
from wesher.agent.swim.event import LocalNodeSuspected, NamesakeRefuted
from wesher.agent.swim.member import Member
from wesher.common.wire.codec import encode
from wesher.common.wire.messages import Alive, Dead, NodeState, Suspect


@pytest.mark.parametrize(
    ("accusation", "incarnation"),
    [
        (Suspect(7, "a", "b"), 8),
        (Dead(7, "a", "b"), 8),
        (Dead(100, "a", "b"), 101),
        (Dead(1, "a", "a"), 2),  # a forged leave
        (Suspect(1, "a", "b"), 2),
        (Alive(7, "a", HERE.ip.packed, PORT, b"meta"), 8),
        (Alive(1, "a", HERE.ip.packed, PORT, b"other"), 2),  # an older run of this node (protocol 5.3)
        (Alive(1, "a", HERE.ip.packed, PORT, b"meta", bytes([1, 5, 3, 0, 0, 0])), 2),
    ],
)
def test_a_node_refutes_wrong_messages_about_itself(accusation, incarnation):
    """The refutation has a higher incarnation than the accusation. Each one adds a point to the health score."""
    node = make_node_with("b", meta=b"meta")
    node.receive_datagram(sealed(accusation), STRANGER, START)
    assert node.me == Member("a", HERE.ip.packed, PORT, b"meta", incarnation, NodeState.ALIVE, node.me.state_changed_at)
    assert node.health_score == 1
    assert (LocalNodeSuspected() in node.drain_events()) is isinstance(accusation, Suspect | Dead)
    node.handle_timer(START + 1)
    refutation = Alive(incarnation, "a", HERE.ip.packed, PORT, b"meta")
    sent = take_messages(node, Alive)
    assert (endpoint(2), refutation) in sent
    assert ((STRANGER, refutation) in sent) is isinstance(accusation, Dead)


@pytest.mark.parametrize(("key", "events"), [(b"mine", []), (b"other", [NamesakeRefuted()])])
def test_a_refuted_announcement_is_reported_only_if_it_has_another_nodes_key(key, events):
    node = make_node("a", HERE, meta=b"mine", is_same_node=eq)
    node.receive_datagram(sealed(Alive(7, "a", HERE.ip.packed, PORT, key)), STRANGER, START)
    assert (node.me.incarnation, node.drain_events()) == (8, events)


def test_the_sender_of_a_dead_message_gets_the_refutation_at_once():
    """Gossip would not reach a sender that is not in this node's table. An old dead message gets no answer."""
    node = make_node_with("b", meta=b"meta")
    node.receive_datagram(sealed(Dead(1, "a", "b")), STRANGER, START)
    assert list(take_packets(node)) == [(STRANGER, (node.me.as_alive(),))]
    node.receive_datagram(sealed(Dead(1, "a", "b"), Dead(1, "b", "c")), STRANGER, START)
    assert list(take_packets(node)) == []


def test_a_new_node_announces_itself():
    node = make_node("a", HERE, meta=b"meta", incarnation=7)
    assert take_broadcasts(node) == [encode(Alive(7, "a", HERE.ip.packed, PORT, b"meta"))]


def test_a_nodes_own_incarnation_never_exceeds_32_bits():
    """Otherwise other nodes could not read its messages. Here the clock shows the year 2156."""
    last = (1 << 32) - 1
    node = make_node("a", HERE, incarnation=last)
    node.update_meta(b"new")
    assert node.me.incarnation == 0
    other = make_node_with("b")
    other.set_wall_clock(last, START)
    other.receive_datagram(sealed(Suspect(last, "a", "b")), STRANGER, START)
    assert other.me.incarnation <= last


def test_a_refutation_replaces_the_nodes_older_announcement():
    """memberlist keeps both in its queue, but the older one is never needed."""
    node = make_node_with("b", meta=b"meta")
    node.update_meta(b"new")
    node.receive_datagram(sealed(Suspect(5, "a", "b")), STRANGER, START)
    assert take_broadcasts(node) == [encode(Alive(6, "a", HERE.ip.packed, PORT, b"new"))]


def test_a_refutation_does_not_change_the_time_since_when_the_node_is_alive():
    node = make_node_with("b")
    node.receive_datagram(sealed(Suspect(1, "a", "b")), STRANGER, START + 7)
    assert (node.me.incarnation, node.me.state_changed_at) == (2, START)


@pytest.mark.parametrize(
    "message",
    [
        Suspect(4, "a", "b"),
        Dead(4, "a", "b"),
        Alive(4, "a", HERE.ip.packed, PORT, b"other"),
        Alive(5, "a", HERE.ip.packed, PORT, b"meta"),  # its own announcement, which comes back
    ],
)
def test_a_node_ignores_old_messages_about_itself_and_its_own_announcements(message):
    """Otherwise two nodes could raise the incarnation again and again."""
    node = make_node_with("b", meta=b"meta", incarnation=5)
    node.receive_datagram(sealed(message), STRANGER, START)
    assert node.me.incarnation == 5
    assert node.health_score == 0


def test_new_metadata_are_announced_with_a_higher_incarnation():
    """They are sent with the next gossip round."""
    node = make_node_with("b")
    node.update_meta(b"new")
    assert (node.me.meta, node.me.incarnation) == (b"new", 2)
    node.handle_timer(START + 1)
    assert set(take_messages(node, Alive)) == {(endpoint(2), Alive(2, "a", HERE.ip.packed, PORT, b"new"))}
