"""Each side loses a tenth of all datagrams. No member is wrongly considered failed, and all messages reach all members.

One cluster shows all of this, because it takes time.
"""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.interop.local_cluster import LocalCluster, Peer, at, events_about, join
from tests.interop.our_peers import QUICK, OurNode
from tests.lab import until
from wesher.agent.swim.event import MemberSuspected
from wesher.common.wire.messages import Ack, NodeState, Ping

pytestmark = pytest.mark.go

LOSS = 0.1
TIMINGS = {"suspicion_mult": 6, "push_pull_interval": 2.0}


def count_probes(ours: list[OurNode]) -> list[int]:
    """Return the number of probes that each wesher node has begun."""
    return [len({ping.seq_no for ping in node.sent_messages(Ping)}) for node in ours]


def print_losses(ours: list[OurNode]) -> None:
    """Print how many datagrams the wesher nodes have lost, and how many acks and suspicions they have had."""
    lost = sum(node.cable.lost for node in ours)
    acked = sum(len(node.received_messages(Ack)) for node in ours)
    suspected = 0
    for node in ours:
        suspected += sum(isinstance(event, MemberSuspected) for event in node.events)
    print(f"{lost} datagrams lost at ours, {acked} acks came, {suspected} suspicions")


def test_a_cluster_works_although_it_loses_a_tenth_of_all_datagrams(cluster: LocalCluster) -> None:
    """22 nodes join, change, and are probed several hundred times. Some then leave or are killed."""
    gos = [cluster.start_go(f"go{n}", loss=LOSS, loss_seed=n, disable_tcp_pings=True, **TIMINGS) for n in range(11)]
    ours = [cluster.start_ours(f"ours{n}", config=replace(QUICK, **TIMINGS)) for n in range(11)]
    for node in ours:
        node.cable.loss = LOSS / 2  # in each direction, so datagrams between two wesher nodes are lost at the same rate
    cluster.peers.allow("Refuting|other probes failed")
    peers: list[Peer] = [*gos, *ours]
    for number, peer in enumerate(peers[1:]):
        join(peer, peers[number // 2])
    cluster.until_all_know(*peers, within=40)

    for go, node in zip(gos, ours, strict=True):
        go.announce(f"{go.name} changed".encode())
        node.update_meta(f"{node.name} changed".encode())
    cluster.until_all_know(*peers, within=40)

    until(lambda: min(count_probes(ours)) >= 20, 60, "each of ours has probed twenty times")
    print_losses(ours)
    for peer in peers:
        for other in peers:
            assert "leave" not in events_about(peer, other.name), f"{peer.name} took {other.name} for dead"

    cluster.peers.allow("Failed fallback ping|Push/Pull with (go|ours)1 failed")
    gos[0].leave()
    ours[0].leave()
    gos[1].kill()
    ours[1].kill()
    remaining_peers = [*gos[2:], *ours[2:]]
    for name, state in (("go1", NodeState.DEAD), ("ours1", NodeState.DEAD)):
        cluster.until_state(remaining_peers, name, state, within=30)
    cluster.until_all_know(*remaining_peers, within=20)
    assert at(gos[2]) == ours[2].members()["go2"].endpoint
