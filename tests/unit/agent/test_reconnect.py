"""The search for missing members: the node tries each remembered node that is not alive. tests/sim does this with whole
clusters."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection
from dataclasses import replace
from ipaddress import ip_address
from random import Random
from types import SimpleNamespace

import pytest

from privhelper.bounds import Address
from tests.lab import bound
from tests.unit.agent.swim.virtual_network import START, endpoint, make_node
from wesher.agent.discovery.reconnect import MAX_CONCURRENT_EXCHANGES, Reconnector
from wesher.agent.mesh.discovery.backoff import RetrySchedule
from wesher.agent.mesh.discovery.known_nodes import KnownNodes
from wesher.agent.swim.event import PushPullFinished
from wesher.common.admission.statements import Statements
from wesher.common.state.saved_state import LastState, SavedNode
from wesher.common.wire.codec import encode
from wesher.common.wire.endpoint import Endpoint
from wesher.common.wire.messages import Alive
from wesher.common.wire.packet import encrypt_packet

TODAY = 217_000_000


class NoDelay(Random):
    """Random numbers with which all nodes are due at once, again and again."""

    def uniform(self, _a: float, _b: float) -> float:
        """Return 0."""
        return 0.0


class Dialler:
    """Replaces the local node, and notes the endpoints that it should join. Exchanges with `silent` endpoints never
    end, and all others fail."""

    ownership = SimpleNamespace(is_revoked=False, public_key=b"", statements=Statements())

    def __init__(self, silent: Collection[Endpoint] = ()) -> None:
        self.dialled: list[Endpoint] = []
        self._silent = silent

    async def join(self, to: Endpoint) -> PushPullFinished:
        """Return the result at once."""
        self.dialled.append(to)
        if to in self._silent:
            await asyncio.Event().wait()
        return PushPullFinished(to, join=True, failure="no")


def make_saved_node(number: int, name: str | None = None) -> SavedNode:
    """Return a remembered node at this endpoint."""
    return SavedNode(name or f"n{number}", str(endpoint(number).ip), None, TODAY)


def list_addresses(node: SavedNode) -> list[Address]:
    return [ip_address(node.gossip_addr)]


def list_dialled(
    *remembered: SavedNode,
    until: Callable[[list[Endpoint]], bool],
    alive: Collection[int] = (),
    silent: Collection[Endpoint] = (),
) -> list[Endpoint]:
    """Return the endpoints that a node dials until `until` returns true for them. The node remembers the nodes
    `remembered`, and knows the live members at the endpoints `alive`."""

    async def run() -> list[Endpoint]:
        node = make_node("me", endpoint(1))
        for number in alive:
            message = Alive(1, f"n{number}", endpoint(number).ip.packed, endpoint(number).port, b"")
            node.receive_datagram(encrypt_packet([encode(message)], node.keyring, bytes(12)), endpoint(number), START)
        known_nodes = KnownNodes(remembered, own_name="me", forget_after=60, max_nodes=1000, now=TODAY)
        dialler = Dialler(silent)
        reconnector = Reconnector(node, dialler, known_nodes, RetrySchedule(NoDelay()), lambda: TODAY, list_addresses)
        task = asyncio.create_task(reconnector.run())
        async with asyncio.timeout(bound(30)):
            while not until(dialler.dialled):
                await asyncio.sleep(0)
        task.cancel()
        return dialler.dialled

    return asyncio.run(run())


def test_each_remembered_node_that_is_not_alive_is_tried_forever():
    """Live members are not tried."""
    found = list_dialled(
        make_saved_node(2), make_saved_node(3), make_saved_node(4), alive=[3], until=lambda so_far: len(so_far) >= 20
    )
    assert set(found) == {endpoint(2), endpoint(4)}


def test_a_node_whose_address_now_belongs_to_another_one_is_not_tried():
    """The address may also belong to this node now."""
    found = list_dialled(
        make_saved_node(1, "was here"),
        make_saved_node(3, "was there"),
        make_saved_node(4),
        alive=[3],
        until=lambda so_far: len(so_far) >= 5,
    )
    assert set(found) == {endpoint(4)}


def test_an_evicted_node_is_not_tried():
    """It is still remembered."""
    evicted = replace(make_saved_node(2), last_state=LastState.REVOKED)
    found = list_dialled(evicted, make_saved_node(4), until=lambda so_far: len(so_far) >= 5)
    assert set(found) == {endpoint(4)}


@pytest.mark.covers("T-48")
def test_the_number_of_attempts_at_once_is_limited():
    """The other streams are free for other work. The nodes that are known for longest are tried first."""
    nodes = [make_saved_node(number) for number in range(2, 200)]
    silent = [endpoint(number) for number in range(2, 200)]
    rounds = 0

    def have_some_rounds_passed(so_far: list[Endpoint]) -> bool:
        nonlocal rounds
        rounds += len(so_far) >= MAX_CONCURRENT_EXCHANGES
        return rounds > 50

    assert list_dialled(*nodes, silent=silent, until=have_some_rounds_passed) == silent[:MAX_CONCURRENT_EXCHANGES]


class NeverDue(Random):
    """Random numbers with which no node is due during a test."""

    def uniform(self, _a: float, _b: float) -> float:
        """Return a very long time."""
        return 1e6


def test_retry_now_tries_all_missing_nodes_at_once():
    """None of them is due yet."""

    async def run() -> list[Endpoint]:
        node = make_node("me", endpoint(1))
        known_nodes = KnownNodes(
            [make_saved_node(2), make_saved_node(3)], own_name="me", forget_after=60, max_nodes=1000, now=TODAY
        )
        dialler = Dialler()
        reconnector = Reconnector(node, dialler, known_nodes, RetrySchedule(NeverDue()), lambda: TODAY, list_addresses)
        task = asyncio.create_task(reconnector.run())
        for _ in range(100):
            await asyncio.sleep(0)
        assert dialler.dialled == []
        reconnector.retry_now()
        async with asyncio.timeout(bound(30)):
            while len(dialler.dialled) < 2:
                await asyncio.sleep(0.01)
        task.cancel()
        return dialler.dialled

    assert asyncio.run(run()) == [endpoint(2), endpoint(3)]
