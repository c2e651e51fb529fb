"""A member that has left comes back at the same endpoint, with the other form of its address.

An IPv4 address can be announced in 4 or in 16 bytes. For all nodes, these are two addresses. But the returning member
itself answers the probe of the old one.
"""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.unit.agent.swim.single_node import (
    STRANGER,
    alive,
    find_member,
    make_node_with,
    sealed,
    take_broadcasts,
    take_messages,
    take_packets,
)
from tests.unit.agent.swim.virtual_network import START, endpoint
from wesher.agent.swim.config import SwimConfig
from wesher.agent.swim.event import NameConflictDetected
from wesher.agent.swim.node import Node
from wesher.common.wire.endpoint import make_endpoint
from wesher.common.wire.messages import Ack, Dead, NodeState, Ping, Suspect

LAN = SwimConfig.lan()
MAPPED_ADDR = bytes(10) + b"\xff\xff" + endpoint(2).ip.packed
RETURN = replace(alive("b", 2, 9, b"new"), addr=MAPPED_ADDR)
"""The announcement of b at the same endpoint, with 16 bytes for the address."""


def make_node_with_return(leave: int = 1) -> tuple[Node, Ping]:
    """Return a node that knows the leave and the return of b, and its ping to b."""
    node = make_node_with("b", "c")
    node.receive_datagram(sealed(Dead(leave, "b", "b"), RETURN), STRANGER, START)
    take_broadcasts(node)
    node.drain_events()
    return node, take_ping_with_leave(node, START, leave)


def take_ping_with_leave(node: Node, now: float, leave: int = 1) -> Ping:
    """Return the ping that the node sends to b now. The same packet must have the leave."""
    node.handle_timer(now)
    sent = {
        to: messages for to, messages in take_packets(node) if any(isinstance(message, Ping) for message in messages)
    }
    ping, dead = sent[endpoint(2)]
    assert isinstance(ping, Ping)
    assert dead == Dead(leave, "b", "b")
    return ping


def answer_ping(node: Node, ping: Ping, now: float) -> None:
    """Answer the ping at b's endpoint."""
    node.receive_datagram(sealed(Ack(ping.seq_no)), endpoint(2), now)


def test_a_member_can_come_back_with_the_other_form_of_its_address():
    """It must answer two pings, and must not refute its leave in between."""
    node, ping = make_node_with_return()
    answer_ping(node, ping, START + 0.1)
    assert find_member(node, "b").state is NodeState.LEFT
    answer_ping(node, take_ping_with_leave(node, START + 0.1 + LAN.probe_interval), START + 0.2 + LAN.probe_interval)
    assert (find_member(node, "b").state, find_member(node, "b").addr, find_member(node, "b").meta) == (
        NodeState.ALIVE,
        MAPPED_ADDR,
        b"new",
    )


def test_a_member_with_a_low_incarnation_can_come_back_in_the_other_form_too():
    """A restarted Go node begins with a low one. It is informed of its leave, and announces a higher one."""
    node = make_node_with("b", "c")
    node.receive_datagram(sealed(Dead(50, "b", "b"), RETURN), STRANGER, START)
    assert list(take_packets(node)) == [(endpoint(2), (Dead(50, "b", "b"),))]
    node.receive_datagram(sealed(replace(RETURN, incarnation=51)), endpoint(2), START + 0.1)
    answer_ping(node, take_ping_with_leave(node, START + 0.1, 50), START + 0.2)
    second_ping_at = START + 0.2 + LAN.probe_interval
    answer_ping(node, take_ping_with_leave(node, second_ping_at, 50), second_ping_at + 0.1)
    assert (find_member(node, "b").addr, find_member(node, "b").incarnation) == (MAPPED_ADDR, 51)


def test_a_forged_leave_and_return_in_the_other_form_do_not_lock_a_member_out():
    """If the forged form were accepted, each message of the member itself would be a name conflict."""
    node, ping = make_node_with_return()
    answer_ping(node, ping, START + 0.1)
    node.receive_datagram(sealed(alive("b", 2, 2)), endpoint(2), START + 0.1)  # it refutes the leave
    while node.get_timer() < START + 60:
        node.handle_timer(node.get_timer())
        for _, message in take_messages(node, Ping):
            answer_ping(node, message, node.get_timer())
    assert (find_member(node, "b").state, find_member(node, "b").addr) == (NodeState.ALIVE, endpoint(2).ip.packed)
    node.drain_events()
    node.receive_datagram(sealed(RETURN), STRANGER, START + 60)
    assert [type(event) for event in node.drain_events()] == [NameConflictDetected]


def test_an_answer_to_an_earlier_leave_does_not_count():
    """The answered ping did not inform the member of the present leave."""
    node, ping = make_node_with_return()
    node.receive_datagram(sealed(alive("b", 2, 2), Dead(2, "b", "b"), RETURN), STRANGER, START + 0.1)
    answer_ping(node, ping, START + 0.2)
    second_ping_at = START + 0.2 + LAN.probe_interval
    answer_ping(node, take_ping_with_leave(node, second_ping_at, 2), second_ping_at + 0.1)
    assert find_member(node, "b").state is NodeState.LEFT
    answer_ping(
        node,
        take_ping_with_leave(node, second_ping_at + 0.1 + LAN.probe_interval, 2),
        second_ping_at + 0.2 + LAN.probe_interval,
    )
    assert find_member(node, "b").addr == MAPPED_ADDR


@pytest.mark.parametrize("accusations", [(), (Suspect(1, "b", "c"),)])
def test_a_live_member_cannot_change_the_form_of_its_address(accusations):
    """The other form is a name conflict, as in Go, which compares the bytes."""
    node = make_node_with("b", "c")
    for accusation in accusations:
        node.receive_datagram(sealed(accusation), STRANGER, START)
    node.drain_events()
    node.receive_datagram(sealed(RETURN), STRANGER, START)
    assert [type(event) for event in node.drain_events()] == [NameConflictDetected]


def test_connections_from_one_host_share_its_address_instead_of_filling_a_cache() -> None:
    assert make_endpoint(b"\xc0\x00\x02\x07", 40000).ip is make_endpoint(b"\xc0\x00\x02\x07", 40001).ip
