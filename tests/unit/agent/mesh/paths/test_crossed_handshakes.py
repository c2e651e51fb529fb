"""A first handshake that is stuck is repeated, and no other. tests/sim/test_first_contact.py has both ends."""

from __future__ import annotations

from dataclasses import replace
from ipaddress import ip_address
from math import inf

import pytest

from wesher.agent.mesh.paths.order import Reach, RelayPeer
from wesher.agent.mesh.paths.selection import Paths
from wesher.agent.mesh.paths.tunnel_silence import (
    CONFIRMATION_S,
    HANDSHAKE_CHECK_INTERVAL_S,
    PATIENCE_S,
    SECOND_CONFIRMATION_S,
)
from wesher.common.host.peer_status import PeerStatus
from wesher.warden.protocol import Peer

LOWER, HIGHER = b"\x01" * 32, b"\xff" * 32
PUBLIC = ip_address("44.0.0.2")
PEER = Peer(b"\x80" * 32, PUBLIC, ip_address("10.59.0.2"), "peer")
ANSWERING = Reach([PUBLIC], PUBLIC, PUBLIC, {4}, is_live=True)
HIDDEN = Reach([], None, None, {4}, is_live=True)
NO_RELAYS: list[RelayPeer] = []

UNANSWERED = PeerStatus(PEER.public_key, PUBLIC, 0, rx_bytes=0, tx_bytes=148)
CROSSED = replace(UNANSWERED, rx_bytes=148, tx_bytes=148 + 92)
ESTABLISHED = replace(CROSSED, last_handshake=1, rx_bytes=148 + 32)


def list_resets(*readings: PeerStatus, key: bytes = LOWER, reach: Reach = ANSWERING) -> list[tuple[float, bool]]:
    """Return when a new tunnel is reset until its path is given up, and whether a packet follows at once. WireGuard is
    read whenever `Paths` asks for it, and the last of `readings` repeats."""
    paths = Paths(key)
    paths.choose([PEER], {"peer": reach}, NO_RELAYS, 0.0, is_hidden=False)
    paths.on_applied(0.0)

    waiting = list(readings)
    resets = []
    for _ in range(100):
        now = paths.check_at
        if now == inf:
            return resets
        reading = waiting.pop(0) if len(waiting) > 1 else waiting[0]
        if paths.observe([reading], now)[0]:
            (peer,) = paths.choose([PEER], {"peer": reach}, NO_RELAYS, now, is_hidden=False)
            is_sent = paths.on_applied(now) == {PEER.public_key}
            if peer.is_reset:
                resets.append((now, is_sent))
    raise AssertionError("the readings never end")


@pytest.mark.parametrize(("key", "wait_s"), [(LOWER, CONFIRMATION_S), (HIGHER, SECOND_CONFIRMATION_S)])
def test_a_handshake_that_has_crossed_is_repeated_by_the_lower_key_first(key: bytes, wait_s: float) -> None:
    (at, is_sent), *_ = list_resets(CROSSED, key=key)
    assert wait_s <= at - HANDSHAKE_CHECK_INTERVAL_S < wait_s + HANDSHAKE_CHECK_INTERVAL_S
    assert is_sent


def test_a_handshake_that_only_takes_its_round_trip_is_left_alone() -> None:
    assert list_resets(UNANSWERED, CROSSED, CROSSED, ESTABLISHED) == []


def test_a_peer_that_has_sent_nothing_gets_the_whole_time() -> None:
    assert list_resets(UNANSWERED) == [(PATIENCE_S, False)]


def test_a_path_that_only_lets_initiations_in_is_given_up_as_early_as_a_silent_one() -> None:
    assert list_resets(CROSSED)[-1] == (PATIENCE_S, False)


def test_an_endpoint_that_wireguard_has_learned_is_not_lost_to_a_reset() -> None:
    assert list_resets(CROSSED, reach=HIDDEN) == []
