"""Packets and streams without the right key, or of another cluster. Go peers and wesher nodes ignore them, and continue
to work.

Each table has the input, and the peers that answer it.
"""

from __future__ import annotations

import os

import pytest

from tests.interop import old_encryption
from tests.interop.local_cluster import LocalCluster, at
from tests.interop.our_peers import OTHER_KEY, RawPeer
from tests.lab import until
from wesher.common.wire.codec import encode
from wesher.common.wire.keyring import Keyring
from wesher.common.wire.messages import Ack, ErrorReply, Ping, PushPull
from wesher.common.wire.packet import encrypt_packet
from wesher.common.wire.stream import encrypt_stream

pytestmark = pytest.mark.go

BOTH = ("go", "ours")
LABEL = b"\xf4\x04blue"

PING = Ping(4242, "peer")


def make_packet(plain: bytes, key: bytes = OTHER_KEY, label: bytes = b"") -> bytes:
    """Return an encrypted packet. memberlist since 0.3 can add a label, whose bytes are authenticated too."""
    return label + Keyring([key]).encrypt(plain, label[2:], os.urandom(12))


PACKETS = {  # the way to send a ping, and the peers that answer it
    "in clear": (lambda raw: encode(PING), ()),
    "under another key": (lambda raw: make_packet(encode(PING)), ()),
    "with a label": (lambda raw: make_packet(encode(PING), raw.ring.keys()[0], LABEL), ()),
    "with a label in clear": (lambda raw: LABEL + encode(PING), ()),
    "changed on the way": (lambda raw: flip_bit(encrypt_packet([encode(PING)], raw.ring, os.urandom(12))), ()),
    "with a wrong CRC": (lambda raw: raw.ring.encrypt(b"\x0c\x00\x00\x00\x00" + encode(PING), b"", os.urandom(12)), ()),
    "cut off": (lambda raw: encrypt_packet([encode(PING)], raw.ring, os.urandom(12))[:20], ()),
    "nothing": (lambda raw: b"", ()),
    # Its version byte is not authenticated. wesher refuses it, because no wesher sends it.
    "in the old encryption": (lambda raw: old_encryption.packet(encode(PING)), ("go",)),
}


def flip_bit(packet: bytes) -> bytes:
    """Return the packet with one changed bit."""
    return packet[:-20] + bytes([packet[-20] ^ 1]) + packet[-19:]


@pytest.mark.covers("T-55", "C-24")
@pytest.mark.parametrize("asked", BOTH)
def test_a_packet_without_the_right_encryption_gets_no_answer(cluster: LocalCluster, asked: str) -> None:
    """The only exception is the old encryption, which a Go peer still accepts."""
    peer, raw = cluster.start_peer(asked, "peer"), cluster.start_raw("raw")
    # A Go node logs these lines about packets of outsiders.
    cluster.peers.allow("Decrypt packet failed|Got invalid checksum|UDP packet too short|Failed to decode ping")
    for sent, (make, answering) in PACKETS.items():
        raw.received.clear()
        raw.send(at(peer), make(raw))
        raw.send_messages(at(peer), Ping(1, "peer"))
        until(lambda: Ack(1) in raw.received_messages(Ack), 5, f"what comes after a packet {sent} is answered")
        assert (asked in answering) is (Ack(4242) in raw.received_messages(Ack)), sent


STREAMS = {  # the beginning of a stream, and the peers that refuse it with a message
    "in clear": (lambda raw: encode(PushPull(True, (raw.entry(),))), ("go", "ours")),
    "under another key": (lambda raw: make_join_stream(raw, Keyring([OTHER_KEY])), ("go", "ours")),
    "with a label": (lambda raw: LABEL + make_join_stream(raw, raw.ring), ("go", "ours")),
    "longer than anything": (lambda raw: b"\x0a\xff\xff\xff\xff" + bytes(100), ("go", "ours")),
    "of an unknown type": (lambda raw: b"\x63" + bytes(100), ("go", "ours")),
}


def make_join_stream(raw: RawPeer, ring: Keyring) -> bytes:
    """Return the bytes of a join that is encrypted with the keys of `ring`."""
    return encrypt_stream(encode(PushPull(True, (raw.entry(),))), ring, os.urandom(12))


@pytest.mark.covers("T-55", "C-24")
@pytest.mark.parametrize("asked", BOTH)
def test_a_stream_without_the_right_encryption_is_refused_with_a_message(cluster: LocalCluster, asked: str) -> None:
    """The message is encrypted, so an outsider cannot read it. wesher gives the same reason to all."""
    peer, raw = cluster.start_peer(asked, "peer"), cluster.start_raw("raw")
    cluster.peers.allow("failed to receive")
    for begin, (make, refusing) in STREAMS.items():
        answer = raw.ask_raw(at(peer), make(raw))
        assert (asked in refusing) is isinstance(answer, ErrorReply), (begin, answer)
        if asked == "ours" and answer is not None:
            assert ErrorReply("message could not be read") == answer
    assert raw.ask(at(peer), Ping(5, "peer")) == Ack(5)
    assert {"peer"} == cluster.view(peer).keys()


def test_two_clusters_on_one_network_stay_separate(cluster: LocalCluster) -> None:
    """Each has a Go node and a wesher node. The members of one cluster repeatedly try to join the other."""
    one = [cluster.start_go("go1"), cluster.start_ours("ours1")]
    two = [cluster.start_go("go2", key=OTHER_KEY), cluster.start_ours("ours2", key=OTHER_KEY)]
    for go, ours in (one, two):
        assert ours.join(at(go)) == ""
    cluster.peers.allow("failed to receive|Decrypt packet failed|Failed to join|failed to push/pull")
    for first, second in zip(one, reversed(two), strict=True):
        assert "" != one[1].join(at(second))
        assert 1 == one[0].join(str(at(first)), str(at(second)))
    for peers in (one, two):
        names = {peer.name for peer in peers}
        assert names == set(peers[0].members()) == peers[1].live()
