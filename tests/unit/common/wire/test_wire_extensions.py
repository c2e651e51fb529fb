"""wesher's extension messages: their bytes, and the refusal of all other input."""

from __future__ import annotations

from dataclasses import replace
from ipaddress import ip_address, ip_network

import pytest
from hypothesis import given
from hypothesis import strategies as st

from wesher.common.wire.errors import WireError
from wesher.common.wire.extensions import (
    MAX_REFUSAL_BYTES,
    AcceptedRoute,
    CertificateDigest,
    ForgetMessage,
    Handshake,
    HandshakeReport,
    HandshakeRequest,
    KeyPhase,
    KeyRecord,
    MemberDigest,
    OwnerDigest,
    RevocationDigests,
    RulesReport,
    SignedStatement,
    StatementList,
    TunnelReport,
    TunnelRequest,
    UnknownExtension,
    decode_extensions,
    encode_extensions,
    is_extension_payload,
)
from wesher.common.wire.limits import (
    MAX_ACCEPTED_ROUTES,
    MAX_EXTENSION_MESSAGES,
    MAX_GATEWAYS,
    MAX_HANDSHAKES,
    MAX_OWNERS,
    MAX_STATEMENTS,
    MAX_UNSIGNED,
    MAX_USER_STATE_BYTES,
)
from wesher.common.wire.messages import PushPull, UserMessage
from wesher.warden.addressing import MAX_NAME

RECORDS = st.builds(
    KeyRecord,
    st.binary(min_size=32, max_size=32),
    st.integers(0, 0xFFFF_FFFF),
    st.integers(0, 0xFFFF_FFFF),
    st.sampled_from(tuple(KeyPhase)),
)
NAMES = st.binary(min_size=1, max_size=255).map(lambda raw: raw.decode("utf-8", "surrogateescape"))
FORGETS = st.builds(ForgetMessage, NAMES, st.integers(0, 0xFFFF_FFFF))
TUNNELS = st.builds(Handshake, NAMES, st.none() | st.integers(0, 0xFFFF_FFFE))
HANDSHAKES = st.builds(HandshakeRequest) | st.builds(HandshakeReport, st.lists(TUNNELS, max_size=5).map(tuple))
U64 = st.integers(0, (1 << 64) - 1)
REPORTS = st.builds(
    TunnelReport,
    st.none() | st.integers(0, 0xFFFF_FFFE),
    U64,
    U64,
    st.integers(0, 255),
    st.none() | st.booleans(),
    st.none() | st.ip_addresses(v=4) | st.just(ip_address("2001:db8::1")),
    st.text(st.characters(min_codepoint=0x20, max_codepoint=0x7E), max_size=MAX_REFUSAL_BYTES),
)
SIGNED = st.builds(SignedStatement, st.binary(min_size=1, max_size=255), st.binary(min_size=64, max_size=64))
DIGESTS = st.binary(min_size=32, max_size=32)
OWNED = st.builds(StatementList, st.lists(SIGNED, max_size=5).map(tuple)) | st.builds(CertificateDigest, DIGESTS)
OWNER_DIGESTS = st.builds(OwnerDigest, st.binary(min_size=4, max_size=4), st.binary(min_size=16, max_size=16))
REVOCATION_DIGESTS = st.builds(RevocationDigests, st.lists(OWNER_DIGESTS, min_size=1, max_size=4).map(tuple))
UNKNOWNS = st.builds(UnknownExtension, st.integers(100, 255), st.binary(max_size=50))
FORGET_BYTES = b"wesher\x01" + b"\x01\x00\x0a\x00\x01\x02\x03node-b"


def get_error_code(data: bytes) -> str:
    """Return the code of the error that the decoding raises."""
    with pytest.raises(WireError) as caught:
        decode_extensions(data)
    return caught.value.code


def test_a_forget_message_has_a_fixed_format():
    """Other versions of wesher must read it. It has magic, version, kind, length, incarnation and name."""
    assert encode_extensions([ForgetMessage("node-b", 0x10203)]) == FORGET_BYTES
    assert decode_extensions(FORGET_BYTES) == (ForgetMessage("node-b", 0x10203),)


def test_a_key_record_has_a_fixed_format():
    """It has kind, length, epoch, grace time, phase and key."""
    data = b"wesher\x01" + b"\x02\x00\x29" + b"\x00\x01\x02\x03" + b"\x00\x03\xf4\x80" + b"\x02" + b"k" * 32
    assert encode_extensions([KeyRecord(b"k" * 32, 0x10203, 259_200, KeyPhase.USED)]) == data
    assert decode_extensions(data) == (KeyRecord(b"k" * 32, 0x10203, 259_200, KeyPhase.USED),)


@given(
    st.lists(
        FORGETS
        | RECORDS
        | HANDSHAKES
        | st.builds(TunnelRequest, NAMES)
        | REPORTS
        | OWNED
        | st.builds(MemberDigest, DIGESTS)
        | REVOCATION_DIGESTS
        | UNKNOWNS,
        min_size=1,
        max_size=MAX_EXTENSION_MESSAGES,
    )
)
def test_encoded_extension_messages_can_be_decoded(messages):
    """A name can have any bytes."""
    data = encode_extensions(messages)
    assert is_extension_payload(data)
    assert decode_extensions(data) == tuple(messages)


@pytest.mark.covers("T-46")
@given(st.binary(max_size=400) | st.binary(max_size=400).map(lambda rest: b"wesher\x01" + rest))
def test_an_extension_message_has_only_one_valid_encoding(data):
    """So an attacker cannot hide other data in it."""
    try:
        messages = decode_extensions(data)
    except WireError:
        return
    assert encode_extensions(messages) == data


@given(st.lists(FORGETS, min_size=1, max_size=3), st.data())
def test_cut_extension_messages_are_refused_or_become_fewer(messages, data):
    """A cut never makes another message."""
    whole = encode_extensions(messages)
    cut = whole[: data.draw(st.integers(0, len(whole) - 1))]
    try:
        found = decode_extensions(cut)
    except WireError:
        return
    assert found == tuple(messages)[: len(found)]
    assert len(found) < len(messages)


def test_an_extension_message_of_a_newer_version_is_skipped():
    """Its length shows where the next one begins. Nodes are upgraded one by one, so versions can differ."""
    data = b"wesher\x01" + b"\x63\x00\x03new" + FORGET_BYTES[7:]
    assert decode_extensions(data) == (UnknownExtension(0x63, b"new"), ForgetMessage("node-b", 0x10203))
    assert decode_extensions(b"wesher\x01\x63\x00\x00") == (UnknownExtension(0x63, b""),)


def test_handshake_messages_have_a_fixed_format():
    """For each tunnel, a report has the age of the handshake, and the name with its length.

    If there was no handshake, all bits of the age are 1.
    """
    messages = (
        HandshakeRequest(),
        HandshakeReport((Handshake("b", 0x10203), Handshake("node-c", None))),
        HandshakeReport(()),
    )
    data = b"wesher\x01" + b"\x03\x00\x00" + b"\x04\x00\x11\x00\x01\x02\x03\x01b\xff\xff\xff\xff\x06node-c"
    assert encode_extensions(messages) == data + b"\x04\x00\x00"
    assert decode_extensions(data + b"\x04\x00\x00") == messages


def test_tunnel_messages_have_a_fixed_format():
    """An IPv4 address is sent in its mapped form."""
    report = TunnelReport(5, 0x10203, 7, 255, None, ip_address("192.0.2.1"), "weak key", ((22, 0x102),))
    body = b"\0\0\0\x05" + b"\0\0\0\0\0\x01\x02\x03" + b"\0\0\0\0\0\0\0\x07" + b"\xff\x02"
    body += bytes(10) + b"\xff\xff\xc0\x00\x02\x01" + b"\x01\0\x16\x01\x02" + b"weak key"
    data = b"wesher\x01" + b"\x09\x00\x06node-b" + b"\x0a\x00" + bytes([len(body)]) + body
    assert encode_extensions([TunnelRequest("node-b"), report]) == data
    assert decode_extensions(data) == (TunnelRequest("node-b"), report)


SIGNATURE = bytes(range(64))


def test_the_messages_of_owners_have_a_fixed_format():
    """A statement comes after its length and its signature."""
    one, two = SignedStatement(b"one", SIGNATURE), SignedStatement(b"x" * 255, SIGNATURE)
    body = b"\x03" + SIGNATURE + b"one" + b"\xff" + SIGNATURE + b"x" * 255
    data = b"wesher\x01\x05" + len(body).to_bytes(2, "big") + body
    data += b"\x06\x00\x20" + b"d" * 32
    messages = (StatementList((one, two)), CertificateDigest(b"d" * 32))
    assert encode_extensions(messages) == data
    assert decode_extensions(data) == messages


def test_an_extension_message_has_room_for_the_highest_number_of_the_longest_statements():
    """The length of a message has two bytes."""
    longest = SignedStatement(b"x" * 255, SIGNATURE)
    full = StatementList((longest,) * MAX_STATEMENTS)
    assert decode_extensions(encode_extensions([full])) == (full,)
    assert len(encode_extensions([full])) + len(encode_extensions([StatementList((longest,))])) > 0xFFFF


def test_short_statements_do_not_raise_that_number():
    shortest = SignedStatement(b"x", SIGNATURE)
    assert get_error_code(encode_extensions([StatementList((shortest,) * (MAX_STATEMENTS + 1))])) == "too_many"


@pytest.mark.parametrize("size", [0, 31, 33])
def test_a_digest_has_32_bytes(size):
    assert get_error_code(encode_extensions([CertificateDigest(bytes(size))])) == "malformed"


@pytest.mark.parametrize("size", [0, 19, 21, 100])
def test_revocation_digests_have_20_bytes_for_each_of_one_to_four_owners(size):
    assert get_error_code(encode_extensions([UnknownExtension(16, bytes(size))])) == "malformed"


@pytest.mark.parametrize(("statement", "signature"), [(b"", 64), (b"x" * 256, 64), (b"x", 63), (b"x", 65)])
def test_a_statement_of_an_impossible_size_cannot_be_made(statement, signature):
    """So the code after the decoder need not look for an empty one."""
    with pytest.raises(ValueError, match="64 bytes"):
        SignedStatement(statement, bytes(signature))


@pytest.mark.parametrize("refusal", ["\x1b[2J", "line\nline", "ü"])
def test_a_tunnel_report_has_only_printable_text(refusal):
    """The text ends up on a terminal."""
    data = bytearray(encode_extensions([TunnelReport(refusal=len(refusal.encode()) * "x")]))
    data[-len(refusal.encode()) :] = refusal.encode()
    assert get_error_code(bytes(data)) == "malformed"


def test_an_age_above_32_bits_becomes_the_highest_possible_age():
    """A clock that was set forward by a century must not prevent an answer."""
    (message,) = decode_extensions(encode_extensions([HandshakeReport((Handshake("b", 1 << 40),))]))
    assert message == HandshakeReport((Handshake("b", 0xFFFF_FFFE),))


def test_an_extension_message_can_have_the_highest_number_of_handshakes():
    """This holds even with the longest names, and one more is refused. The user state has room for 4000 handshakes."""
    longest = HandshakeReport(tuple(Handshake("n" * 252 + f"{number:03}", number) for number in range(MAX_HANDSHAKES)))
    assert decode_extensions(encode_extensions([longest])) == (longest,)
    assert len(encode_extensions([longest] * 16)) <= MAX_USER_STATE_BYTES
    assert 16 * MAX_HANDSHAKES >= 4000
    body = (MAX_HANDSHAKES + 1) * b"\x00\x00\x00\x00\x01n"
    assert get_error_code(b"wesher\x01\x04" + len(body).to_bytes(2, "big") + body) == "too_many"


def test_without_extension_messages_the_encoding_is_empty():
    """So a push/pull without such messages has no user state."""
    assert encode_extensions([]) == b""
    assert not is_extension_payload(b"")


@pytest.mark.parametrize(
    ("data", "code"),
    [
        (b"", "unsupported_type"),
        (b"\x06state", "unsupported_type"),
        (b"WESHER\x01" + FORGET_BYTES[7:], "unsupported_type"),
        (FORGET_BYTES[:6], "unsupported_type"),
        (b"wesher\x00" + FORGET_BYTES[7:], "unsupported_type"),
        (b"wesher\x02" + FORGET_BYTES[7:], "unsupported_type"),
        (FORGET_BYTES[:7], "empty"),
        (FORGET_BYTES + b"\x01", "truncated"),
        (FORGET_BYTES[:-1], "truncated"),
        (FORGET_BYTES[:12], "truncated"),
        (FORGET_BYTES + b"\x63\x00", "truncated"),
        (b"wesher\x01\x01\x00\x00", "truncated"),
        (b"wesher\x01\x03\x00\x01?", "malformed"),
        (b"wesher\x01\x04\x00\x04\x00\x00\x00\x00", "truncated"),
        (b"wesher\x01\x04\x00\x05\x00\x00\x00\x00\x01", "truncated"),
        (b"wesher\x01\x04\x00\x05\x00\x00\x00\x00\x00", "bad_name"),
        (b"wesher\x01\x01\x00\x03\x00\x00\x00", "truncated"),
        (b"wesher\x01\x05\x00\x01\x00", "truncated"),
        (b"wesher\x01\x05\x00\x41\x00" + SIGNATURE, "malformed"),
        (b"wesher\x01\x05\x00\x42\x02" + SIGNATURE + b"x", "truncated"),
        (b"wesher\x01\x05\x00\x43\x01" + SIGNATURE + b"xy", "truncated"),
        (b"wesher\x01\x06\x01\x44\x00\x00\x00\x00" + SIGNATURE + 256 * b"x", "malformed"),
        (b"wesher\x01\x09\x00\x00", "bad_name"),
        (b"wesher\x01\x0a\x00\x26" + bytes(38), "truncated"),
        (b"wesher\x01\x0a\x00\x2a" + bytes(38) + b"\x01" + bytes(3), "truncated"),
        (b"wesher\x01\x0a\x00\x27" + bytes(21) + b"\x03" + bytes(17), "malformed"),
        (b"wesher\x01\x0a\x00\x8c" + bytes(39) + 101 * b"x", "malformed"),
        (b"wesher\x01\x01\x00\x04\x00\x00\x00\x00", "bad_name"),
        (FORGET_BYTES + b"\x01\x01\x04\x00\x00\x00\x00" + 256 * b"n", "bad_name"),
        (b"wesher\x01\x02\x00\x28" + b"\x01" * 40, "truncated"),
        (b"wesher\x01\x02\x00\x2a" + b"\x01" * 42, "truncated"),
        (b"wesher\x01\x02\x00\x29" + b"\x00" * 41, "unsupported_type"),
        (b"wesher\x01\x02\x00\x29" + b"\x03" * 41, "unsupported_type"),
        (
            encode_extensions([ForgetMessage("n", 1)])
            + (encode_extensions([ForgetMessage("n", 1)])[7:]) * MAX_EXTENSION_MESSAGES,
            "too_many",
        ),
    ],
)
def test_all_other_bytes_are_refused_with_a_reason(data, code):
    """The reason is counted."""
    assert get_error_code(data) == code


def test_a_user_state_can_have_the_highest_number_of_extension_messages():
    """One more is refused."""
    messages = tuple(ForgetMessage(f"n{number}", number) for number in range(MAX_EXTENSION_MESSAGES))
    assert decode_extensions(encode_extensions(messages)) == messages
    assert get_error_code(encode_extensions([*messages, ForgetMessage("n", 1)])) == "too_many"


@pytest.mark.covers("T-45")
def test_a_key_is_never_shown():
    """A `repr` can end up in a log."""
    assert "kkkk" not in repr(KeyRecord(b"k" * 32, 1, 60, KeyPhase.USED))
    messages = encode_extensions([KeyRecord(b"k" * 32, 1, 60, KeyPhase.USED)])
    assert "kkkk" not in repr((UserMessage(messages), PushPull(False, (), messages), UnknownExtension(99, b"k" * 32)))


RULES_REPORT = RulesReport(
    bytes(32), False, True, (bytes(32),), ("go1",), (AcceptedRoute(ip_network("172.27.80.0/22"), ("hub1",)),)
)


def test_the_longest_rules_report_fits_into_one_message():
    name = "n" * MAX_NAME
    route = AcceptedRoute(ip_network("fd00:7::/64"), (name,) * MAX_GATEWAYS)
    report = replace(
        RULES_REPORT,
        owners=(bytes(32),) * MAX_OWNERS,
        unsigned=(name,) * MAX_UNSIGNED,
        accept_routes=(route,) * MAX_ACCEPTED_ROUTES,
    )
    assert decode_extensions(encode_extensions([report])) == (report,)


@pytest.mark.parametrize(
    "changes",
    [
        {"has_guests": 2},
        {"owners": (bytes(31),)},
        {"owners": (bytes(32),) * (MAX_OWNERS + 1)},
        {"unsigned": ("",)},
        {"unsigned": ("go 1",)},
        {"unsigned": ("n" * (MAX_NAME + 1),)},
        {"unsigned": ("go1",) * (MAX_UNSIGNED + 1)},
        {"accept_routes": RULES_REPORT.accept_routes * (MAX_ACCEPTED_ROUTES + 1)},
    ],
)
def test_a_rules_report_with_settings_that_no_node_can_have_is_refused(changes):
    with pytest.raises(WireError):
        decode_extensions(encode_extensions([replace(RULES_REPORT, **changes)]))


def test_a_rules_report_is_refused_if_it_is_truncated_or_too_long_or_its_subnet_has_host_bits():
    payload = encode_extensions([RULES_REPORT])
    kind, body = payload[7], payload[10:]
    truncated = [body[:size] for size in range(len(body))]
    with_host_bits = body.replace(bytes([172, 27, 80, 0]), bytes([172, 27, 80, 1]))
    assert decode_extensions(encode_extensions([UnknownExtension(kind, body)])) == (RULES_REPORT,)
    for wrong in (*truncated, body + b"\0", with_host_bits):
        with pytest.raises(WireError):
            decode_extensions(encode_extensions([UnknownExtension(kind, wrong)]))
