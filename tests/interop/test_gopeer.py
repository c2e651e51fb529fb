"""The Go peer acts as the other tests expect: it gossips like a Go wesher, and its complaints fail a test."""

from __future__ import annotations

import base64
from ipaddress import ip_address, ip_network

import pytest

from tests.interop.go import QUICK, GoPeer, GoPeers, WesherMeta, decode
from tests.interop.loopback import Loopback
from tests.lab import until
from tests.lab.mesh import CLUSTER_KEY
from wesher.common.metadata.advertised_subnets import AdvertisedSubnet
from wesher.common.metadata.node import MAX_ANNOUNCED_KEYS, AddressClaim, MetaFormat, NodeMeta, encode

pytestmark = pytest.mark.go

FORMS = {"master": MetaFormat.V03, "v026": MetaFormat.V02}


@pytest.mark.parametrize("shape", FORMS)
def test_wesher_and_gos_gob_encode_the_same_metadata(peers: GoPeers, loopback: Loopback, shape: str) -> None:
    meta = WesherMeta.of("node-a", shape)
    peer = peers.start("node-a", loopback.address(), loopback.port, meta=meta)

    ours = NodeMeta(ip_address(meta.overlay), peer_key(meta), FORMS[shape], None)
    assert bytes.fromhex(peer.local()["meta"]) == encode(ours)


@pytest.mark.parametrize("shape", FORMS)
@pytest.mark.parametrize("overlay", ["10.221.153.165", "fd00::1:2"])
@pytest.mark.parametrize("certificate", [None, b"g" * 32, b"x" * 96], ids=["no owner", "not signed", "signed"])
def test_each_version_of_the_go_wesher_reads_only_its_own_form_of_the_metadata(
    shape: str, overlay: str, certificate: bytes | None
) -> None:
    meta = WesherMeta(overlay, WesherMeta.of("x").public_key, shape)

    keys = (b"aaaa",) * MAX_ANNOUNCED_KEYS
    own = ip_address(overlay), peer_key(meta), FORMS[shape], AddressClaim(3, 123456)
    networks = (AdvertisedSubnet(ip_network("192.168.7.0/24" if "." in overlay else "fd01::/64"), is_silent=True),)
    ours = NodeMeta(*own, keys, "1.2.3+sixteen.ch", certificate, networks=networks, unanswered=1)
    read = decode(encode(ours))

    prefix = {"master": "", "v026": "/32" if "." in overlay else "/128"}[shape]
    (other,) = FORMS.keys() - {shape}
    assert read[shape] == {"overlay": overlay + prefix, "key": meta.public_key}
    assert "wrong type" in read[other]["error"]


def test_two_go_peers_see_each_others_join_change_and_leave(peers: GoPeers, loopback: Loopback) -> None:
    first = peers.start("a", loopback.address(), loopback.port, **QUICK)
    other = peers.start("b", loopback.address(), loopback.port, join=[first.endpoint], **QUICK)
    first.await_event("join", name="b", addr=other.address)
    until(lambda: first.members().keys() == other.members().keys() == {"a", "b"}, 5, "each has both")

    changed = WesherMeta.of("b")
    other.announce(changed)
    first.await_event("update", name="b")
    assert first.members()["b"]["read"]["master"] == changed.read

    other.leave()
    first.await_event("leave", name="b")
    until(lambda: first.members().keys() == {"a"}, 5, "b is no member")


def test_a_complaint_of_a_peer_fails_the_test_unless_the_test_expects_it(loopback: Loopback) -> None:
    def join_with_another_key(expected: list[str]) -> None:
        with GoPeers() as made:
            for pattern in expected:
                made.expect(pattern)
            peer = made.start("a", loopback.address(), loopback.port)
            stranger = GoPeer("b", loopback.address(), loopback.port, key=bytes(32))
            try:
                assert stranger.join(peer.endpoint) == 0
                until(peer.complaints, 5, "the stranger is noticed")
            finally:
                stranger.close()

    with pytest.raises(AssertionError, match=r"Go complains:\na: .*failed to receive"):
        join_with_another_key([])
    join_with_another_key(["failed to receive: No installed keys could decrypt the message"])
    with pytest.raises(AssertionError, match="Go never wrote what was expected: never"):
        join_with_another_key(["failed to receive", "never"])


def test_a_peer_that_cannot_start_reports_the_reason(loopback: Loopback) -> None:
    with pytest.raises(AssertionError, match=r"memberlist keys must be 16, 24 or 32 bytes|key size"):
        GoPeer("a", loopback.address(), loopback.port, key=CLUSTER_KEY[:5])


def peer_key(meta: WesherMeta) -> bytes:
    """Return the bytes of the key in metadata."""
    return base64.b64decode(meta.public_key)
