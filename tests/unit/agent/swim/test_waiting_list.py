"""Which requests for approval a node lists, given that anybody with the cluster key can make them."""

from __future__ import annotations

from ipaddress import IPv4Address, IPv6Address

import pytest

from tests.lab.owned_nodes import OWNER, RING, Network, make_keys
from wesher.agent.api.status import build_waiting
from wesher.agent.swim.io import StreamAccepted, StreamData
from wesher.agent.swim.waiting_list import EXPIRY_S, MAX_WAITING, WaitingList
from wesher.common.wire.knock import ApprovalRequest, DoorAnswer, encode_request
from wesher.common.wire.stream import encrypt_stream

ALPHA, NEW = make_keys("alpha"), make_keys("new", None)
REQUEST = ApprovalRequest("new", NEW.public_key, NEW.gossip.public_key)
HONEST = IPv4Address("192.0.2.1")


def test_a_node_is_listed_where_it_has_knocked_until_it_is_a_member_or_revoked() -> None:
    network = Network()
    alpha, new = network.start(ALPHA), network.start(NEW)

    def list_open(*revoked: bytes) -> list[tuple[str, str]]:
        waiting = build_waiting(alpha.node.list_waiting(network.now), revoked, alpha.node.get_live_others(), 0.0)
        return [(one["name"], one["source"]) for one in waiting]

    network.join(new, ALPHA.at)
    assert [one.request for one in alpha.node.list_waiting(network.now)] == [REQUEST]
    assert (list_open(), list_open(NEW.public_key), alpha.others) == ([("new", str(NEW.at.ip))], [], set())
    alpha.merge(make_keys("new").chain, network.now)
    for _ in range(2):  # the first attempt fetches the certificate
        network.join(new, ALPHA.at)
    assert (list_open(), alpha.others) == ([], {"new"})


def test_neither_an_approved_node_nor_a_revoked_one_asks() -> None:
    network = Network()
    alpha = network.start(ALPHA)
    for machine in (network.start(make_keys("bravo")), network.start(NEW, OWNER.revoke(NEW.public_key))):
        network.join(machine, ALPHA.at)
    assert alpha.node.list_waiting(network.now) == []


@pytest.mark.parametrize("name", ["two words", "new\n", "\x1b[2J", "n" * 65, "n\u00e9w"])
def test_a_name_that_no_owner_could_sign_is_not_listed(name: str) -> None:
    network = Network()
    alpha = network.start(ALPHA)
    assert DoorAnswer.from_bytes(network.ask(alpha, encode_request(REQUEST._replace(name=name))) or b"")
    assert alpha.node.list_waiting(network.now) == []


def test_a_datagram_is_not_listed_because_its_source_can_be_forged() -> None:
    network = Network()
    alpha = network.start(ALPHA)
    network.send(alpha, encode_request(REQUEST))
    assert alpha.node.list_waiting(network.now) == []


def test_a_caller_whose_address_is_unknown_is_not_listed() -> None:
    network = Network()
    node = network.start(ALPHA).node
    node.receive_stream(StreamAccepted(1, None, ALPHA.at.ip), network.now)
    node.receive_stream(StreamData(1, encrypt_stream(encode_request(REQUEST), RING, bytes(12))), network.now)
    assert node.list_waiting(network.now) == []


def test_a_flood_from_one_network_displaces_no_other_request_even_by_repeating_it() -> None:
    waiting, flooder = WaitingList(), IPv6Address("2001:db8::")
    waiting.record(REQUEST, HONEST, 0.0)
    waiting.record(REQUEST, flooder, 1.0)
    assert [one.source for one in waiting.list_nodes(1.0)] == [HONEST]
    for number in range(10 * MAX_WAITING):
        waiting.record(REQUEST._replace(gossip_key=number.to_bytes(32)), flooder + number, 2.0)
    nodes = waiting.list_nodes(2.0)
    assert (len(nodes), nodes[0].request, nodes[0].source) == (MAX_WAITING, REQUEST, HONEST)


def test_a_request_expires_unless_it_is_repeated() -> None:
    waiting = WaitingList()
    for now in (0.0, EXPIRY_S - 1):
        waiting.record(REQUEST, HONEST, now)
    assert [one.first_at for one in waiting.list_nodes(EXPIRY_S + 1)] == [0.0]
    assert waiting.list_nodes(2 * EXPIRY_S) == []
