"""What a node in a mesh with an owner learns from members and doors, and what it reports about them."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.lab.owned_nodes import OUTSIDE, OWNER, RING, TODAY, GossipNode, Network, make_keys
from tests.lab.owner import Owner
from wesher.agent.mesh.keys.ownership import MAX_PUSHED_APPROVALS
from wesher.agent.swim.address_book import AddressBook
from wesher.agent.swim.config import SwimConfig
from wesher.agent.swim.door import Door
from wesher.agent.swim.event import NamesakeRefuted, PushPullFinished, StatementsReceived, TurnedAway
from wesher.agent.swim.io import ALL_ON_LINK, CloseStream, StreamAccepted, StreamData
from wesher.agent.swim.streams.table import BASE_STREAM_BYTES, STREAM_BYTES_PER_MEMBER, StreamPurpose, StreamTable
from wesher.common.wire.codec import encode
from wesher.common.wire.envelope import Envelope
from wesher.common.wire.extensions import CertificateDigest, ForgetMessage, encode_extensions
from wesher.common.wire.knock import DoorAnswer, encode_knock
from wesher.common.wire.limits import ENCRYPTION_OVERHEAD_BYTES, MAX_USER_STATE_BYTES
from wesher.common.wire.messages import (
    RATE_LIMIT_ERROR_TEXT,
    Dead,
    ErrorReply,
    NodeState,
    Ping,
    PushNodeState,
    PushPull,
    Suspect,
    UserMessage,
)
from wesher.common.wire.packet import decode_packet, encrypt_packet
from wesher.common.wire.stream import encrypt_stream

A, B, C = map(make_keys, ("alpha", "bravo", "charlie"))
WEB = make_keys("web-1", Owner(b"t" * 32), "web-")
PUSH_PULL = encode(PushPull(False, ()))
ALL = ("",)


@pytest.fixture
def alpha(network: Network) -> GossipNode:
    """A node that knows bravo, which doesn't run."""
    return network.introduce(network.start(A), B)


def list_received(machine: GossipNode) -> list[object]:
    return [one.statements for one in machine.events if isinstance(one, StatementsReceived)]


def list_finished(machine: GossipNode) -> list[PushPullFinished]:
    return [one for one in machine.events if isinstance(one, PushPullFinished)]


def count_requests(network: Network, machine: GossipNode) -> int:
    return sum(one.sender is machine and one.to is not None and not one.is_datagram for one in network.sent)


# --- statements


@pytest.mark.parametrize("sender", [C, WEB], ids=["an owner's", "a token's"])
@pytest.mark.parametrize("way", ["datagram", "request", "answer", "door"])
def test_what_an_owner_has_signed_in_a_senders_chain_is_reported_once(network, alpha, way, sender):
    if way == "answer":
        network.send(alpha, B.seal(encode(sender.alive()), A), B.at)
        network.outsider = lambda request: sender.seal(PUSH_PULL, A, Envelope.from_bytes(request).nonce)
        network.join(alpha, sender.at)
    elif way == "door":
        network.outsider = lambda _: bytes(DoorAnswer(sender.chain))
        alpha.node.visit(B.at, network.now)
        network.settle()
    else:
        for _ in range(2):
            (network.send if way == "datagram" else network.ask)(alpha, sender.seal(encode(Ping(1, "alpha")), A))
    assert list_received(alpha) == [sender.chain[-1:]]


@pytest.mark.parametrize("missed", [0, 3, MAX_PUSHED_APPROVALS + 5])
def test_a_node_sends_a_few_of_the_approvals_that_an_answer_lacks(network, missed):
    """The other one may have been down while an owner signed them."""
    approvals = [make_keys(f"node-{number}").chain[0] for number in range(missed)]
    alpha, bravo = network.start(A, *B.chain), network.start(B, *A.chain, *approvals)
    network.join(bravo, A.at)
    assert sum(map(alpha.ownership.has_statement, approvals)) == min(missed, MAX_PUSHED_APPROVALS)


def test_no_approvals_are_sent_if_an_answer_does_not_name_its_sender(network):
    alpha = network.start(A, *C.chain)
    network.introduce(alpha, B)
    other_digest = CertificateDigest(bytes(len(alpha.ownership.digest)))
    answer = encode(PushPull(True, (), encode_extensions([other_digest])))
    network.outsider = lambda request: B.seal(answer, A, Envelope.from_bytes(request).nonce)
    network.sent.clear()

    network.join(alpha, B.at)
    assert [event.failure for event in list_finished(alpha)] == [""]
    assert [sent for sent in network.sent if sent.is_datagram] == []


def test_a_stream_has_room_for_the_statements_besides_the_members():
    table = StreamTable(SwimConfig.lan(), RING, MAX_USER_STATE_BYTES)
    longest = BASE_STREAM_BYTES + STREAM_BYTES_PER_MEMBER * SwimConfig.lan().max_members + MAX_USER_STATE_BYTES
    plain = bytes(longest - ENCRYPTION_OVERHEAD_BYTES)
    reader = table[table.dial(StreamPurpose.JOIN, B.at, 0.0)].reader
    assert reader.decrypt(encrypt_stream(plain, RING, bytes(12))) == plain


# --- answers that are no member's


@pytest.mark.parametrize(
    ("is_member", "text", "is_ownerless", "is_unreadable"),
    [(False, "unknown type", True, True), (False, RATE_LIMIT_ERROR_TEXT, False, False), (True, "no", False, True)],
)
def test_only_an_error_about_a_knock_shows_a_node_without_an_owner(
    network, alpha, is_member, text, is_ownerless, is_unreadable
):
    network.outsider = lambda _: encode(ErrorReply(text))
    network.join(alpha, B.at if is_member else OUTSIDE)
    (event,) = list_finished(alpha)
    assert (event.failure == TurnedAway.NOT_APPROVED, event.is_unreadable) == (is_ownerless, is_unreadable)


def test_a_member_that_turns_this_node_away_is_not_asked_again_and_has_the_same_cluster_key(network, alpha):
    network.outsider = lambda _: bytes(DoorAnswer(B.chain))
    network.join(alpha, B.at)
    (event,) = list_finished(alpha)
    assert (count_requests(network, alpha), event.failure, event.is_unreadable) == (1, TurnedAway.NOT_ACCEPTED, False)


def test_a_sealed_request_is_not_repeated_for_a_door_without_a_certificate(network, alpha):
    network.outsider = lambda _: bytes(DoorAnswer(()))
    network.join(alpha, B.at)
    assert count_requests(network, alpha) == 1
    assert [event.failure for event in list_finished(alpha)] == [TurnedAway.NOT_APPROVED]


def test_a_join_fails_if_too_many_streams_are_open_to_repeat_it(network, alpha, monkeypatch):
    monkeypatch.setattr("wesher.agent.swim.streams.table.MAX_STREAMS", 1)
    network.outsider = lambda _: bytes(DoorAnswer(C.chain))
    network.join(alpha, OUTSIDE)
    assert count_requests(network, alpha) == 1
    assert [event.failure for event in list_finished(alpha)] == [TurnedAway.NOT_ACCEPTED]


def test_a_join_that_is_repeated_on_a_detour_is_reported_for_its_contact(network, alpha, monkeypatch):
    monkeypatch.setattr(AddressBook, "locate", lambda *_: C.at)
    network.start(C)
    network.join(alpha, B.at)
    (event,) = list_finished(alpha)
    assert event.failure == ""
    assert event.dialled == C.at
    assert event.endpoint == B.at


@pytest.mark.parametrize(
    ("keys", "failure"), [(A, TurnedAway.SAME_KEY), (make_keys("alpha", None), TurnedAway.NOT_APPROVED)]
)
def test_a_door_with_the_same_chain_is_a_copy_of_this_node_unless_both_are_empty(network, keys, failure):
    machine = network.start(keys)
    network.outsider = lambda _: bytes(DoorAnswer(keys.chain))
    network.join(machine, OUTSIDE)
    assert [one.failure for one in list_finished(machine)] == [failure]


def test_a_request_is_repeated_at_the_address_whose_door_has_answered(network, alpha, monkeypatch):
    detours = iter([C.at])
    monkeypatch.setattr(AddressBook, "locate", lambda *_: next(detours, OUTSIDE))
    network.start(C)
    network.join(alpha, C.at)
    assert "charlie" in alpha.others


# --- strangers


@pytest.mark.parametrize(("plain", "counted"), [(b"junk", 1), (encode_knock(C.public_key), 0)])
def test_a_strangers_stream_is_closed_and_counted_unless_he_knocks(network, alpha, plain, counted):
    alpha.node.receive_stream(StreamAccepted(1, OUTSIDE.ip, A.at.ip), network.now)
    alpha.node.receive_stream(StreamData(1, encrypt_stream(plain, RING, bytes(12))), network.now)
    assert CloseStream(1) in alpha.node.drain_actions()
    assert alpha.node.counters["not a member"] == counted


def test_a_node_without_a_certificate_does_not_knock_back_at_a_caller_without_an_address(network):
    waiting = network.start(make_keys("alpha", None))
    waiting.node.receive_stream(StreamAccepted(1, None, A.at.ip), network.now)
    waiting.node.receive_stream(StreamData(1, encrypt_stream(b"junk", RING, bytes(12))), network.now)
    network.settle()
    assert [one.to for one in network.sent] == [None]


def test_an_empty_request_is_a_strangers(alpha):
    assert Door(alpha.ownership, A.gossip, lambda: bytes(12)).admit_request(b"") is None


def test_a_datagram_with_the_cluster_key_is_readable_whoever_has_sent_it(network, alpha):
    ping = encode(Ping(7, "alpha"))
    from_member, from_stranger = (encrypt_packet([plain], RING, bytes(12)) for plain in (B.seal(ping, A), ping))
    assert alpha.node.receive_datagram(from_member, B.at, network.now)
    assert alpha.node.receive_datagram(from_stranger, OUTSIDE, network.now)
    assert alpha.node.receive_datagram(from_stranger, A.at, network.now, ALL_ON_LINK[4])  # its own call, echoed
    assert not alpha.node.receive_datagram(ping, OUTSIDE, network.now)


def test_a_strangers_datagram_is_counted(network, alpha):
    network.send(alpha, b"junk")
    assert alpha.node.counters["not a member"] == 1


@pytest.mark.parametrize("source", [(OUTSIDE.ip.packed, 0), (b"", 9)], ids=["no port", "no address"])
def test_a_strangers_ping_with_half_a_source_is_answered_where_it_came_from(network, alpha, source):
    assert [ack.to for ack in network.send(alpha, encode(Ping(7, "alpha", *source)))] == [OUTSIDE]


# --- members and their addresses


@pytest.mark.parametrize("incarnation", [1, 5])
def test_a_node_refutes_a_member_that_announces_its_certificate_at_another_address(network, alpha, incarnation):
    network.send(alpha, B.seal(encode(A.alive(incarnation, OUTSIDE)), A), B.at)
    assert NamesakeRefuted() in alpha.events
    assert (alpha.node.me.incarnation, alpha.node.me.endpoint) == (incarnation + 1, A.at)


def test_a_newer_announcement_of_its_own_certificate_and_address_reveals_a_copy(network, alpha):
    network.send(alpha, B.seal(encode(A.alive(5)), A), B.at)
    assert NamesakeRefuted() in alpha.events


def test_other_metadata_with_its_own_certificate_and_incarnation_is_refuted_but_reveals_no_copy(network, alpha):
    network.send(alpha, B.seal(encode(replace(A.alive(), vsn=bytes([1, 5, 3, 0, 0, 0]))), A), B.at)
    assert (alpha.node.me.incarnation, NamesakeRefuted() in alpha.events) == (2, False)


@pytest.mark.parametrize(("unsigned", "name_owner"), [((), None), (ALL, OUTSIDE)])
def test_a_nodes_last_run_at_another_address_holds_its_name_only_among_unsigned_nodes(network, unsigned, name_owner):
    alpha = network.introduce(network.start(A, unsigned=unsigned), B)
    answer = PushPull(True, (PushNodeState(A.name, OUTSIDE.ip.packed, OUTSIDE.port, A.meta, 1, NodeState.ALIVE),))
    network.outsider = lambda request: B.seal(encode(answer), A, Envelope.from_bytes(request).nonce)
    network.join(alpha, B.at)
    assert [(one.failure, one.name_owner) for one in list_finished(alpha)] == [("", name_owner)]


def test_a_signed_member_is_followed_to_its_new_address_at_once(network, alpha):
    network.send(alpha, B.seal(encode(B.alive(2, OUTSIDE)), A), OUTSIDE)
    assert {member.name: member.endpoint for member in alpha.node.get_live_others()}["bravo"] == OUTSIDE


def test_a_member_moves_only_after_a_probe_where_unsigned_nodes_could_forge_that(network):
    alpha = network.start(A, unsigned=ALL)
    for message in (B.alive(), B.alive(2, OUTSIDE)):
        network.send(alpha, encode(message))
    assert OUTSIDE not in {member.endpoint for member in alpha.node.get_live_others()}


def test_an_old_announcement_of_this_nodes_certificate_is_not_refuted(network, alpha):
    network.send(alpha, B.seal(encode(A.alive(0, OUTSIDE)), A), B.at)
    assert alpha.node.me.incarnation == 1


@pytest.mark.parametrize("has_failed", [False, True])
def test_another_signed_key_does_not_take_over_a_members_name_at_once(network, alpha, has_failed):
    namesake = replace(C, name="bravo", chain=(OWNER.approve("bravo", C.public_key, C.gossip.public_key),))
    if has_failed:
        network.send(alpha, C.seal(encode(Dead(1, "bravo", "charlie")), A), C.at)
    network.send(alpha, C.seal(encode(namesake.alive(2, OUTSIDE)), A), C.at)
    assert {member.name: member.meta for member in alpha.node.members()}["bravo"] == B.meta


def test_a_member_that_was_forgotten_with_a_forged_incarnation_is_told_through_the_others(network, alpha):
    """Without its tunnel, there may be no path to it from here."""
    forged = encode_extensions([ForgetMessage("charlie", TODAY)])
    network.send(alpha, B.seal(encode(UserMessage(forged)), A), B.at)
    (to_bravo,) = (one for one in network.send(alpha, B.seal(encode(C.alive()), A), B.at) if one.to == B.at)
    assert decode_packet(B.open(to_bravo.plain, A)).messages == (Suspect(TODAY, "charlie", "alpha"),)


def test_a_node_that_accepts_unsigned_ones_announces_itself_on_the_link_in_their_way(network):
    network.start(A, unsigned=ALL).node.announce_on_link()
    network.settle()
    (call,) = network.sent
    assert call.plain != encode_knock(A.public_key)


@pytest.mark.full
@pytest.mark.parametrize(
    ("keys", "is_taken", "asks_soon"), [(WEB, True, True), (WEB, False, False), (C, True, False)], ids=range(3)
)
def test_a_tokens_node_whose_name_is_taken_asks_again_after_three_seconds(network, keys, is_taken, asks_soon):
    """It usually replaces a namesake that has just vanished."""
    machine = network.start(keys)
    network.join(machine, network.start(B).at)
    network.run(300)
    network.sent.clear()
    while not count_requests(network, machine):
        network.run(0.5)

    namesake = replace(A, name=keys.name, chain=(OWNER.approve(keys.name, A.public_key, A.gossip.public_key),))
    namesake_record = PushNodeState(keys.name, A.at.ip.packed, A.at.port, namesake.meta, 1, NodeState.ALIVE)
    listed = (namesake_record,) if is_taken else ()
    server = network.machines.pop(B.at)
    network.outsider = lambda request: B.seal(encode(PushPull(True, listed)), keys, Envelope.from_bytes(request).nonce)
    network.join(machine, B.at)
    network.machines[B.at] = server

    network.sent.clear()
    network.run(2.5)
    assert count_requests(network, machine) == 0
    network.run(1)
    assert count_requests(network, machine) == asks_soon
