"""Attacks on the overlay address of a node: a member with the cluster key makes false address claims."""

from __future__ import annotations

from functools import partial

import pytest

from privhelper.bounds import Address
from tests.sim.cluster import Cluster, Fault
from tests.sim.hostile_member import Attacker, colliding_name
from tests.sim.machine import SimulatedMachine
from tests.sim.scenarios import start_mesh
from tests.sim.virtual_system import virtual_system
from wesher.common.metadata.node import AddressClaim, MetaFormat, NodeMeta, encode
from wesher.common.wire.messages import Alive, Dead
from wesher.common.wire.timestamps import MIN_VALID_TIME_S

KEY = b"\x05" * 31 + b"\x01"


class FalseClaimant(Attacker):
    """An attacker that answers for its invented members, and does nothing else by itself."""

    def __init__(self, cluster: Cluster, victims: list[SimulatedMachine]) -> None:
        super().__init__(cluster, victims)
        for home in self._addresses:
            self.underlay.settle_at(home)

    def claim(self, address: Address, claim: AddressClaim | None) -> Alive:
        """Announce an invented member with the best possible claim to `address`."""
        meta = encode(NodeMeta(address, KEY, MetaFormat.V03, claim))
        fake = self._remember(self._alive(colliding_name(address), meta=meta))
        for machine in self.victims:
            self._send(machine, [fake])
        return fake

    def withdraw(self, fake: Alive) -> None:
        """Announce that the invented member has left."""
        for machine in self.victims:
            self._send(machine, [Dead(self._fakes.pop(fake.node, fake).incarnation, fake.node, fake.node)])


def get_overlay_addr(machine: SimulatedMachine) -> Address:
    """Return the overlay address of the machine."""
    assert machine.overlay_addr is not None
    return machine.overlay_addr


def find_lost_tunnel(machine: SimulatedMachine, victim: SimulatedMachine) -> list[str]:
    """Report if `machine` has no tunnel to `victim`, or one with another key."""
    assert machine.helper is not None
    assert victim.helper is not None
    keys = {peer.name: peer.public_key for peer in machine.helper.peers}
    return [] if keys.get(victim.name) == victim.helper.public_key else [f"{machine.name} has lost the victim"]


@pytest.mark.covers("T-51")
@pytest.mark.parametrize(
    "claim", [AddressClaim(0, MIN_VALID_TIME_S), AddressClaim(255, 0), None], ids=["older", "pinned", "go"]
)
@pytest.mark.parametrize("proven", [True, False])
def test_a_false_address_claim_breaks_no_working_tunnel(monkeypatch, claim, proven):
    """Only the victim accepts the claim, and moves to another address. The other members keep the working tunnel until
    then."""
    if not proven:
        monkeypatch.setattr(Cluster, "_can_handshake", lambda *_: False)
    with virtual_system():
        cluster = Cluster(3)
        victim, *others = machines = start_mesh(cluster, 4)
        before = get_overlay_addr(victim)
        for other in others:
            cluster.add_check(partial(find_lost_tunnel, other, victim))
        FalseClaimant(cluster, machines).claim(before, claim)
        if not proven:
            with pytest.raises(Fault, match="has lost the victim"):
                cluster.run(10)
            return
        cluster.run(10)
        assert get_overlay_addr(victim) != before
        for other in others:
            assert other.helper is not None
            owners = {peer.overlay_addr: peer.name for peer in other.helper.peers}
            assert (owners[get_overlay_addr(victim)], owners[before]) == (victim.name, colliding_name(before))


@pytest.mark.covers("T-51")
def test_repeated_false_claims_move_a_node_less_and_less_often():
    """After each move, the attacker claims the new address too. The victim moves about a dozen times in half an hour,
    not thousands of times. Its waits before a move are at least 0.2, 0.4 … 205 s long."""
    with virtual_system():
        cluster = Cluster(1)
        victim, *_ = machines = start_mesh(cluster, 3)
        attacker = FalseClaimant(cluster, machines)
        moves, fake = 0, attacker.claim(get_overlay_addr(victim), AddressClaim(0, MIN_VALID_TIME_S))
        end = cluster.now + 1800
        while cluster.now < end:
            at = get_overlay_addr(victim)
            cluster.run(1)
            if get_overlay_addr(victim) != at:
                moves += 1
                attacker.withdraw(fake)
                fake = attacker.claim(get_overlay_addr(victim), AddressClaim(0, MIN_VALID_TIME_S))
        assert 8 <= moves <= 13
