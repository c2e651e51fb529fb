"""The reports about single tunnels, for which any member may ask."""

from __future__ import annotations

import asyncio
from ipaddress import ip_address
from types import SimpleNamespace
from typing import Any

import pytest

from tests.unit.agent.known_members import make_node_with_members
from wesher.agent.mesh.peers.peer_selection import Refusal
from wesher.agent.tunnels import reports
from wesher.agent.tunnels.reports import MAX_RUNNING_REPORTS, TunnelReporter
from wesher.common.host.peer_status import PeerStatus
from wesher.common.wire.extensions import TunnelReport, TunnelRequest
from wesher.warden.protocol import Peer


class Receiver:
    """Replaces the transport, and notes the connections and the reports."""

    def __init__(self, **parts: Any) -> None:
        self.node = make_node_with_members(*range(2, 30))
        self.sent: list[tuple[TunnelRequest, list[TunnelReport]]] = []
        self.node.send_report = lambda request, report: self.sent.append((request, report))  # type: ignore[method-assign]
        self.dialled: list[int] = []
        self.may_connect = asyncio.Event()

        def find_clock_problem(name: str) -> str:
            return "CLOCK" if name in parts.get("skewed", ()) else ""

        async def read_rules() -> SimpleNamespace:
            return SimpleNamespace(allow=(), guests=())

        peer_sync = SimpleNamespace(active_peers=parts.get("peers", {}), refused=parts.get("refused", ()))
        session = SimpleNamespace(address=ip_address("10.0.0.1"))
        local_node = SimpleNamespace(members_unable_to_read=parts.get("unable", ()), session=session)
        self.reporter = TunnelReporter(
            self.node,
            SimpleNamespace(process_output=lambda: None, dialler=self),
            local_node,
            peer_sync,
            SimpleNamespace(read_tunnels=parts.get("read_tunnels"), read_rules=read_rules),
            find_clock_problem,
        )

    async def connect(self, _: Any, endpoint: Any) -> None:
        """Note the connection, and wait until the test continues."""
        self.dialled.append(endpoint.ip.packed[-1])
        await self.may_connect.wait()


def test_members_cannot_cause_many_connections():
    """Equal requests share a report, and the number of reports at the same time is limited. A name that is no member
    causes no connection."""

    async def run() -> None:
        receiver = Receiver()
        for number in (99, *range(2, 30), *range(2, 30)):
            receiver.reporter.on_report_requested(TunnelRequest(f"n{number}"))
        for _ in range(3):
            await asyncio.sleep(0)
        assert receiver.dialled == list(range(2, 1 + MAX_RUNNING_REPORTS))
        assert receiver.sent == [(TunnelRequest("n99"), [TunnelReport(refusal="NOT_A_MEMBER")])]
        receiver.may_connect.set()
        for _ in range(5):
            await asyncio.sleep(0)
        assert len(receiver.sent) == MAX_RUNNING_REPORTS
        receiver.reporter.on_report_requested(TunnelRequest("n29"))
        for _ in range(5):
            await asyncio.sleep(0)
        assert receiver.sent[-1] == (
            TunnelRequest("n29"),
            [TunnelReport(is_tcp_open=True, refusal="NO_TUNNEL_YET")],
        )

    asyncio.run(run())


def test_a_report_has_the_first_reason_for_a_missing_tunnel():
    """A clock that is ahead explains all others."""

    async def run(**parts: Any) -> str:
        receiver = Receiver(**parts)
        receiver.may_connect.set()
        return (await receiver.reporter.build_report("n2")).refusal

    weak = [Refusal("n2", "PEER_WEAK_KEY")]
    assert asyncio.run(run(skewed=["n2"], refused=weak)) == "CLOCK"
    assert asyncio.run(run(refused=weak, unable=["n2"])) == "PEER_WEAK_KEY"
    assert asyncio.run(run(unable=["n2"])) == "METADATA_UNREAD"


def test_a_member_that_gossip_has_forgotten_still_has_its_tunnel():
    """It has failed a minute ago. The tunnel stays, because the member may come back."""
    peer = Peer(b"key", ip_address("192.0.2.2"), ip_address("10.0.0.99"), "n99")

    async def read_tunnels() -> dict[bytes, PeerStatus]:
        return {}

    receiver = Receiver(peers={"n99": peer}, read_tunnels=read_tunnels)
    assert not asyncio.run(receiver.reporter.build_report("n99")).refusal


def test_a_node_answers_through_a_tunnel_but_never_begins(monkeypatch):
    """Its first packet would open the way through its own firewall for a while, and hide the closed port."""
    peer = Peer(b"key", ip_address("192.0.2.2"), ip_address("10.0.0.2"), "n2")
    received = iter((100, 100, 228, 228))
    answers: list[object] = []

    async def read_tunnels() -> dict[bytes, PeerStatus]:
        return {b"key": PeerStatus(b"key", None, 0, next(received), 0)}

    async def run() -> list[int]:
        receiver = Receiver(peers={"n2": peer}, read_tunnels=read_tunnels)
        receiver.may_connect.set()
        monkeypatch.setattr(reports, "send_into_tunnel", lambda to, _: answers.append(to))
        return [len(answers) for _ in range(4) if await receiver.reporter.build_report("n2")]

    assert asyncio.run(run()) == [0, 0, 1, 1]
    assert answers == [peer.overlay_addr]


@pytest.mark.parametrize(
    ("endpoint", "relay_port", "reported"),
    [("192.0.2.2", 0, "198.51.100.9"), ("198.51.100.9", 0, None), ("::", 0, None), ("10.0.0.3", 7946, None)],
)
def test_only_a_member_that_announces_another_address_has_a_source(endpoint, relay_port, reported):
    """A hidden member announces no address, so that of its router is no fault."""
    peer = Peer(b"key", ip_address(endpoint), ip_address("10.0.0.2"), "n2", relay_port=relay_port)
    tunnel = PeerStatus(b"key", ip_address("198.51.100.9"), 1, 0, 0)
    assert reports._find_unexpected_source(peer, tunnel) == (reported and ip_address(reported))
