"""The rate limit for streams: too many requests from one source are refused, and honest nodes do not notice it."""

from __future__ import annotations

from dataclasses import replace
from ipaddress import ip_address

import pytest

from tests.unit.agent.swim.single_node import LAN, make_node_with, sealed, stream, take_stream_actions
from tests.unit.agent.swim.virtual_network import KEY, START, VirtualNetwork, endpoint
from wesher.agent.swim.event import PushPullFinished
from wesher.agent.swim.io import CloseStream, SendStream, StreamAccepted, StreamConnected, StreamData
from wesher.agent.swim.node import Node
from wesher.agent.swim.rate_limit import BURST_BYTES, MAX_SOURCES, RATE_BYTES_PER_S, RateLimit
from wesher.common.wire.keyring import Keyring
from wesher.common.wire.messages import RATE_LIMIT_ERROR_TEXT, Dead, ErrorReply, PushPull
from wesher.common.wire.stream import StreamReader
from wesher.common.wire.view_query import HANDSHAKE_REQUEST, make_view_query

HERE, THERE = ip_address("192.0.2.1"), ip_address("192.0.2.2")


def test_a_source_above_the_limit_is_refused_until_its_count_has_fallen():
    """Other sources are not affected."""
    limit = RateLimit()
    assert limit.is_allowed(HERE, START)
    limit.count(HERE, BURST_BYTES - 1)
    assert limit.is_allowed(HERE, START)
    limit.count(HERE, 1 + 5 * RATE_BYTES_PER_S)
    assert not limit.is_allowed(HERE, START)
    assert limit.is_allowed(THERE, START)
    assert limit.is_allowed(None, START)
    assert not limit.is_allowed(HERE, START + 4.99)
    assert limit.is_allowed(HERE, START + 5.01)


def test_a_count_does_not_fall_below_zero():
    """Otherwise a quiet source could save up more than one burst."""
    limit = RateLimit()
    limit.is_allowed(HERE, START)
    limit.count(HERE, 1)
    limit.is_allowed(HERE, START + 1000)
    limit.count(HERE, BURST_BYTES)
    assert not limit.is_allowed(HERE, START + 1000)


@pytest.mark.parametrize(
    ("one", "other", "is_same_source"),
    [
        ("2001:db8::1", "2001:db8::ffff:1", True),
        ("2001:db8::1", "2001:db8:0:1::1", False),
        ("192.0.2.1", "192.0.2.2", False),
    ],
)
def test_an_ipv6_network_of_64_bits_is_one_source(one, other, is_same_source):
    """One host can use all addresses of such a network. But each IPv4 address is a source of its own."""
    limit = RateLimit()
    limit.is_allowed(ip_address(one), START)
    limit.count(ip_address(one), BURST_BYTES)
    assert limit.is_allowed(ip_address(other), START) is not is_same_source


def test_only_a_limited_number_of_sources_is_counted():
    """The sources with the highest counts are kept."""
    limit = RateLimit()
    limit.is_allowed(HERE, START)
    limit.count(HERE, BURST_BYTES)
    for number in range(MAX_SOURCES + 5):
        limit.count(ip_address(number), number + 1)
    assert len(limit._free_at) == MAX_SOURCES
    assert not limit.is_allowed(HERE, START)


# --- requests to a node


def ask(node: Node, number: int, request: PushPull, now: float = START) -> None:
    """Connect to the node from HERE, and send `request`."""
    node.receive_stream(StreamAccepted(number, HERE), now)
    node.receive_stream(StreamData(number, stream(request)), now)


@pytest.mark.covers("T-56")
@pytest.mark.parametrize(
    "request_",
    [PushPull(True, ()), PushPull(False, ()), make_view_query(HANDSHAKE_REQUEST)],
    ids=["join", "push-pull", "view-query"],
)
def test_repeated_requests_are_answered_up_to_the_rate_limit(request_):
    """An attacker can record a request, and send it again and again. A second later, the source gets answers again."""
    node = make_node_with(
        *(f"n{number}" for number in range(200)), config=replace(LAN, max_members=1000), meta=b"m" * 500
    )
    sent, number = 0, 1
    while sent < 2 * BURST_BYTES:
        ask(node, number, request_)
        node.send_report(HANDSHAKE_REQUEST, ())
        before = sent
        sent += sum(len(action.data) for action in node.drain_actions() if isinstance(action, SendStream))
        number += 2
        if sent - before < 1000:
            break
    assert BURST_BYTES / 2 < sent < BURST_BYTES + 100_000
    assert node.counters["asked too often"] == 1
    ask(node, number, request_, START + 1)
    node.send_report(HANDSHAKE_REQUEST, ())
    assert isinstance(take_stream_actions(node)[0][1], PushPull)


def test_a_refused_stream_gets_the_reason_and_is_closed():
    """Later data on that stream are ignored."""
    node = make_node_with("b")
    node.receive_stream(StreamAccepted(1, HERE), START)
    node.receive_stream(StreamData(1, bytes(1000)), START)
    node._server.rate_limit.count(HERE, BURST_BYTES)
    node.drain_actions()
    ask(node, 3, PushPull(True, ()))
    assert take_stream_actions(node) == [(3, ErrorReply(RATE_LIMIT_ERROR_TEXT)), (3, "close")]


def test_a_refusal_by_the_rate_limit_is_not_mistaken_for_a_wrong_key():
    """Otherwise the node would try each of its keys, and its status would show a problem with them."""
    node = make_node_with("b")
    node.join([endpoint(9)], START)
    ((number, _),) = take_stream_actions(node)
    node.receive_stream(StreamConnected(number), START)
    node.receive_stream(StreamData(number, stream(ErrorReply(RATE_LIMIT_ERROR_TEXT))), START)
    (event,) = node.drain_events()
    assert isinstance(event, PushPullFinished)
    assert RATE_LIMIT_ERROR_TEXT in event.failure
    assert not event.is_unreadable


@pytest.mark.covers("T-56")
def test_the_answer_to_a_push_pull_is_encoded_once_until_the_table_changes():
    """To encode all members again for each request would cost much time."""
    node = make_node_with("b", "c")
    answers = []
    for number in (1, 3, 5):
        ask(node, number, PushPull(True, ()))
        answers += [action.data for action in node.drain_actions() if isinstance(action, SendStream)]
    assert answers[0] is answers[1] is answers[2]
    node.update_meta(b"new")
    ask(node, 7, PushPull(True, ()))
    ((_, answer), _) = take_stream_actions(node)
    assert b"new" in {entry.meta for entry in answer.nodes}
    node.receive_datagram(sealed(Dead(1, "b", "c")), endpoint(3), START)
    ask(node, 9, PushPull(True, ()))
    assert len(take_stream_actions(node)[0][1].nodes) == 3
    node._members.reap("a", START + 1)
    ask(node, 11, PushPull(True, ()))
    assert {entry.name for entry in take_stream_actions(node)[0][1].nodes} == {"a", "c"}


def test_a_cached_push_pull_is_not_reused_after_a_key_change():
    """An attacker may know the old key."""
    node = make_node_with("b")
    new = bytes(32)
    for keys in ([KEY], [new, KEY]):
        node.set_keys(keys, ())
        node.join([endpoint(2)], START)
        ((number, _),) = take_stream_actions(node)
        node.receive_stream(StreamConnected(number), START)
        (sent,) = [action.data for action in node.drain_actions() if isinstance(action, SendStream)]
        assert isinstance(StreamReader(Keyring([keys[0]])).feed(sent), PushPull)


def test_received_bytes_count_only_on_streams_that_other_nodes_opened():
    """Unreadable data count too, because they cost the same. Answers to this node's own requests do not count."""
    node = make_node_with("b")
    node.join([endpoint(2)], START)
    ((number, _),) = take_stream_actions(node)
    node.receive_stream(StreamConnected(number), START)
    node.receive_stream(StreamData(number, bytes(BURST_BYTES)), START)
    node.receive_stream(StreamAccepted(1), START)
    assert node.counters["asked too often"] == 0
    node.receive_stream(StreamData(1, bytes(BURST_BYTES)), START)
    node.receive_stream(StreamAccepted(3), START)
    assert node.counters["asked too often"] == 1


@pytest.mark.full
@pytest.mark.covers("T-56")
def test_a_hundred_nodes_behind_one_address_join_at_once():
    """After a power cut, they may all join through the same member, which sees only one source address."""
    network = VirtualNetwork(50)
    contact = network.start("contact", 1)
    hosts = [network.start(f"n{number}", number, meta=b"m" * 170) for number in range(2, 102)]
    receive = contact.node.receive_stream
    contact.node.receive_stream = lambda event, now: receive(  # type: ignore[method-assign]
        replace(event, source=HERE) if isinstance(event, StreamAccepted) else event, now
    )
    for _ in range(3):  # each node joins three times
        for host in hosts:
            network.join(host, contact)
        network.run(1)
    assert contact.node.counters["asked too often"] == 0
    network.until(lambda: all(len(host.live()) == 101 for host in hosts), within=60, every=1.0)


def test_data_on_a_closed_stream_do_not_count():
    """Such data can still arrive after the answer."""
    node = make_node_with("b")
    ask(node, 1, PushPull(True, ()))
    assert CloseStream(1) in node.drain_actions()
    node.receive_stream(StreamData(1, bytes(BURST_BYTES)), START)
    node.receive_stream(StreamAccepted(3, HERE), START)
    assert node.counters["asked too often"] == 0
