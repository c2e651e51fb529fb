"""The messages between the agent and the helper. Each message can be decoded again, and each inexact message is a
violation with its code."""

from __future__ import annotations

import struct
from dataclasses import replace
from ipaddress import IPv4Address, IPv6Address, ip_network

import pytest
from hypothesis import example, given
from hypothesis import strategies as st
from tests.lab.helper_side import decode_request, encode_reply

from privhelper import protocol
from privhelper.protocol import (
    FIXED_ADDRESS,
    LEARNED,
    MAX_MESSAGE,
    MAX_NAME,
    MAX_PART,
    Event,
    Flag,
    HostsResult,
    Op,
    Peer,
    Violation,
    encode_event,
)
from tests.lab.helper_protocol import (
    ActivePeers,
    Bye,
    ByeReply,
    GetActivePeers,
    Hello,
    HostsWritten,
    OperationFailure,
    Overlap,
    OwnAddress,
    Request,
    SetAddr,
    SetPeers,
    StagedPart,
    Status,
    StatusPart,
    Verdicts,
    WriteHosts,
    decode_reply,
    encode_request,
)
from tests.unit.privhelper.strategies import keys, requests, sequences
from wesher.host.wireguard import Backend
from wesher.mesh.peer_status import PeerStatus
from wesher.options import MAX_PEERS_LIMIT

HEADER = 10
RECORD = 136
KEY = bytes(range(32))
PEER = Peer(KEY, IPv4Address("192.0.2.7"), IPv4Address("10.1.2.3"), "node-a")
PEER_V6 = Peer(KEY, IPv6Address("2001:db8::7"), IPv6Address("fd00::3"), "node-a")
LEARNED_PEER = replace(PEER, endpoint=LEARNED)
RELAYED_PEER = replace(PEER, endpoint=IPv4Address("10.9.8.7"), relay_port=7946)
STATUS = PeerStatus(KEY, IPv4Address("192.0.2.7"), 1_700_000_000, 5, 6)
NEVER = PeerStatus(KEY, None, 0, 0, 0)

# Offsets in a peer's record.
ENDPOINT_FAMILY, ENDPOINT, OVERLAY_FAMILY, OVERLAY, NAME_LENGTH, NAME, NETWORKS, RESET = (
    32,
    33,
    49,
    50,
    66,
    67,
    133,
    135,
)


def request_code(data: bytes) -> str:
    """Return the code of the violation that `data` causes as a request."""
    with pytest.raises(Violation) as raised:
        decode_request(data)
    return raised.value.code.value


def changed(data: bytes, offset: int, new: bytes) -> bytes:
    """Return `data` with `new` at `offset`."""
    assert offset + len(new) <= len(data), "the change lies outside the message"
    assert data[offset : offset + len(new)] != new, "the change changes nothing"
    return data[:offset] + new + data[offset + len(new) :]


def with_header(data: bytes, **fields: int) -> bytes:
    """Return `data` with other header fields: version, op, flags, count, sequence."""
    names = ("version", "op", "flags", "count", "sequence")
    old = dict(zip(names, struct.unpack_from("!BBHHI", data), strict=True))
    return struct.pack("!BBHHI", *(old | fields).values()) + data[HEADER:]


def in_record(data: bytes, offset: int, new: bytes) -> bytes:
    """Return `data` with `new` at `offset` of its first record."""
    return changed(data, HEADER + offset, new)


@given(sequences, requests)
@example(0, SetPeers((), False))
@example(2**32 - 1, SetAddr(FIXED_ADDRESS))
@example(1, SetPeers((PEER, PEER_V6, LEARNED_PEER, RELAYED_PEER), True))
def test_decoding_undoes_the_encoding_of_every_request(sequence: int, request_: Request) -> None:
    """This includes the lowest and the highest number."""
    assert (sequence, request_) == decode_request(encode_request(sequence, request_))


@pytest.mark.parametrize("event", Event)
def test_decoding_undoes_the_encoding_of_every_event(event: Event) -> None:
    """An event has the number 0, because it answers no request."""
    assert (0, event) == decode_reply(encode_event(event))


def test_a_request_has_the_documented_layout() -> None:
    """The layout must not change, because an agent can be upgraded while the helper runs."""
    data = encode_request(7, SetPeers((PEER,), True))
    assert bytes.fromhex("06 04 0001 0001 00000007") == data[:HEADER]
    record = KEY + b"\4\xc0\0\2\7" + bytes(12) + b"\4\x0a\1\2\3" + bytes(12) + b"\6node-a" + bytes(58) + bytes(5)
    assert record == data[HEADER:]


def test_the_record_of_a_hidden_peer_has_the_documented_layout() -> None:
    """WireGuard learns the endpoint of one peer. The other peer is behind a relay, which listens at port 7946."""
    learned, relayed = (encode_request(7, SetPeers((peer,)))[HEADER:] for peer in (LEARNED_PEER, RELAYED_PEER))
    overlay_and_name = b"\4\x0a\1\2\3" + bytes(12) + b"\6node-a" + bytes(58)
    assert learned == KEY + b"\6" + bytes(16) + overlay_and_name + bytes(5)
    assert relayed == KEY + b"\4\x0a\x09\x08\7" + bytes(12) + overlay_and_name + b"\x1f\x0a" + bytes(3)


def test_the_numbers_in_the_messages_never_change() -> None:
    """One of the two processes may be older. A new meaning needs a new number or a new protocol version."""
    numbers = {kind: {member.name: member.value for member in kind} for kind in (Op, Flag, Event, Backend, HostsResult)}
    assert numbers == {
        Op: {
            **{"HELLO": 1, "ACTIVE_PEERS": 2, "SET_ADDR": 3, "SET_PEERS": 4},
            **{"WRITE_HOSTS": 5, "STATUS": 6, "BYE": 7, "REVOKE": 8, "EVENT": 128},
        },
        Flag: {"MORE": 1, "REPLY": 2, "FAILED": 4},
        Event: {"TERMINATE": 1, "RELOAD": 2, "REPAIRED": 3},
        Backend: {"KERNEL": 1, "USERSPACE": 2},
        HostsResult: {"WRITTEN": 0, "DISABLED": 1, "REPLACED": 2},
    }
    assert (6, 64, 15, 512, 4000, 255) == (
        protocol.VERSION,
        MAX_NAME,
        protocol.MAX_INTERFACE,
        MAX_PART,
        MAX_PEERS_LIMIT,
        FIXED_ADDRESS,
    )


REQUESTS: dict[str, bytes] = {
    "hello": encode_request(1, Hello("0.1.0")),
    "active_peers": encode_request(1, GetActivePeers(0)),
    "set_addr": encode_request(1, SetAddr(0)),
    "set_peers": encode_request(1, SetPeers((PEER,))),
    "set_peers_v6": encode_request(1, SetPeers((PEER_V6,))),
    "empty_set": encode_request(1, SetPeers(())),
    "write_hosts": encode_request(1, WriteHosts()),
    "status": encode_request(1, Status(0)),
    "bye": encode_request(1, Bye()),
}
REPLIES: dict[str, bytes] = {
    "active_peers": encode_reply(1, ActivePeers((PEER,), False)),
    "own_address": encode_reply(1, OwnAddress(PEER.overlay_addr)),
    "staged": encode_reply(1, StagedPart()),
    "verdicts": encode_reply(1, Verdicts(((0, 0), (1, 1)))),
    "hosts": encode_reply(1, HostsWritten(HostsResult.WRITTEN)),
    "status": encode_reply(1, StatusPart((STATUS,), False)),
    "never": encode_reply(1, StatusPart((NEVER,), False)),
    "overlap": encode_reply(1, StatusPart((Overlap(ip_network("10.128.0.0/9")),), False)),
    "farewell": encode_reply(1, ByeReply()),
    "failed": encode_reply(1, OperationFailure(Op.SET_PEERS, 5)),
    "event": encode_event(Event.TERMINATE),
}


@pytest.mark.parametrize("name", REQUESTS)
def test_a_request_of_any_other_length_is_refused(name: str) -> None:
    """The message has one byte too many or one byte too few. The count stays the same."""
    data = REQUESTS[name]
    assert "length" == request_code(data + b"\0")
    assert "length" == request_code(data[:-1])


@pytest.mark.parametrize("name", sorted(set(REQUESTS) - {"set_peers", "set_peers_v6", "empty_set"}))
@pytest.mark.parametrize("by", [-1, 1])
def test_a_request_with_another_count_is_refused(name: str, by: int) -> None:
    """Only SET_PEERS can have different counts."""
    count = struct.unpack_from("!H", REQUESTS[name], 4)[0]
    assert "count" == request_code(with_header(REQUESTS[name], count=(count + by) & 0xFFFF))


@pytest.mark.parametrize("count", [0, 2, 512])
def test_a_set_whose_count_does_not_match_its_length_is_refused(count: int) -> None:
    """The message has one record."""
    assert "length" == request_code(with_header(REQUESTS["set_peers"], count=count))


@pytest.mark.parametrize("name", REQUESTS)
@pytest.mark.parametrize("version", [0, protocol.VERSION - 1, protocol.VERSION + 1, 255])
def test_a_request_of_another_version_is_refused(name: str, version: int) -> None:
    """The helper looks at nothing else in such a request."""
    assert "version" == request_code(with_header(REQUESTS[name], version=version, op=99))


@pytest.mark.parametrize("op", [0, 10, 127, 129, 255])
def test_an_unknown_operation_is_refused(op: int) -> None:
    assert "operation" == request_code(with_header(REQUESTS["bye"], op=op))


def test_an_event_is_no_request() -> None:
    """Only the helper sends events."""
    assert "operation" == request_code(encode_event(Event.TERMINATE))


@pytest.mark.parametrize("name", REQUESTS)
@pytest.mark.parametrize("flag", [Flag.REPLY, Flag.FAILED, 8, 0x8000])
def test_a_request_with_a_wrong_flag_is_refused(name: str, flag: int) -> None:
    """REPLY and FAILED are for the helper, and the other flags do not exist."""
    assert "flags" == request_code(with_header(REQUESTS[name], flags=flag))


@pytest.mark.parametrize("name", sorted(set(REQUESTS) - {"set_peers", "set_peers_v6", "empty_set"}))
def test_only_a_set_of_peers_can_have_several_parts(name: str) -> None:
    """In every other request, the flag MORE is a violation."""
    assert "flags" == request_code(with_header(REQUESTS[name], flags=Flag.MORE))


def test_an_empty_part_with_more_to_come_is_refused() -> None:
    """Otherwise an agent could send empty parts forever."""
    assert "count" == request_code(with_header(REQUESTS["empty_set"], flags=Flag.MORE))


@pytest.mark.parametrize("attempt", [16, 17, 254])
def test_an_attempt_above_15_is_refused(attempt: int) -> None:
    """Only 255 is also allowed. It means the pinned address."""
    assert "attempt" == request_code(in_record(REQUESTS["set_addr"], 0, bytes((attempt,))))


@pytest.mark.parametrize(
    ("name", "offset", "new", "code"),
    [
        ("hello", 0, b"\x00", "padding"),  # the text is still there behind a length of 0
        ("hello", 0, b"\x04", "padding"),
        ("hello", 0, b"\x06", "text"),  # a NUL becomes part of the text
        ("hello", 0, b"\x20", "padding"),
        ("hello", 1, b"\x20", "text"),
        ("hello", 5, b"\x7f", "text"),
        ("hello", 6, b"x", "padding"),
        ("hello", 31, b"x", "padding"),
        ("set_peers", ENDPOINT_FAMILY, b"\x05", "address"),
        ("set_peers", ENDPOINT_FAMILY, b"\x00", "address"),
        ("set_peers", ENDPOINT + 4, b"\x01", "padding"),
        ("set_peers", ENDPOINT + 15, b"\x01", "padding"),
        ("set_peers", OVERLAY_FAMILY, b"\x05", "address"),
        ("set_peers", OVERLAY_FAMILY, b"\xff", "address"),
        ("set_peers", OVERLAY + 4, b"\x01", "padding"),
        ("set_peers", OVERLAY + 15, b"\x01", "padding"),
        ("set_peers_v6", ENDPOINT_FAMILY, b"\x04", "padding"),
        ("set_peers_v6", OVERLAY_FAMILY, b"\x04", "padding"),
        ("set_peers", NAME_LENGTH, b"\x00", "padding"),
        ("set_peers", NAME_LENGTH, b"\x05", "padding"),
        ("set_peers", NAME_LENGTH, b"\x07", "text"),
        ("set_peers", NAME_LENGTH, b"\x41", "padding"),
        ("set_peers", NAME_LENGTH, b"\xff", "padding"),
        ("set_peers", NAME, b"\x00", "text"),
        ("set_peers", NAME, b"\x20", "text"),
        ("set_peers", NAME + 5, b"\x7f", "text"),
        ("set_peers", NAME + 5, b"\xc3", "text"),
        ("set_peers", NAME + 5, b"\n", "text"),
        ("set_peers", NAME + 6, b"x", "padding"),
        ("set_peers", NAME + 63, b"x", "padding"),
        ("set_peers", RESET, b"\x02", "padding"),
    ],
)
def test_a_request_with_one_corrupted_field_is_refused(name: str, offset: int, new: bytes, code: str) -> None:
    """Each meaning has exactly one form."""
    assert code == request_code(in_record(REQUESTS[name], offset, new))


def test_an_empty_name_is_refused() -> None:
    """The length is 0, and the field has only zeros."""
    assert "text" == request_code(in_record(REQUESTS["set_peers"], NAME_LENGTH, bytes(65)))


def test_a_name_of_65_bytes_is_refused() -> None:
    """This is also the limit of Linux."""
    longest = encode_request(1, SetPeers((Peer(KEY, PEER.endpoint, PEER.overlay_addr, "x" * MAX_NAME),)))
    assert "x" * 64 == decode_request(longest)[1].peers[0].name  # type: ignore[union-attr]
    assert "padding" == request_code(in_record(longest, NAME_LENGTH, b"\x41"))


def test_a_version_text_of_32_bytes_is_refused() -> None:
    """31 bytes fill the field. The agent cuts a longer text, because it is only for people."""
    longest = encode_request(1, Hello("x" * 31))
    assert (1, Hello("x" * 31)) == decode_request(longest)
    assert "padding" == request_code(in_record(longest, 0, b"\x20"))
    assert (1, Hello("x" * 31)) == decode_request(encode_request(1, Hello("x" * 32)))


def test_a_message_with_513_records_is_refused() -> None:
    """The reason is the length of the message, or the count if the header lies."""
    assert "length" == request_code(encode_request(1, SetPeers((PEER,) * (MAX_PART + 1))))
    assert "count" == request_code(with_header(REQUESTS["set_peers"], count=MAX_PART + 1))


def test_the_longest_message_is_accepted_and_one_byte_more_refused() -> None:
    """The longest message has 512 records of the longest kind."""
    data = encode_request(1, SetPeers((PEER,) * MAX_PART))
    assert MAX_MESSAGE == len(data) == HEADER + 512 * RECORD
    assert MAX_PART == len(decode_request(data)[1].peers)  # type: ignore[union-attr]
    assert "length" == request_code(data + b"\0")


@pytest.mark.parametrize("length", range(HEADER))
def test_a_message_shorter_than_a_header_is_refused(length: int) -> None:
    """This includes an empty message."""
    assert "length" == request_code(REQUESTS["bye"][:length])


def test_no_record_is_longer_than_136_bytes() -> None:
    """This holds for the messages in this file, and for all formats in the module. Only a mesh with an owner has longer
    records."""
    shapes = {name: shape.size for name, shape in vars(protocol).items() if isinstance(shape, struct.Struct)}
    assert shapes.pop("SIGNED_PEER") == RECORD + 193
    assert len(shapes) >= 8
    assert {} == {name: size for name, size in shapes.items() if size > RECORD}
    for data in (*REQUESTS.values(), *REPLIES.values()):
        count = struct.unpack_from("!H", data, 4)[0]
        assert len(data) - HEADER <= RECORD * count


@st.composite
def nearly_messages(draw: st.DrawFn) -> bytes:
    """Draw bytes that pass the first checks: a valid header with random records, or a valid message with a few changed
    bytes."""
    if draw(st.booleans()):
        op, flags, count = draw(st.sampled_from(Op)), draw(st.integers(0, 7)), draw(st.integers(0, 3))
        size = draw(st.sampled_from([0, 1, 2, 17, 32, 80, 108, RECORD]))
        body = draw(st.binary(min_size=size * count, max_size=size * count))
        return struct.pack("!BBHHI", protocol.VERSION, op, flags, count, draw(sequences)) + body
    data = bytearray(draw(st.sampled_from([*REQUESTS.values(), *REPLIES.values()])))
    for _ in range(draw(st.integers(1, 4))):
        data[draw(st.integers(0, len(data) - 1))] = draw(st.integers(0, 255))
    return bytes(data)


@given(st.binary(max_size=300) | nearly_messages())
def test_arbitrary_bytes_are_a_request_or_a_violation(data: bytes) -> None:
    """There is no other exception, and an accepted message has only one form."""
    try:
        sequence, request_ = decode_request(data)
    except Violation:
        return
    assert data == encode_request(sequence, request_)


@given(keys)
def test_a_violation_quotes_nothing_of_the_message(key: bytes) -> None:
    """The helper logs the violation, and an agent must not be able to write into this log."""
    with pytest.raises(Violation) as raised:
        decode_request(in_record(encode_request(1, SetPeers((PEER,))), 0, key[:31] + b"\xee")[:-1])
    assert "length" == str(raised.value)


def test_a_text_may_have_the_first_and_the_last_printable_character() -> None:
    assert (1, Hello("!~")) == decode_request(encode_request(1, Hello("!~")))


def test_an_unknown_flag_is_refused_in_any_message() -> None:
    with pytest.raises(Violation):
        protocol.decode_message(with_header(encode_event(Event.REPAIRED), flags=8))


def test_a_status_without_an_endpoint_has_zeros_in_its_place() -> None:
    assert not any(protocol.pack_status(PeerStatus(bytes(32), None, 0, 0, 0)))


@pytest.mark.parametrize(("port", "flags"), [(0, 2), (0, 3), (0, 8), (5000, 8), (5000, 0x82)])
def test_a_peer_has_no_unknown_flag_and_no_nat_without_a_port(port: int, flags: int) -> None:
    fields = (KEY, 4, bytes(16), 4, bytes(16), 1, b"a")
    assert protocol.unpack_peer((*fields, 5000, 0, 2, b"")).nat_port == 5000
    with pytest.raises(protocol.Violation, match="padding"):
        protocol.unpack_peer((*fields, port, 0, flags, b""))
