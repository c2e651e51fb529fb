"""`python -m tests.lab.captured_gossip KEY_FILE <CAPTURE`: show captured gossip as JSON.

A line is `udp HEX` or `tcp HEX`. The latter has all bytes of one direction of a connection. No line raises an
exception, because a capture can have any bytes. Bytes become hex. Names become text, and bytes that are not UTF-8
become \\xNN.
"""

import json
import sys
from dataclasses import fields, is_dataclass
from enum import IntEnum

from wesher.common.wire.errors import WireError
from wesher.common.wire.keyring import Keyring
from wesher.common.wire.messages import (
    Ack,
    Alive,
    Dead,
    ErrorReply,
    IndirectPing,
    Message,
    Nack,
    Ping,
    PushPull,
    Suspect,
    UserMessage,
)
from wesher.common.wire.packet import decrypt_packet
from wesher.common.wire.stream import StreamReader
from wesher.launcher.identity.keys import read_key_file

_TYPE_NAMES: dict[type, str] = {  # as in the source code of memberlist
    Ping: "ping",
    IndirectPing: "indirectPing",
    Ack: "ackResp",
    Suspect: "suspect",
    Alive: "alive",
    Dead: "dead",
    PushPull: "pushPull",
    UserMessage: "user",
    Nack: "nackResp",
    ErrorReply: "err",
}


def dissect_line(line: str, keyring: Keyring) -> dict[str, object]:
    """Return `{"layers": [...], "messages": [{"type": ..., fields}], "damage": [...]}`, or `{"error": text}`. "damage"
    has the errors of messages that could not be decoded. "rejected" has those of bad entries in a push/pull. Without
    errors, both keys are missing."""
    transport, _, text = line.strip().partition(" ")
    if transport not in {"udp", "tcp"}:
        return {"error": "not a line: want `udp HEX` or `tcp HEX`"}
    try:
        data = bytes.fromhex(text)
    except ValueError:
        return {"error": "not hex"}
    try:
        return _dissect_udp(data, keyring) if transport == "udp" else _dissect_tcp(data, keyring)
    except WireError as error:
        return {"error": str(error)}


def _dissect_udp(data: bytes, keyring: Keyring) -> dict[str, object]:
    packet = decrypt_packet(data, keyring)
    result: dict[str, object] = {
        "layers": list(packet.layers),
        "messages": [_describe(message) for message in packet.messages],
    }
    if packet.damage:
        result["damage"] = _plain(packet.damage)
    return result


def _dissect_tcp(data: bytes, keyring: Keyring) -> dict[str, object]:
    reader = StreamReader(keyring)
    message = reader.feed(data)
    if message is None:
        return {"error": f"truncated: the stream ends after {len(data)} bytes"}
    return {"layers": list(reader.layers), "messages": [_describe(message)]}


def _describe(message: Message) -> dict[str, object]:
    described = {"type": _TYPE_NAMES[type(message)], **_fields(message)}
    if not described.get("rejected"):
        described.pop("rejected", None)
    return described


def _fields(value: object) -> dict[str, object]:
    assert is_dataclass(value)
    return {field.name: _plain(getattr(value, field.name)) for field in fields(value)}


def _plain(value: object) -> object:
    """Return `value` as a value that JSON can have."""
    match value:
        case bytes():
            return value.hex()
        case str():
            return value.encode("utf-8", "surrogateescape").decode("utf-8", "backslashreplace")
        case IntEnum():
            return value.name.lower()
        case int():
            return value
        case tuple():
            return [_plain(item) for item in value]
        case WireError():
            return _plain(str(value))
        case _:
            return _fields(value)


if __name__ == "__main__":
    ring = Keyring([read_key_file(sys.argv[1])])
    for captured in sys.stdin:
        print(json.dumps(dissect_line(captured, ring)))
