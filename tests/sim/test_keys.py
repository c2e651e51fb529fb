"""Rare cases of key rotations that random scenarios seldom reach: many keys at once, and a rotation in an old mesh."""

from __future__ import annotations

import pytest

from tests.sim.cluster import Cluster, Fault
from tests.sim.machine import SimulatedMachine
from tests.sim.network import KEY
from tests.sim.scenarios import start_mesh
from tests.sim.virtual_system import virtual_system
from wesher.common.state.cluster_keys import MAX_HELD_KEYS, MIN_GRACE_S
from wesher.common.wire.codec import encode
from wesher.common.wire.endpoint import Endpoint
from wesher.common.wire.extensions import KeyPhase, KeyRecord, encode_extensions
from wesher.common.wire.keyring import Keyring
from wesher.common.wire.messages import UserMessage
from wesher.common.wire.packet import encrypt_packet

MAX_HEALING_S = 120.0
"""Seconds in which a mesh is complete again. tests/sim/scenarios.py explains the time limits."""


MAX_SPREAD_S = 5.0
"""Seconds in which new metadata reach all members of a small mesh by gossip."""


def sees_all(machine: SimulatedMachine, count: int) -> bool:
    """Return whether gossip on this machine has so many live members, the machine included."""
    return machine.node is not None and sum(member.is_live for member in machine.node.members()) == count


def get_primary_key(machine: SimulatedMachine) -> bytes:
    """Return the primary key of the machine."""
    assert machine.keys is not None
    return machine.keys.primary.key


def fill_keyring(cluster: Cluster, sender: Endpoint, machine: SimulatedMachine, phase: KeyPhase) -> None:
    """Send the machine one datagram with as many invented keys as its ring has room for."""
    records = [
        KeyRecord(cluster.rng.randbytes(32), int(machine.calendar()) + number, 0, phase)
        for number in range(MAX_HELD_KEYS - 1)
    ]
    messages = [encode(UserMessage(encode_extensions([record]))) for record in records]
    packet = encrypt_packet(messages, Keyring([KEY]), cluster.rng.randbytes(12))
    cluster.underlay.send_datagram(sender, machine.at, packet)


def test_two_halves_merge_after_two_key_rotations_each() -> None:
    """Five keys are active in one grace period. A ring must have room for all, or a member does not understand the
    others."""
    with virtual_system():
        cluster = Cluster("halves change keys twice")
        machines = start_mesh(cluster, 4)
        cluster.cut(*machines[:2])
        cluster.run(40)
        for _ in range(2):
            for operator in (machines[0], machines[2]):
                operator.rotate(86_400)
            cluster.run(20)
        assert get_primary_key(machines[0]) == get_primary_key(machines[1])
        assert get_primary_key(machines[2]) == get_primary_key(machines[3])
        assert get_primary_key(machines[0]) != get_primary_key(machines[2])
        cluster.calm()
        cluster.converge(machines, within=MAX_HEALING_S)
        cluster.end()


def test_a_node_cut_off_during_a_key_rotation_keeps_the_old_key_for_its_grace_period() -> None:
    """Other members may still be away, and have only the old key."""
    grace = 120
    with virtual_system():
        cluster = Cluster("a late change")
        machines = start_mesh(cluster, 3)
        before = get_primary_key(machines[0])
        cluster.cut(machines[2])
        cluster.run(2 * grace)
        machines[0].rotate(grace)
        cluster.until(
            lambda: all(get_primary_key(m) != before for m in machines[:2]),
            within=MAX_HEALING_S,
            what="a key is changed",
        )
        cluster.calm()
        cluster.until(
            lambda: get_primary_key(machines[2]) != before, within=MAX_HEALING_S, what="who was cut off follows"
        )
        cluster.run(grace / 2)
        assert machines[2].keys is not None
        if before not in machines[2].keys.raw_keys:
            raise Fault("the former key has been dropped")
        cluster.end()


@pytest.mark.covers("T-43", "T-44")
@pytest.mark.parametrize("phase", [KeyPhase.INSTALLED, KeyPhase.USED])
@pytest.mark.parametrize("seconds", [0, 2, 2 * MIN_GRACE_S])
def test_members_have_a_common_key_after_a_member_has_sent_other_keys_to_each(seconds: int, phase: KeyPhase) -> None:
    """One datagram to each node fills its ring with keys that nobody else has. No member loses contact, and an operator
    can change the key at once. The former keys are dropped in the end."""
    with virtual_system():
        cluster = Cluster("a member invents keys")
        machines = start_mesh(cluster, 3)
        cluster.run(5)
        insider = cluster.place()
        cluster.add_check(lambda: (f"{m.name} has lost a member" for m in machines if not sees_all(m, len(machines))))
        for machine in machines:
            fill_keyring(cluster, insider, machine, phase)
        cluster.run(seconds)
        before = {get_primary_key(machine) for machine in machines}

        def has_new_common_key() -> bool:
            primary_keys = {get_primary_key(machine) for machine in machines}
            return len(primary_keys) == 1 and primary_keys.isdisjoint(before)

        machines[0].rotate(MIN_GRACE_S)
        cluster.until(has_new_common_key, within=MAX_HEALING_S, what="everybody has the operator's key")
        cluster.converge(machines, within=MAX_SPREAD_S, stable_for=MIN_GRACE_S + 10)
        for machine in machines:
            assert machine.keys is not None
            assert KEY not in machine.keys.raw_keys
        cluster.end()


def test_two_halves_have_a_common_key_after_a_member_has_changed_it_in_both() -> None:
    """The grace of the new keys is the shortest one, and the cut lasts longer. All machines lose power before its
    end."""
    with virtual_system():
        cluster = Cluster("keys change in both halves")
        machines = start_mesh(cluster, 4)
        cluster.run(5)
        cluster.cut(*machines[:2])
        insider = cluster.place()
        for number in range(2 * MAX_HELD_KEYS):
            for machine in machines[::2]:
                assert machine.node is not None
                record = KeyRecord(cluster.rng.randbytes(32), int(machine.calendar()) + number, 0, KeyPhase.USED)
                packet = encrypt_packet(
                    [encode(UserMessage(encode_extensions([record])))], machine.node.keyring, cluster.rng.randbytes(12)
                )
                cluster.underlay.send_datagram(insider, machine.at, packet)
            cluster.run(10)
        cluster.run(3 * MIN_GRACE_S)
        assert len({get_primary_key(machine) for machine in machines}) == 2
        for machine in machines:
            machine.crash()
            machine.start()
        cluster.run(2 * MIN_GRACE_S)
        cluster.calm()
        cluster.converge(machines, within=MAX_HEALING_S)
        assert len({get_primary_key(machine) for machine in machines}) == 1
        cluster.end()
