"""A node with a certificate moves only to an address that has been signed for it. tests/sim has the conflicts of nodes
without an owner."""

from __future__ import annotations

from contextlib import AbstractAsyncContextManager
from dataclasses import replace
from random import Random
from types import SimpleNamespace
from typing import Any

import pytest

from tests.unit.agent.owned_node import (
    ME,
    TOKEN,
    Other,
    OwnedNode,
    address_of,
    approve_me,
    in_event_loop,
    running,
    wait_until,
)
from tests.unit.real_helper import OWNED, OWNER
from wesher.agent.mesh.address import own_address
from wesher.agent.mesh.address.own_address import MoveBackoff
from wesher.agent.tunnels.address_conflict import AddressConflictResolver
from wesher.common.admission.statements import read_advertised_certificate

RIVAL = Other("rival", given_address=ME.address)
STATIC = replace(OWNED, static_addresses=True)  # lets the rival have an address that isn't derived from its name


@pytest.fixture(autouse=True)
def _without_delay(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(own_address, "INITIAL_MOVE_DELAY_S", 0.0)


def make_resolver(node: OwnedNode) -> tuple[AddressConflictResolver, AbstractAsyncContextManager[None]]:
    peer_sync: Any = SimpleNamespace(active_peers={}, request_sync=lambda **_: None)
    resolver = AddressConflictResolver(
        node.calls, node.node, node.local_node, peer_sync, node.core.known_nodes, MoveBackoff(Random(0)), ()
    )
    resolver.on_members_changed()
    return resolver, running(resolver.run())


async def assert_moves(node: OwnedNode, attempt: int) -> None:
    """The helper, the state file and the advertised certificate must all end up at that address."""

    def has_moved() -> bool:
        certificate = read_advertised_certificate(ME.name, node.node.me.meta)
        return certificate is not None and certificate.address == address_of(ME.name, attempt)

    resolver, task = make_resolver(node)
    async with task:
        await wait_until(has_moved)
    assert node.helper.link.address == address_of(ME.name, attempt)
    assert (node.disk.saved.local_node.attempt, resolver.problem) == (attempt, "")


@in_event_loop
async def test_a_node_moves_to_the_address_in_its_certificate_without_a_conflict() -> None:
    await assert_moves(OwnedNode(approve_me(7)), 7)


@pytest.mark.parametrize("attempts", [(), (0, 5)], ids=["unapproved", "approved for two addresses"])
@in_event_loop
async def test_without_a_conflict_any_other_node_stays_where_it_is(attempts: tuple[int, ...]) -> None:
    node = OwnedNode(*map(approve_me, attempts))
    resolver, task = make_resolver(node)
    resolver.problem = "not checked yet"
    async with task:
        await wait_until(lambda: not resolver.problem)
    assert node.helper.link.address == ME.address


@in_event_loop
async def test_a_node_that_loses_its_address_skips_those_that_are_not_signed_for_it() -> None:
    node = OwnedNode(approve_me(0), approve_me(5), pinned=STATIC)
    node.meet(RIVAL)
    await assert_moves(node, 5)


@in_event_loop
async def test_a_tokens_node_gives_way_to_an_owners_certificate_even_if_its_holder_is_down() -> None:
    own = approve_me(0, TOKEN), approve_me(3, TOKEN), OWNER.grant(TOKEN, "se", OWNER.net)
    await assert_moves(OwnedNode(*own, *RIVAL.certificate.chain), 3)


@in_event_loop
async def test_a_node_with_one_signed_address_keeps_it_and_names_its_rival() -> None:
    node = OwnedNode(approve_me(), pinned=STATIC)
    node.meet(RIVAL)
    resolver, task = make_resolver(node)
    async with task:
        await wait_until(lambda: resolver.problem)
        assert resolver.problem == f"SIGNED_ADDRESS_TAKEN {ME.address} rival"
        assert node.helper.link.address == node.local_node.session.address == ME.address

        node.keys.statements.on_statements_received([OWNER.revoke(RIVAL.public_key)])
        resolver.on_members_changed()
        await wait_until(lambda: not resolver.problem)
