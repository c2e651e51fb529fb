"""Debian's serf: an application with memberlist that was not made for these tests.

If a wesher node announces serf's versions, it can be a member of serf's cluster. With its own versions, both sides
refuse each other, log the reason, and continue.
"""

from __future__ import annotations

from ipaddress import ip_address

import pytest

from tests.interop.local_cluster import LocalCluster
from tests.interop.our_peers import KEY, OurNode
from tests.interop.serf import VSN, Serf, Serfs
from tests.lab import until
from wesher.common.wire.endpoint import Endpoint
from wesher.common.wire.messages import NodeState, UserMessage

pytestmark = pytest.mark.serf

TAGS = b"\xff\x81\xa4role\xa6wesher"
"""Metadata in serf's format: the byte 255, and then tags in msgpack."""


def start(serfs: Serfs, cluster: LocalCluster, name: str) -> Serf:
    """Start an agent at its own endpoint."""
    endpoint = cluster.new_endpoint()
    return serfs.start(name, str(endpoint.ip), endpoint.port, key=KEY)


def endpoint_of(agent: Serf) -> Endpoint:
    """Return the endpoint of an agent."""
    return Endpoint(ip_address(agent.address), agent.port)


def status(agent: Serf, node: OurNode) -> str | None:
    """Return the status of a wesher node in the view of the agent."""
    member = agent.members().get(node.name)
    return None if member is None else str(member["status"])


def await_status(agent: Serf, node: OurNode, *wanted: str, within: float, what: str) -> None:
    """Wait until the agent gives a wesher node one of the `wanted` statuses."""
    until(lambda: status(agent, node) in wanted, within, what)


def has_serf_message(node: OurNode, agent: Serf) -> bool:
    """Let the agent send a message to its cluster, and return whether the node has received one. Each message reaches
    only some members, so call this repeatedly."""
    agent.command("event", "greeting")
    return bool(node.received_messages(UserMessage))


def test_a_wesher_node_with_serfs_versions_is_a_member_of_serfs_cluster(cluster: LocalCluster, serfs: Serfs) -> None:
    """The test has joins and metadata in both directions, a leave of an agent, and a failure of a wesher node."""
    first = start(serfs, cluster, "serf1")
    second = start(serfs, cluster, "serf2")
    assert second.join(first.endpoint)
    joins = cluster.start_ours("joins", vsn=VSN, meta=TAGS)
    assert "" == joins.join(endpoint_of(first))
    joined = cluster.start_ours("joined", vsn=VSN, meta=TAGS)
    assert second.join(str(joined.at))

    for node in (joins, joined):
        for agent in (first, second):
            await_status(agent, node, "alive", within=10, what=f"{agent.name} knows {node.name}")
            assert {"role": "wesher"} == agent.members()[node.name]["tags"]
        until(lambda: {"serf1", "serf2", "joins", "joined"} == node.live(), 10, f"{node.name} knows all")  # noqa: B023
    until(lambda: has_serf_message(joins, first), 10, "serf's own messages reach the node, which ignores them")
    until(lambda: joins.node.round_trips.keys() >= {"serf1", "serf2"}, 10, "they ack, with serf's payload")

    joined.update_meta(TAGS.replace(b"wesher", b"helper"))
    until(lambda: first.members()["joined"]["tags"] == {"role": "helper"}, 10, "a change is seen")

    serfs.allow("Failed fallback ping|Push/Pull with joins failed|Failed to send")
    joins.kill()
    await_status(first, joins, "failed", within=20, what="our death is seen")

    second.leave()
    gone = (NodeState.LEFT, NodeState.DEAD)  # in this profile, serf can announce its leave twice
    until(lambda: joined.state_of("serf2") in gone, 30, "serf's leave is seen")
    joined.leave()
    await_status(first, joined, "left", "failed", within=10, what="our leave is seen")


def test_a_wesher_node_with_its_own_versions_and_serf_refuse_each_other(cluster: LocalCluster, serfs: Serfs) -> None:
    """This is true in both directions of a join. serf logs that the versions do not fit, and both clusters stay
    complete."""
    first, second = start(serfs, cluster, "serf1"), start(serfs, cluster, "serf2")
    ours, other = cluster.start_ours("ours"), cluster.start_ours("other")
    assert second.join(first.endpoint)
    assert "" == ours.join(other.at)
    serfs.expect("Failed push/pull merge: .* (protocol|delegate) version .* incompatible")
    serfs.allow("error joining")

    assert not first.join(str(ours.at))
    ours.join(endpoint_of(first))
    until(lambda: sum("push/pull merge" in line for line in first.log) >= 1, 5, "serf logs the reason")
    until(lambda: ours.get_counter("protocol version") >= 2, 5, "wesher counts the refused versions")
    assert second.join(first.endpoint)
    assert {"serf1", "serf2"} == first.members().keys() == second.members().keys()
    assert {"ours", "other"} == ours.live() == other.live()
