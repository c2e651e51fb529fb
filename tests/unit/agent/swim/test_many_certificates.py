"""A mesh with a thousand certificates, and a stranger who sends false ones."""

from __future__ import annotations

from dataclasses import replace
from functools import cache

import pytest

from tests.lab.owned_nodes import OWNER, Network, make_keys, make_ownership
from tests.lab.owner import Owner
from wesher.agent.swim.door import MAX_CHECKS_PER_S
from wesher.common.state.cluster_keys import MAX_HELD_KEYS
from wesher.common.wire.codec import decode_stream_message, encode
from wesher.common.wire.errors import WireError
from wesher.common.wire.extensions import (
    ForgetMessage,
    KeyPhase,
    KeyRecord,
    SignedStatement,
    decode_extensions,
    encode_extensions,
)
from wesher.common.wire.knock import DoorAnswer
from wesher.common.wire.limits import MAX_FORGET_MESSAGES, MAX_NAME_BYTES, MAX_SENT_STATEMENTS
from wesher.common.wire.messages import Ping, PushPull
from wesher.warden.owner import certificate_statement, is_signed

A, B, C = map(make_keys, ("alpha", "bravo", "charlie"))
WEB = make_keys("web-1", Owner(b"t" * 32), "web-")
PING = encode(Ping(7, "alpha"))


@cache
def make_certificates() -> list[SignedStatement]:
    return [OWNER.approve(f"node-{number:04}", number.to_bytes(32), C.gossip.public_key) for number in range(1000)]


def test_all_certificates_travel_only_in_the_answer_and_only_if_the_digests_differ():
    network = Network()
    alpha, bravo = network.start(A, *make_certificates()), network.start(B, *C.chain)

    def measure_push_pull(caller, called) -> list[int]:
        network.join(caller, called.at)
        return [len(sent.plain) for sent in network.sent if not sent.is_datagram][-2:]

    request, answer = measure_push_pull(bravo, alpha)
    assert request < 1000
    assert 140_000 < answer < 150_000
    assert set(alpha.ownership.statements) == set(bravo.ownership.statements)
    assert max(measure_push_pull(bravo, alpha)) < 1200


def test_revocations_travel_in_both_directions_of_every_push_pull():
    network = Network()
    alpha, bravo = network.start(A, OWNER.revoke(b"a" * 32)), network.start(B, *A.chain)
    network.join(bravo, A.at)
    alpha.merge([OWNER.revoke(b"b" * 32)], network.now)
    bravo.merge([OWNER.revoke(b"c" * 32)], network.now)
    network.join(bravo, A.at)
    assert alpha.ownership.revoked == bravo.ownership.revoked == {b"a" * 32, b"b" * 32, b"c" * 32}


def test_a_flood_of_false_certificates_costs_a_hundred_checks_a_second_and_keeps_no_member_out():
    """A signed node that is new here waits for the next second, or uses a stream."""
    network = Network()
    alpha = network.start(A, *B.chain, *make_certificates())
    network.ask(alpha, WEB.seal(PING, A))
    for second in range(2):
        checks = is_signed.cache_info().misses
        for number in range(3 * MAX_CHECKS_PER_S):
            false = replace(B.chain[0], signature=bytes([second]) + number.to_bytes(63))
            assert network.send(alpha, replace(B, chain=(false,)).seal(PING, A)) == []
        assert is_signed.cache_info().misses - checks == MAX_CHECKS_PER_S == 100
        assert [len(network.send(alpha, keys.seal(PING, A))) for keys in (B, WEB, C)] == [1, 1, 0]
        network.now += 1
    assert network.send(alpha, C.seal(PING, A))


def test_a_set_that_is_too_large_still_makes_a_push_pull_and_its_revocations_come_first():
    """The certificates are the longest, and the user state is otherwise as full as it gets."""
    ownership, revocation = make_ownership(A), OWNER.revoke(b"r" * 32)
    ownership.merge([revocation])
    for number in range(MAX_SENT_STATEMENTS):
        statement = certificate_statement("n" * 64, number.to_bytes(32), bytes(32), A.address) + bytes(12)
        assert ownership.statements.add(SignedStatement(statement, bytes(64)))
    ours = ownership.list_for_answer(bytes(32), make_ownership(A, OWNER.revoke(bytes(32))).revocation_digests)
    _approval_digest, _revocation_digests, *lists = ours
    keys = [KeyRecord(bytes(32), 1, 1, KeyPhase.USED)] * MAX_HELD_KEYS
    messages = (*keys, *[ForgetMessage("n" * MAX_NAME_BYTES, 1)] * MAX_FORGET_MESSAGES, *ours)
    received = decode_stream_message(encode(PushPull(False, (), encode_extensions(messages))))
    assert decode_extensions(received.user_state) == messages
    assert lists[0].statements[0] == revocation
    assert sum(len(one.statements) for one in lists) == MAX_SENT_STATEMENTS


def test_a_doors_answer_holds_as_many_statements_as_a_door_sends_and_not_many_more():
    full = DoorAnswer(A.chain, (OWNER.revoke(bytes(32)),) * MAX_SENT_STATEMENTS)
    assert DoorAnswer.from_bytes(bytes(full)) == full
    with pytest.raises(WireError):
        DoorAnswer.from_bytes(bytes(replace(full, statements=full.statements + full.statements[:204])))
