"""Go nodes work well with each behaviour of wesher that differs from memberlist.

This file has the cases that no other test here shows. docs/internals/compatibility.md lists all differences with their
reasons and tests.
"""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.interop.local_cluster import LocalCluster, at, events_about, join, live, until_events
from tests.interop.our_peers import QUICK
from tests.lab import until
from wesher.agent.swim.config import SwimConfig
from wesher.agent.swim.event import ClockSkewDetected
from wesher.common.wire.endpoint import Endpoint
from wesher.common.wire.messages import Ack, Alive, Dead, IndirectPing, NodeState, Ping, Suspect
from wesher.common.wire.timestamps import MAX_CLOCK_SKEW_S

pytestmark = pytest.mark.go


@pytest.mark.covers("C-03")
def test_a_restarted_go_node_learns_of_its_old_leave_and_refutes_it(cluster: LocalCluster) -> None:
    """The Go node starts with a low incarnation, and its contact does not know the old one. wesher remembers a higher
    one, and sends the old leave to the node."""
    ours, go, endpoint = cluster.start_ours("ours"), cluster.start_go("go"), cluster.new_endpoint()
    former = cluster.start_raw("x", endpoint)
    former.exchange(at(ours), former.entry(incarnation=50, meta=b"former"))
    former.send_messages(at(ours), Dead(50, "x", "x"))
    former.close()
    cluster.until_state([ours], "x", NodeState.LEFT)

    cluster.peers.expect("Refuting a dead message \\(from: x\\)")
    again = cluster.start_go("x", endpoint, push_pull_interval=600.0)
    join(again, go)
    until(
        lambda: {"go", "x"} <= live(cluster.view(go)).keys(), 10, "go does not know the old x, and accepts the new one"
    )
    join(go, ours)
    cluster.until_all_know(ours, go, again)
    assert cluster.view(ours)["x"].incarnation > 50


@pytest.mark.covers("C-04")
def test_an_attacker_cannot_take_a_name_with_a_forged_leave(cluster: LocalCluster) -> None:
    """wesher probes the old address first, and sends the leave with the ping. The Go node lives there, and refutes it
    at once."""
    ours, go, thief = cluster.start_ours("ours"), cluster.start_go("go"), cluster.start_raw("thief")
    join(go, ours)
    cluster.until_all_know(ours, go)
    cluster.peers.expect("Refuting a dead message \\(from: go\\)")
    incarnation = cluster.view(ours)["go"].incarnation

    thief.send_messages(at(ours), Dead(incarnation, "go", "go"), replace(thief.alive(incarnation + 5), node="go"))
    until(lambda: "leave" in ours.events_about("go"), 5, "the leave counts for now")
    until(lambda: cluster.view(ours)["go"].incarnation > incarnation, 5, "it is refuted")
    cluster.until_all_know(ours, go)
    assert at(go) == ours.members()["go"].endpoint


@pytest.mark.covers("C-08")
def test_a_dead_message_without_an_accuser_is_a_leave(cluster: LocalCluster) -> None:
    """memberlist before 0.1.6 leaves in this way. For a newer Go node it is a death. Both agree that the member is
    gone."""
    ours, go, old = cluster.start_ours("ours"), cluster.start_go("go"), cluster.start_raw("old")
    join(go, ours)
    old.exchange(at(ours), old.entry())
    cluster.until_state([ours, go], "old", NodeState.ALIVE)
    old.send_messages(at(ours), Dead(1, "old", ""))
    cluster.until_state([ours], "old", NodeState.LEFT)
    cluster.until_state([go], "old", NodeState.DEAD)
    for peer in (go, ours):
        until_events(peer, "old", "join", "leave")


@pytest.mark.covers("C-13")
@pytest.mark.parametrize("first", [0xFFFF_FFFD, 0x8000_0000])
def test_ping_numbers_can_begin_anywhere_and_wrap_around(cluster: LocalCluster, first: int) -> None:
    """memberlist counts its own pings from 1. Its acks have the numbers of the pings, also at the end of 32 bits."""
    raw, go, relay = cluster.start_raw("raw"), cluster.start_go("go"), cluster.start_go("relay")
    join(relay, go)
    raw.exchange(at(relay), raw.entry())
    numbers = [(first + step) & 0xFFFF_FFFF for step in range(6)]
    for number in numbers[::2]:
        raw.send_messages(at(go), Ping(number, "go", raw.at.ip.packed, raw.at.port, "raw"))
    for number in numbers[1::2]:
        endpoint = at(go)
        request = IndirectPing(
            number, endpoint.ip.packed, endpoint.port, "go", True, raw.at.ip.packed, raw.at.port, "raw"
        )
        raw.send_messages(at(relay), request)
    until(lambda: set(numbers) <= {ack.seq_no for ack in raw.received_messages(Ack)}, 5, "all are acked")


MESH = replace(SwimConfig.mesh(), probe_interval=0.2, push_pull_interval=1.0, suspicion_mult=15)
"""The profile `mesh` with shorter intervals, but with a suspicion of the same length."""


@pytest.mark.covers("C-14", "C-17")
def test_the_profile_mesh_works_in_a_cluster_of_go_nodes(cluster: LocalCluster) -> None:
    """Its probes overlap, no interval passes without one, and the first full exchange comes early. Go nodes answer all
    of them."""
    gos = [cluster.start_go(f"go{number}") for number in range(3)]
    ours = cluster.start_ours("ours", config=MESH)
    silent = cluster.start_raw("silent", acks=False)
    for go in gos:
        join(go, ours)
    cluster.peers.allow("Failed fallback ping|other probes failed|Push/Pull with silent failed")
    for peer in (ours, *gos):  # a node ignores the death of a member that it does not know
        silent.exchange(at(peer), silent.entry())

    def unanswered(go_at: Endpoint) -> set[int]:
        pinged = {ping.seq_no for ping in ours.sent_messages(Ping, go_at)}
        acked = {ack.seq_no for ack in ours.received_messages(Ack, go_at)}
        return pinged - acked

    for go in gos:
        until(lambda: len(ours.sent_messages(Ping, at(go))) >= 8, 20, f"we pinged {go.name} eight times")  # noqa: B023
        until(lambda: len(unanswered(at(go))) <= 1, 5, f"{go.name} acked all but perhaps the last")  # noqa: B023
    cluster.until_state([ours, *gos], "silent", NodeState.DEAD, within=20)
    for peer in (ours, *gos):
        for go in gos:
            assert "leave" not in events_about(peer, go.name)


@pytest.mark.covers("C-18")
def test_a_node_can_join_through_many_contacts_at_once(cluster: LocalCluster) -> None:
    """memberlist asks one contact after the other."""
    gos = [cluster.start_go(f"go{number}", push_pull_interval=1.0) for number in range(5)]
    ours = cluster.start_ours("ours")
    ours.begin_join(*(at(go) for go in gos))
    until(lambda: len(ours.exchanges) == 5, 10, "all have answered")
    assert [""] * 5 == [event.failure for event in ours.exchanges]
    cluster.until_all_know(*gos, ours)


@pytest.mark.covers("T-37", "C-02")
def test_an_incarnation_far_in_the_future_is_ignored(cluster: LocalCluster) -> None:
    """An attacker's false suspicion drives a Go node up to it, and the node cannot go back. wesher keeps the old entry,
    and the node stays a member."""
    ours, go, driven = cluster.start_ours("ours"), cluster.start_go("go"), cluster.start_go("driven")
    join(go, ours)
    join(driven, ours)
    cluster.until_all_know(ours, go, driven)
    known = cluster.view(ours)["driven"]
    cluster.peers.allow("Refuting")
    beyond = ours.members()["ours"].incarnation + 2 * MAX_CLOCK_SKEW_S
    cluster.start_raw("accuser").send_messages(at(driven), Suspect(beyond, "driven", "accuser"))
    until(lambda: cluster.view(go)["driven"].incarnation == beyond + 1, 5, "Go accepts it")
    until(lambda: ClockSkewDetected("driven") in ours.events, 5, "wesher receives it")
    assert known.incarnation == cluster.view(ours)["driven"].incarnation
    until(lambda: len(ours.received_messages(Ack, at(driven))) > 1, 10, "it still answers wesher")
    assert {"ours", "go", "driven"} == ours.live() == set(go.members()) == set(driven.members())


@pytest.mark.covers("C-10")
def test_messages_about_a_forgotten_member_are_not_sent(cluster: LocalCluster) -> None:
    """wesher removes them from its queue. memberlist would still send them."""
    ours = cluster.start_ours("ours", config=replace(QUICK, gossip_to_the_dead=0.5))
    go, x = cluster.start_go("go", gossip_to_the_dead=0.5), cluster.start_go("x")
    for peer in (go, x):
        join(peer, ours)
    cluster.until_all_know(ours, go, x)
    cluster.peers.allow("Failed fallback ping|Push/Pull with x failed")
    x.kill()
    cluster.until_they_know([ours, go], {"ours", "go"}, within=30)
    until(lambda: "x" not in ours.node._outbox.broadcasts, 5, "the queue has no message about it")
    count = len(messages_about(cluster, "x"))
    later = cluster.start_go("later")
    join(later, ours)
    cluster.until_all_know(ours, go, later)
    assert count == len(messages_about(cluster, "x"))
    assert [] == events_about(later, "x")


def messages_about(cluster: LocalCluster, name: str) -> list[Alive | Suspect | Dead]:
    """Return the messages about a member that the first wesher node has sent."""
    kinds: tuple[type[Alive] | type[Suspect] | type[Dead], ...] = (Alive, Suspect, Dead)
    return [news for kind in kinds for news in cluster.nodes[0].sent_messages(kind) if news.node == name]
