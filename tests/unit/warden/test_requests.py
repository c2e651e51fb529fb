"""The bytes of a request: each has one size, and whatever no honest agent sends is a violation."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import astuple, replace
from ipaddress import ip_address

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.unit.warden.strategies import peers
from wesher.agent.helper.client import encode_request
from wesher.warden import protocol
from wesher.warden.addressing import MAX_NAME
from wesher.warden.protocol import LAYOUTS, VERSION, Event, Op, Peer, Topic, Violation, decode_request, encode_reply

KEY = bytes(range(32))
PEER = Peer(KEY, ip_address("192.0.2.7"), ip_address("fd00::3"), "node-a")
ENDPOINT, ADDRESS, NAME = 34, 51, 68  # the offsets of their length bytes in a request

REQUESTS = {
    Op.READ: (max(Topic), 2**64 - 1),
    Op.SET_ADDR: (15,),
    Op.SET_PEER: (PEER,),
    Op.DROP_PEER: (KEY, True),
    Op.WRITE_HOSTS: (),
    Op.REVOKE: (KEY, b"s" * 64),
    Op.BYE: (),
}


def corrupt(offset: int, new: bytes) -> bytes:
    request = encode_request(Op.SET_PEER, PEER)
    return request[:offset] + new + request[offset + len(new) :]


def test_the_numbers_in_the_messages_change_only_with_the_version() -> None:
    """One of the two processes may be older. SECURITY.md lists the requests, so an eighth must be a decision."""
    assert [[(member.name, member.value) for member in kind] for kind in (Op, Topic, Event)] == [
        list(zip("READ SET_ADDR SET_PEER DROP_PEER WRITE_HOSTS REVOKE BYE".split(), range(1, 8), strict=True)),
        list(zip("GREETING PEERS COUNTERS NAMES LANS".split(), range(5), strict=True)),
        list(zip("TERMINATE RELOAD CHANGED REPAIRED".split(), range(129, 133), strict=True)),
    ]
    assert [LAYOUTS[op].size for op in Op] == [9, 1, 338, 33, 0, 96, 0]
    assert (VERSION, protocol.MAX_REQUEST_BYTES, MAX_NAME, protocol.CHUNK_BYTES) == (10, 21634, 64, 65536)


def test_a_peer_and_a_reply_have_the_documented_layout() -> None:
    peer = replace(PEER, certificate=b"c" * 198, relay_port=7946, subnets=5, is_reset=True)
    texts = b"\4\xc0\0\2\7".ljust(17, b"\0") + b"\x10" + PEER.overlay_addr.packed + b"\6node-a".ljust(65, b"\0")
    assert encode_request(Op.SET_PEER, peer) == b"\x0a\3" + KEY + texts + b"c" * 198 + b"\x1f\x0a\0\5\0\0\0\1\0"
    assert (encode_reply(Op.SET_PEER, b"\1"), encode_reply(Op.BYE, errno=5)) == (b"\x0a\3\0\0\1", b"\x0a\7\0\5")


@pytest.mark.parametrize("op", Op)
def test_a_request_is_decoded_only_at_its_exact_length(op: Op) -> None:
    request = encode_request(op, *REQUESTS[op])
    assert decode_request(request, has_owner=op is Op.REVOKE) == (op, REQUESTS[op])
    for wrong in (request + b"\0", *(request[:length] for length in range(len(request)))):
        with pytest.raises(Violation):
            decode_request(wrong, has_owner=True)


def test_only_set_peer_may_repeat_its_record_and_only_up_to_the_limit() -> None:
    most = tuple(replace(PEER, name=f"node-{number}") for number in range(protocol.MAX_PEER_RECORDS))
    assert decode_request(encode_request(Op.SET_PEER, *most), has_owner=False) == (Op.SET_PEER, most)
    drop = encode_request(Op.DROP_PEER, KEY, False)
    bad_last_record = encode_request(Op.SET_PEER, PEER, replace(PEER, name="a b"))
    for wrong in (encode_request(Op.SET_PEER, *most, PEER), drop + drop[2:], bad_last_record):
        with pytest.raises(Violation):
            decode_request(wrong, has_owner=False)


@given(peers, st.binary(min_size=198, max_size=198), st.booleans(), st.booleans())
def test_a_peer_keeps_every_field_except_its_certificate_in_a_mesh_without_an_owner(
    plain: Peer, certificate: bytes, is_reset: bool, keeps_endpoint: bool
) -> None:
    plain = replace(plain, is_reset=is_reset, keeps_endpoint=keeps_endpoint)
    certified = replace(plain, certificate=certificate)
    for has_owner, expected in ((True, certified), (False, plain)):
        _, (decoded,) = decode_request(encode_request(Op.SET_PEER, certified), has_owner=has_owner)
        assert astuple(decoded) == astuple(expected)


VIOLATIONS = {
    **{f"operation {op}": bytes([VERSION, op]) for op in (0, 8, Event.TERMINATE, 255)},
    **{f"attempt {attempt}": encode_request(Op.SET_ADDR, attempt) for attempt in (16, 255)},
    "topic": encode_request(Op.READ, max(Topic) + 1, 0),
    "revocation without an owner": encode_request(Op.REVOKE, KEY, bytes(64)),
    "two ports": encode_request(Op.SET_PEER, replace(PEER, relay_port=1, nat_port=1)),
    **{f"endpoint of {length} bytes": corrupt(ENDPOINT, bytes([length])) for length in (0, 3, 5, 15)},
    **{f"address of {length} bytes": corrupt(ADDRESS, bytes([length])) for length in (0, 3, 5, 15)},
    **{f"name of {length} bytes": corrupt(NAME, bytes([length])) for length in (0, 7, 65, 255)},
    **{f"name with {byte:#x}": corrupt(NAME + 6, bytes([byte])) for byte in b"\0\t\n \x7f\xc3"},
}


@pytest.mark.parametrize("name", VIOLATIONS)
def test_what_no_honest_agent_sends_is_a_violation_that_quotes_none_of_it(name: str) -> None:
    """The helper logs the message, and an agent must not be able to write into that log."""
    with pytest.raises(Violation, match=r"^[a-z ]+$") as raised:
        decode_request(VIOLATIONS[name], has_owner=False)
    assert "node" not in str(raised.value)


@given(st.sampled_from(Op), st.data(), st.booleans())
def test_arbitrary_bytes_of_the_right_length_are_a_request_or_a_violation(
    op: Op, data: st.DataObject, has_owner: bool
) -> None:
    request = bytearray(encode_request(op, *REQUESTS[op]))
    for offset, byte in data.draw(st.lists(st.tuples(st.integers(1, len(request) - 1), st.integers(0, 255)))):
        request[offset] = byte
    with suppress(Violation):
        decode_request(bytes(request), has_owner=has_owner)
