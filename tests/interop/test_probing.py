"""Probes between Go peers and wesher nodes: pings in every form, relays in both roles, and streams if datagrams do not
pass.

Many tests ask both the same. If wesher answers differently, the table has its own column for that.
"""

from __future__ import annotations

from dataclasses import replace

import msgpack
import pytest

from tests.interop.local_cluster import LocalCluster, at, events_about, join
from tests.interop.our_peers import QUICK, OurNode, RawPeer
from tests.lab import until
from wesher.common.wire.messages import Ack, IndirectPing, Nack, NodeState, Ping

pytestmark = pytest.mark.go

BOTH = ("go", "ours")


PINGS = {  # the ping, and the peers that get the ack of Go and that of wesher
    "for its name": (lambda number, *_: Ping(number, "peer"), "sender", "sender"),
    "for another name": (lambda number, *_: Ping(number, "other"), None, None),
    "for no name": (lambda number, *_: Ping(number, ""), "sender", "sender"),
    "with the sender as source": (lambda number, own, _: Ping(number, "peer", *source(own)), "sender", "sender"),
    "with another member as source": (lambda number, _, third: Ping(number, "peer", *source(third)), "third", "third"),
    "with a stranger as source": (
        # Otherwise an attacker could make wesher send packets to any address.
        lambda number, _, third: Ping(number, "peer", third.at.ip.packed, third.at.port, "stranger"),
        "third",
        "sender",
    ),
}


def source(peer: RawPeer) -> tuple[bytes, int, str]:
    """Return the source fields of a ping whose ack goes to `peer`."""
    return peer.at.ip.packed, peer.at.port, peer.name


def await_ack(peer: RawPeer, number: int, what: str) -> None:
    until(lambda: Ack(number) in peer.received_messages(Ack), 5, what)


def list_acked_numbers(peer: RawPeer) -> set[int]:
    return {ack.seq_no for ack in peer.received_messages(Ack)}


@pytest.mark.covers("C-15")
@pytest.mark.parametrize("asked", BOTH)
def test_the_ack_of_a_ping_goes_to_the_right_peer(cluster: LocalCluster, asked: str) -> None:
    peer = cluster.start_peer(asked, "peer")
    sender = cluster.start_raw("sender")
    third = cluster.start_raw("third")
    third.exchange(at(peer), third.entry())
    if asked == "go":
        cluster.peers.expect("Got ping for unexpected node")

    for number, (make, gos, ours) in enumerate(PINGS.values(), start=1000):
        sender.send_messages(at(peer), make(number, sender, third))
        expected = gos if asked == "go" else ours
        for raw in (sender, third):
            if raw.name == expected:
                await_ack(raw, number, f"{raw.name} is acked")
    sender.send_encrypted(at(peer), b"\x00" + msgpack.packb({"SeqNo": 2000}))  # without the field for the name
    await_ack(sender, 2000, "the last ping is acked")

    acked = {raw.name: list_acked_numbers(raw) for raw in (sender, third)}
    for number, (_, gos, ours) in enumerate(PINGS.values(), start=1000):
        expected = gos if asked == "go" else ours
        recipients = [name for name, numbers in acked.items() if number in numbers]
        if expected is None:
            assert [] == recipients
        else:
            assert [expected] == recipients


@pytest.mark.parametrize("asked", BOTH)
def test_a_relay_forwards_an_ack_or_reports_that_there_was_none(cluster: LocalCluster, asked: str) -> None:
    """It reports a missing ack only if the request asks for a nack."""
    peer, sender = cluster.start_peer(asked, "peer"), cluster.start_raw("sender")
    loud, silent = cluster.start_raw("loud"), cluster.start_raw("silent", acks=False)
    for raw in (sender, loud, silent):
        raw.exchange(at(peer), raw.entry())

    def indirect(number: int, target: RawPeer, nack: bool) -> IndirectPing:
        return IndirectPing(number, target.at.ip.packed, target.at.port, target.name, nack, *source(sender))

    sender.send_messages(
        at(peer), indirect(1, silent, nack=False), indirect(2, silent, nack=True), indirect(3, loud, nack=True)
    )
    until(
        lambda: Ack(3) in sender.received_messages(Ack) and Nack(2) in sender.received_messages(Nack),
        5,
        "both have an answer",
    )
    assert not {1, 2} & {ack.seq_no for ack in sender.received_messages(Ack)}
    assert not {1, 3} & {nack.seq_no for nack in sender.received_messages(Nack)}


@pytest.mark.covers("C-15")
@pytest.mark.parametrize("asked", BOTH)
def test_wesher_relays_pings_only_to_members(cluster: LocalCluster, asked: str) -> None:
    """Go sends a ping with any name to any address. wesher sends it only to the address that the member announces."""
    peer, sender, stranger = (
        cluster.start_peer(asked, "peer"),
        cluster.start_raw("sender"),
        cluster.start_raw("stranger"),
    )
    member = cluster.start_raw("member")
    for raw in (sender, member):
        raw.exchange(at(peer), raw.entry())
    for number, (name, target) in enumerate((("stranger", stranger), ("member", stranger), ("member", member))):
        request = IndirectPing(number, target.at.ip.packed, target.at.port, name, True, *source(sender))
        sender.send_messages(at(peer), request)

    until(lambda: Ack(2) in sender.received_messages(Ack), 5, "a member answers")
    if asked == "go":
        until(lambda: Ack(0) in sender.received_messages(Ack), 5, "the stranger does")
    expected = {"stranger", "member"} if asked == "go" else set()
    until(
        lambda: expected == {ping.node for ping in stranger.received_messages(Ping)},
        5,
        "the stranger has got only the allowed pings",
    )


def test_a_go_node_relays_pings_for_a_wesher_node(cluster: LocalCluster) -> None:
    """The wesher node cannot reach the third node by datagrams or streams, but it stays alive. After its end, the relay
    reports that it does not answer."""
    ours, relay, far = cluster.start_ours("ours"), cluster.start_go("relay"), cluster.start_go("far")
    join(relay, ours)
    join(far, ours)
    cluster.until_all_know(ours, relay, far)
    cluster.peers.allow("Failed fallback ping|Push/Pull with|other probes failed")
    ours.isolate({at(far).ip})

    def relayed(kind: type[Ack] | type[Nack]) -> int:
        asked = {request.seq_no for request in ours.sent_messages(IndirectPing, at(relay)) if request.node == "far"}
        return len(asked & {answer.seq_no for answer in ours.received_messages(kind, at(relay))})

    until(lambda: relayed(Ack) >= 2, 20, "the relay acked twice")
    assert "leave" not in ours.events_about("far")
    far.kill()
    until(lambda: relayed(Nack) >= 1, 10, "the relay gets no ack either")
    cluster.until_state([ours, relay], "far", NodeState.DEAD)


def test_a_wesher_node_relays_pings_for_a_go_node(cluster: LocalCluster) -> None:
    """The Go node cannot reach the third node itself."""
    go = cluster.start_go("go", loss=0.0, disable_tcp_pings=True)
    relay, far = cluster.start_ours("relay"), cluster.start_ours("far")
    join(go, relay)
    join(far, relay)
    cluster.until_all_know(go, relay, far)
    assert go.ask("cut", str(far.at))["error"] is None

    def relayed(kind: type[Ack] | type[Nack]) -> int:
        asked = {request.seq_no for request in relay.received_messages(IndirectPing, at(go)) if request.node == "far"}
        return len(asked & {answer.seq_no for answer in relay.sent_messages(kind, at(go))})

    until(lambda: relayed(Ack) >= 2, 20, "we acked twice")
    assert "leave" not in events_about(go, "far")
    cluster.peers.allow("Push/Pull with far failed")
    far.kill()
    until(lambda: relayed(Nack) >= 1, 10, "the wesher node gets no ack either")
    cluster.until_state([go, relay], "far", NodeState.DEAD)


def test_streams_keep_two_nodes_alive_if_no_datagram_passes(cluster: LocalCluster) -> None:
    """Go logs a warning about the wesher node. It is right, because UDP does not work between the two."""
    timings = {"suspicion_mult": 8, "push_pull_interval": 0.5}  # a full exchange refutes a suspicion
    go, ours = cluster.start_go("go", **timings), cluster.start_ours("ours", config=replace(QUICK, **timings))
    join(go, ours)
    cluster.until_all_know(go, ours)
    cluster.peers.expect("Was able to connect to ours but other probes failed, network may be misconfigured")
    ours.cable.cut = {at(go).ip}

    until(lambda: ours.get_counter("reached over TCP only") >= 3, 20, "we reached it three times by stream")
    until(
        lambda: sum("other probes failed" in line for line in go.log) >= 3,
        20,
        "Go reached wesher three times by stream",
    )
    assert {"go", "ours"} == ours.live() == set(go.members())
    assert "leave" not in events_about(go, "ours") + events_about(ours, "go")


@pytest.mark.parametrize("asked", BOTH)
def test_late_nacks_make_the_health_score_worse(cluster: LocalCluster, asked: str) -> None:
    """With memberlist's WAN timings, a nack of a relay also needs longer than the probe.

    If a probe happens to use only one relay, the next one makes up for it within a millisecond, so no poll sees the
    score. The silent member therefore stays a suspect, and is probed in every round.
    """
    late = {"probe_interval": 0.5, "probe_timeout": 0.3, "suspicion_mult": 200}
    peer = cluster.start_peer(asked, "peer", **late)
    relays = [cluster.start_peer(kind, f"relay of {kind}", **late) for kind in BOTH]
    for relay in relays:
        join(relay, peer)
    silent = cluster.start_raw("silent", acks=False)
    cluster.peers.allow("Failed fallback ping|other probes failed")
    silent.exchange(at(peer), silent.entry())
    until(lambda: (peer.node.health_score if isinstance(peer, OurNode) else peer.health()) > 0, 10, "it costs health")


@pytest.mark.covers("C-16")
@pytest.mark.parametrize("asked", BOTH)
def test_wesher_answers_only_four_pings_of_one_packet(cluster: LocalCluster, asked: str) -> None:
    """Go answers all of them, with a packet for each. No implementation sends more than one."""
    peer, raw = cluster.start_peer(asked, "peer"), cluster.start_raw("raw")
    raw.send_messages(at(peer), *(Ping(number, "peer") for number in range(20)))
    raw.send_messages(at(peer), Ping(99, "peer"))
    until(lambda: Ack(99) in raw.received_messages(Ack), 5, "the last is acked")
    numbers = {ack.seq_no for ack in raw.received_messages(Ack)} - {99}
    assert (set(range(20)) if asked == "go" else {0, 1, 2, 3}) == numbers
