"""Pings that a node answers, and pings that it relays: where its answers go, and its limits."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.unit.agent.swim.single_node import (
    LAN,
    STRANGER,
    alive,
    find_member,
    make_indirect_ping,
    make_node_with,
    sealed,
    take_broadcasts,
    take_messages,
    take_packets,
)
from tests.unit.agent.swim.virtual_network import PORT, START, endpoint
from wesher.agent.swim.node import Node
from wesher.agent.swim.probing.prober import MAX_PROXIED_PINGS
from wesher.common.wire.endpoint import Endpoint
from wesher.common.wire.messages import Ack, IndirectPing, Nack, Ping

# --- pings to the node


def test_a_ping_is_acked_with_its_number():
    """Without source fields in the ping, the ack goes to the address of the sender."""
    node = make_node_with()
    node.receive_datagram(sealed(Ping(42, "a")), STRANGER, START)
    assert take_messages(node, Ack) == [(STRANGER, Ack(42))]


def test_a_ping_without_a_name_is_acked():
    """Some tools send such pings."""
    node = make_node_with()
    node.receive_datagram(sealed(Ping(42, "")), STRANGER, START)
    assert take_messages(node, Ack) == [(STRANGER, Ack(42))]


@pytest.mark.parametrize("name", ["b", "A", "a ", "aa"])
def test_a_ping_for_another_node_is_not_acked(name):
    """Otherwise a gone member that had this address before would seem to be alive."""
    node = make_node_with("b")
    node.receive_datagram(sealed(Ping(42, name)), STRANGER, START)
    assert node.drain_actions() == []
    assert node.counters == {"ping for another": 1}


@pytest.mark.parametrize(
    ("claimed", "name", "to"),
    [
        (endpoint(2), "b", endpoint(2)),  # a member's own address
        (endpoint(3), "b", STRANGER),  # another member's
        (endpoint(2, 7000), "b", STRANGER),  # another port
        (endpoint(9), "nobody", STRANGER),
        (endpoint(9), "", STRANGER),
        (Endpoint(STRANGER.ip, 7946), "nobody", Endpoint(STRANGER.ip, 7946)),  # the sender's host, its usual port
    ],
)
def test_an_ack_goes_only_to_the_sender_or_to_a_member(claimed, name, to):
    """The source fields are for nodes that send from another address or port.

    Without this rule, an attacker with the key could direct acks to any address.
    """
    node = make_node_with("b", "c")
    ping = Ping(7, "a", claimed.ip.packed, claimed.port, name)
    node.receive_datagram(sealed(ping), STRANGER, START)
    assert take_messages(node, Ack) == [(to, Ack(7))]


@pytest.mark.parametrize(("addr", "port"), [(STRANGER.ip.packed, 0), (b"", 7000), (b"", 0)])
def test_source_fields_without_an_address_or_a_port_are_ignored(addr, port):
    """The ack goes to the address of the sender."""
    node = make_node_with("b")
    node.receive_datagram(sealed(Ping(7, "a", addr, port, "b")), STRANGER, START)
    assert take_messages(node, Ack) == [(STRANGER, Ack(7))]


def test_source_fields_can_have_an_ipv4_address_in_16_bytes():
    """A node that listens on all addresses announces this form."""
    node = make_node_with("b")
    mapped = bytes(10) + b"\xff\xff" + endpoint(2).ip.packed
    node.receive_datagram(sealed(Ping(7, "a", mapped, PORT, "b")), STRANGER, START)
    assert take_messages(node, Ack) == [(endpoint(2), Ack(7))]


def test_only_four_pings_in_a_packet_are_answered():
    """Each answer costs a packet, and honest nodes send one ping in a packet. Other messages still count."""
    node = make_node_with("b", "c")
    pings = [Ping(number, "a") for number in range(3)]
    node.receive_datagram(
        sealed(*pings, make_indirect_ping(), Ping(9, "a"), make_indirect_ping(), alive("d", 4)), STRANGER, START
    )
    assert [message for _, message in take_messages(node, Ack)] == [Ack(0), Ack(1), Ack(2)]
    assert node.counters == {"too many pings": 2}
    assert find_member(node, "d") is not None


# --- relayed pings


def request_relay(node: Node, request: IndirectPing, now: float = START) -> int:
    """Ask the node to ping b. Return the number of its own ping."""
    node.receive_datagram(sealed(request), endpoint(3), now)
    ((to, ping),) = take_messages(node, Ping)
    assert to == endpoint(2)
    assert (ping.node, ping.source_node, ping.source_port) == ("b", "a", PORT)
    return ping.seq_no


def test_a_relay_passes_an_ack_on_with_the_number_of_the_request():
    """It does so only once, and does not record the time as a round trip."""
    node = make_node_with("b", "c")
    seq_no = request_relay(node, make_indirect_ping())
    assert seq_no != 77  # the relay's own number is random
    node.receive_datagram(sealed(Ack(seq_no)), endpoint(2), START + 0.3)
    assert take_messages(node, Ack, Nack) == [(endpoint(3), Ack(77))]
    node.receive_datagram(sealed(Ack(seq_no)), endpoint(2), START + 0.4)
    assert take_messages(node, Ack, Nack) == []
    assert node.round_trips == {}


def test_a_relay_sends_a_nack_if_it_gets_no_ack_in_time():
    """So the requester knows that it can receive packets."""
    node = make_node_with("b", "c")
    request_relay(node, make_indirect_ping())
    node.handle_timer(START + LAN.probe_timeout - 0.001)
    assert take_messages(node, Nack) == []
    node.handle_timer(START + LAN.probe_timeout)
    assert take_messages(node, Nack) == [(endpoint(3), Nack(77))]
    node.handle_timer(START + LAN.probe_timeout + 1)
    assert take_messages(node, Nack) == []


def test_a_relay_sends_a_nack_only_if_the_requester_wants_one():
    """Versions before protocol 4 do not know nacks."""
    node = make_node_with("b", "c")
    request_relay(node, make_indirect_ping(nack=False))
    node.handle_timer(START + LAN.probe_timeout)
    assert take_messages(node, Ack, Nack) == []


def test_an_ack_after_the_nack_is_not_passed_on():
    """The requester already has its answer."""
    node = make_node_with("b", "c")
    seq_no = request_relay(node, make_indirect_ping())
    node.receive_datagram(sealed(Ack(seq_no)), endpoint(2), START + LAN.probe_timeout)
    assert take_messages(node, Ack) == []


def test_port_0_means_the_nodes_own_port():
    """memberlist reads it like this, in requests and in announcements."""
    node = make_node_with("b", "c")
    request_relay(node, make_indirect_ping(port=0))
    node.receive_datagram(sealed(replace(alive("d", 4), port=0)), endpoint(4), START)
    assert find_member(node, "d").port == PORT


@pytest.mark.parametrize(
    "changes",
    [
        {"node": "nobody", "target": b"\xc0\x00\x02\x01"},  # not a member
        {"node": "b", "target": b"\xc0\x00\x02\x01"},  # a member's name, another address
        {"node": "b", "port": 53},  # another port
        {"node": "", "target": b"\x0a\0\0\x02"},  # a member's address, no name
        {"node": "c"},  # another member's address
    ],
)
def test_a_relay_pings_only_members(changes):
    """Otherwise an attacker with the key could make the node send packets to any address and port."""
    node = make_node_with("b", "c")
    node.receive_datagram(sealed(make_indirect_ping(**changes)), endpoint(3), START)
    assert node.drain_actions() == []
    assert node.counters == {"relay refused": 1}


def test_the_number_of_relayed_pings_is_limited():
    """So a flood of requests cannot fill the memory. After their timeout, the node relays again."""
    node = make_node_with("b", "c")
    for number in range(MAX_PROXIED_PINGS + 5):
        node.receive_datagram(sealed(make_indirect_ping(seq_no=number)), endpoint(3), START)
    assert len(take_messages(node, Ping)) == MAX_PROXIED_PINGS
    assert node.counters == {"relay refused": 5}
    node.handle_timer(START + LAN.probe_timeout)
    node.drain_actions()
    request_relay(node, make_indirect_ping(), START + 1)


@pytest.mark.covers("T-56", "C-94")
@pytest.mark.parametrize("answer", [Ack, Nack])
def test_replayed_pings_use_up_no_broadcasts(answer):
    """A stranger has recorded a ping and a request to relay one. Each answer, and each relayed ping, has only one
    message. So it is not larger than the recorded packet."""
    node = make_node_with("b", "c")
    node.receive_datagram(sealed(alive("d", 4)), endpoint(4), START)
    recorded = [sealed(Ping(42, "a", endpoint(3).ip.packed, PORT, "c")), sealed(make_indirect_ping())]
    sent = []
    for _ in range(100):
        for packet in recorded:
            node.receive_datagram(packet, STRANGER, START)
        sent += take_packets(node)
    relayed = next(message for _, (message,) in sent if isinstance(message, Ping))
    if answer is Ack:
        node.receive_datagram(sealed(Ack(relayed.seq_no)), endpoint(2), START)
    else:
        node._prober.expire_proxied_pings(START + LAN.probe_timeout)
    sent += take_packets(node)
    assert {type(message) for _, (message,) in sent} == {Ack, Ping, answer}
    assert len(take_broadcasts(node)) == 1


def test_a_replayed_request_is_relayed_once_at_a_time():
    """Otherwise a stranger could take all places for relayed pings."""
    node = make_node_with("b", "c")
    packet = sealed(make_indirect_ping())
    for _ in range(MAX_PROXIED_PINGS):
        node.receive_datagram(packet, endpoint(3), START)
    assert len(take_messages(node, Ping)) == 1
    assert node.counters == {"relay refused": MAX_PROXIED_PINGS - 1}
    request_relay(node, make_indirect_ping(seq_no=78))
    node.receive_datagram(packet, STRANGER, START)
    assert len(take_messages(node, Ping)) == 1


def test_a_node_can_ask_a_member_for_a_ping_to_any_address():
    """Nobody waits for the answer, so the member needs to send no nack."""
    node = make_node_with("b")
    node.request_ping(find_member(node, "b"), STRANGER)
    ((to, request),) = take_messages(node, IndirectPing)
    assert to == endpoint(2)
    assert (request.target, request.port, request.nack) == (STRANGER.ip.packed, STRANGER.port, False)


def test_only_a_packet_with_the_cluster_key_counts_as_hearing_from_a_member():
    node = make_node_with("b")
    node.receive_datagram(sealed(Ping(7, "a")), endpoint(2), START + 1)
    node.receive_datagram(b"no packet", endpoint(2), START + 2)
    assert node.heard_at == START + 1


def test_a_node_answers_a_ping_from_its_own_endpoint():
    """Only its own packets for the link are ignored."""
    node = make_node_with()
    node.receive_datagram(sealed(Ping(7, "a")), endpoint(1), START)
    assert take_messages(node, Ack) == [(endpoint(1), Ack(7))]
