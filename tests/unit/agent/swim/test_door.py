"""Gossip in a mesh with an owner: what a node does with each thing that arrives, and how it sends its own."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from ipaddress import IPv6Address
from itertools import product

import pytest
from hypothesis import given
from hypothesis import strategies as st

from security.fuzz.targets import door as attack
from tests.lab.owned_nodes import OUTSIDE, OWNER, PORT, TODAY, GossipNode, Keys, Network, make_keys
from tests.lab.owner import Owner
from wesher.admin.diagnosis.probes import _encode_padded_ping
from wesher.agent.swim.event import PushPullFinished, ReportRequested, StatementsReceived, TurnedAway, ViewQueryFinished
from wesher.agent.swim.io import ALL_ON_LINK
from wesher.common.wire.codec import decode_stream_message, encode
from wesher.common.wire.endpoint import Endpoint
from wesher.common.wire.envelope import Envelope, measure_overhead
from wesher.common.wire.errors import WireError
from wesher.common.wire.extensions import (
    AddressReport,
    AddressRequest,
    ForgetMessage,
    RulesReport,
    RulesRequest,
    SignedStatement,
    UnknownExtension,
    encode_extensions,
)
from wesher.common.wire.knock import MAX_SHORT_MESSAGE_BYTES, DoorAnswer, encode_knock, read_knock
from wesher.common.wire.limits import ENCRYPTION_OVERHEAD_BYTES, MAX_NAME_BYTES, MAX_SENT_META_BYTES, UDP_BUFFER_SIZE
from wesher.common.wire.messages import Ack, Alive, Dead, IndirectPing, MessageType, Nack, Ping, PushPull, UserMessage
from wesher.common.wire.packet import decode_packet, join_parts
from wesher.common.wire.view_query import make_view_query, read_address_report

A, B, C, THIEF = map(make_keys, ("alpha", "bravo", "charlie", "thief"))
WAITING = make_keys("bravo", None)
TOKEN = Owner(b"t" * 32)
REVOCATION = OWNER.revoke(THIEF.public_key)
PUSH_PULL = encode(PushPull(False, ()))
ALL = ("",)


@pytest.fixture
def alpha(network: Network) -> GossipNode:
    """A node that knows bravo and charlie, which don't run, and that the thief is revoked."""
    return network.introduce(network.start(A, REVOCATION), B, C)


def list_failures(machine: GossipNode) -> list[str]:
    return [one.failure for one in machine.events if isinstance(one, PushPullFinished | ViewQueryFinished)]


def list_requests(network: Network, machine: GossipNode) -> list[MessageType]:
    sent = (one for one in network.sent if one.sender is machine and one.to is not None and not one.is_datagram)
    return [MessageType(one.plain[0]) for one in sent]


def read_packet(plain: bytes, receiver: Keys) -> tuple[object, ...]:
    return decode_packet(receiver.open(plain, A)).messages


# --- the door changes nothing


@pytest.mark.full
@pytest.mark.covers("T-62")
@pytest.mark.parametrize("is_waiting", [False, True])
@pytest.mark.parametrize("move", range(attack.MOVES))
def test_no_message_in_any_disguise_changes_a_node(is_waiting, move):
    """security/fuzz/targets/door.py has the attacker, and the list of what must not happen."""
    for kind, wrapping in product(range(len(attack.MESSAGES)), range(attack.WRAPPINGS)):
        attack.check(bytes([is_waiting, move, kind, wrapping, kind, wrapping]))


@given(st.lists(st.integers(0, len(attack.MESSAGES)), max_size=60).map(bytes), st.binary(max_size=40))
def test_no_sequence_of_them_does_either(choices, rest):
    attack.check(choices + rest)


# --- what arrives


@pytest.mark.parametrize("sender", [B, make_keys("web-1", TOKEN, "web-")], ids=["by an owner", "by a token"])
def test_a_signed_senders_envelope_is_answered_in_one_for_that_sender(network, alpha, sender):
    (ack,) = network.send(alpha, sender.seal(encode(Ping(7, "alpha")), A))
    assert read_packet(ack.plain, sender) == (Ack(7),)
    answer = network.ask(alpha, sender.seal(PUSH_PULL, A, nonce=b"n" * 24))
    nodes = decode_stream_message(sender.open(answer, A, b"n" * 24)).nodes
    assert {entry.name for entry in nodes} == {"alpha", "bravo", "charlie"}


def test_a_node_keeps_what_an_owner_has_signed_on_each_envelope(network):
    """So nobody can gossip without leaving a key to revoke. Of a token's node, only the token stays."""
    alpha, web = network.start(A), make_keys("web-1", TOKEN, "web-")
    network.send(alpha, B.seal(encode(Ack(1)), A))
    network.ask(alpha, web.seal(PUSH_PULL, A))
    assert set(alpha.ownership.statements) == {*A.chain, *B.chain, web.chain[1]}


def test_a_members_envelope_stops_opening_once_it_is_revoked(network, alpha):
    ping = B.seal(encode(Ping(7, "alpha")), A)
    assert network.send(alpha, ping)
    alpha.merge([OWNER.revoke(B.public_key)], network.now)
    assert network.send(alpha, ping) == []
    assert OWNER.revoke(B.public_key) in DoorAnswer.from_bytes(network.ask(alpha, ping)).statements


@pytest.mark.parametrize(
    ("named", "to"),
    [(None, OUTSIDE), (B.at, OUTSIDE), (OUTSIDE._replace(port=9), OUTSIDE._replace(port=9))],
    ids=["no source", "a member as source", "another port"],
)
def test_a_strangers_ping_gets_a_bare_ack_at_his_own_address(network, alpha, named, to):
    """Gossip is waiting, and would travel with a member's ack."""
    assert alpha.node.queued_broadcasts
    source = () if named is None else (named.ip.packed, named.port, "bravo")
    (ack,) = network.send(alpha, encode(Ping(7, "alpha", *source)))
    assert (ack.to, ack.plain) == (to, encode(Ack(7)))
    assert network.ask(alpha, encode(Ping(7, "alpha", *source))) == encode(Ack(7))


@pytest.mark.parametrize("padding", [0, 31, 32, 0x0A0A, 9000])
def test_the_padded_pings_of_wesher_check_are_answered(network, alpha, padding):
    (ack,) = network.send(alpha, _encode_padded_ping(7, padding))
    assert ack.plain == encode(Ack(7))


def test_no_other_long_ping_is_decoded(network, alpha):
    assert network.send(alpha, encode(Ping(7, "")).ljust(MAX_SHORT_MESSAGE_BYTES, b"x"))
    assert not network.send(alpha, encode(Ping(7, "")).ljust(MAX_SHORT_MESSAGE_BYTES + 1, b"x"))


@pytest.mark.parametrize(
    "plain",
    [encode(Ping(7, "bravo")), join_parts([encode(Ping(7, ""))] * 2), encode(Ack(7)), encode_knock(B.public_key)],
    ids=["a ping for another", "a compound", "an ack", "a knock"],
)
def test_any_other_datagram_of_a_stranger_is_dropped(network, alpha, plain):
    assert network.send(alpha, plain) == []


def test_a_strangers_datagram_to_the_link_brings_one_knock_per_second(network, alpha):
    def call() -> list[bytes]:
        return [one.plain for one in network.send(alpha, b"anything", local_ip=ALL_ON_LINK[4])]

    knock = encode_knock(A.public_key, alpha.ownership.revocation_digests)
    assert (call(), call()) == ([knock], [])
    network.now += 1
    assert call() == [knock]


def test_a_strangers_address_request_is_answered_without_telling_the_agent(network, alpha):
    """The agent would conclude from `dialled` at which address others reach it."""
    network.outsider = lambda _: encode(Ack(0))
    request = encode(make_view_query(AddressRequest(IPv6Address("2001:db8::1"), "n" * 64)))
    answer = decode_stream_message(network.ask(alpha, request))
    assert (answer.join, answer.nodes) == (False, ())
    assert read_address_report(answer) == AddressReport(OUTSIDE.ip, is_reached=True)
    assert alpha.events == []
    network.ask(alpha, B.seal(request, A))
    assert [type(event) for event in alpha.events] == [ReportRequested]


def test_whoever_forwards_a_members_address_request_cannot_answer_the_callback(network, alpha):
    network.outsider = lambda _: encode(Ack(0))
    network.ask(alpha, request := B.seal(encode(make_view_query(AddressRequest(A.at.ip, "bravo"))), A))
    callback, answer = (one.plain for one in network.sent if one.sender is alpha)
    assert isinstance(decode_stream_message(B.open(callback, A)), Ping)
    report = decode_stream_message(B.open(answer, A, Envelope.from_bytes(request).nonce))
    assert read_address_report(report) == AddressReport(OUTSIDE.ip, is_reached=False)


def test_a_long_address_request_gets_the_doors_answer(network, alpha):
    padded = encode_extensions([AddressRequest(A.at.ip, "x"), UnknownExtension(99, bytes(MAX_SHORT_MESSAGE_BYTES))])
    assert DoorAnswer.from_bytes(network.ask(alpha, encode(PushPull(False, (), padded))))


def test_an_address_check_takes_no_statements(network, alpha):
    """A stranger can order any number of checks, and each answer would cost a hundred signatures."""
    network.outsider = lambda _: bytes(DoorAnswer(B.chain, (REVOCATION,)))
    answer = network.ask(alpha, encode(make_view_query(AddressRequest(A.at.ip, "x"))))
    assert not read_address_report(decode_stream_message(answer)).is_reached
    assert not any(isinstance(event, StatementsReceived) for event in alpha.events)


@pytest.mark.parametrize(
    ("request_", "certificates"),
    [(PUSH_PULL, ()), (b"junk", ()), (encode_knock(THIEF.public_key), ()), (encode_knock(B.public_key), B.chain)],
    ids=["a push/pull", "junk", "a revoked node's knock", "a signed node's knock"],
)
def test_the_door_tells_who_it_is_who_is_revoked_and_the_knockers_certificate(network, alpha, request_, certificates):
    assert DoorAnswer.from_bytes(network.ask(alpha, request_)) == DoorAnswer(A.chain, (*certificates, REVOCATION))


def test_with_unsigned_a_message_without_an_envelope_is_handled_as_without_an_owner(network):
    alpha = network.start(A, unsigned=("go",))
    for name in ("go", "other"):
        network.send(alpha, encode(Alive(1, name, OUTSIDE.ip.packed, PORT, b"")))
    assert alpha.others == {"go"}
    assert len(decode_stream_message(network.ask(alpha, PUSH_PULL)).nodes) == 2
    assert DoorAnswer.from_bytes(network.ask(alpha, encode_knock(B.public_key))).chain == A.chain


# --- what a node sends

KNOCK, ENVELOPE, PLAIN = MessageType.KNOCK, MessageType.ENVELOPE, MessageType.PUSH_PULL
KINDS = {
    "strict": lambda name: (make_keys(name), {}),
    "lenient": lambda name: (make_keys(name), {"unsigned": ALL}),
    "waiting": lambda name: (make_keys(name, None), {}),
    "exempt": lambda name: (make_keys(name, None), {"unsigned": ALL}),
    "foreign": lambda name: (make_keys(name, TOKEN), {"owners": (TOKEN,)}),
    "ownerless": lambda name: (make_keys(name, None), {"owners": ()}),
}


@pytest.mark.parametrize(
    ("caller", "called", "requests", "failure"),
    [
        ("strict", "strict", [KNOCK, ENVELOPE], ""),
        ("strict", "lenient", [KNOCK, ENVELOPE], ""),
        ("strict", "waiting", [KNOCK], TurnedAway.NOT_APPROVED),
        ("strict", "exempt", [KNOCK], TurnedAway.NOT_APPROVED),
        ("strict", "foreign", [KNOCK], TurnedAway.NOT_APPROVED),
        ("strict", "ownerless", [KNOCK], TurnedAway.NOT_APPROVED),
        ("lenient", "strict", [PLAIN, ENVELOPE], ""),
        ("lenient", "lenient", [PLAIN], ""),
        ("lenient", "exempt", [PLAIN], ""),
        ("lenient", "ownerless", [PLAIN], ""),
        ("waiting", "strict", [KNOCK], TurnedAway.NOT_ACCEPTED),
        ("waiting", "lenient", [KNOCK], TurnedAway.NOT_ACCEPTED),
        ("exempt", "strict", [PLAIN, KNOCK], TurnedAway.NOT_ACCEPTED),
        ("exempt", "lenient", [PLAIN], ""),
        ("exempt", "ownerless", [PLAIN], ""),
        ("ownerless", "strict", [PLAIN], TurnedAway.HAS_OWNER),
        ("ownerless", "lenient", [PLAIN], ""),
    ],
)
def test_a_join_between_any_two_kinds_of_node(network, caller, called, requests, failure):
    """Those that accept each other stay alive to each other, and the others learn nothing."""
    one, other = (network.start(keys, **options) for keys, options in (KINDS[caller]("alpha"), KINDS[called]("bravo")))
    network.join(one, other.at)
    assert (list_requests(network, one), list_failures(one)) == (requests, [failure])
    network.run(15)
    assert (one.others, other.others) == ((set(), set()) if failure else ({"bravo"}, {"alpha"}))
    assert one.node.me.incarnation == other.node.me.incarnation == 1


@pytest.mark.parametrize("unsigned", [(), ALL])
def test_signed_members_exchange_nothing_but_envelopes(network, unsigned):
    """One of them fails, so that there are indirect pings, stream pings and suspicions too."""
    machines = [network.start(keys, unsigned=unsigned) for keys in (A, B, C)]
    for machine in machines[1:]:
        network.join(machine, A.at)
    network.sent.clear()
    network.run(5)
    del network.machines[C.at]
    network.run(65)
    assert [machine.others for machine in machines[:2]] == [{"bravo"}, {"alpha"}]
    assert {one.plain[0] for one in network.sent} == {ENVELOPE}


def test_packets_are_sealed_for_the_name_and_not_for_the_endpoint(network):
    """Bravo advertises charlie at its own address, and must not get to read, or answer, what is meant for charlie."""
    alpha = network.start(A)
    network.send(alpha, B.seal(join_parts([encode(B.alive()), encode(C.alive(at=B.at))]), A), B.at)
    readers = {}
    network.run(2.5)
    for sent, keys in product(network.sent, (B, C)):
        with suppress(WireError):
            if sent.is_datagram:
                pings = (one for one in read_packet(sent.plain, keys) if isinstance(one, Ping))
                readers |= {(ping.node, keys.name): sent.to for ping in pings}
    assert readers == {("bravo", "bravo"): B.at, ("charlie", "charlie"): B.at}


@pytest.mark.parametrize("is_answered", [True, False])
def test_a_relayed_ack_is_sealed_for_the_member_that_asked(network, alpha, is_answered):
    """It names charlie as the requester, so that the ack goes to charlie's address."""
    request = IndirectPing(77, C.at.ip.packed, PORT, "charlie", True, C.at.ip.packed, PORT, "charlie")
    (sent,) = network.send(alpha, B.seal(encode(request), A), B.at)
    (ping,) = read_packet(sent.plain, C)
    if is_answered:
        (reply,) = network.send(alpha, C.seal(encode(Ack(ping.seq_no)), A), C.at)
    else:
        network.sent.clear()
        alpha.node._prober.expire_proxied_pings(network.now + 1)
        network.settle()
        (reply,) = network.sent
    assert (reply.to, read_packet(reply.plain, B)) == (C.at, (Ack(77) if is_answered else Nack(77),))


def test_a_join_at_a_members_address_saves_the_knock_and_survives_a_wrong_guess(network, alpha):
    network.machines[B.at] = network.start(C)
    network.join(alpha, B.at)
    assert (list_requests(network, alpha), list_failures(alpha)) == ([ENVELOPE, ENVELOPE], [""])


def test_a_request_is_repeated_only_once(network, alpha):
    shown = iter([B, C, B])
    network.outsider = lambda _: bytes(DoorAnswer(next(shown).chain))
    network.join(alpha, OUTSIDE)
    assert list_requests(network, alpha) == [MessageType.KNOCK_WITH_DIGESTS, ENVELOPE]
    assert list_failures(alpha) == [TurnedAway.NOT_ACCEPTED]


@pytest.mark.parametrize("unsigned", [(), ALL])
@pytest.mark.parametrize("answerer", ["bravo", "charlie", "a recording", "no envelope"])
def test_an_answer_counts_only_from_the_member_that_was_asked_and_for_this_request(network, unsigned, answerer):
    alpha, nonces = network.start(A, unsigned=unsigned), []
    network.send(alpha, B.seal(encode(B.alive()), A), B.at)

    def answer(request: bytes) -> bytes:
        nonces.append(Envelope.from_bytes(request).nonce)
        if len(nonces) == 1 or answerer == "a recording":
            return B.seal(PUSH_PULL, A, nonces[0])
        return PUSH_PULL if answerer == "no envelope" else make_keys(answerer).seal(PUSH_PULL, A, nonces[1])

    network.outsider = answer
    network.join(alpha, B.at)
    network.join(alpha, B.at)
    assert [not failure for failure in list_failures(alpha)] == [True, answerer == "bravo"]


def test_a_node_without_a_certificate_sends_only_knocks_and_address_requests(network):
    alpha, bravo = network.start(A), network.start(WAITING)
    network.join(bravo, A.at)
    bravo.node.start_view_query(A.at, network.now)
    bravo.node.announce_on_link()
    network.run(70)
    assert {read_knock(one.plain).public_key for one in network.sent if one.sender is bravo} == {B.public_key}
    bravo.node.start_view_query(A.at, network.now, AddressRequest(A.at.ip, "bravo"))
    network.settle()
    assert bravo.events[-1].address == AddressReport(B.at.ip, is_reached=True)
    assert alpha.others == set()


def test_a_knock_brings_the_certificate_once_an_owner_has_signed_it(network):
    alpha, bravo = network.start(A, *B.chain), network.start(WAITING)
    network.join(bravo, A.at)
    assert bravo.ownership.chain == B.chain
    network.join(bravo, A.at)
    assert alpha.others == {"bravo"}


@pytest.mark.parametrize("is_datagram", [True, False])
def test_a_node_without_a_certificate_knocks_at_those_who_call_it(network, is_datagram):
    """It has founded the mesh, or lost its state, and knows nobody."""
    alpha, bravo = network.start(A, *B.chain), network.start(WAITING)
    if is_datagram:
        network.send(bravo, A.seal(encode(Ping(1, "bravo")), B), A.at)
    else:
        network.join(alpha, B.at)
    assert bravo.ownership.chain == B.chain


def test_it_knocks_back_once_per_second(network):
    bravo = network.start(WAITING)
    for _ in range(10):
        network.send(bravo, b"junk")
        network.now += 0.25
    assert list_requests(network, bravo) == [KNOCK] * 3


def test_a_revoked_node_learns_of_it_at_the_door(network):
    alpha, thief = network.start(A), network.start(THIEF)
    network.join(thief, A.at)
    alpha.merge([REVOCATION], network.now)
    network.run(5)
    assert (thief.ownership.is_revoked, thief.others, alpha.others) == (True, set(), set())


def test_nodes_find_each_other_on_a_link_by_a_knock(network):
    alpha, bravo = network.start(A), network.start(B)
    alpha.node.announce_on_link()
    network.settle()
    (call,) = network.sent
    assert (call.to, call.plain) == (Endpoint(ALL_ON_LINK[4], PORT), encode_knock(A.public_key))
    network.send(bravo, call.plain, A.at, call.to.ip)
    assert (alpha.others, bravo.others) == ({"bravo"}, {"alpha"})


# --- sizes

LONGEST = make_keys("w" * 64, TOKEN, "w" * 64)


def test_the_longest_announcement_is_gossiped_in_an_envelope_with_the_longest_chain(network):
    """The network refuses a datagram that is too long. Only a node under `--unsigned` can have so long a name."""
    sender, bravo = network.start(LONGEST, unsigned=ALL), network.start(B, unsigned=ALL)
    network.join(sender, B.at)
    longest = Alive(1, "n" * MAX_NAME_BYTES, IPv6Address("2001:db8::1").packed, PORT, b"m" * MAX_SENT_META_BYTES)
    for name in "nop":
        network.send(sender, encode(replace(longest, node=name * MAX_NAME_BYTES)))
    network.run(1)
    assert len(bravo.others) == 4


def test_the_longest_change_of_address_fits_one_packet():
    """The leave and the arrival must travel together. An IPv6 overlay makes the certificate longest."""
    name, certificate = LONGEST.name, LONGEST.chain[0]
    chain = SignedStatement(certificate.statement + bytes(12), certificate.signature), LONGEST.chain[1]
    messages = Dead(2**32 - 1, name, name), Alive(2**32 - 1, name, bytes(16), 65535, bytes(MAX_SENT_META_BYTES))
    size = len(join_parts([*map(encode, messages)])) + measure_overhead(chain) + ENCRYPTION_OVERHEAD_BYTES
    assert size <= UDP_BUFFER_SIZE


def test_a_member_cannot_ban_another_for_good_while_the_clock_is_unset(network):
    alpha = network.start(A)
    alpha.node.set_wall_clock(0, network.now)
    network.send(alpha, THIEF.seal(encode(UserMessage(encode_extensions([ForgetMessage("bravo", 1 << 31)]))), A))
    assert ("bravo", 1 << 31) in alpha.node.get_ended_incarnations()
    alpha.node.set_wall_clock(TODAY, network.now)
    for incarnation, others in ((0, set()), (1, {"bravo"})):  # as for a name that it has never seen
        network.send(alpha, B.seal(encode(B.alive(incarnation)), A), B.at)
        assert alpha.others == others


@pytest.mark.parametrize("is_sealed", [True, False])
def test_rules_count_only_in_an_envelope_even_for_a_name_that_needs_no_approval(network, is_sealed):
    alpha = network.start(A, unsigned=("bravo",))
    network.send(alpha, encode((B if is_sealed else WAITING).alive()), B.at)
    report = RulesReport(bytes(32), False, False, (), (), ())
    answer = encode(PushPull(False, (), encode_extensions([report])))
    network.outsider = lambda request: B.seal(answer, A, Envelope.from_bytes(request).nonce) if is_sealed else answer

    alpha.node.start_member_query(alpha.node.get_member("bravo"), network.now, RulesRequest("bravo"))
    network.settle()
    assert (alpha.events[-1].failure, alpha.events[-1].rules) == ("", report if is_sealed else None)
