"""Saving revocation sources, and visiting them. tests/unit/agent/mesh/keys/test_revocation_sources.py shows what makes
one."""

from __future__ import annotations

import asyncio
from dataclasses import replace

from tests.unit.agent.owned_node import Other, OwnedNode, approve_me, in_event_loop, running, wait_until
from tests.unit.real_helper import OWN_KEY, OWNER, PINNED
from wesher.agent.keys import revocation_polling as module
from wesher.agent.swim.event import PushPullFinished, StatementsReceived
from wesher.agent.swim.io import Connect
from wesher.common.state.saved_state import RevocationSource
from wesher.common.wire.endpoint import Endpoint
from wesher.common.wire.messages import NodeState, PushNodeState

DB, THIEF = Other("db", 2), Other("thief", 3)


def answer(other: Other) -> PushPullFinished:
    own = PushNodeState(other.name, other.endpoint.ip.packed, other.endpoint.port, other.meta, 1, NodeState.ALIVE)
    return PushPullFinished(other.endpoint, join=False, chain=other.certificate.chain, first_entry=own)


def source(other: Other) -> RevocationSource:
    return RevocationSource(other.public_key, other.endpoint)


def take_dialled(node: OwnedNode) -> list[Endpoint]:
    return [action.to for action in node.node.drain_actions() if isinstance(action, Connect)]


@in_event_loop
async def test_the_address_of_a_member_that_has_answered_is_saved_as_its_source() -> None:
    node = OwnedNode(approve_me())
    node.meet(DB)
    async with running(node.local_node.keep_saving()):
        node.keys.on_event(answer(DB))
        await wait_until(lambda: node.disk.saved)
    assert node.disk.saved.revocation_sources == (source(DB),)


@in_event_loop
async def test_every_saved_source_is_visited_even_if_gossip_places_its_member_elsewhere(monkeypatch) -> None:
    monkeypatch.setattr(module, "VISIT_INTERVAL_S", 0.01)
    others = [Other(f"n{host}", host) for host in range(10, 15)]
    node, dialled = OwnedNode(approve_me(), revocation_sources=tuple(map(source, others))), list[Endpoint]()
    node.meet(others[0], replace(others[1], host=THIEF.host))
    async with running(node.keys.polling.run()):
        await wait_until(lambda: dialled.extend(take_dialled(node)) or len(dialled) >= len(others))
    assert dialled[: len(others)] == [other.endpoint for other in others]


@in_event_loop
async def test_a_revoked_source_is_neither_saved_nor_visited() -> None:
    node = OwnedNode(approve_me(), revocation_sources=(source(THIEF), source(DB)))
    node.keys.on_event(StatementsReceived((OWNER.revoke(THIEF.public_key),)))
    await node.local_node.save()
    assert node.disk.saved.revocation_sources == (source(DB),)
    dialled = list[Endpoint]()
    async with running(node.keys.polling.run()):
        await wait_until(lambda: dialled.extend(take_dialled(node)) or dialled)
    assert dialled == [DB.endpoint]


@in_event_loop
async def test_a_node_that_is_revoked_or_has_no_owner_visits_nobody() -> None:
    sources = (source(DB),)
    for node in (
        OwnedNode(approve_me(), OWNER.revoke(OWN_KEY), revocation_sources=sources),
        OwnedNode(pinned=PINNED, revocation_sources=sources),
    ):
        async with running(node.keys.polling.run()):
            await asyncio.sleep(0)  # the first round comes before the first wait
        assert take_dialled(node) == []


@in_event_loop
async def test_a_push_pull_that_has_failed_makes_no_source() -> None:
    node = OwnedNode(approve_me())
    node.keys.polling.on_push_pull(PushPullFinished(DB.endpoint, join=False, failure="refused"))
    assert node.local_node.revocation_sources.sources == ()
