"""An attacker without the cluster key records announcements of a member, and replays them when the member is gone."""

from __future__ import annotations

import pytest

from tests.sim.cluster import Cluster
from tests.sim.machine import SimulatedMachine
from tests.sim.network import KEY
from tests.sim.scenarios import start_mesh
from tests.sim.virtual_system import virtual_system
from wesher.agent.swim.config import SwimConfig
from wesher.common.wire.codec import encode
from wesher.common.wire.keyring import Keyring
from wesher.common.wire.packet import encrypt_packet

FORGOTTEN = 3 * SwimConfig.mesh().gossip_to_the_dead
"""Seconds after which no node has a record of a member that is gone."""


def record_announcement(machine: SimulatedMachine) -> bytes:
    """Return the packet with which a machine announces itself now."""
    assert machine.node is not None
    return encrypt_packet([encode(machine.node.me.as_alive())], Keyring([KEY]), bytes(12))


@pytest.mark.covers("T-54")
@pytest.mark.parametrize("fate", ["leaves", "is forgotten"])
@pytest.mark.parametrize("restarted", [False, True], ids=["running", "restarted"])
def test_a_replayed_announcement_brings_no_member_back(fate: str, restarted: bool) -> None:
    """Not even for a moment: otherwise a name in the hosts file would lead to an unused address."""
    with virtual_system():
        cluster = Cluster(f"a recording: {fate}, {restarted}")
        *here, gone = start_mesh(cluster, 4)
        recorded = record_announcement(gone)
        if fate == "leaves":
            gone.stop()
            cluster.run(FORGOTTEN)
        else:
            gone.crash()
            cluster.run(60)
            here[1].forget(gone.name)
            cluster.run(5)
        if restarted:
            here[0].crash()
            here[0].start()
        cluster.converge(here, within=60, gone=[gone.name])
        stranger = cluster.place()
        for _ in range(20):
            for machine in here:
                cluster.underlay.send_datagram(stranger, machine.at, recorded)
            cluster.run(0.5)
            for machine in here:
                assert machine.node is not None
                assert gone.name not in {member.name for member in machine.node.members()}
        gone.start(here[0])
        cluster.converge([*here, gone], within=60)
        cluster.end()
