"""Large numbers: parts in a packet, members in an exchange, and nodes in a cluster."""

from __future__ import annotations

from dataclasses import replace
from itertools import pairwise

import msgpack
import pytest

from tests.interop.local_cluster import GOSSIP_ONLY, LocalCluster, Peer, at, join
from tests.interop.our_peers import QUICK, OurNode
from tests.lab import until
from wesher.agent.swim.event import PushPullFinished
from wesher.common.wire.codec import encode
from wesher.common.wire.endpoint import Endpoint
from wesher.common.wire.limits import UDP_BUFFER_SIZE
from wesher.common.wire.messages import Ack, MessageType, NodeState, Ping, PushNodeState, PushPull, UserMessage

pytestmark = pytest.mark.go

BOTH = ("go", "ours")


def compound(parts: list[bytes]) -> bytes:
    """Return a compound message with any number of parts, as memberlist up to 0.2.3 makes it. wesher never makes long
    ones."""
    lengths = b"".join(len(part).to_bytes(2, "big") for part in parts)
    return bytes([MessageType.COMPOUND, len(parts)]) + lengths + b"".join(parts)


def delivered(peer: Peer) -> int:
    """Return how many of the sent user messages have arrived unchanged."""
    if isinstance(peer, OurNode):
        return peer.get_counter("user message")
    return sum(bytes.fromhex(event["message"]).startswith(b"part ") for event in peer.seen("user"))


@pytest.mark.covers("C-22")
@pytest.mark.parametrize("parts", [127, 130, 255])
@pytest.mark.parametrize("asked", BOTH)
def test_only_wesher_reads_a_packet_with_more_than_127_parts(cluster: LocalCluster, asked: str, parts: int) -> None:
    """In memberlist before 0.2.4, a number of 8 bits overflows. So wesher never sends such packets, but it reads
    them."""
    peer, raw = cluster.start_peer(asked, "peer"), cluster.start_raw("raw")
    whole = asked == "ours" or parts <= 127
    if not whole:
        cluster.peers.expect(f"from={raw.at}")  # about the parts that it misreads
    raw.send_encrypted(at(peer), compound([encode(UserMessage(b"part %03d" % number)) for number in range(parts)]))
    raw.send_messages(at(peer), Ping(1, "peer"))
    until(lambda: Ack(1) in raw.received_messages(Ack), 5, "the next ping is answered")
    if whole:
        until(lambda: delivered(peer) == parts, 5, "all are delivered")
    else:
        until(lambda: sum("from=" in line for line in peer.log) > 10, 5, "Go has logged the parts that it misread")
        assert delivered(peer) < 10


# --- 128 entries and more


def make_entries(size: int) -> list[PushNodeState]:
    """Return entries of so many members, at addresses without any node."""
    return [
        PushNodeState(
            f"m{number:03}", bytes([127, 255, number >> 8, number & 255]), 7946, b"m" * 100, 1, NodeState.ALIVE
        )
        for number in range(size)
    ]


def newer_form(exchange: PushPull) -> bytes:
    """Return the encoded exchange with its count as an int16, as newer Go encoders write it. Older ones write a uint8
    or a uint16."""
    data = encode(exchange)
    count = msgpack.packb(len(exchange.nodes))
    old = b"\xa5Nodes" + count
    assert data.count(old) == 1
    return data.replace(old, b"\xa5Nodes\xd1" + len(exchange.nodes).to_bytes(2, "big"))


@pytest.mark.parametrize("size", [127, 128, 255, 300])
@pytest.mark.parametrize("form", [encode, newer_form])
@pytest.mark.parametrize("asked", BOTH)
def test_an_exchange_can_have_more_than_127_members_in_both_forms_of_the_count(
    cluster: LocalCluster, asked: str, form: object, size: int
) -> None:
    peer, raw = cluster.start_peer(asked, "peer", **GOSSIP_ONLY), cluster.start_raw("raw")
    answer = raw.ask(
        at(peer), (newer_form if form is newer_form else encode)(PushPull(True, tuple(make_entries(size))))
    )
    assert isinstance(answer, PushPull)
    until(lambda: len(cluster.view(peer)) == size + 1, 10, "all are members")


@pytest.mark.covers("C-26")
def test_a_go_node_and_a_wesher_node_can_each_join_a_large_cluster(cluster: LocalCluster) -> None:
    """Each of the two knows 200 members that the other does not. After the join, both know all, and so do two nodes
    that join later."""
    go, ours = cluster.start_go("go", **GOSSIP_ONLY), cluster.start_ours("ours", config=replace(QUICK, **GOSSIP_ONLY))
    raw = cluster.start_raw("raw")
    many = make_entries(400)
    raw.exchange(at(go), *many[:200])
    raw.exchange(at(ours), *many[200:])
    for peer in (go, ours):
        until(lambda: len(cluster.view(peer)) == 201, 10, f"{peer.name} knows its 200")  # noqa: B023 - Go answers, then merges
    join(ours, go)
    names = {entry.name for entry in many} | {"go", "ours"}
    cluster.until_they_know([go, ours], names)
    third, fourth = (
        cluster.start_go("third", **GOSSIP_ONLY),
        cluster.start_ours("fourth", config=replace(QUICK, **GOSSIP_ONLY)),
    )
    join(third, ours)
    join(fourth, go)
    for peer in (third, fourth):
        until(lambda: names < set(cluster.view(peer)), 10, f"{peer.name} knows all of them")  # noqa: B023


@pytest.mark.covers("C-21")
def test_no_packet_of_wesher_is_longer_than_memberlists_limit(cluster: LocalCluster) -> None:
    """The node has much to send: messages about 60 members, and its own pings and acks."""
    gos = [cluster.start_go(f"go{number}") for number in range(5)]
    ours = cluster.start_ours("ours")
    raw = cluster.start_raw("raw")
    for go in gos:
        join(go, ours)
    cluster.peers.allow("Failed fallback ping|other probes failed|Push/Pull with m")
    raw.exchange(at(ours), *make_entries(60))

    def sent() -> list[tuple[int, Endpoint]]:
        return [(len(datagram.data), datagram.other) for datagram in list(ours.cable.datagrams) if datagram.sent]

    def has_sent_full_packet_to_go() -> bool:
        full = UDP_BUFFER_SIZE - 200
        return any(size > full and to in map(at, gos) for size, to in sent())

    def has_go_learned_members() -> bool:
        return any(len(go.members()) > 10 for go in gos)

    until(has_sent_full_packet_to_go, 20, "a full packet goes to Go")
    until(has_go_learned_members, 20, "Go reads it")
    assert max(size for size, _ in sent()) <= UDP_BUFFER_SIZE


@pytest.mark.covers("C-17", "C-25")
def test_a_mixed_cluster_can_have_more_than_32_nodes(cluster: LocalCluster) -> None:
    """A change and a leave reach all nodes. As in Go, the time between two full exchanges doubles."""
    # One Python process answers for twenty members, so it may be late on a busy machine.
    cluster.peers.allow(r"(Push/Pull with ours\d+ failed|Failed fallback ping): .*i/o timeout")
    cluster.peers.allow("Refuting a suspect|other probes failed")
    config = replace(QUICK, push_pull_interval=2.0)
    gos = [cluster.start_go(f"go{number}", push_pull_interval=2.0) for number in range(16)]
    ours = [cluster.start_ours(f"ours{number}", config=config) for number in range(20)]
    for peer in (*gos[1:], *ours):
        join(peer, gos[0])
    cluster.until_all_know(*gos, *ours, within=30)
    events_before = len(ours[0].events)

    gos[7].announce(b"changed")
    ours[7].update_meta(b"changed too")
    cluster.until_all_know(*gos, *ours, within=30)
    ours[3].leave()
    gos[3].leave()
    remaining_peers = [peer for peer in (*gos, *ours) if peer not in (ours[3], gos[3])]
    cluster.until_all_know(*remaining_peers, within=30)

    def times() -> list[float]:
        return [when for when, event in ours[0].history[events_before:] if isinstance(event, PushPullFinished)]

    until(lambda: len(times()) >= 2, 30, "two full exchanges")
    for earlier, later in pairwise(times()):
        assert later - earlier > 1.25 * config.push_pull_interval
