"""Gossip ignores the nodes that are not admitted. In these tests, a node is admitted by the first byte of its
metadata."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.unit.agent.swim.single_node import (
    HERE,
    STRANGER,
    alive,
    discard_output,
    find_member,
    make_node_with,
    sealed,
    stream,
    take_broadcasts,
    take_messages,
)
from tests.unit.agent.swim.virtual_network import START, endpoint
from wesher.agent.swim.event import (
    MemberEvicted,
    MemberJoined,
    NameConflictDetected,
    PushPullFinished,
    StatementsReceived,
    UnsignedNodeIgnored,
)
from wesher.agent.swim.io import Connect, StreamAccepted, StreamConnected, StreamData
from wesher.agent.swim.node import MAX_UNSIGNED_NODES, Node
from wesher.common.wire.codec import encode
from wesher.common.wire.extensions import SignedStatement, StatementList, encode_extensions
from wesher.common.wire.limits import MAX_COMPOUND_PARTS
from wesher.common.wire.messages import Dead, NodeState, PushNodeState, PushPull, Suspect, UserMessage

REVOCATION = SignedStatement(b"revocation", bytes(64))


class Owner:
    """Admits the nodes whose metadata begin with one of `signed`."""

    def __init__(self) -> None:
        self.signed = b"SN"

    def is_admitted(self, _name: str, meta: bytes) -> bool:
        """Return whether the node may be a member."""
        return meta[:1] != b"" and meta[:1] in self.signed


def make_owned_node(meta: bytes = b"S", **members: int) -> tuple[Node, Owner]:
    """Return the node `a` with signed members, each at `endpoint(number)`, and the owner."""
    owner = Owner()
    node = make_node_with(meta=meta, is_admitted=owner.is_admitted)
    for name, number in members.items():
        node.receive_datagram(sealed(alive(name, number, meta=b"S")), endpoint(number), START)
    assert {member.name for member in node.members()} == {"a", *members}
    discard_output(node)
    return node, owner


def revoke(node: Node, owner: Owner) -> None:
    """Revoke the keys of all nodes whose metadata begin with S."""
    owner.signed = b"N"
    node.broadcast_statements([REVOCATION])
    node.evict_refused(START)


@pytest.mark.parametrize("meta", [b"", b"U"])
@pytest.mark.parametrize("number", [7, 1])
def test_an_unsigned_node_gets_no_place_and_is_not_passed_on(number, meta):
    """Only the event for the agent names it. It can also announce the address of this node."""
    node, _ = make_owned_node()
    node.receive_datagram(sealed(alive("x", number, meta=meta)), STRANGER, START)
    assert find_member(node, "x") is None
    assert take_broadcasts(node) == []
    assert node.drain_events() == [UnsignedNodeIgnored("x", meta)]
    assert node.counters == {"not signed": 1}


def test_a_flood_of_unsigned_nodes_costs_only_a_hundred_checks():
    """A push/pull of an attacker with the cluster key can have eight thousand, which blocked the agent for seconds. A
    member with other owners can send many too, so the signed node among them is found in the end."""
    node, _ = make_owned_node()
    unsigned = [PushNodeState(f"x{i}", endpoint(9).ip.packed, 7946, b"U", 1, NodeState.ALIVE) for i in range(400)]
    signed = replace(unsigned[0], name="b", meta=b"S")
    exchange = stream(PushPull(False, (*unsigned, signed)))
    for number in range(100):
        node.receive_stream(StreamAccepted(number, HERE), START)
        node.receive_stream(StreamData(number, exchange), START)
        assert node.counters["not signed"] <= MAX_UNSIGNED_NODES * (number + 1)
    assert find_member(node, "b") is not None


def test_earlier_unsigned_nodes_do_not_count_against_a_push_pull():
    node, _ = make_owned_node()
    node.counters["not signed"] = MAX_UNSIGNED_NODES
    signed = PushNodeState("b", endpoint(2).ip.packed, 7946, b"S", 1, NodeState.ALIVE)
    node.receive_stream(StreamAccepted(1), START)
    node.receive_stream(StreamData(1, stream(PushPull(False, (signed,)))), START)
    assert find_member(node, "b") is not None


def test_a_packet_with_many_unsigned_nodes_costs_only_a_hundred_checks():
    """A compressed packet has room for hundreds of them, and nothing limits the number of packets."""
    node, _ = make_owned_node()
    node.receive_datagram(sealed(*(alive(f"x{i}", 7, meta=b"U") for i in range(MAX_COMPOUND_PARTS))), STRANGER, START)
    assert node.counters["not signed"] == MAX_UNSIGNED_NODES
    node.receive_datagram(sealed(alive("b", 2, meta=b"S")), STRANGER, START)
    assert find_member(node, "b") is not None


@pytest.mark.parametrize("end", [Dead(1, "b", "b"), Dead(1, "b", "a")])
def test_an_unsigned_node_cannot_take_the_name_of_a_member_that_is_off(end):
    """A signed node gets it after a probe of the old address."""
    node, _ = make_owned_node(b=2)
    node.receive_datagram(sealed(end, alive("b", 9, 2, b"U")), STRANGER, START)
    assert not node.is_takeover_pending("b")
    node.receive_datagram(sealed(alive("b", 9, 2, b"S")), STRANGER, START)
    assert node.is_takeover_pending("b")


def test_a_member_cannot_be_changed_into_an_unsigned_one():
    """The announcement has the member's own address and a higher incarnation."""
    node, _ = make_owned_node(b=2)
    node.receive_datagram(sealed(alive("b", 2, 2, b"U")), STRANGER, START)
    assert find_member(node, "b").meta == b"S"


def test_an_evicted_member_leaves_the_table_at_once():
    """It is suspect at this time. Its suspicion and its queued messages end too."""
    node, owner = make_owned_node(b=2, c=3)
    node.receive_datagram(sealed(Suspect(1, "b", "c"), alive("c", 3, 2, b"N")), STRANGER, START)
    discard_output(node)
    evicted = find_member(node, "b")

    revoke(node, owner)

    assert {member.name for member in node.members()} == {"a", "c"}
    assert node.drain_events() == [MemberEvicted(evicted)]
    news = UserMessage(encode_extensions([StatementList((REVOCATION,))]))
    assert take_messages(node, UserMessage) == []
    assert take_broadcasts(node) == [encode(news)]
    node.handle_timer(START + 60)
    assert find_member(node, "b") is None
    assert node.get_timer() > START + 60


def test_a_received_statement_is_reported_and_not_passed_on():
    """The agent checks its signature first."""
    node, _ = make_owned_node(b=2)
    node.receive_datagram(sealed(UserMessage(encode_extensions([StatementList((REVOCATION,))]))), STRANGER, START)
    assert node.drain_events() == [StatementsReceived((REVOCATION,))]
    assert take_broadcasts(node) == []


@pytest.mark.parametrize("before", [(), (Dead(1, "b", "b"),)], ids=["alive", "left"])
def test_the_successor_of_an_evicted_member_gets_its_name_at_once(before):
    """The evicted member still answers pings, or its old address has not been probed yet."""
    node, owner = make_owned_node(b=2)
    node.receive_datagram(sealed(*before, alive("b", 9, 2, b"N")), STRANGER, START)
    assert find_member(node, "b").endpoint == endpoint(2)
    discard_output(node)

    revoke(node, owner)

    successor = find_member(node, "b")
    assert (successor.endpoint, successor.state) == (endpoint(9), NodeState.ALIVE)
    assert [type(event) for event in node.drain_events()] == [MemberEvicted, MemberJoined]


def test_an_unsigned_node_can_refute_what_members_say_about_it():
    """The announcement is an old one of this node. Without a refutation, members would keep its metadata."""
    node, _ = make_owned_node(b"U")
    node.receive_datagram(sealed(alive("a", 1, 5, b"U-old")), STRANGER, START)
    assert node.me.incarnation == 6


@pytest.mark.parametrize(("meta", "is_rival"), [(b"U", False), (b"S", True)])
def test_only_a_signed_node_can_have_this_nodes_name(meta, is_rival):
    """Otherwise a stranger could make this node believe that its name is taken, so that it announces no leave. The
    other node can also run on the same machine."""
    node, _ = make_owned_node()
    for rival in (alive("a", 7, 5, meta), replace(alive("a", 1, 5, meta), port=HERE.port + 1)):
        node.receive_datagram(sealed(rival), STRANGER, START)
        assert any(isinstance(event, NameConflictDetected) for event in node.drain_events()) is is_rival
    node.join([endpoint(9)], START)
    (number,) = [action.stream for action in node.drain_actions() if isinstance(action, Connect)]
    node.receive_stream(StreamConnected(number), START)
    entry = PushNodeState("a", endpoint(7).ip.packed, HERE.port, meta, 5, NodeState.ALIVE, alive("a", 7).vsn)
    node.receive_stream(StreamData(number, stream(PushPull(True, (entry,)))), START)
    (result,) = [event for event in node.drain_events() if isinstance(event, PushPullFinished)]
    assert result.name_owner == (endpoint(7) if is_rival else None)
