"""The captured traffic of Go wesher nodes, from both versions and in three runs."""

import base64
import json
from pathlib import Path

import pytest

from tests.lab.captured_gossip import dissect_line
from tests.lab.compression import compress_message
from wesher.common.wire.codec import encode
from wesher.common.wire.compression import decompress_message
from wesher.common.wire.keyring import Keyring
from wesher.common.wire.messages import (
    Ack,
    Alive,
    Dead,
    IndirectPing,
    Message,
    Nack,
    Ping,
    PushNodeState,
    PushPull,
    Suspect,
)
from wesher.common.wire.packet import decrypt_packet
from wesher.common.wire.stream import StreamReader, encrypt_stream

CLUSTER_KEY = base64.b64decode("ILICZ3yBMCGAWNIq5Pn0bewBVimW3Q2yRVJ/Be+b1Uc=")
KEYRING = Keyring([CLUSTER_KEY])
COUNTS = {"master": (198, 10), "v026": (198, 12), "bindaddr": (63, 8)}
CAPTURES = {
    name: [json.loads(line) for line in (Path(__file__).parent / "captures" / f"{name}.jsonl").read_text().splitlines()]
    for name in COUNTS
}
PACKETS = [
    pytest.param(entry, id=f"{name}-{index}-{'+'.join(message['type'] for message in entry['messages'])}")
    for name, entries in CAPTURES.items()
    for index, entry in enumerate(entries)
    if entry["line"].startswith("udp ")
]
STREAMS = [
    pytest.param(entry, id=f"{name}-{index}")
    for name, entries in CAPTURES.items()
    for index, entry in enumerate(entries)
    if entry["line"].startswith("tcp ")
]


def wire(entry: dict) -> bytes:
    """Return the bytes after `udp` or `tcp`."""
    return bytes.fromhex(entry["line"].partition(" ")[2])


def raw(name: str) -> str:
    """Return the bytes of a name in hex, as the captures have them."""
    return name.encode("utf-8", "surrogateescape").hex()


def member_fields(member: Alive | PushNodeState) -> dict[str, object]:
    """Return the fields that an alive message and a push/pull entry have in common, with Go's names."""
    return {
        "Addr": member.addr.hex(),
        "Incarnation": member.incarnation,
        "Meta": member.meta.hex() or None,
        "Port": member.port,
        "Vsn": member.vsn.hex(),
    }


def source_fields(ping: Ping | IndirectPing) -> dict[str, object]:
    """Return the source fields with Go's names. They are missing if they are empty."""
    if not ping.source_addr:
        return {}
    return {
        "SourceAddr": ping.source_addr.hex(),
        "SourceNode": raw(ping.source_node),
        "SourcePort": ping.source_port,
    }


def go_fields(message: Message) -> dict[str, object]:
    """Return the fields of a message with Go's names, in the format of the captures."""
    match message:
        case Ping():
            return {"Node": raw(message.node), "SeqNo": message.seq_no, **source_fields(message)}
        case IndirectPing():
            return {
                "Nack": message.nack,
                "Node": raw(message.node),
                "Port": message.port,
                "SeqNo": message.seq_no,
                "Target": message.target.hex(),
                **source_fields(message),
            }
        case Ack():
            return {"Payload": message.payload.hex() or None, "SeqNo": message.seq_no}
        case Nack():
            return {"SeqNo": message.seq_no}
        case Suspect() | Dead():
            return {
                "From": raw(message.accuser),
                "Incarnation": message.incarnation,
                "Node": raw(message.node),
            }
        case Alive():
            return {"Node": raw(message.node), **member_fields(message)}
        case PushPull():
            return {
                "Join": message.join,
                "Nodes": len(message.nodes),
                "UserStateLen": len(message.user_state),
                "states": [
                    {"Name": raw(node.name), "State": int(node.state), **member_fields(node)} for node in message.nodes
                ],
            }
    raise AssertionError(message)


@pytest.mark.parametrize("name", COUNTS)
def test_the_captures_are_complete(name):
    """Otherwise the other tests would pass with an empty file."""
    kinds = [entry["line"][:3] for entry in CAPTURES[name]]
    assert (kinds.count("udp"), kinds.count("tcp")) == COUNTS[name]


@pytest.mark.parametrize("entry", PACKETS)
def test_a_captured_packet_is_decoded_as_in_go(entry):
    """All layers, messages and fields are compared. No part is damaged."""
    packet = decrypt_packet(wire(entry), KEYRING)
    assert list(packet.layers) == entry["layers"]
    assert [go_fields(message) for message in packet.messages] == [message["fields"] for message in entry["messages"]]
    assert packet.damage == ()


@pytest.mark.parametrize("entry", PACKETS)
def test_a_captured_message_is_encoded_to_the_bytes_that_go_sent(entry):
    packet = decrypt_packet(wire(entry), KEYRING)
    assert [encode(message).hex() for message in packet.messages] == [message["plain"] for message in entry["messages"]]


@pytest.mark.parametrize("entry", STREAMS)
def test_a_captured_stream_is_decoded_as_in_go(entry):
    """Each stream has one push/pull. All members and fields are compared, and none is rejected."""
    reader = StreamReader(KEYRING)
    message = reader.feed(wire(entry))
    assert isinstance(message, PushPull)
    assert list(reader.layers) == entry["layers"]
    assert [go_fields(message)] == [message["fields"] for message in entry["messages"]]
    assert message.rejected == ()


@pytest.mark.parametrize("entry", STREAMS)
def test_a_captured_stream_is_encoded_to_the_bytes_that_go_sent(entry):
    """This includes the compression, and the encryption with the captured nonce."""
    sent = wire(entry)
    message = StreamReader(KEYRING).feed(sent)
    assert isinstance(message, PushPull)
    compressed = KEYRING.decrypt(sent[5:], sent[:5])
    assert encode(message) == decompress_message(compressed[1:], 1 << 20)
    assert compress_message(encode(message)) == compressed
    assert encrypt_stream(compressed, KEYRING, nonce=sent[6:18]) == sent


@pytest.mark.parametrize("entry", [*PACKETS, *STREAMS])
def test_a_captured_line_is_shown_with_its_layers_and_types(entry):
    dissected = dissect_line(entry["line"], KEYRING)
    assert dissected["layers"] == entry["layers"]
    assert [message["type"] for message in dissected["messages"]] == [message["type"] for message in entry["messages"]]
    assert "damage" not in dissected
    json.dumps(dissected)
