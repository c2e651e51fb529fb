"""The protocol versions of a node: the Vsn that it announces, and the nodes that are compatible with it."""

from __future__ import annotations

from dataclasses import replace
from random import Random

import pytest

from tests.unit.agent.swim.single_node import HERE, LAN, RING, alive, find_member, sealed, stream, take_stream_actions
from tests.unit.agent.swim.virtual_network import START, endpoint, make_node
from wesher.agent.swim.io import StreamAccepted, StreamData
from wesher.agent.swim.member import Identity
from wesher.agent.swim.node import Node
from wesher.agent.swim.streams.push_pull import is_protocol_compatible
from wesher.common.wire.limits import VSN
from wesher.common.wire.messages import Alive, NodeState, PushNodeState, PushPull

SERF = bytes([1, 5, 2, 2, 5, 5])
"""The Vsn of Debian's serf. Its last three bytes are versions of the application."""


@pytest.mark.parametrize(
    ("one", "other", "is_compatible"),
    [
        (VSN, VSN, True),
        (SERF, SERF, True),
        (VSN, SERF, False),
        (VSN, bytes([1, 2, 2, 0, 0, 0]), True),
        (VSN, bytes([2, 9, 2, 0, 9, 0]), True),
        (VSN, bytes([1, 2, 1, 0, 0, 0]), True),  # speaks 1, and understands 1 and 2
        (VSN, bytes([3, 9, 3, 0, 0, 0]), False),  # does not understand 2
        (VSN, bytes([1, 9, 6, 0, 0, 0]), False),  # speaks 6, which VSN does not understand
        (VSN, bytes([1, 1, 1, 0, 0, 0]), False),
        (VSN, bytes([1, 5, 2, 0, 3, 3]), False),
        (SERF, bytes([1, 5, 2, 2, 4, 4]), False),  # understands at most 4, and serf speaks 5
    ],
)
def test_two_nodes_are_compatible_if_each_understands_the_others_version(
    one: bytes, other: bytes, is_compatible: bool
) -> None:
    assert is_compatible is is_protocol_compatible(one, other)
    assert is_compatible is is_protocol_compatible(other, one)


def make_node_with_vsn(vsn: bytes) -> Node:
    """Return the node `a` with this Vsn."""
    return Node(
        LAN,
        RING,
        Identity("a", HERE.ip.packed, HERE.port, vsn),
        meta=b"",
        incarnation=1,
        now=START,
        seconds_since_2020=200_000_000,
        rng=Random(1),
        nonce=lambda: bytes(12),
    )


def test_a_node_announces_its_own_versions_everywhere() -> None:
    node = make_node_with_vsn(SERF)
    node.receive_stream(StreamAccepted(1), START)
    node.receive_stream(StreamData(1, stream(PushPull(True, ()))), START)
    answer = next(message for number, message in take_stream_actions(node) if number == 1)
    assert isinstance(answer, PushPull)
    assert [SERF] == [entry.vsn for entry in answer.nodes]

    node.update_meta(b"new")
    assert SERF == node.me.vsn


def test_a_node_accepts_only_announcements_with_a_compatible_version() -> None:
    for vsn, other in ((VSN, SERF), (SERF, VSN)):
        node = make_node_with_vsn(vsn)
        announcements: list[Alive] = [alive("like", 2, vsn=vsn), alive("unlike", 3, vsn=other)]
        node.receive_datagram(sealed(*announcements), endpoint(2), START)
        assert find_member(node, "like") is not None
        assert find_member(node, "unlike") is None
        assert 1 == node.counters["protocol version"]


def test_push_pull_entries_with_an_incompatible_version_are_counted() -> None:
    node = make_node("a", HERE)
    here = endpoint(2)
    entry = PushNodeState("b", here.ip.packed, here.port, b"", 1, NodeState.ALIVE)
    node.receive_stream(StreamAccepted(1), START)
    request = PushPull(True, (replace(entry, name="c", vsn=SERF), replace(entry, name="d", vsn=SERF), entry))
    node.receive_stream(StreamData(1, stream(request)), START)
    assert {"a", "b"} == {member.name for member in node.members()}
    assert 2 == node.counters["protocol version"]
