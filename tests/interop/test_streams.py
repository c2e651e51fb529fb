"""Streams with one request and at most one answer: full exchanges in every form, pings, and messages of applications.

wesher differs from Go if an entry of an exchange is bad. It drops only this entry.
"""

from __future__ import annotations

from dataclasses import replace

import msgpack
import pytest

from tests.interop import old_encryption
from tests.interop.local_cluster import LocalCluster, at, events_about, join, until_events
from tests.interop.our_peers import OurNode, RawPeer
from tests.lab import until
from tests.lab.compression import compress_message
from tests.lab.stream_messages import encode_for_stream
from wesher.common.wire.codec import encode
from wesher.common.wire.messages import (
    Ack,
    Alive,
    ErrorReply,
    MessageType,
    NodeState,
    Ping,
    PushPull,
    UserMessage,
)
from wesher.common.wire.stream import encrypt_stream

pytestmark = pytest.mark.go

BOTH = ("go", "ours")


# --- forms of an exchange


def backwards(raw: RawPeer) -> bytes:
    """Return a push/pull whose maps have their keys in reverse order, and the count in the form of newer Go
    encoders."""
    entry = {"Vsn": bytes([1, 5, 2, 0, 0, 0]), "State": 0, "Port": raw.at.port, "Name": raw.name}
    entry |= {"Meta": b"", "Incarnation": 1, "Addr": raw.at.ip.packed}
    header = {"UserStateLen": 0, "Join": True}
    count = msgpack.packb("Nodes") + b"\xd1\x00\x01"  # an int16, which they otherwise use for 128 and more
    maps = bytes([0x83]) + count + msgpack.packb(header)[1:] + msgpack.packb(entry, use_bin_type=False)
    return bytes([MessageType.PUSH_PULL]) + maps


FORMS = {
    "plain": lambda raw: make_stream(raw, encode(PushPull(True, (raw.entry(),)))),
    "compressed": lambda raw: make_stream(raw, compress_message(encode(PushPull(True, (raw.entry(),))))),
    "compressed twice as long": lambda raw: make_stream(raw, compress_message(backwards(raw))),
    "keys in another order": lambda raw: make_stream(raw, backwards(raw)),
    "old encryption": lambda raw: old_encryption.stream(encode(PushPull(True, (raw.entry(),)))),
}


def make_stream(raw: RawPeer, plain: bytes) -> bytes:
    """Return the encrypted stream with these bytes, as `raw` sends it."""
    return encrypt_stream(plain, raw.ring, b"\x05" * 12)


@pytest.mark.covers("C-23")
@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("asked", BOTH)
def test_a_join_in_every_form_is_answered(cluster: LocalCluster, asked: str, form: str) -> None:
    """The peer answers before it merges the entries. So only its second answer has the new member.

    wesher refuses the old encryption. Its version byte is not authenticated, and no wesher sends it.
    """
    peer, raw = cluster.start_peer(asked, "peer"), cluster.start_raw("raw")
    first = raw.ask_raw(at(peer), FORMS[form](raw))
    if (asked, form) == ("ours", "old encryption"):
        assert isinstance(first, ErrorReply)
        assert {"peer"} == cluster.view(peer).keys()
        return

    assert isinstance(first, PushPull)
    assert (True, ["peer"]) == (first.join, [entry.name for entry in first.nodes])
    until(lambda: events_about(peer, "raw") == ["join"], 5, "the joiner is known")
    second = raw.ask_raw(at(peer), FORMS[form](raw))
    assert isinstance(second, PushPull)
    assert {"peer", "raw"} == {entry.name for entry in second.nodes}


# --- pings


@pytest.mark.parametrize("asked", BOTH)
def test_a_stream_ping_is_acked_only_for_the_right_name(cluster: LocalCluster, asked: str) -> None:
    peer, raw = cluster.start_peer(asked, "peer"), cluster.start_raw("raw")
    cluster.peers.allow("Got ping for unexpected node")
    assert Ack(7) == raw.ask(at(peer), Ping(7, "peer"))
    assert Ack(8) == raw.ask(at(peer), Ping(8, ""))
    assert raw.ask(at(peer), Ping(9, "other")) is None


# --- states and versions of entries


@pytest.mark.parametrize("asked", BOTH)
def test_an_entry_that_says_dead_is_only_a_suspicion(cluster: LocalCluster, asked: str) -> None:
    """ "Alive" and "left" count as they are. An unknown member is accepted only if it is alive."""
    peer = cluster.start_peer(asked, "peer")
    raws = [cluster.start_raw(name) for name in ("alive", "suspect", "dead", "left")]
    raws[0].exchange(at(peer), *(raw.entry() for raw in raws))
    cluster.until_they_know([peer], {"peer", "alive", "suspect", "dead", "left"})

    raws[0].exchange(at(peer), *(raw.entry(state=state) for raw, state in zip(raws, NodeState, strict=True)))
    cluster.until_state([peer], "left", NodeState.LEFT)
    view = cluster.view(peer)
    assert NodeState.ALIVE is view["alive"].state
    assert NodeState.SUSPECT is view["suspect"].state
    assert NodeState.SUSPECT is view["dead"].state
    for state in (NodeState.SUSPECT, NodeState.DEAD, NodeState.LEFT):
        raws[0].exchange(at(peer), replace(raws[0].entry(state=state), name="unknown"))
    assert "unknown" not in cluster.view(peer)


VSNS = {  # the Vsn; whether Go merges an exchange with such an entry; whether wesher accepts this entry
    "current version beyond ours": (bytes([1, 9, 9, 0, 0, 0]), False, False),
    "an application's own version": (bytes([1, 5, 2, 2, 5, 4]), False, False),
    "no longer our version": (bytes([3, 9, 3, 0, 0, 0]), False, False),
    "short, from before nacks": (bytes([1, 2, 2, 0, 0, 0]), True, True),
    "room for more": (bytes([1, 9, 2, 0, 0, 0]), True, True),
}


@pytest.mark.covers("C-19")
@pytest.mark.parametrize("vsn", VSNS)
@pytest.mark.parametrize("asked", BOTH)
def test_wesher_drops_only_the_entry_with_an_incompatible_version(cluster: LocalCluster, asked: str, vsn: str) -> None:
    """Go drops the whole exchange. So one bad member could prevent all others from joining."""
    peer = cluster.start_peer(asked, "peer")
    raw = cluster.start_raw("raw")
    good = cluster.start_raw("good")
    versions, merged_by_go, taken_by_us = VSNS[vsn]
    is_exchange_dropped = asked == "go" and not merged_by_go
    is_entry_accepted = merged_by_go if asked == "go" else taken_by_us

    if is_exchange_dropped:
        cluster.peers.expect("Failed push/pull merge: .* is incompatible")
    raw.exchange(at(peer), raw.entry(vsn=versions), good.entry(), join=True)
    if is_exchange_dropped:
        until(lambda: any("Failed push/pull merge" in line for line in peer.log), 5, "Go logs it")
    else:
        until(lambda: events_about(peer, "good") == ["join"], 5, "the rest is merged")
    good.exchange(at(peer), good.entry(meta=b"afterwards", incarnation=2))

    until(lambda: cluster.view(peer)["good"].meta == b"afterwards", 5, "the next exchange is merged")
    assert is_entry_accepted is ("raw" in cluster.view(peer))
    if is_exchange_dropped:
        until_events(peer, "good", "join")
    else:
        until_events(peer, "good", "join", "update")


def without_vsn(raw: RawPeer) -> bytes:
    """Return a push/pull with an entry that has no Vsn."""
    bad = encode(PushPull(True, (raw.entry(),)))
    return bad.replace(b"\xa3Vsn\xa6\x01\x05\x02\x00\x00\x00", b"\xa3Vsn\xa0")


@pytest.mark.covers("C-19")
@pytest.mark.parametrize("asked", BOTH)
def test_an_entry_without_a_version_does_not_prevent_later_exchanges(cluster: LocalCluster, asked: str) -> None:
    peer, raw, good = cluster.start_peer(asked, "peer"), cluster.start_raw("raw"), cluster.start_raw("good")
    if asked == "go":
        cluster.peers.expect("Failed push/pull merge")
    assert isinstance(raw.ask(at(peer), without_vsn(raw)), PushPull)
    good.exchange(at(peer), good.entry())
    until(lambda: events_about(peer, "good") == ["join"], 5, "the next exchange is merged")
    assert {"peer", "good"} == cluster.view(peer).keys()


@pytest.mark.covers("C-20")
def test_wesher_drops_an_announcement_without_a_version(cluster: LocalCluster) -> None:
    """A Go node would store it, and then refuse every full exchange."""
    ours, go, raw = cluster.start_ours("ours"), cluster.start_go("go"), cluster.start_raw("raw")
    join(go, ours)
    plain = encode(raw.alive()).replace(b"\xa3Vsn\xa6\x01\x05\x02\x00\x00\x00", b"\xa3Vsn\xa0")
    raw.send_encrypted(at(ours), plain)
    until(lambda: ours.get_counter("bad_vsn") == 1, 5, "it is dropped")
    assert {"ours", "go"} == cluster.view(ours).keys()
    assert go.join(str(ours.at)) == 1
    assert {"ours", "go"} == cluster.view(go).keys()
    assert "raw" not in {news.node for news in ours.sent_messages(Alive)}


# --- applications


@pytest.mark.covers("C-30")
@pytest.mark.parametrize("asked", BOTH)
def test_messages_and_state_of_an_application_do_not_disturb_a_peer(cluster: LocalCluster, asked: str) -> None:
    """Go delivers them to its application. wesher has none, so it reads and drops them."""
    peer, raw = cluster.start_peer(asked, "peer"), cluster.start_raw("raw")
    raw.exchange(at(peer), raw.entry(), user_state=b"\x06state", join=True)
    raw.send_messages(at(peer), UserMessage(b"in a packet"))
    raw.send_over_stream(at(peer), encode_for_stream(UserMessage(b"over a stream")))
    until(lambda: events_about(peer, "raw") == ["join"], 5, "the entries before the state count")
    if isinstance(peer, OurNode):
        until(
            lambda: peer.get_counter("user message") == peer.get_counter("unexpected stream message") == 1, 5, "dropped"
        )
        return
    peer.await_event("state", state=b"\x06state".hex(), join=True)
    for message in (b"in a packet", b"over a stream"):
        peer.await_event("user", message=message.hex())


@pytest.mark.covers("C-30")
def test_a_go_application_with_state_and_messages_can_join_a_wesher_node(cluster: LocalCluster) -> None:
    go, ours = cluster.start_go("go", user_state=b"state".hex() * 100), cluster.start_ours("ours")
    join(go, ours)
    assert ours.join(at(go)) == ""
    cluster.until_all_know(go, ours)
    for command in ("send", "send-reliable"):
        assert go.ask(command, "ours", b"hello".hex())["error"] is None
    until(
        lambda: ours.get_counter("user message") == ours.get_counter("unexpected stream message") == 1, 5, "both came"
    )
    assert go.join(str(ours.at)) == 1
