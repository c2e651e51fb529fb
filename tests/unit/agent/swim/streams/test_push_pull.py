"""The entries of a push/pull: the messages that they stand for, and the protocol versions that are compatible."""

from __future__ import annotations

from hashlib import blake2b

import pytest

from tests.unit.agent.swim.single_node import alive, entry, make_node_with
from tests.unit.agent.swim.virtual_network import PORT, endpoint
from wesher.agent.swim.member import Identity
from wesher.agent.swim.streams.push_pull import hash_members, is_protocol_compatible, make_gossip_message
from wesher.common.wire.codec import encode
from wesher.common.wire.limits import DIGEST_SIZE, VSN
from wesher.common.wire.messages import NodeState, PushNodeState, PushPull

ME = Identity("a", endpoint(1).ip.packed, 7000)


@pytest.mark.parametrize(("announced", "expected"), [(PORT, PORT), (1, 1), (0, 7000)])
def test_an_entry_with_port_0_has_this_nodes_port(announced, expected):
    """memberlist reads it like this. Any other port is the member's own."""
    entry = PushNodeState("b", endpoint(2).ip.packed, announced, b"", 1, NodeState.ALIVE, VSN)
    assert make_gossip_message(entry, ME).port == expected


@pytest.mark.parametrize(
    ("vsn", "is_compatible"),
    [
        ((1, 5, 2, 0, 0, 0), True),
        ((2, 5, 2, 0, 0, 0), True),  # its oldest version is the one that this node speaks
        ((1, 2, 2, 0, 0, 0), True),  # its newest version is the one that this node speaks
        ((1, 5, 1, 0, 0, 0), True),  # it speaks the oldest version that this node understands
        ((1, 5, 5, 0, 0, 0), True),  # it speaks the newest version that this node understands
        ((1, 7, 5, 0, 9, 0), True),
        ((3, 5, 3, 0, 0, 0), False),  # it understands only newer versions than this node speaks
        ((1, 1, 1, 0, 0, 0), False),  # it understands only older versions than this node speaks
        ((1, 7, 6, 0, 0, 0), False),  # it speaks a newer version than this node understands
        ((0, 5, 0, 0, 0, 0), False),
        ((1, 5, 2, 0, 1, 1), False),  # the application's version has the same rule
        ((1, 5, 2, 1, 1, 1), False),
    ],
)
def test_each_side_must_understand_the_version_that_the_other_speaks(vsn, is_compatible):
    """memberlist refuses each push/pull that has an incompatible member. So this node must not pass one on."""
    assert is_protocol_compatible(bytes(vsn), VSN) is is_compatible


@pytest.mark.parametrize("ours", [VSN, bytes([1, 5, 2, 3, 9, 4])])
def test_two_nodes_with_the_same_vsn_are_compatible(ours):
    """This holds for any version of the application."""
    assert is_protocol_compatible(ours, ours)


def test_the_entry_of_a_live_member_becomes_its_own_announcement():
    """So it can be passed on unchanged."""
    announced = alive("b", 2, 7, b"meta")
    entry = PushNodeState("b", announced.addr, PORT, b"meta", 7, NodeState.ALIVE, VSN)
    assert make_gossip_message(entry, ME) == announced


def test_the_digest_of_the_members_is_the_hash_of_a_push_pull_that_lists_them_by_name():
    """Other releases must arrive at the same digest."""
    listed = encode(PushPull(False, (entry("a", 1), entry("b", 3), entry("c", 2))))
    assert hash_members(make_node_with("c", "b").members()) == blake2b(listed, digest_size=DIGEST_SIZE).digest()
