"""Key requests in a mesh with an owner: a closed key decrypts nothing else, and the answer has no members."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.lab.compression import compress_message
from tests.lab.owner import Owner
from tests.unit.swim.single_node import STRANGER, discard_output, entry, find_member, make_node_with, stream
from tests.unit.swim.virtual_network import KEY, START, endpoint
from wesher.swim.event import ReportRequested, ViewQueryFinished
from wesher.swim.io import Connect, SendStream, StreamAccepted, StreamConnected, StreamData
from wesher.swim.node import Node
from wesher.swim.view_query import (
    MAX_KEY_REQUEST_BYTES,
    REPORT_TIMEOUT_S,
    make_statement_lists,
    make_view_query,
    read_key_answer,
)
from wesher.wire.codec import encode
from wesher.wire.extensions import (
    ForgetMessage,
    KeyRequest,
    SealedKey,
    StatementList,
    TunnelRequest,
    decode_extensions,
    encode_extensions,
)
from wesher.wire.keyring import Keyring
from wesher.wire.limits import MAX_STATEMENTS
from wesher.wire.messages import ErrorReply, Message, Ping, PushPull, StreamMessage
from wesher.wire.packet import encrypt_packet
from wesher.wire.stream import StreamReader, encrypt_stream

CLOSED, OLDER = b"\x21" * 32, b"\x22" * 32
REVOCATION = Owner().revoke(b"\x05" * 32)
REQUEST = KeyRequest(7, Owner().approve("b", b"\x06" * 32))
BOX = SealedKey(b"\x07" * 80)


def make_node_with_closed_key() -> Node:
    """Return the node `a` with the member `b`. It has replaced a cluster key, and knows a revocation."""
    node = make_node_with("b")
    node.set_keys([KEY], [], [OLDER, CLOSED])
    node.set_statements([REVOCATION], START)
    discard_output(node)
    return node


def send(node: Node, message: Message | StreamMessage, key: bytes = CLOSED) -> None:
    """Open a stream to the node, and send a message that is encrypted with `key`."""
    node.receive_stream(StreamAccepted(1), START)
    node.receive_stream(StreamData(1, stream(message, key)), START)


def take_answer(node: Node, key: bytes = CLOSED) -> StreamMessage | None:
    """Return the only answer of the node, which `key` decrypts."""
    (sent,) = [action.data for action in node.drain_actions() if isinstance(action, SendStream)]
    return StreamReader(Keyring([key])).feed(sent)


@pytest.mark.parametrize("key", [CLOSED, KEY])
def test_the_answer_to_a_key_request_has_the_statements_and_the_box_but_no_members(key):
    """The sender may be a node that was evicted. It decrypts the answer with the key of its request."""
    node = make_node_with_closed_key()
    send(node, make_view_query(REQUEST), key)
    assert node.drain_events() == [ReportRequested(REQUEST)]
    node.send_report(REQUEST, [BOX])
    answer = take_answer(node, key)
    assert answer == PushPull(False, (), encode_extensions([StatementList((REVOCATION,)), BOX]))


def test_a_key_request_is_answered_without_members_even_if_the_agent_is_slow():
    node = make_node_with_closed_key()
    send(node, make_view_query(REQUEST))
    node.handle_timer(START + REPORT_TIMEOUT_S[KeyRequest])
    assert take_answer(node) == PushPull(False, (), encode_extensions([StatementList((REVOCATION,))]))


@pytest.mark.parametrize(
    "message",
    [
        PushPull(False, ()),
        PushPull(True, (entry("x", 9),)),
        make_view_query(TunnelRequest("b")),
        PushPull(False, (), encode_extensions([ForgetMessage("b", 9)])),
        Ping(1, "a"),
    ],
    ids=["empty", "members", "tunnel", "forget", "ping"],
)
def test_a_closed_key_decrypts_only_key_requests(message):
    """An evicted node still has this key. The error is encrypted with the new one, so the sender learns nothing."""
    node = make_node_with_closed_key()
    before = node.members()
    send(node, message)
    assert isinstance(take_answer(node, KEY), ErrorReply)
    assert (node.drain_events(), node.members()) == ([], before)
    assert node.counters["undecryptable"] == 1


def test_a_closed_key_decrypts_no_datagram():
    node = make_node_with_closed_key()
    node.receive_datagram(encrypt_packet([encode(Ping(1, "a"))], Keyring([CLOSED]), bytes(12)), STRANGER, START)
    assert (node.drain_actions(), node.counters["undecryptable"]) == ([], 1)


@pytest.mark.guards("F-113")
@pytest.mark.parametrize(("key", "is_accepted"), [(KEY, True), (CLOSED, False)], ids=["current", "closed"])
def test_a_closed_key_decrypts_nothing_compressed(key, is_accepted):
    """A few hundred bytes can expand to thousands of records, which the node would parse before it rejects them."""
    node = make_node_with_closed_key()
    data = encrypt_stream(compress_message(encode(make_view_query(REQUEST))), Keyring([key]), bytes(12))
    node.receive_stream(StreamAccepted(1), START)
    node.receive_stream(StreamData(1, data), START)
    assert node.drain_events() == ([ReportRequested(REQUEST)] if is_accepted else [])


def test_a_closed_key_decrypts_no_long_request():
    """Otherwise evicted nodes could make this node decode long messages."""
    node = make_node_with_closed_key()
    request = make_view_query(REQUEST)
    padding = ForgetMessage("x" * 250, 1)
    messages = [*decode_extensions(request.user_state), padding, padding, padding, padding]
    long = replace(request, user_state=encode_extensions(messages))
    assert len(stream(long)) > MAX_KEY_REQUEST_BYTES
    send(node, long)
    assert isinstance(take_answer(node, KEY), ErrorReply)


def test_only_the_owners_statements_in_a_key_request_exchange_change_anything():
    """The request can also have members and forget messages. An attacker could have sent them."""
    node = make_node_with_closed_key()
    request = make_view_query(REQUEST)
    extensions = encode_extensions([*decode_extensions(request.user_state), ForgetMessage("b", 9)])
    send(node, PushPull(False, (entry("x", 9),), extensions))
    assert node.drain_events() == [ReportRequested(REQUEST)]
    assert find_member(node, "x") is None


def test_many_statements_fill_several_messages():
    """One extension message has room for MAX_STATEMENTS of the longest ones."""
    statements = [Owner().revoke(number.to_bytes(32, "big")) for number in range(MAX_STATEMENTS + 1)]
    messages = make_statement_lists(statements)
    assert [len(message.statements) for message in messages] == [MAX_STATEMENTS, 1]
    assert read_key_answer(PushPull(False, (), encode_extensions(messages))) == (tuple(statements), None)


def start_request(node: Node, key: bytes | None) -> int:
    """Let the node send a key request with `key`, and return the stream."""
    node.start_view_query(endpoint(2), START, REQUEST, key)
    (number,) = [action.stream for action in node.drain_actions() if isinstance(action, Connect)]
    node.receive_stream(StreamConnected(number), START)
    assert take_answer(node, key or KEY) == make_view_query(REQUEST)
    return number


@pytest.mark.parametrize("key", [CLOSED, None])
def test_a_node_reads_the_box_and_ignores_members_in_the_answer(key):
    node = make_node_with_closed_key()
    number = start_request(node, key)
    answer = PushPull(False, (entry("x", 9),), encode_extensions([StatementList((REVOCATION,)), BOX]))
    node.receive_stream(StreamData(number, stream(answer, key or KEY)), START)
    assert node.drain_events() == [
        ViewQueryFinished(endpoint(2), request=REQUEST, statements=(REVOCATION,), sealed_key=BOX.box)
    ]
    assert find_member(node, "x") is None


def test_an_answer_under_another_closed_key_is_not_read():
    node = make_node_with_closed_key()
    number = start_request(node, CLOSED)
    node.receive_stream(StreamData(number, stream(PushPull(False, ()), OLDER)), START)
    (finished,) = node.drain_events()
    assert finished.is_unreadable


def test_an_answer_to_a_push_pull_under_a_closed_key_is_not_read():
    """An evicted node may have the address of a former member."""
    node = make_node_with_closed_key()
    node.join([endpoint(2)], START)
    (number,) = [action.stream for action in node.drain_actions() if isinstance(action, Connect)]
    node.receive_stream(StreamConnected(number), START)
    node.receive_stream(StreamData(number, stream(PushPull(False, (entry("x", 9),)), CLOSED)), START)
    assert find_member(node, "x") is None
