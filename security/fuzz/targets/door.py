"""Attack a node of an owned mesh with everything that takes no valid certificate: datagrams, requests, and answers to
its knocks, joins and address requests.

The attacker has the cluster key, the keys of a revoked node and of a revoked token's node, an owner key of his own, and
the certificate of one member. The first byte of the tape says whether the node is a member or still awaits approval.

Promises:

- The node raises nothing, and decompresses nothing.
- Its members, statements, broadcasts and what it knows about its own address stay as they were.
- Its door tells all revocations to any caller, unless their digests show that they have them or another owner.
- Its waiting list holds only names that an owner could sign.
- The agent hears only of statements to check and of failed requests. A node that awaits approval also believes the
  answer to its own address request, having nobody better to ask.
- Nothing that the attacker can read names the third node, and he can open no envelope.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from typing import Final
from unittest.mock import patch

from security.fuzz.tape import Tape
from tests.lab.compression import compress_message
from tests.lab.owned_nodes import OUTSIDE, OWNER, PORT, GossipNode, Network, make_keys, make_ownership
from tests.lab.owner import Owner
from wesher.agent.mesh.keys.revocation_digests import hash_revocations
from wesher.agent.swim.event import Event, PushPullFinished, StatementsReceived, ViewQueryFinished
from wesher.agent.swim.io import ALL_ON_LINK
from wesher.agent.swim.member import Member
from wesher.common.config.options import parse_node_name
from wesher.common.wire.codec import encode
from wesher.common.wire.compound import join_compound
from wesher.common.wire.envelope import Envelope
from wesher.common.wire.errors import WireError
from wesher.common.wire.extensions import (
    AddressReport,
    AddressRequest,
    ForgetMessage,
    KeyPhase,
    KeyRecord,
    StatementList,
    encode_extensions,
)
from wesher.common.wire.knock import (
    ApprovalRequest,
    DoorAnswer,
    encode_knock,
    encode_request,
    is_door_answer,
    read_knock,
)
from wesher.common.wire.messages import Ack, Dead, ErrorReply, IndirectPing, Ping, PushPull, Suspect, UserMessage
from wesher.common.wire.view_query import HANDSHAKE_REQUEST, make_view_query

_TOKEN, _FORGER = Owner(b"t" * 32), Owner(b"f" * 32)
_VICTIM, _KNOWN, _THIRD, _THIEF = map(make_keys, ("victim", "known", "third-node", "thief"))
_REVOCATIONS: Final = (OWNER.revoke(_THIEF.public_key), OWNER.revoke(_TOKEN.public_key))
_SAVED: Final = (*_KNOWN.chain, *_THIRD.chain, *_REVOCATIONS)
_WELCOME: Final = _KNOWN.seal(join_compound([encode(_KNOWN.alive()), encode(_THIRD.alive())]), _VICTIM)

_DISGUISES: Final = (
    _THIEF,
    make_keys("web-1", _TOKEN, "web-"),
    make_keys("thief-2", _FORGER),
    replace(_THIEF, chain=_KNOWN.chain),
    replace(_THIEF, chain=_VICTIM.chain),
)
_FORGERIES: Final = (_FORGER.revoke(_KNOWN.public_key), *(signed for keys in _DISGUISES[:3] for signed in keys.chain))
_EXTENSIONS: Final = (
    StatementList(_FORGERIES),
    ForgetMessage("known", 9),
    KeyRecord(bytes(32), 9, 9, KeyPhase.USED),
    AddressReport(OUTSIDE.ip, is_reached=False),
)
_ADDRESS_REQUEST: Final = AddressRequest(OUTSIDE.ip, "victim")
_DIGESTS: Final = (
    make_ownership(_KNOWN, *_REVOCATIONS).revocation_digests,
    make_ownership(_KNOWN, _REVOCATIONS[1]).revocation_digests,
    make_ownership(_KNOWN, *_FORGERIES, owners=(_FORGER, OWNER)).revocation_digests,
    make_ownership(_KNOWN, *_FORGERIES, owners=(_FORGER,)).revocation_digests,
)
"""Those of a node that has all revocations, one, none, and another owner's."""

MESSAGES: Final = (
    encode(Ping(1, "victim")),
    encode(Ping(1, "", _KNOWN.at.ip.packed, PORT, "known")),
    encode(Ack(1)),
    encode(IndirectPing(1, _KNOWN.at.ip.packed, PORT, "known", nack=True)),
    encode(_KNOWN.alive(9, OUTSIDE)),
    encode(Suspect(9, "victim", "known")),
    encode(Dead(9, "known", "known")),
    encode(ErrorReply("no")),
    encode(PushPull(join=True, nodes=(Member.from_alive(_KNOWN.alive(9, OUTSIDE), 0.0).as_push_pull_entry(),))),
    encode(make_view_query(HANDSHAKE_REQUEST)),
    encode(make_view_query(_ADDRESS_REQUEST)),
    *(encode(UserMessage(encode_extensions([message]))) for message in _EXTENSIONS),
    *(encode(PushPull(join=False, nodes=(), user_state=encode_extensions([message]))) for message in _EXTENSIONS),
    encode_knock(_THIEF.public_key),
    *(bytes(DoorAnswer(keys.chain, _FORGERIES)) for keys in _DISGUISES[:4]),
    encode_request(ApprovalRequest("known", _THIEF.public_key, _THIEF.gossip.public_key)),
    *(encode_knock(_THIEF.public_key, digests) for digests in _DIGESTS),
)
"""What the attacker says, unless the tape spells it out. A fuzzer would take long to find these."""

WRAPPINGS: Final = 2 + len(_DISGUISES)  # none, compression, or an envelope
MOVES: Final = 7
_STEPS: Final = 16


def check(data: bytes) -> None:
    """Attack one node until the tape ends."""
    tape = Tape(data)
    network = Network()
    is_waiting = tape.number() % 2 == 1
    victim = network.start(make_keys("victim", None) if is_waiting else _VICTIM, *_SAVED)
    network.send(victim, _WELCOME, _KNOWN.at, _KNOWN.at.ip)
    assert victim.others == (set() if is_waiting else {"known", "third-node"})

    victim.events.clear()
    network.outsider = lambda request: _say(tape, request)
    before = _look_at(victim)
    with patch("wesher.common.wire.lzw.decompress", side_effect=AssertionError("decompressed")):
        for _ in range(_STEPS):
            if tape:
                _move(network, victim, tape)

    assert _look_at(victim) == before
    for waiting in victim.node.list_waiting(network.now):
        parse_node_name(waiting.request.name)
    assert all(_is_harmless(event, is_waiting=is_waiting) for event in victim.events), victim.events
    is_third_known = b"third-node" in data or _THIRD.public_key in data  # a knock gets the certificate for its key
    for sent in network.sent:
        assert is_third_known or b"third-node" not in sent.plain
        assert not _can_open(sent.plain)


def _move(network: Network, victim: GossipNode, tape: Tape) -> None:
    """Send something to the node, or have it dial the attacker, who then answers from the tape."""
    network.now += 1.0
    match tape.number() % MOVES:
        case 0:
            network.send(victim, _say(tape))
        case 1:
            network.send(victim, _say(tape), local_ip=ALL_ON_LINK[4])
        case 2:
            request = _say(tape)
            _check_door(request, network.ask(victim, request))
        case 3:
            victim.node.join([OUTSIDE], network.now)
        case 4:
            victim.node.visit(OUTSIDE, network.now)
        case 5:
            victim.node.start_view_query(OUTSIDE, network.now, _ADDRESS_REQUEST)
        case _:
            victim.node.join([_KNOWN.at], network.now)  # the attacker has taken over a member's address
    network.settle()


def _check_door(request: bytes, answer: bytes | None) -> None:
    if answer is None or not is_door_answer(answer):
        return
    knock = read_knock(request)
    if knock is not None and knock.digests is not None:
        shown = [entry for entry in knock.digests.owners if OWNER.public_key.startswith(entry.owner_id)]
        complete = hash_revocations(OWNER.public_key, _REVOCATIONS)
        if all(entry == complete for entry in shown):
            return
    assert set(_REVOCATIONS) <= set(DoorAnswer.from_bytes(answer).statements)


def _say(tape: Tape, request: bytes = b"") -> bytes:
    kind = tape.number()
    wrapping = tape.number() % WRAPPINGS
    message = MESSAGES[kind] if kind < len(MESSAGES) else tape.text() or b"\0"
    if wrapping < 2:
        return compress_message(message) if wrapping else message
    request_nonce = b""
    with suppress(WireError):
        request_nonce = Envelope.from_bytes(request).nonce
    return _DISGUISES[wrapping - 2].seal(message, _VICTIM, request_nonce)


def _look_at(victim: GossipNode) -> object:
    node = victim.node
    identity = node.identity.endpoint, node.identity.is_reached, node.identity.other_reached_ip
    return node.members(), victim.ownership.saved_statements, identity, node.heard_at, node.queued_broadcasts


def _is_harmless(event: Event, *, is_waiting: bool) -> bool:
    match event:
        case PushPullFinished():
            return bool(event.failure) and event.first_entry is None
        case ViewQueryFinished():
            return not event.nodes and (is_waiting or (bool(event.failure) and event.address is None))
    return isinstance(event, StatementsReceived)


def _can_open(plain: bytes) -> bool:
    for keys in _DISGUISES[:3]:
        for request_nonce in (b"", bytes(24)):
            with suppress(WireError):
                return bool(keys.open(plain, _VICTIM, request_nonce))
    return False
