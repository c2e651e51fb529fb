"""`Paths` looks only at the tunnels that have news, and still decides as if it had looked at all of them."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from random import Random
from unittest.mock import Mock

import pytest

from privhelper.bounds import LOOPBACK
from tests.unit.agent.mesh.paths.path_model import (
    ANSWERING,
    HIDDEN,
    HIGHER,
    LOCAL,
    LOWER,
    NAT,
    NAT_PORT,
    PEER,
    R1,
    R2,
    UNUSED,
    VIA_R1,
    Node,
)
from wesher.agent.mesh.paths.mtu import AVOID_S
from wesher.agent.mesh.paths.order import Path, Reach, RelayPeer
from wesher.agent.mesh.paths.selection import Paths
from wesher.agent.mesh.paths.tunnel_rules import Tunnel
from wesher.warden.protocol import Peer


def hear_news(node: Node, peer: Peer, random: Random) -> None:
    public = Reach([peer.endpoint], peer.endpoint, peer.endpoint, {4})
    without_udp = public._replace(working=None, tcp_addresses=[peer.endpoint], prefers_tcp=random.random() < 0.5)
    choices = [public, without_udp]
    if peer is PEER:
        choices += [HIDDEN, HIDDEN._replace(working=LOCAL)]
    reach = random.choice(choices)
    node.reach[peer.name] = reach._replace(is_live=random.random() < 0.8)
    node.choose()


def cut_or_mend_path(node: Node, peer: Peer, random: Random) -> None:
    node.working ^= {random.choice([peer.endpoint, peer.overlay_addr, LOOPBACK, NAT])}


def roam(node: Node, peer: Peer, random: Random) -> None:
    if peer.name in node.device:
        relays = [relay.overlay_addr for relay in (R1, R2) if relay is not peer]
        node.roam(random.choice([peer.endpoint, NAT, LOOPBACK, *relays]), peer.name)


def start_or_stop_relaying(node: Node, peer: Peer, _: Random) -> None:
    relays = [relay for relay in node.relays if relay.public_key != peer.public_key]
    is_starting = relays == node.relays and peer is not PEER
    if is_starting:
        relays.append(RelayPeer(peer.public_key, Path(peer.overlay_addr, 7946), {4}))
    node.relays = relays
    node.choose()


def join_or_leave(node: Node, peer: Peer, _: Random) -> None:
    if peer in node.peers:
        node.peers.remove(peer)
        node.device.pop(peer.name, None)
        node.chosen.pop(peer.name, None)
    else:
        node.peers.append(peer)
    node.choose()


def find_narrow(node: Node, peer: Peer, _: Random) -> None:
    if (status := node.device.get(peer.name)) and status.endpoint:
        node.paths.on_measured(peer.public_key, status.endpoint, 1200, node.now)


def skip_ahead(node: Node, *_: object) -> None:
    node.now += AVOID_S


EVENTS: list[Callable[[Node, Peer, Random], None]] = [
    hear_news,
    cut_or_mend_path,
    roam,
    start_or_stop_relaying,
    join_or_leave,
    find_narrow,
    skip_ahead,
    lambda node, *_: node.choose(),
    lambda node, *_: node.restart_agent(),
    lambda node, *_: node.paths.forget_widths(),
    lambda node, *_: node.paths.punch(PEER.public_key, NAT, NAT_PORT),
    lambda node, _, random: node.end_punch(keeps_session=random.random() < 0.5),
    lambda node, peer, _: node.paths.doubt(peer.public_key),
    lambda node, peer, _: node.paths.start_over(peer.public_key),
]


@pytest.mark.parametrize("seed", range(40))
def test_skipping_settled_tunnels_never_changes_a_decision(seed: int) -> None:
    """`TwinPaths` makes the comparison at every call."""
    random = Random(seed)
    node = Node(random.choice([ANSWERING, HIDDEN]), key=random.choice([LOWER, HIGHER]), is_hidden=random.random() < 0.7)
    for _ in range(100):
        random.choice(EVENTS)(node, random.choice([PEER, R1, R2]), random)
        if node.paths.check_at <= node.now:
            node.run(0.5, sent_bytes=0)
        node.run(random.choice([0, 0, 0.5, 0.5, 3, 7]), sent_bytes=random.choice([0, 100]))


def test_the_same_reading_of_a_working_tunnel_is_not_judged_again(monkeypatch: pytest.MonkeyPatch) -> None:
    paths, status = Paths(LOWER), replace(UNUSED, endpoint=PEER.endpoint, rx_bytes=100)
    for now in (0.0, 1.0):
        paths.choose([PEER], {"peer": ANSWERING}, [], now, is_hidden=False)
        paths.on_applied(now)
        paths.observe([status], now)
    monkeypatch.setattr(Tunnel, "observe", Mock(side_effect=AssertionError))
    assert paths.observe([status], 2.0) == (False, [])


def test_a_tunnel_is_skipped_again_once_its_reply_has_arrived(monkeypatch: pytest.MonkeyPatch) -> None:
    paths = Paths(LOWER)
    working = replace(UNUSED, endpoint=PEER.endpoint, rx_bytes=100)
    for now in (0.0, 1.0):
        paths.choose([PEER], {"peer": ANSWERING}, [], now, is_hidden=False)
        paths.on_applied(now)
        paths.observe([working], now)

    waiting = replace(working, tx_bytes=100)
    paths.observe([waiting], 2.0)
    answered = replace(waiting, rx_bytes=200)
    paths.observe([answered], 3.0)

    monkeypatch.setattr(Tunnel, "observe", Mock(side_effect=AssertionError))
    assert paths.observe([answered], 4.0) == (False, [])


def test_a_reset_stays_pending_while_a_choice_without_its_tunnel_is_applied() -> None:
    paths = Paths(LOWER)
    paths.choose([PEER], {"peer": ANSWERING}, [], 0.0, is_hidden=False)
    paths.on_applied(0.0)
    assert paths.choose([], {}, [], 1.0, is_hidden=False) == []

    paths.reset(PEER.public_key)
    paths.on_applied(1.0)
    chosen = paths.choose([], {}, [], 2.0, is_hidden=False)
    assert [peer.is_reset for peer in chosen] == [True]


@pytest.mark.parametrize(("reach", "chosen"), [(ANSWERING, [R1]), (HIDDEN, [PEER, R1])], ids=["public", "hidden"])
def test_a_new_carrier_concerns_only_the_tunnels_that_need_it(reach: Reach, chosen: list[Peer]) -> None:
    paths = Paths(HIGHER)
    reaches = {PEER.name: reach, R1.name: Reach(tcp_addresses=[R1.endpoint], advertised=R1.endpoint, is_live=True)}
    paths.choose([PEER], reaches, [], 0.0, is_hidden=True)
    paths.on_applied(0.0)
    found = paths.choose([R1], reaches, [RelayPeer(R1.public_key, VIA_R1)], 1.0, is_hidden=True)
    assert [peer.name for peer in found] == [peer.name for peer in chosen]
