"""Captured gossip as JSON."""

import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.lab.captured_gossip import dissect_line
from wesher.common.wire.codec import encode
from wesher.common.wire.keyring import Keyring
from wesher.common.wire.messages import (
    Ack,
    Alive,
    Dead,
    ErrorReply,
    IndirectPing,
    Nack,
    NodeState,
    Ping,
    PushNodeState,
    PushPull,
    Suspect,
    UserMessage,
)
from wesher.common.wire.packet import encrypt_packet
from wesher.common.wire.stream import encrypt_stream

KEYRING = Keyring([bytes(range(32))])
NONCE = bytes(12)
V4 = bytes([10, 1, 2, 3])
VSN = "010502000000"


def udp(*parts: bytes) -> dict[str, object]:
    """Dissect a datagram with these messages."""
    return dissect_line("udp " + encrypt_packet(parts, KEYRING, NONCE).hex(), KEYRING)


def tcp(message: bytes) -> dict[str, object]:
    """Dissect a stream with this message."""
    return dissect_line("tcp " + encrypt_stream(message, KEYRING, NONCE).hex(), KEYRING)


@pytest.mark.parametrize(
    ("message", "expected"),
    [
        (
            Ping(1, "b", V4, 7946, "a"),
            {
                "type": "ping",
                "seq_no": 1,
                "node": "b",
                "source_addr": "0a010203",
                "source_port": 7946,
                "source_node": "a",
            },
        ),
        (
            IndirectPing(1, V4, 7946, "b", nack=True),
            {
                "type": "indirectPing",
                "seq_no": 1,
                "target": "0a010203",
                "port": 7946,
                "node": "b",
                "nack": True,
                "source_addr": "",
                "source_port": 0,
                "source_node": "",
            },
        ),
        (Ack(1, b"hi"), {"type": "ackResp", "seq_no": 1, "payload": "6869"}),
        (Nack(1), {"type": "nackResp", "seq_no": 1}),
        (Suspect(2, "b", "a"), {"type": "suspect", "incarnation": 2, "node": "b", "accuser": "a"}),
        (Dead(2, "b", "b"), {"type": "dead", "incarnation": 2, "node": "b", "accuser": "b"}),
        (
            Alive(2, "b", V4, 7946, b"meta"),
            {
                "type": "alive",
                "incarnation": 2,
                "node": "b",
                "addr": "0a010203",
                "port": 7946,
                "meta": "6d657461",
                "vsn": VSN,
            },
        ),
        (UserMessage(b"hi"), {"type": "user", "payload": "6869"}),
    ],
    ids=lambda value: type(value).__name__,
)
def test_a_packet_message_is_shown_with_its_type_and_its_fields(message, expected):
    """The fields have the names and the order of the dataclass."""
    dissected = udp(encode(message))
    assert dissected == {"layers": ["encrypt"], "messages": [expected]}
    assert list(dissected["messages"][0]) == list(expected)


def test_a_push_pull_lists_its_nodes():
    """Their states are shown by name."""
    node = PushNodeState("a", V4, 7946, b"", 3, NodeState.LEFT)
    assert tcp(encode(PushPull(True, (node,), b"s"))) == {
        "layers": ["encrypt"],
        "messages": [
            {
                "type": "pushPull",
                "join": True,
                "nodes": [
                    {
                        "name": "a",
                        "addr": "0a010203",
                        "port": 7946,
                        "meta": "",
                        "incarnation": 3,
                        "state": "left",
                        "vsn": VSN,
                    }
                ],
                "user_state": "73",
            }
        ],
    }


def test_rejected_entries_are_listed_with_their_reasons():
    """They help to find an error in a mesh."""
    (message,) = tcp(b"\x06\x81\xa5Nodes\x01\xc0")["messages"]
    assert message["nodes"] == []
    assert message["rejected"] == ["bad_name: a member without a name"]


def test_damaged_parts_are_listed_in_addition_to_the_messages():
    dissected = udp(encode(Nack(1)), b"\x63", encode(Nack(2)))
    assert dissected["layers"] == ["encrypt", "compound"]
    assert [message["seq_no"] for message in dissected["messages"]] == [1, 2]
    assert dissected["damage"] == ["unsupported_type: message type 99"]


def test_an_error_reply_is_shown_with_the_type_err():
    assert tcp(encode(ErrorReply("no"))) == {"layers": ["encrypt"], "messages": [{"type": "err", "error": "no"}]}


def test_a_name_that_is_not_utf8_can_be_printed():
    """Its bad bytes are escaped, because they cannot be written as UTF-8."""
    (message,) = udp(encode(Suspect(1, b"caf\xc3\xa9\xff".decode("utf-8", "surrogateescape"), "")))["messages"]
    assert message["node"] == "café\\xff"
    assert json.dumps(message, ensure_ascii=False).encode()


@pytest.mark.parametrize(
    ("line", "error"),
    [
        ("", "not a line"),
        ("udp", "empty: an empty datagram"),
        ("tcp", "truncated"),
        ("sctp 00", "not a line"),
        ("udp 0", "not hex"),
        ("udp zz", "not hex"),
        ("udp f40462", "label"),
        ("tcp 0a000000ff01", "truncated"),
        ("tcp 47", "unsupported_type"),
    ],
)
def test_an_unreadable_line_gives_an_error(line, error):
    """The error is a value and no exception, because the next line may be good."""
    dissected = dissect_line(line, KEYRING)
    assert set(dissected) == {"error"}
    assert dissected["error"].startswith(error)


def test_hex_digits_can_be_in_upper_case_and_have_spaces():
    """Capture tools print them like this."""
    data = encrypt_packet([encode(Nack(1))], KEYRING, NONCE).hex(" ").upper()
    assert dissect_line(f"  udp   {data}\n", KEYRING) == udp(encode(Nack(1)))


@given(
    st.sampled_from(["udp", "tcp"]),
    st.binary(max_size=200).map(lambda plain: KEYRING.encrypt(plain, b"", NONCE))
    | st.binary(max_size=200)
    | st.binary(max_size=200).map(lambda plain: encrypt_stream(plain + b"\0", KEYRING, NONCE)),
)
def test_any_bytes_become_json(transport, data):
    """The JSON can be written as UTF-8."""
    dissected = dissect_line(f"{transport} {data.hex()}", KEYRING)
    assert set(dissected) in ({"error"}, {"layers", "messages"}, {"layers", "messages", "damage"})
    assert json.dumps(dissected, ensure_ascii=False).encode()


@given(st.text())
def test_any_line_becomes_json(line):
    assert json.dumps(dissect_line(line, KEYRING))
