"""A node that is shut down or fails is expected back. Only one that has left for good, or is revoked, drops out."""

from __future__ import annotations

import pytest

from tests.lab.owner import Owner
from tests.sim.cluster import Cluster
from tests.sim.machine import SimulatedMachine
from tests.sim.scenarios import SYNC, start_mesh

GOSSIP_FORGETS_S = 200


def ask(cluster: Cluster, machine: SimulatedMachine) -> tuple[dict[str, str], set[str]]:
    """Return the state of each peer in the machine's status, and the names of its targets for Prometheus."""
    assert machine.life is not None
    assert machine.agent is not None
    status = machine.life.loop.create_task(machine.agent.api.get_status())
    targets = machine.life.loop.create_task(machine.agent.api.get_metrics_targets(17946))
    machine.life.loop.wake()
    cluster.until(lambda: status.done() and targets.done(), within=SYNC, what="the answers")

    states = {peer["name"]: peer["state"] for peer in status.result()["peers"]}
    return states, {target["labels"]["instance"] for target in targets.result()}


def start_pair(cluster: Cluster, *, has_owner: bool) -> list[SimulatedMachine]:
    if has_owner:
        cluster.owner = Owner(net=cluster.overlay_net)
        cluster.approves_machines = True
    machines = start_mesh(cluster, 2, split=True)
    cluster.run(30)
    return machines


@pytest.mark.parametrize("has_owner", [False, True])
@pytest.mark.parametrize(("event", "state"), [("stop", "left"), ("crash", "failed")])
def test_a_missing_node_stays_in_the_status_and_the_targets_until_it_is_forgotten(
    cluster: Cluster, event: str, state: str, has_owner: bool
) -> None:
    monitor, server = start_pair(cluster, has_owner=has_owner)
    getattr(server, event)()
    for seconds in (20, GOSSIP_FORGETS_S):
        cluster.run(seconds)
        assert ask(cluster, monitor) == ({server.name: state}, {monitor.name, server.name})

    monitor.forget(server.name)
    cluster.run(SYNC)
    assert ask(cluster, monitor) == ({}, {monitor.name})


@pytest.mark.parametrize("has_owner", [False, True])
def test_a_node_that_leaves_for_good_drops_out(cluster: Cluster, has_owner: bool) -> None:
    monitor, server = start_pair(cluster, has_owner=has_owner)
    server.leave()
    cluster.run(20)
    assert ask(cluster, monitor) == ({}, {monitor.name})


def test_a_stopped_node_that_is_revoked_drops_out(cluster: Cluster) -> None:
    monitor, server = start_pair(cluster, has_owner=True)
    key = server.node_key
    server.stop()
    cluster.run(GOSSIP_FORGETS_S)
    assert cluster.owner is not None
    cluster.publish(monitor, cluster.owner.revoke(key))
    cluster.run(20)
    assert ask(cluster, monitor) == ({}, {monitor.name})
