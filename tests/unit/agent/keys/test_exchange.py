"""The way of a new cluster key in a mesh with an owner: who gets it, and which keys a node believes."""

from __future__ import annotations

import asyncio
import base64
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from random import Random
from typing import Any

import pytest
from nacl.bindings import crypto_box_seal_open, crypto_scalarmult_base

from tests.lab.owner import Owner
from tests.unit.agent.fake_local_node import TODAY, Disk, make_local_node
from tests.unit.swim.single_node import alive, sealed, stream
from tests.unit.swim.virtual_network import KEY, START, endpoint, make_node
from wesher.agent.events import EventHistory, LogRateLimit
from wesher.agent.keys.exchange import KeyExchange
from wesher.agent.keys.rotation import KeyRotation
from wesher.faults import CommandRefused
from wesher.mesh import ordered_keys
from wesher.mesh.cluster_keys import ClusterKeys, digest_key
from wesher.mesh.ordered_keys import CLOSE_DELAY_S
from wesher.swim.event import ReportRequested, ViewQueryFinished
from wesher.swim.io import Endpoint, SendStream, StreamAccepted, StreamData
from wesher.swim.node import Node
from wesher.swim.view_query import make_view_query, read_key_answer
from wesher.wire.extensions import KeyPhase, KeyRecord, KeyRequest, SignedStatement, decode_extensions
from wesher.wire.keyring import Keyring
from wesher.wire.messages import ErrorReply, PushPull
from wesher.wire.stream import StreamReader

OWNER = Owner()
NEW, PLANTED = b"\x22" * 32, b"\x33" * 32
PRIVATE = b"\x44" * 32
PUBLIC = crypto_scalarmult_base(PRIVATE)
CERTIFICATE = OWNER.approve("web", PUBLIC)
OWN_CERTIFICATE = OWNER.approve("me", b"\x01" * 32, "10.0.0.7")
ORDER = OWNER.order(TODAY, digest_key(NEW), 1)


@dataclass
class Gossip:
    """A transport that gives the next of `answers` to each question, and notes the questions."""

    node: Node
    answers: list[ViewQueryFinished] = field(default_factory=list)
    asked: list[tuple[Any, bytes | None]] = field(default_factory=list)
    relay: None = None

    async def query_view(self, to: Endpoint, request: Any, key: bytes | None = None) -> ViewQueryFinished:
        """Return the next answer."""
        assert to == endpoint(2)
        self.asked.append((request, key))
        return self.answers.pop(0)

    def process_output(self) -> None:
        """Leave the output to the test."""


class Helper:
    """A helper that opens each box, and finds in it what the box ends with."""

    async def open_box(self, box: bytes) -> bytes:
        """Return the last 32 bytes of the box."""
        return box[-32:]


@dataclass
class Parts:
    """A node with an owner, and the member `b` at endpoint 2."""

    node: Node
    gossip: Gossip
    rotation: KeyRotation
    exchange: KeyExchange

    @property
    def keys(self) -> ClusterKeys:
        """The cluster keys of the node."""
        return self.rotation._local_node.keys

    def add(self, *statements: SignedStatement) -> None:
        """Give the node what the owner has signed."""
        self.rotation._ownership.merge(statements, self.node.members())
        self.node.set_statements(self.rotation._ownership.statements.signed, START)


def run(test: Callable[[Parts], Awaitable[None]], owner: Owner | None = OWNER) -> None:
    """Run a coroutine function with a node that has the first key."""

    async def begin() -> None:
        node = make_node("me", endpoint(1))
        node.receive_datagram(sealed(alive("b", 2)), endpoint(2), START)
        gossip, helper = Gossip(node), Helper()
        local_node = make_local_node(node, gossip, Disk(), ClusterKeys.from_key(KEY), owner=owner)
        rotation = KeyRotation(node, local_node, local_node._known_nodes, LogRateLimit(), EventHistory(list))
        parts: Parts

        def add_statements(statements: Any) -> None:
            parts.add(*statements)

        untyped: Any = gossip, helper
        exchange = KeyExchange(node, untyped[0], local_node, untyped[1], rotation, add_statements, Random(1))
        parts = Parts(node, gossip, rotation, exchange)
        await test(parts)

    asyncio.run(begin())


async def use_new_key(parts: Parts) -> None:
    """Give the node the new key, with its order and a revocation, and close the first one."""
    parts.add(ORDER, OWNER.revoke(b"\x05" * 32))
    assert await parts.rotation.add_ordered_key(NEW)
    order = parts.rotation._ownership.statements.order
    parts.rotation._local_node.keys = ordered_keys.advance_time(parts.keys, CLOSE_DELAY_S, order)
    await parts.rotation._apply()
    parts.node.drain_actions()
    parts.node.drain_events()


def take_answer(parts: Parts, key: bytes) -> Any:
    """Return the only answer of the node, which `key` decrypts."""
    (sent,) = [action.data for action in parts.node.drain_actions() if isinstance(action, SendStream)]
    return StreamReader(Keyring([key])).feed(sent)


# --- the members that have the key


def test_a_push_pull_under_a_closed_key_gets_no_member_and_no_key():
    """An evicted node has this key. Without an owner, the answer had the new key in clear."""

    async def test(parts: Parts) -> None:
        await use_new_key(parts)
        parts.node.receive_stream(StreamAccepted(1), START)
        parts.node.receive_stream(StreamData(1, stream(PushPull(True, ()))), START)
        assert isinstance(take_answer(parts, NEW), ErrorReply)

    run(test)


@pytest.mark.parametrize(
    ("certificate", "revoked", "gets_key"),
    [(CERTIFICATE, (), True), (CERTIFICATE, (PUBLIC,), False), (None, (), False)],
    ids=["signed", "evicted", "unsigned"],
)
def test_only_a_signed_node_gets_the_new_key_and_nobody_else_can_read_it(certificate, revoked, gets_key):
    """Each of them gets the owner's statements. So an evicted node learns why it gets no key."""

    async def test(parts: Parts) -> None:
        await use_new_key(parts)
        parts.add(*map(OWNER.revoke, revoked))
        parts.node.receive_stream(StreamAccepted(1), START)
        parts.node.receive_stream(StreamData(1, stream(make_view_query(KeyRequest(0, certificate)))), START)
        (event,) = parts.node.drain_events()
        assert isinstance(event, ReportRequested)
        assert isinstance(event.request, KeyRequest)
        parts.exchange.on_key_requested(event.request)
        answer = take_answer(parts, KEY)
        assert answer.nodes == ()
        assert NEW not in answer.user_state
        statements, box = read_key_answer(answer)
        assert {ORDER, *map(OWNER.revoke, revoked)} <= {*statements}
        assert (box is not None) == gets_key
        assert box is None or crypto_box_seal_open(box, PUBLIC, PRIVATE) == NEW

    run(test)


def test_no_member_gets_a_record_of_a_key():
    """Everybody with the former key could read it."""

    async def test(parts: Parts) -> None:
        await use_new_key(parts)
        assert parts.keys.records != ()
        parts.node.receive_stream(StreamAccepted(1), START)
        parts.node.receive_stream(StreamData(1, stream(PushPull(False, ()), NEW)), START)
        messages = decode_extensions(take_answer(parts, NEW).user_state)
        assert messages
        assert not any(isinstance(message, KeyRecord) for message in messages)

    run(test)


# --- the node that needs the key


def answer(key: bytes | None, *statements: SignedStatement) -> ViewQueryFinished:
    """Return the answer of the member `b`, with `key` in a box."""
    return ViewQueryFinished(endpoint(2), statements=statements, sealed_key=None if key is None else bytes(48) + key)


def test_a_planted_key_changes_nothing():
    """It comes as a record with a higher epoch, or in a box. No order names it."""

    async def test(parts: Parts) -> None:
        before = parts.keys
        parts.rotation.on_key_record_received(KeyRecord(PLANTED, TODAY + 9, 3600, KeyPhase.USED))
        parts.gossip.answers = [answer(PLANTED), answer(PLANTED, ORDER), answer(PLANTED)]
        assert not await parts.exchange.fetch_key(endpoint(2))
        parts.add(ORDER)
        parts.gossip.answers = [answer(PLANTED)]
        assert not await parts.exchange.fetch_key(endpoint(2))
        assert parts.keys == before

    run(test)


def test_a_node_asks_again_if_the_answer_has_brought_its_certificate():
    """It was approved while it was away. Then it uses the key from the box."""

    async def test(parts: Parts) -> None:
        parts.gossip.answers = [answer(None, ORDER, OWN_CERTIFICATE), answer(NEW, ORDER)]
        assert await parts.exchange.fetch_key(endpoint(2))
        assert parts.gossip.asked == [(KeyRequest(0), KEY), (KeyRequest(0, OWN_CERTIFICATE), KEY)]
        assert parts.keys.primary.key == NEW
        assert parts.node.keyring.keys() == (NEW, KEY)

    run(test)


def test_a_node_tries_each_of_its_keys_also_the_closed_ones():
    """The other node may have missed more changes."""

    async def test(parts: Parts) -> None:
        await use_new_key(parts)
        unreadable = ViewQueryFinished(endpoint(2), "no", is_unreadable=True)
        parts.gossip.answers = [unreadable, unreadable]
        assert not await parts.exchange.fetch_key(endpoint(2))
        assert parts.gossip.asked == [(KeyRequest(TODAY), NEW), (KeyRequest(TODAY), KEY)]

    run(test)


# --- commands


def test_an_order_counts_a_repeated_revocation_only_once():
    """The owner may repeat it on a member that has forgotten the node. With too high a count, nobody gets the key."""
    known, new = b"\x51" * 32, b"\x52" * 32

    async def test(parts: Parts) -> None:
        parts.add(OWNER.revoke(known))
        made = await parts.rotation.order_key({"revoking": [base64.b64encode(key).decode() for key in (known, new)]})
        assert made["revocations"] == 2
        for wrong in ("text", [[]]):
            with pytest.raises(CommandRefused, match="BAD_REQUEST"):
                await parts.rotation.order_key({"revoking": wrong})

    run(test)


def test_a_new_key_is_used_only_after_the_owner_has_signed_its_order():
    async def test(parts: Parts) -> None:
        made = await parts.rotation.order_key({})
        assert parts.keys.primary.key == KEY
        (new,) = {*parts.keys.raw_keys} - {KEY}
        assert (made["digest"], made["revocations"]) == (digest_key(new).hex(), 0)
        parts.add(OWNER.order(made["epoch"], bytes.fromhex(made["digest"]), 0))
        parts.rotation._age_keys()
        assert parts.keys.primary.key == new

    run(test)


def test_a_new_key_is_refused_while_a_member_could_not_get_it():
    """The member `go` needs no certificate, and has none. An order would lock it out."""

    async def test(parts: Parts) -> None:
        parts.node.receive_datagram(sealed(alive("go", 3)), endpoint(3), START)
        with pytest.raises(CommandRefused, match="UNSIGNED_MEMBERS go"):
            await parts.rotation.order_key({})
        assert parts.keys.raw_keys == (KEY,)

    run(test)


def test_each_kind_of_mesh_refuses_the_commands_of_the_other():
    async def with_owner(parts: Parts) -> None:
        for command in (parts.rotation.rotate_key, parts.rotation.use_key):
            with pytest.raises(CommandRefused, match="OWNER_ORDERS_KEYS"):
                await command({"grace": 3600})

    async def without(parts: Parts) -> None:
        with pytest.raises(CommandRefused, match="NO_OWNER_HERE"):
            await parts.rotation.order_key({})

    run(with_owner)
    run(without, owner=None)
