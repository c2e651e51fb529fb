"""The queries for the views of all members, and the handshakes of this node's own tunnels."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection
from ipaddress import IPv4Address
from random import Random
from types import SimpleNamespace
from typing import Any

import pytest

from tests.unit.agent.known_members import make_node_with_members
from tests.unit.agent.swim.single_node import sealed
from tests.unit.agent.swim.virtual_network import START, endpoint
from wesher.agent.api import topology
from wesher.agent.api.topology import MAX_CONCURRENT_QUERIES, TopologyQuery
from wesher.agent.helper.client import HelperGone
from wesher.agent.swim.event import ViewQueryFinished
from wesher.agent.swim.member import Member
from wesher.agent.swim.node import Node
from wesher.agent.tunnels import reports
from wesher.agent.tunnels.reports import TunnelReporter, TunnelStatusCache
from wesher.common.host.peer_status import PeerStatus
from wesher.common.wire.endpoint import Endpoint
from wesher.common.wire.extensions import Handshake, HandshakeReport
from wesher.common.wire.messages import Dead, Suspect
from wesher.common.wire.view_query import HANDSHAKE_REQUEST
from wesher.warden.protocol import Peer


class Adapter:
    """Replaces the transport, and notes the endpoints that are asked. All of them answer, except `silent` ones."""

    def __init__(self, node: Node, silent: Collection[Endpoint] = (), seed: int = 1) -> None:
        self.node = node
        self.queried: list[Endpoint] = []
        self.running = 0
        self.max_running = 0
        self.query = TopologyQuery(node, self, None, Random(seed))
        self._silent = silent

    async def query_member(self, member: Member) -> ViewQueryFinished:
        """Answer soon, or never."""
        to = member.endpoint
        self.queried.append(to)
        self.running += 1
        self.max_running = max(self.max_running, self.running)
        if to in self._silent:
            await asyncio.Event().wait()
        await asyncio.sleep(0)
        self.running -= 1
        return ViewQueryFinished(to)


def run_query(
    node: Node, silent: Collection[Endpoint] = (), seed: int = 1
) -> tuple[dict[str, ViewQueryFinished], Adapter]:
    """Return the views of all members, and the adapter."""

    async def run() -> tuple[dict[str, ViewQueryFinished], Adapter]:
        adapter = Adapter(node, silent, seed)
        return await adapter.query.query_members(), adapter

    return asyncio.run(run())


@pytest.fixture
def short_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let the queries end after a second."""
    monkeypatch.setattr(topology, "QUERY_TIMEOUT_S", 1.0)


def test_each_other_member_is_asked_once():
    """Suspected and failed members are asked, too, but not those that have left. The number of queries at once is
    limited."""
    node = make_node_with_members(*range(2, 50))
    for message in (Suspect(1, "n2", "n3"), Dead(1, "n4", "n3"), Dead(1, "n5", "n5")):
        node.receive_datagram(sealed(message), endpoint(3), START)
    found, adapter = run_query(node)
    assert found.keys() == {f"n{number}" for number in range(2, 50)} - {"n5"}
    assert found == {name: ViewQueryFinished(endpoint(int(name[1:]))) for name in found}
    assert sorted(adapter.queried) == sorted(view.endpoint for view in found.values())
    assert adapter.max_running == MAX_CONCURRENT_QUERIES
    assert adapter.queried.index(endpoint(4)) == len(adapter.queried) - 1  # live members are asked first


def test_a_node_without_other_members_sends_no_queries():
    assert run_query(make_node_with_members())[0] == {}


@pytest.mark.covers("T-42")
def test_members_that_do_not_answer_cannot_delay_the_result_for_long(short_timeout):
    """The result shows which members have answered. Some were not asked because of the slow ones."""
    silent = [endpoint(number) for number in range(2, 2 + MAX_CONCURRENT_QUERIES)]
    found, adapter = run_query(make_node_with_members(*range(2, 2 + 2 * MAX_CONCURRENT_QUERIES)), silent)
    assert len([to for to in adapter.queried if to in silent]) == MAX_CONCURRENT_QUERIES
    answered = [view.endpoint for view in found.values() if not view.failure]
    assert sorted(answered) == sorted(to for to in adapter.queried if to not in silent)


def test_callers_at_the_same_time_get_the_same_result(short_timeout):
    """If one caller gives up, the other still gets its result. A later query asks all members again, also the slow
    one."""

    async def run() -> list[Any]:
        adapter = Adapter(make_node_with_members(2, 3), [endpoint(2)])
        first, second = (asyncio.create_task(adapter.query.query_members()) for _ in range(2))
        await asyncio.sleep(0)
        first.cancel()
        found = await second
        before = list(adapter.queried)
        again = asyncio.create_task(adapter.query.query_members())
        await again
        return [found["n3"].failure, sorted(before), len(adapter.queried)]

    assert asyncio.run(run()) == ["", [endpoint(2), endpoint(3)], 4]


def test_in_a_large_mesh_only_some_members_are_asked(monkeypatch):
    """The total size of the views is limited. Each query asks other members, but live ones first."""
    monkeypatch.setattr(topology, "MAX_VIEW_ENTRIES", 50)
    node = make_node_with_members(*range(2, 11))
    assert len(run_query(node)[0]) == 5
    assert len({name for seed in range(20) for name in run_query(node, seed=seed)[0]}) == 9
    for number in range(2, 8):
        node.receive_datagram(sealed(Dead(1, f"n{number}", "n9")), endpoint(9), START)
    assert {"n8", "n9", "n10"} < run_query(node)[0].keys()


# --- this node's own tunnels


def peer(name: str) -> Peer:
    """Return an active peer with its own key."""
    return Peer(name.encode().ljust(32, b"k"), IPv4Address("192.0.2.9"), IPv4Address("10.0.0.7"), name)


class Helper:
    """A helper that returns its tunnels when `may_answer` is set. `last_handshakes` has their times by the name of the
    peer."""

    def __init__(self, **last_handshakes: int) -> None:
        self.last_handshakes = last_handshakes
        self.request_count = 0
        self.may_answer = asyncio.Event()
        self.gone = False

    async def read_status(self) -> list[PeerStatus]:
        """Return the tunnels, as HelperClient does."""
        self.request_count += 1
        await self.may_answer.wait()
        if self.gone:
            raise HelperGone("gone")
        return [PeerStatus(peer(name).public_key, None, at, 0, 0) for name, at in self.last_handshakes.items()]


class HandshakeReceiver:
    """Replaces the node and its transport, and notes the handshakes that the node should send."""

    def __init__(self) -> None:
        self.tunnels: list[list[Handshake]] = []
        self.processed = 0

    def send_report(self, _: object, report: list[HandshakeReport]) -> None:
        """Note the handshakes."""
        self.tunnels.append([tunnel for part in report for tunnel in part.handshakes])

    def process_output(self) -> None:
        """Count the call."""
        self.processed += 1


def with_helper(run: Callable[[Helper, TunnelStatusCache], Any], **last_handshakes: int) -> Any:
    """Run a coroutine function with a helper that has tunnels to a, b and c, and with its handshakes."""

    async def main() -> Any:
        helper = Helper(**{"a": 0, **last_handshakes})
        return await run(
            helper,
            TunnelStatusCache(helper, SimpleNamespace(active_peers={name: peer(name) for name in ("c", "b", "a")})),
        )

    return asyncio.run(main())


def make_reporter(node: HandshakeReceiver, own: TunnelStatusCache) -> TunnelReporter:
    """Return the reporter of `node`, which needs nothing else for a report of handshakes."""
    return TunnelReporter(node, node, None, None, own, lambda _: "")


def test_handshakes_are_reported_as_ages(monkeypatch):
    """The age is None if there was no handshake, or if the helper does not know the peer. It is never negative."""
    monkeypatch.setattr(reports.time, "time", lambda: 1000.4)

    async def run(helper: Helper, own: TunnelStatusCache) -> list[Handshake]:
        helper.may_answer.set()
        return await own.read_handshakes()

    assert with_helper(run, b=990) == [Handshake("a", None), Handshake("b", 10), Handshake("c", None)]
    assert with_helper(run, b=2000)[1] == Handshake("b", 0)


@pytest.mark.covers("T-41")
def test_the_helper_is_asked_at_most_once_a_second(monkeypatch):
    """It does not matter how many members want the handshakes."""
    now = [100.0]
    monkeypatch.setattr(reports, "monotonic", lambda: now[0])

    async def run(helper: Helper, own: TunnelStatusCache) -> list[int]:
        helper.may_answer.set()
        counts = []
        for later in (0.0, 0.5, 0.5, 0.9):
            now[0] += later
            await own.read_handshakes()
            counts.append(helper.request_count)
        return counts

    assert with_helper(run) == [1, 1, 2, 2]


def test_members_that_ask_at_the_same_time_get_one_report():
    """The helper is asked only once. A member that asks later gets its own report."""

    async def run(helper: Helper, own: TunnelStatusCache) -> tuple[int, list[int]]:
        node = HandshakeReceiver()
        reporter = make_reporter(node, own)
        counts = []
        reporter.on_report_requested(HANDSHAKE_REQUEST)
        await asyncio.sleep(0)
        reporter.on_report_requested(HANDSHAKE_REQUEST)
        helper.may_answer.set()
        for _ in range(3):
            await asyncio.sleep(0)
        counts.append(len(node.tunnels))
        reporter.on_report_requested(HANDSHAKE_REQUEST)
        for _ in range(3):
            await asyncio.sleep(0)
        counts.append(len(node.tunnels))
        assert [tunnel.peer for tunnel in node.tunnels[0]] == ["a", "b", "c"]
        assert node.processed == len(node.tunnels)
        return helper.request_count, counts

    assert with_helper(run) == (1, [1, 2])


def test_without_a_helper_no_handshakes_are_sent():
    """Not even an empty report is sent. An empty report would mean that the node has no tunnels."""

    async def run(helper: Helper, own: TunnelStatusCache) -> list[list[Handshake]]:
        node = HandshakeReceiver()
        helper.gone = True
        helper.may_answer.set()
        make_reporter(node, own).on_report_requested(HANDSHAKE_REQUEST)
        for _ in range(3):
            await asyncio.sleep(0)
        return node.tunnels

    assert with_helper(run) == []
