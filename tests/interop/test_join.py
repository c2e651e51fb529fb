"""Go nodes and wesher nodes join each other in both directions, and return after a restart. All members then know all
others with their present metadata."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.interop.go import WesherMeta
from tests.interop.local_cluster import GOSSIP_ONLY, LocalCluster, Peer, at, join, meta
from tests.interop.our_peers import OTHER_KEY, QUICK
from tests.lab import until
from wesher.common.wire.messages import Alive, NodeState

pytestmark = pytest.mark.go

BOTH = ("go", "ours")


@pytest.mark.parametrize("joiner", BOTH)
def test_a_go_node_and_a_wesher_node_can_each_join_through_the_other(cluster: LocalCluster, joiner: str) -> None:
    go, ours = cluster.start_go("go"), cluster.start_ours("ours")
    join(*((go, ours) if joiner == "go" else (ours, go)))

    cluster.until_all_know(go, ours)
    event = go.await_event("join", name="ours")
    assert (str(ours.at.ip), ours.at.port, meta(ours)) == (event["addr"], event["port"], bytes.fromhex(event["meta"]))
    assert (at(go), meta(go)) == (ours.members()["go"].endpoint, ours.members()["go"].meta)
    assert ["join"] == ours.events_about("go")


@pytest.mark.covers("C-23")
def test_gossip_of_a_go_node_arrives_in_all_its_layers_without_a_full_exchange(cluster: LocalCluster) -> None:
    """The node that has just joined also receives messages about itself."""
    generous = {"gossip_nodes": 10, "retransmit_mult": 20, **GOSSIP_ONLY}
    go = cluster.start_go("go", **generous)
    ours = cluster.start_ours("ours", config=replace(QUICK, **GOSSIP_ONLY))
    join(ours, go)
    raws = [cluster.start_raw(f"raw{number}") for number in range(6)]
    raws[0].exchange(at(go), *(raw.entry(meta=b"m" * 100) for raw in raws))

    def has_heard_of_itself() -> bool:
        return "ours" in {news.node for news in ours.received_messages(Alive)}

    def have_seen_all_layers() -> bool:
        seen: set[str] = set()
        for raw in raws:
            seen |= raw.layers
        return {"encrypt", "hasCrc", "compress", "compound"} <= seen

    cluster.until_they_know([go, ours], {"go", "ours", *(raw.name for raw in raws)})
    until(has_heard_of_itself, 10, "the wesher node receives a message about itself")
    until(have_seen_all_layers, 10, "all layers have been seen")


@pytest.mark.parametrize("joiner", BOTH)
def test_a_join_with_another_key_fails_on_both_sides(cluster: LocalCluster, joiner: str) -> None:
    """So an operator notices a wrong key at once, and the cluster does not change."""
    go, ours = cluster.start_go("go"), cluster.start_ours("ours", key=OTHER_KEY)
    cluster.peers.expect("failed to receive:|Failed to join")
    if joiner == "go":
        assert go.join(str(ours.at)) == 0
    else:
        assert "" != ours.join(at(go))

    assert {"go"} == go.members().keys()
    assert {"ours"} == ours.live()


def test_nodes_can_join_in_both_directions_over_ipv6_alone(cluster: LocalCluster) -> None:
    go, ours = (
        cluster.start_go("go", cluster.new_ipv6_endpoint()),
        cluster.start_ours("ours", cluster.new_ipv6_endpoint()),
    )
    join(go, ours)
    later = cluster.start_go("later", cluster.new_ipv6_endpoint())
    join(later, ours)
    last = cluster.start_ours("last", cluster.new_ipv6_endpoint())
    join(last, go)

    cluster.until_all_know(go, ours, later, last)
    assert 16 == len(ours.members()["go"].addr)


@pytest.mark.covers("C-01")
@pytest.mark.parametrize("through", BOTH)
@pytest.mark.parametrize(("kind", "incarnation"), [("go", None), ("ours", None), ("ours", 1)])
def test_a_restarted_node_replaces_its_old_key_everywhere(
    cluster: LocalCluster, kind: str, incarnation: int | None, through: str
) -> None:
    """A Go node starts with a low incarnation. So does a wesher node whose clock is not set. The others remember a
    higher one."""
    go, ours = cluster.start_go("go"), cluster.start_ours("ours")
    join(go, ours)
    endpoint = cluster.new_endpoint()

    def start_again(number: int) -> Peer:
        if kind == "go":
            return cluster.start_go("again", endpoint, meta=WesherMeta.of("again"))
        return cluster.start_ours("again", endpoint, meta=f"life {number}".encode(), incarnation=incarnation)

    if kind == "go":
        cluster.peers.expect("Refuting an alive message for '{name}'")  # about its own old announcement
    contact = go if through == "go" else ours
    for number in range(3):
        peer = start_again(number)
        join(peer, contact)
        cluster.until_all_know(go, ours, peer)
        peer.kill()


@pytest.mark.parametrize("kind", BOTH)
def test_a_failed_node_returns_with_its_new_key(cluster: LocalCluster, kind: str) -> None:
    """The others remember its death with a higher incarnation than its new one. The node refutes it with one that is
    higher still."""
    go, ours = cluster.start_go("go"), cluster.start_ours("ours")
    join(ours, go)
    endpoint = cluster.new_endpoint()
    peer = cluster.start_peer(kind, "again", endpoint)
    join(peer, go)
    cluster.until_all_know(go, ours, peer)
    cluster.peers.allow("Failed fallback ping")
    peer.kill()
    cluster.until_state([go, ours], "again", NodeState.DEAD, within=30)

    cluster.peers.allow("Refuting a (suspect|dead) message")  # about its own old end
    peer = cluster.start_peer(kind, "again", endpoint)
    join(peer, ours)
    cluster.until_all_know(go, ours, peer)


def test_one_join_heals_a_cluster_whose_halves_have_forgotten_each_other(cluster: LocalCluster) -> None:
    """One half has only Go nodes, the other only wesher nodes. Then any member of one half joins any member of the
    other."""
    brief = {"gossip_to_the_dead": 1.0, "suspicion_mult": 2}
    gos = [cluster.start_go(f"go{i}", **brief) for i in range(3)]
    ours = [cluster.start_ours(f"ours{i}", config=replace(QUICK, **brief)) for i in range(3)]
    for peer in (*gos[1:], *ours):
        join(peer, gos[0])
    cluster.until_all_know(*gos, *ours)

    for node in ours:
        node.isolate({at(go).ip for go in gos})
    cluster.peers.allow("Failed fallback ping|Push/Pull with ours. failed|other probes failed")
    # wesher nodes remember the end of members that they have forgotten, and may still have a suspicion queued.
    cluster.peers.allow("Refuting a (suspect|dead) message")
    cluster.until_they_know(gos, {go.name for go in gos}, within=40)
    cluster.until_they_know(ours, {node.name for node in ours}, within=40)

    for node in ours:
        node.isolate(set())
    join(ours[1], gos[2])
    cluster.until_all_know(*gos, *ours, within=20)
