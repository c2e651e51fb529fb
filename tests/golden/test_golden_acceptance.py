"""Unusual structs, with the results of memberlist 0.1.4 and 0.5.1. If both accept one, wesher reads the same values."""

import json
import re
from pathlib import Path

import pytest

from wesher.common.wire import codec
from wesher.common.wire.errors import WireError
from wesher.common.wire.messages import Ack, Alive, Dead, IndirectPing, Nack, Ping, PushPull, Suspect
from wesher.common.wire.structs import Fields, read_struct

VECTORS = json.loads((Path(__file__).parent / "vectors.json").read_text())
CASES = {entry["case"]: entry for entry in VECTORS["decode_acceptance"]}
OLD, NEW = "0.1.4", "0.5.1"

BOTH_READ = [case for case, entry in CASES.items() if entry[OLD].startswith("OK") and entry[NEW].startswith("OK")]
NEITHER_READS = [case for case, entry in CASES.items() if entry[OLD].startswith("ERR") and entry[NEW].startswith("ERR")]
ONLY_NEW_READS = [case for case in CASES if case not in (*BOTH_READ, *NEITHER_READS)]

STRUCTS = [  # the first field that Go has printed shows which struct it is
    ("Target", tuple(codec.FIELDS[IndirectPing])),
    ("SourceAddr", tuple(codec.FIELDS[Ping])),
    ("Vsn", tuple(codec.FIELDS[Alive])),
    ("UserStateLen", codec.PUSH_PULL_FIELDS),
    ("From", tuple(codec.FIELDS[Dead])),
    ("Payload", tuple(codec.FIELDS[Ack])),
    ("SeqNo", tuple(codec.FIELDS[Nack])),
]
KEYS = [  # the first field in a refused input shows which struct it should be
    (b"Payload", tuple(codec.FIELDS[Ack])),
    (b"SeqNo", tuple(codec.FIELDS[Nack])),
    (b"Port", tuple(codec.FIELDS[Alive])),
]
OCTETS = {b"Payload", b"Addr", b"Meta", b"Vsn", b"Target", b"SourceAddr"}
FLAGS = {b"Join", b"Nack"}
SIZES = {b"SeqNo": 32, b"Incarnation": 32, b"Port": 16, b"SourcePort": 16}
SIGNED = {b"Nodes", b"UserStateLen"}


def value_of(fields: Fields, name: bytes) -> object:
    """Return a field, read as its Go type."""
    if name in OCTETS:
        return fields.octets(name)
    if name in FLAGS:
        return fields.flag(name)
    if name in SIGNED:
        return fields.signed(name)
    return fields.unsigned(name, SIZES[name]) if name in SIZES else fields.text(name)


def read_all(names: tuple[bytes, ...], data: bytes) -> dict[bytes, object]:
    """Return all fields of a struct, read as their Go types."""
    fields = read_struct(names, data)
    return {name: value_of(fields, name) for name in names}


def as_go_prints(value: object) -> str:
    """Format a value as Go's %+v does."""
    if isinstance(value, bytes):
        return "[" + " ".join(map(str, value)) + "]"
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, str):
        return value.encode("utf-8", "surrogateescape").decode("utf-8", "replace")
    return str(value)


def test_the_cases_are_complete():
    """Otherwise the other tests would pass with an empty file."""
    assert (len(BOTH_READ), len(NEITHER_READS), len(ONLY_NEW_READS)) == (48, 13, 4)


@pytest.mark.parametrize("case", [*BOTH_READ, *ONLY_NEW_READS])
def test_a_struct_that_go_accepts_is_read_with_the_same_values(case):
    """This includes text in the format bin, which only the newer version accepts."""
    printed = CASES[case][NEW]
    names = next(names for key, names in STRUCTS if f"{key}:" in printed)
    values = read_all(names, bytes.fromhex(CASES[case]["hex"]))
    expected = dict(re.findall(r"(\w+):(\[[^]]*]|[^ }]*)", printed))
    assert {name.decode(): as_go_prints(value) for name, value in values.items()} == expected


@pytest.mark.parametrize("case", NEITHER_READS)
def test_a_struct_that_no_version_of_go_accepts_is_refused(case):
    """The WireError comes with the struct, or when the field is read."""
    data = bytes.fromhex(CASES[case]["hex"])
    names = next((names for key, names in KEYS if key in data), tuple(codec.FIELDS[Dead]))
    with pytest.raises(WireError):
        read_all(names, data)


def cases_of(*marks: str) -> list[str]:
    """Return the cases with these kinds of structs. The first field that Go has printed shows the kind."""
    kind = {case: next(key for key, _ in STRUCTS if f"{key}:" in CASES[case][NEW]) for case in BOTH_READ}
    return [case for case in BOTH_READ if kind[case] in marks]


@pytest.mark.parametrize("case", cases_of("From", "Payload", "SeqNo", "SourceAddr"))
def test_a_message_with_an_accepted_struct_is_read(case):
    """As in Go, the names in an accusation or in a ping can be empty."""
    kind = next(key for key, _ in STRUCTS if f"{key}:" in CASES[case][NEW])
    type_byte, expected = {"From": (3, Suspect), "Payload": (2, Ack), "SeqNo": (11, Nack), "SourceAddr": (0, Ping)}[
        kind
    ]
    message = codec.decode_packet_message(bytes([type_byte]) + bytes.fromhex(CASES[case]["hex"]))
    assert isinstance(message, expected)


@pytest.mark.parametrize("case", cases_of("Vsn", "Target", "UserStateLen"))
def test_a_message_with_an_accepted_struct_can_still_have_bad_values(case):
    """Here a member has no name, a target has no address, or a count has no entries."""
    kind = next(key for key, _ in STRUCTS if f"{key}:" in CASES[case][NEW])
    type_byte, decode, code = {
        "Vsn": (4, codec.decode_packet_message, "bad_name"),
        "Target": (1, codec.decode_packet_message, "bad_address"),
        "UserStateLen": (6, codec.decode_stream_message, "too_many" if "Nodes:-1" in CASES[case][NEW] else "truncated"),
    }[kind]
    with pytest.raises(WireError) as caught:
        decode(bytes([type_byte]) + bytes.fromhex(CASES[case]["hex"]))
    assert caught.value.code == code


def test_an_empty_push_pull_is_read():
    """All fields of its header are missing, so they are zero."""
    assert codec.decode_stream_message(b"\x06\x80") == PushPull(False, ())
