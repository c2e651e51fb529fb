"""The first packet into a new tunnel. The two ends send it at different times, and it never leaves by another
interface."""

from __future__ import annotations

import asyncio
from ipaddress import IPv4Address
from types import SimpleNamespace

import pytest

from wesher.agent.mesh.paths.tunnel_rules import FIRST_PACKET_SPREAD_PER_PEER_S
from wesher.agent.tunnels import first_packets
from wesher.agent.tunnels.first_packets import (
    HIGHER_KEY_PACKET_DELAY_S,
    LOWER_KEY_PACKET_DELAY_S,
    schedule_first_packets,
    send_into_tunnel,
)
from wesher.warden.protocol import Peer

LOW, HIGH = b"\x01" * 32, b"\x02" * 32
HERE, THERE = IPv4Address("127.0.0.1"), IPv4Address("10.1.2.3")


def compute_delays(monkeypatch: pytest.MonkeyPatch, own: bytes, other: bytes, new: int, peers: int) -> list[float]:
    """Return the delays in seconds after which a node with the key `own` sends its first packets. `new` of its `peers`
    are new."""
    found: list[float] = []
    loop = SimpleNamespace(call_later=lambda delay, *_: found.append(delay))
    monkeypatch.setattr(asyncio, "get_running_loop", lambda: loop)
    session = SimpleNamespace(pinned=SimpleNamespace(public_key=own), address=HERE)
    schedule_first_packets(SimpleNamespace(session=session), [Peer(other, THERE, THERE, "b")] * new, peers)
    return found


def test_the_two_ends_of_a_tunnel_send_at_different_times(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise each end would answer the handshake of the other, and forget its own."""
    (lower,), (higher,) = compute_delays(monkeypatch, LOW, HIGH, 1, 2), compute_delays(monkeypatch, HIGH, LOW, 1, 2)
    assert LOWER_KEY_PACKET_DELAY_S <= lower <= LOWER_KEY_PACKET_DELAY_S + 2 * FIRST_PACKET_SPREAD_PER_PEER_S
    assert HIGHER_KEY_PACKET_DELAY_S <= higher <= HIGHER_KEY_PACKET_DELAY_S + 2 * FIRST_PACKET_SPREAD_PER_PEER_S
    assert higher - lower > 0.5


def test_the_handshakes_of_a_thousand_members_are_spread_over_seconds(monkeypatch: pytest.MonkeyPatch) -> None:
    """The delays are random at each end. So a new node neither sends nor receives all its handshakes at once."""
    found = sorted(compute_delays(monkeypatch, LOW, HIGH, 1000, 1000))
    assert len(found) == 1000
    seconds = [sum(begin <= delay < begin + 1 for delay in found) for begin in range(6)]
    assert max(seconds) < 300


def test_the_packet_leaves_from_the_address_that_the_node_has_by_then(monkeypatch: pytest.MonkeyPatch) -> None:
    """The node may have moved to another overlay address since the tunnel was opened."""
    sent: list[tuple[IPv4Address, IPv4Address]] = []
    monkeypatch.setattr(first_packets, "send_into_tunnel", lambda to, own: sent.append((to, own)))
    scheduled: list[tuple[object, ...]] = []
    loop = SimpleNamespace(call_later=lambda _, *call: scheduled.append(call))
    monkeypatch.setattr(asyncio, "get_running_loop", lambda: loop)
    local_node = SimpleNamespace(session=SimpleNamespace(pinned=SimpleNamespace(public_key=LOW), address=HERE))
    schedule_first_packets(local_node, [Peer(HIGH, THERE, THERE, "b")], 1)
    local_node.session.address = IPv4Address("10.9.9.9")
    ((send, *arguments),) = scheduled
    send(*arguments)
    assert sent == [(THERE, IPv4Address("10.9.9.9"))]


def test_a_tunnel_that_already_works_gets_no_packet(monkeypatch: pytest.MonkeyPatch) -> None:
    """With it, two pings were enough to start NAT traversal, and the idle direct path then needed keepalives."""
    sent: list[IPv4Address] = []
    monkeypatch.setattr(first_packets, "send_into_tunnel", lambda to, _: sent.append(to))
    loop = SimpleNamespace(call_later=lambda _, send, *arguments: send(*arguments))
    monkeypatch.setattr(asyncio, "get_running_loop", lambda: loop)
    local_node = SimpleNamespace(session=SimpleNamespace(pinned=SimpleNamespace(public_key=LOW), address=HERE))
    peers = [Peer(HIGH, THERE, THERE, "working"), Peer(bytes(32), THERE, THERE + 1, "silent")]
    schedule_first_packets(local_node, peers, 2, is_working=lambda key: key == HIGH)
    assert sent == [THERE + 1]


def test_a_packet_that_would_not_enter_the_tunnel_is_not_sent(monkeypatch: pytest.MonkeyPatch) -> None:
    """If the route of the overlay is missing, the default route leads to the LAN. The packet's source is then not the
    overlay address."""
    sent: list[tuple[bytes, int]] = []

    class Recording(first_packets.socket.socket):
        def send(self, data: bytes, flags: int = 0) -> int:  # type: ignore[override]
            sent.append((data, flags))
            return len(data)

    monkeypatch.setattr(first_packets.socket, "socket", Recording)
    assert not send_into_tunnel(HERE, THERE)
    assert sent == []
    assert send_into_tunnel(HERE, HERE)
    assert [data for data, _ in sent] == [b""]
