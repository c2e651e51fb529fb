"""When a name leaves the hosts file. In every scenario, `checkers.Names` sees to it that none goes sooner."""

from __future__ import annotations

import pytest

from tests.lab.owner import Owner
from tests.sim.cluster import Cluster
from tests.sim.machine import SimulatedMachine
from tests.sim.scenarios import GREETING, SPREAD, SYNC, start_mesh, stop


def has_name(machine: SimulatedMachine, other: SimulatedMachine) -> bool:
    return any(name == other.name for _, name in machine.system.hosts.lines)


def start_services(cluster: Cluster, size: int) -> list[SimulatedMachine]:
    machines = start_mesh(cluster, size, split=True)
    cluster.until(lambda: all(len(one.system.hosts.lines) == size - 1 for one in machines), within=SPREAD, what="names")
    return machines


def test_a_stopped_node_keeps_its_name_even_where_the_stop_was_missed(cluster: Cluster) -> None:
    witness, away, stopped = start_services(cluster, 3)
    stop(cluster, away)
    away.crash()
    stop(cluster, stopped)
    cluster.run(70)  # gossip has forgotten it, so only the witness can tell
    away.start()
    cluster.converge([witness, away], within=GREETING + SPREAD + SYNC, gone=[stopped.name])
    assert has_name(witness, stopped)
    assert has_name(away, stopped)


@pytest.mark.parametrize("command", ["leave", "forget"])
def test_a_forgotten_node_loses_its_name_even_where_the_command_was_missed(cluster: Cluster, command: str) -> None:
    witness, away, gone = start_services(cluster, 3)
    away.crash()
    if command == "leave":
        gone.leave()
    else:
        stop(cluster, gone)
        witness.forget(gone.name)
    cluster.until(lambda: not has_name(witness, gone), within=SYNC, what="the witness releases the name")
    assert has_name(away, gone)
    away.start()
    cluster.until(lambda: not has_name(away, gone), within=GREETING + SPREAD + SYNC, what="the other one does")


def test_a_node_that_is_forgotten_while_the_helper_is_busy_loses_its_name(cluster: Cluster) -> None:
    witness, gone = start_services(cluster, 2)
    witness.helper.pause(cluster.underlay.now + 10)
    witness.agent.tunnels.peer_sync.request_sync(resend=True)  # these peers still include the node
    witness.life.loop.wake()
    stop(cluster, gone)
    witness.forget(gone.name)
    cluster.until(lambda: not has_name(witness, gone), within=10 + SYNC, what="the name is released")


def test_a_node_that_has_left_can_return_at_once(cluster: Cluster) -> None:
    machines = _, leaver = start_services(cluster, 2)
    leaver.leave()
    cluster.until(lambda: leaver.helper is None, within=SYNC, what="the leave")
    cluster.run(1)  # incarnations count seconds
    leaver.start()
    cluster.converge(machines, within=GREETING + SPREAD + SYNC)


def test_with_an_owner_only_a_revocation_releases_a_name(cluster: Cluster) -> None:
    cluster.owner, cluster.approves_machines = Owner(net=cluster.overlay_net), True
    witness, gone = start_services(cluster, 2)
    gone.leave()
    cluster.run(SYNC)
    witness.forget(gone.name)
    cluster.run(SYNC)
    assert has_name(witness, gone)
    cluster.publish(witness, cluster.owner.revoke(gone.node_key))
    cluster.until(lambda: not has_name(witness, gone), within=SYNC, what="the name is released")
