"""Exchanges that a caller waits for, and the connections that failed."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

from tests.unit.agent.fake_local_node import Transport
from tests.unit.agent.swim.single_node import make_node_with
from tests.unit.agent.swim.virtual_network import START, endpoint, make_node
from wesher.agent.swim.event import MemberJoined, PushPullFinished, ViewQueryFinished
from wesher.agent.swim.member import Member
from wesher.common.wire.endpoint import Endpoint
from wesher.common.wire.extensions import AddressRequest
from wesher.common.wire.messages import NodeState


def with_transport(run: Callable[[Transport], Awaitable[Any]]) -> Any:
    """Run a coroutine function with the transport of a node."""

    async def begin() -> Any:
        return await run(Transport(make_node("me", endpoint(1))))

    return asyncio.run(begin())


def test_each_caller_gets_the_result_of_its_own_exchange():
    """The results may come in any order."""

    async def run(transport: Transport) -> tuple[str, str]:
        first, second = (asyncio.create_task(transport.push_pull(endpoint(number))) for number in (2, 3))
        await asyncio.sleep(0)
        transport.finish(PushPullFinished(endpoint(3), join=True, failure="no"))
        transport.finish(PushPullFinished(endpoint(2), join=True))
        return (await first).failure, (await second).failure

    assert with_transport(run) == ("", "no")


def test_two_callers_share_one_exchange():
    """If one of them gives up, the other still gets the result. A later caller begins another exchange."""

    async def run(transport: Transport) -> list[Endpoint]:
        first, second = (asyncio.create_task(transport.push_pull(endpoint(2))) for _ in range(2))
        await asyncio.sleep(0)
        first.cancel()
        await asyncio.sleep(0)
        transport.finish(PushPullFinished(endpoint(2), join=True))
        assert (await second).failure == ""
        third = asyncio.create_task(transport.push_pull(endpoint(2)))
        await asyncio.sleep(0)
        third.cancel()
        return transport.dialled

    assert with_transport(run) == [endpoint(2)] * 2


def test_a_regular_push_pull_ends_no_join():
    """The node regularly does a push/pull with a member. A result without a caller is ignored."""

    async def run(transport: Transport) -> bool:
        transport.finish(PushPullFinished(endpoint(2), join=True))
        transport.finish(ViewQueryFinished(endpoint(2)))
        waiting = asyncio.create_task(transport.push_pull(endpoint(2)))
        await asyncio.sleep(0)
        transport.finish(PushPullFinished(endpoint(2), join=False))
        transport.finish(ViewQueryFinished(endpoint(2)))
        await asyncio.sleep(0)
        return waiting.done() or not waiting.cancel()

    assert with_transport(run) is False


def test_failed_connections_are_counted_until_one_succeeds():
    """An unreadable answer also shows that there was a connection. So does a member that joins from this endpoint."""

    async def run(transport: Transport) -> list[dict[Endpoint, int]]:
        for _ in range(2):
            transport.finish(PushPullFinished(endpoint(2), join=False, failure="timed out"))
            transport.finish(PushPullFinished(endpoint(3), join=True, failure="refused"))
        found = [dict(transport.failed_dials)]
        transport.finish(PushPullFinished(endpoint(2), join=False, failure="unreadable", is_unreadable=True))
        there = endpoint(3)
        transport.finish(MemberJoined(Member("n3", there.ip.packed, there.port, b"", 1, NodeState.ALIVE, START)))
        return [*found, dict(transport.failed_dials)]

    assert with_transport(run) == [{endpoint(2): 2, endpoint(3): 2}, {}]


def test_an_address_request_to_a_neighbours_public_address_does_not_count_as_a_closed_port():
    """Gossip reaches b at its local address, and c at the one that it advertises."""

    async def run() -> dict[Endpoint, int]:
        node = make_node_with("b", "c")
        book = node._address_book
        book.set_candidates({"b": [endpoint(9).ip, endpoint(2).ip]})
        book.add_ping("b", endpoint(9).ip, 1)
        book.on_ack(1)
        transport = Transport(node)
        for to in (endpoint(2), endpoint(3)):
            transport.finish(ViewQueryFinished(to, "timed out", request=AddressRequest(to.ip, "a")))
        assert dict(transport.failed_dials) == {endpoint(3): 1}
        transport.finish(ViewQueryFinished(endpoint(2), "timed out"))
        return dict(transport.failed_dials)

    assert asyncio.run(run()) == {endpoint(2): 1, endpoint(3): 1}


def test_the_number_of_remembered_failures_is_limited():
    """Members change their addresses, and a node tries many addresses only once."""

    async def run(transport: Transport) -> bool:
        limit = transport._node.config.max_members
        for port in range(1, limit + 2):
            transport.finish(PushPullFinished(Endpoint(endpoint(2).ip, port), join=True, failure="refused"))
        return len(transport.failed_dials) <= limit

    assert with_transport(run)
