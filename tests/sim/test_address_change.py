"""A member changes its address, and its announcements arrive late or in the wrong order. Its tunnels must stay."""

from __future__ import annotations

from dataclasses import replace
from functools import partial

import pytest

from tests.sim.cluster import Cluster
from tests.sim.machine import SimulatedMachine
from tests.sim.network import KEY
from tests.sim.scenarios import start_mesh
from tests.sim.virtual_system import virtual_system
from wesher.agent.mesh.peers.retention import LEFT_PEER_RETENTION_S
from wesher.agent.swim.member import Member
from wesher.common.wire.codec import encode
from wesher.common.wire.keyring import Keyring
from wesher.common.wire.messages import Message
from wesher.common.wire.packet import encrypt_packet

ADDRESS_CHANGE_S = 5.0
"""Seconds until the other members have found the old address silent, and use the new one."""


def send_messages(cluster: Cluster, to: SimulatedMachine, *messages: Message) -> None:
    """Send messages as the moving member, or as a member that passes them on."""
    parts = [encode(message) for message in messages]
    nonce = cluster.rng.randbytes(12)
    cluster.underlay.send_datagram(cluster.place(), to.at, encrypt_packet(parts, Keyring([KEY]), nonce))


def has_tunnel(machine: SimulatedMachine, name: str) -> bool:
    """Return whether the machine has a tunnel to the member `name`."""
    assert machine.helper is not None
    return name in {peer.name for peer in machine.helper.peers}


def find_lost_tunnel(machine: SimulatedMachine, name: str) -> list[str]:
    """Report a missing tunnel to the member `name`."""
    return [] if has_tunnel(machine, name) else [f"{machine.name} has lost its tunnel"]


def start_mesh_with_crashed_member(cluster: Cluster) -> tuple[list[SimulatedMachine], Member]:
    """Start a mesh whose last machine then crashes. Return the other machines, and their record of the crashed one."""
    *machines, moved = start_mesh(cluster, 3)
    cluster.forged = True
    moved.crash()
    assert machines[0].node is not None
    (member,) = (member for member in machines[0].node.members() if member.name == moved.name)
    return machines, member


@pytest.mark.parametrize("late", [0.1, 0.6, LEFT_PEER_RETENTION_S - 0.1])
def test_a_leave_before_the_announcement_of_a_new_address_breaks_no_tunnel(late: float) -> None:
    """A packet was lost, or another member has gossiped only the first of two messages."""
    with virtual_system():
        cluster = Cluster("a leave that overtakes")
        machines, member = start_mesh_with_crashed_member(cluster)
        for machine in machines:
            cluster.add_check(partial(find_lost_tunnel, machine, member.name))
        leave = member.as_dead(member.name)
        elsewhere = cluster.place()
        arrival = replace(member.as_alive(), addr=elsewhere.ip.packed, incarnation=member.incarnation + 1)
        for machine in machines:
            send_messages(cluster, machine, leave)
        cluster.run(late)
        for machine in machines:
            send_messages(cluster, machine, leave, arrival)
        cluster.run(ADDRESS_CHANGE_S)
        for machine in machines:
            assert machine.node is not None
            assert elsewhere in {known.endpoint for known in machine.node.members()}


def test_a_leave_without_a_new_address_ends_the_tunnel() -> None:
    """The tunnel is retained only as long as a new address can still be announced."""
    with virtual_system():
        cluster = Cluster("a leave")
        machines, member = start_mesh_with_crashed_member(cluster)
        send_messages(cluster, machines[0], member.as_dead(member.name))
        cluster.until(
            lambda: not has_tunnel(machines[0], member.name), within=LEFT_PEER_RETENTION_S + 1, what="no tunnel"
        )


def start_moving_mesh(cluster: Cluster, size: int) -> list[SimulatedMachine]:
    """Start a mesh of machines whose agents follow a new address."""
    machines = [cluster.add(f"n{number}") for number in range(1, size + 1)]
    for machine in machines:
        machine.follows_addresses = True
        machine.start(*machines[:1])
    cluster.converge(machines, within=60)
    return machines


def test_no_tunnel_ends_while_all_machines_have_an_old_and_a_new_address() -> None:
    """The provider has given the network another prefix. So all members change their address in the same second."""
    with virtual_system():
        cluster = Cluster("two prefixes")
        machines = start_moving_mesh(cluster, 5)
        for machine in machines:
            for other in machines:
                if other is not machine:
                    cluster.add_check(partial(find_lost_tunnel, machine, other.name))
        for machine in machines:
            machine.renumber(cluster.place(), keeps_old=True)
        cluster.converge(machines, within=30)


@pytest.mark.parametrize("gap", [0.0, 2.0, 60.0])
def test_machines_find_each_other_after_all_have_lost_their_addresses(gap: float) -> None:
    """No member knows another one's new address. They look for each other on their link."""
    with virtual_system():
        cluster = Cluster("new range")
        machines = start_moving_mesh(cluster, 3)
        for machine in machines:
            cluster.run(gap)
            machine.renumber(cluster.place())
        cluster.converge(machines, within=20)


def test_machines_find_each_other_if_all_start_again_with_other_addresses() -> None:
    """After a power failure, the DHCP server has forgotten its leases."""
    with virtual_system():
        cluster = Cluster("power failure")
        machines = start_moving_mesh(cluster, 4)
        for machine in machines:
            machine.crash()
        for machine in machines:
            machine.move(cluster.place())
            machine.start()
        cluster.converge(machines, within=20)
