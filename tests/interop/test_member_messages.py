"""Messages about members in both directions: metadata, leaves, failures, and refutations of false messages.

Many tests ask a Go peer and a wesher node the same. `asked` says which of them.
"""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.interop.local_cluster import GOSSIP_ONLY, LocalCluster, Peer, at, events_about, join, until_events
from tests.interop.our_peers import QUICK, RawPeer
from tests.lab import until
from wesher.common.wire.messages import Alive, Dead, Message, NodeState, PushNodeState, Suspect

pytestmark = pytest.mark.go

BOTH = ("go", "ours")


def test_all_members_learn_new_metadata_of_go_nodes_and_wesher_nodes(cluster: LocalCluster) -> None:
    gos, ours = (
        [cluster.start_go("go1"), cluster.start_go("go2")],
        [cluster.start_ours("ours1"), cluster.start_ours("ours2")],
    )
    for peer in (gos[1], *ours):
        join(peer, gos[0])
    cluster.until_all_know(*gos, *ours)

    for change in (b"first", b"", b"m" * 512):
        for go, node in zip(gos, ours, strict=True):
            go.announce(change)
            node.update_meta(change)
        cluster.until_all_know(*gos, *ours)
    until_events(gos[0], "ours1", "join", "update", "update", "update")


@pytest.mark.covers("C-11")
def test_all_members_learn_of_a_leave_within_two_seconds(cluster: LocalCluster) -> None:
    """They see a leave, not a death, so the name is free at once. By memberlist's design, gossip sometimes misses a
    member, which then learns it in a full exchange."""
    gos = [cluster.start_go(f"go{i}", push_pull_interval=0.5) for i in range(3)]
    ours = [cluster.start_ours(f"ours{i}") for i in range(3)]
    for peer in (*gos[1:], *ours):
        join(peer, gos[0])
    cluster.until_all_know(*gos, *ours)

    leaving = gos[2].begin("leave", "10")
    cluster.until_state([*gos[:2], *ours], "go2", NodeState.LEFT, within=2)
    assert gos[2].answer(leaving)["error"] is None
    gos[2].quit()
    ours[2].leave()
    cluster.until_state([*gos[:2], *ours[:2]], "ours2", NodeState.LEFT, within=2)
    until_events(gos[0], "ours2", "join", "leave")
    until_events(ours[0], "go2", "join", "leave")


def test_all_members_learn_of_two_simultaneous_failures(cluster: LocalCluster) -> None:
    """They do so quickly only if several members confirm the suspicion (Lifeguard)."""
    gos = [cluster.start_go(f"go{i}") for i in range(4)]
    ours = [cluster.start_ours(f"ours{i}") for i in range(4)]
    for peer in (*gos[1:], *ours):
        join(peer, gos[0])
    cluster.until_all_know(*gos, *ours)

    cluster.peers.allow("Failed fallback ping|Push/Pull with (go3|ours3) failed")
    gos[3].kill()
    ours[3].kill()
    # Without confirmations, it would take 12 s from the first suspicion.
    for name in ("go3", "ours3"):
        cluster.until_state([*gos[:3], *ours[:3]], name, NodeState.DEAD, within=20)
        suspicions = [one for node in ours for one in (*node.sent_messages(Suspect), *node.received_messages(Suspect))]
        assert len({one.accuser for one in suspicions if one.node == name}) > 1
    cluster.until_all_know(*gos[:3], *ours[:3])


@pytest.mark.parametrize("asked", BOTH)
def test_only_confirmations_of_different_members_shorten_a_suspicion(cluster: LocalCluster, asked: str) -> None:
    """Three members accuse one node, and one member accuses another node three times. Both nodes answer pings, and do
    not refute."""
    peer = cluster.start_peer(asked, "peer")
    raws = {name: cluster.start_raw(name) for name in ("a", "b", "c", "agreed", "alleged")}
    cluster.peers.allow("Failed fallback ping")  # a raw peer does not answer the TCP ping that follows a late ack
    for raw in raws.values():
        raw.exchange(at(peer), raw.entry(incarnation=5))
    cluster.until_they_know([peer], {"peer", *raws})

    for accuser in ("a", "b", "c"):
        raws["a"].send_messages(at(peer), Suspect(5, "agreed", accuser), Suspect(5, "alleged", "a"))
    cluster.until_state([peer], "agreed", NodeState.DEAD)
    assert NodeState.SUSPECT is cluster.state(peer, "alleged")


# --- false messages about the receiver

FALSE_MESSAGES = {
    "suspect": lambda name, _: (Suspect(7, name, "raw"), 8),
    "dead": lambda name, _: (Dead(100, name, "raw"), 101),
    "left": lambda name, _: (Dead(200, name, name), 201),
    "another's metadata": lambda _, now: (replace(now, meta=b"not mine"), now.incarnation + 1),
    "another's metadata, later": lambda _, now: (replace(now, meta=b"not mine", incarnation=300), 301),
}
"""For each false message: the message, and the incarnation with which the member refutes it. `now` is its present
announcement."""


@pytest.mark.covers("C-09")
@pytest.mark.parametrize("asked", BOTH)
def test_a_member_refutes_false_messages_with_the_next_incarnation(cluster: LocalCluster, asked: str) -> None:
    """Each time, a witness of the other kind accepts the refutation. It receives it by gossip alone."""
    peer, witness = _pair(cluster, asked)
    raw = cluster.start_raw("raw")
    raw.exchange(at(peer), raw.entry())
    cluster.until_state([witness], "raw", NodeState.ALIVE)
    cluster.peers.allow("Refuting")  # the test wants Go to refute

    for make in FALSE_MESSAGES.values():
        now = _entry(cluster, peer, peer.name)
        message, refuted = make(peer.name, Alive(now.incarnation, now.name, now.addr, now.port, now.meta))
        raw.send_messages(at(peer), message)
        _until_incarnation(cluster, peer, peer.name, refuted)
        _until_incarnation(cluster, witness, peer.name, refuted)
        assert now.meta == _entry(cluster, witness, peer.name).meta
        until(lambda: refuted in {alive.incarnation for alive in raw.received_messages(Alive)}, 5, "the sender gets it")  # noqa: B023


@pytest.mark.parametrize("asked", BOTH)
def test_a_member_refutes_false_entries_of_a_full_exchange(cluster: LocalCluster, asked: str) -> None:
    peer, witness = _pair(cluster, asked)
    raw = cluster.start_raw("raw")
    cluster.peers.allow("Refuting")
    for incarnation, state in ((400, NodeState.SUSPECT), (500, NodeState.DEAD), (600, NodeState.LEFT)):
        own = _entry(cluster, peer, peer.name)
        raw.exchange(at(peer), replace(own, incarnation=incarnation, state=state))
        _until_incarnation(cluster, witness, peer.name, incarnation + 1)


# --- messages about a third member


@pytest.mark.covers("C-06")
@pytest.mark.parametrize("asked", BOTH)
def test_only_newer_messages_about_a_third_member_count(cluster: LocalCluster, asked: str) -> None:
    """See docs/internals/memberlist-protocol.md. A conflict means one name at two addresses. The first address keeps
    the name."""
    peer = cluster.start_peer(asked, "peer")
    third, elsewhere = cluster.start_raw("third"), cluster.new_endpoint()
    send = _Sender(cluster, third, peer)
    cluster.peers.allow("Conflicting address for third")
    home = third.at.ip.packed

    assert (5, b"") == send(third.alive(5), "join")
    assert (6, b"new") == send(third.alive(6, b"new"), "update")
    assert (6, b"new") == send(third.alive(6, b"older"), None)
    assert (6, b"new") == send(third.alive(7, addr=bytes(10) + b"\xff\xff" + home), "conflict")  # 16 bytes
    assert (6, b"new") == send(third.alive(7, port=elsewhere.port + 1), "conflict")
    assert (7, b"new") == send(Dead(7, "third", "somebody"), "leave")
    assert (7, b"new") == send(third.alive(7, b"new"), None)
    moved = third.alive(9, port=elsewhere.port + 1)
    assert (7, b"new") == send(
        moved, "conflict" if asked == "go" else None
    )  # a dead member still has its name; wesher probes its address, and it answers
    assert (10, b"back") == send(third.alive(10, b"back"), "join")
    assert (10, b"back") == send(Dead(10, "third", "third"), "leave")
    moved_on = cluster.start_raw("third", elsewhere)
    third.acks = False  # wesher checks whether the old address still answers; Go does not
    back = third.alive(3, b"moved", addr=elsewhere.ip.packed)
    if asked == "go":
        assert (3, b"moved") == send(back, "join")  # with any incarnation
    else:  # an old recording? wesher asks the new owner for an incarnation above that of the leave
        assert (10, b"back") == send(back, None)
        until(
            lambda: Dead(10, "third", "third") in moved_on.received_messages(Dead),
            5,
            "the new owner receives the leave",
        )
        assert (11, b"moved") == send(replace(back, incarnation=11), "join")


class _Sender:
    """Send a peer a message about a third member, and return its entry: incarnation and metadata."""

    def __init__(self, cluster: LocalCluster, raw: RawPeer, peer: Peer) -> None:
        self._cluster = cluster
        self._raw = raw
        self._peer = peer
        self._events: list[str] = []

    def __call__(self, message: Message, event: str | None) -> tuple[int, bytes]:
        """Send `message`. `event` is what the peer must report, or None."""
        self._raw.send_messages(at(self._peer), message)
        if event is not None:
            self._events.append(event)
            until(lambda: events_about(self._peer, "third") == self._events, 10, f"{self._peer.name} reports {event}")
        entry = _entry(self._cluster, self._peer, "third")
        return entry.incarnation, entry.meta


def _pair(cluster: LocalCluster, asked: str) -> tuple[Peer, Peer]:
    """Return the peer to ask, and a witness of the other kind. Both begin with low incarnations."""
    go, ours = (
        cluster.start_go("go", **GOSSIP_ONLY),
        cluster.start_ours("ours", incarnation=2, config=replace(QUICK, **GOSSIP_ONLY)),
    )
    join(go, ours)
    cluster.until_all_know(go, ours)
    return (go, ours) if asked == "go" else (ours, go)


def _entry(cluster: LocalCluster, peer: Peer, name: str) -> PushNodeState:
    return cluster.view(peer)[name]


def _until_incarnation(cluster: LocalCluster, peer: Peer, name: str, incarnation: int) -> None:
    what = f"{peer.name} holds {name} at incarnation {incarnation}"
    until(lambda: _entry(cluster, peer, name).incarnation == incarnation, 10, what)
