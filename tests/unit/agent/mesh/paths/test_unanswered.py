"""Which peers a node lists as not answering its handshakes, and when it resets those that list it."""

from __future__ import annotations

from dataclasses import replace
from ipaddress import IPv6Address, IPv6Network

import pytest

from tests.unit.agent.fake_local_node import make_session
from wesher.agent.local_node import encode_own_metadata
from wesher.agent.mesh.paths.unanswered import (
    MIN_QUIET_S,
    UNANSWERED_AFTER_S,
    RequestedResets,
    UnansweredPeers,
    make_bitmap,
)
from wesher.common.host.peer_status import PeerStatus
from wesher.common.metadata.advertised_subnets import AdvertisedSubnet
from wesher.common.metadata.node import MetaFormat, decode
from wesher.common.wire.limits import MAX_SENT_META_BYTES

KEY = b"\xff" * 32
UNUSED = PeerStatus(KEY, None, last_handshake=0, rx_bytes=0, tx_bytes=0)
TRYING = replace(UNUSED, tx_bytes=148)
USED = replace(TRYING, last_handshake=1, rx_bytes=92)


@pytest.mark.parametrize(
    ("first", "then", "is_live", "is_listed"),
    [
        pytest.param(TRYING, TRYING, True, True, id="unanswered"),
        pytest.param(TRYING, UNUSED, True, True, id="just moved to another path"),
        pytest.param(TRYING, TRYING, False, False, id="failed"),
        pytest.param(TRYING, USED, True, False, id="answered"),
        pytest.param(UNUSED, TRYING, True, False, id="just begun"),
    ],
)
def test_only_a_live_peer_that_has_long_ignored_handshakes_is_listed(
    first: PeerStatus, then: PeerStatus, is_live: bool, is_listed: bool
) -> None:
    peers = UnansweredPeers()
    peers.observe({KEY: first}, lambda _: is_live, 0.0)
    peers.observe({KEY: then}, lambda _: is_live, UNANSWERED_AFTER_S)
    assert (KEY in peers.public_keys) is is_listed


def test_a_peer_that_keeps_failing_and_returning_stays_listed_until_it_is_gone_for_good() -> None:
    peers = UnansweredPeers()
    listed = []
    for now, is_live in enumerate(([True] * 5 + [False] * 2) * 5 + [False] * 20):
        peers.observe({KEY: TRYING}, {KEY: is_live}.__getitem__, now)
        if KEY in peers.public_keys:
            listed.append(now)
    assert listed == list(range(15, 42))


def test_a_quiet_tunnel_is_reset_once_for_each_announcement() -> None:
    resets = RequestedResets(lambda _: 0.0)
    assert resets.take_due({KEY: 1}, {KEY: USED}, MIN_QUIET_S - 1) == []
    assert resets.take_due({KEY: 1}, {KEY: USED}, MIN_QUIET_S) == [KEY]
    assert resets.take_due({KEY: 1}, {KEY: USED}, 1000.0) == []
    assert resets.take_due({KEY: 2}, {KEY: USED}, 1000.0) == [KEY]


def test_a_reset_is_repeated_only_if_an_initiation_has_arrived_and_no_session_followed() -> None:
    resets = RequestedResets(lambda _: 0.0)
    assert resets.take_due({KEY: 1}, {KEY: USED}, 100.0) == [KEY]
    assert resets.take_due({KEY: 1}, {KEY: TRYING}, 200.0) == []
    assert resets.take_due({KEY: 1}, {KEY: replace(TRYING, rx_bytes=148)}, 300.0) == [KEY]


def test_the_list_fits_into_metadata_that_is_nearly_full(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("wesher.agent.local_node.VERSION", "1" * 16)
    session, bitmap = make_session(), make_bitmap([KEY])
    session.address = ip = IPv6Address("fd00::1")

    def encode(count: int, unanswered: int) -> bytes:
        subnets = [AdvertisedSubnet(IPv6Network("fd01::/64"))] * count
        fields = [bytes(4)] * 4, b"\1" * 198, ip, subnets, ip
        return encode_own_metadata(session, MetaFormat.V02, *fields, is_relay=True, unanswered=unanswered)

    most = max(count for count in range(9) if decode(encode(count, 0)).version)
    assert len(encode(most, 0)) + 10 > MAX_SENT_META_BYTES >= len(encode(most, bitmap))
    assert decode(encode(most, bitmap)).unanswered == bitmap
