"""Changes of the cluster key in a mesh with an owner: cuts, evictions and new keys on any side of a cut.

Each evicted machine keeps its agent. This agent asks every member for the newest key again and again, under all keys
that it has ever had, and no cut stops it."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

import pytest

from tests.lab.owner import Owner
from tests.sim.cluster import Cluster
from tests.sim.machine import OVERLAY_NET, Machine
from tests.sim.network import KEY
from tests.sim.virtual_system import virtual_system
from wesher.faults import Fault
from wesher.mesh.ordered_keys import CLOSE_DELAY_S
from wesher.swim.io import Endpoint

THEFT_INTERVAL_S = 5.0  # seconds between two requests of an evicted machine to the same member

MAX_HEALING_S = 120.0
"""Seconds in which a mesh is complete again. tests/sim/scenarios.py explains the time limits."""

OWNER = Owner(net=OVERLAY_NET)


def start_signed_mesh(cluster: Cluster, size: int) -> list[Machine]:
    """Start machines that an owner signs, and wait until the mesh is complete."""
    cluster.owner = OWNER
    machines = [cluster.add(f"n{number}") for number in range(1, size + 1)]
    for machine in machines:
        machine.start(machines[0])
    cluster.run(5)
    machines[0].publish(*(OWNER.approve(machine.name, machine.node_key) for machine in machines))
    cluster.converge(machines, within=MAX_HEALING_S)
    return machines


def get_key(machine: Machine) -> bytes:
    """Return the cluster key with which the machine encrypts."""
    assert machine.node is not None
    return machine.node.keyring.keys()[0]


def have_one_key(machines: Sequence[Machine]) -> bool:
    """Return whether all machines encrypt with the same key, and know the same statements."""
    agents = [machine.agent for machine in machines]
    known = {frozenset(agent.core.local_node.ownership.revoked) for agent in agents if agent is not None}
    return len({get_key(machine) for machine in machines}) == len(known) == 1


def ask_everybody(thief: Machine, members: Sequence[Machine]) -> None:
    """Let the agent of an evicted machine ask all members for the newest key, for ever."""
    assert thief.life is not None
    assert thief.agent is not None
    exchange = thief.agent.keys.exchange

    async def ask(endpoint: Endpoint) -> None:
        while True:
            await exchange.fetch_key(endpoint)
            await asyncio.sleep(THEFT_INTERVAL_S)

    for member in members:
        thief.life.loop.create_task(ask(member.at))
    thief.life.loop.wake()


def evict(members: list[Machine], thief: Machine, operator: Machine) -> None:
    """Run `wesher revoke` on the machine `operator`."""
    members.remove(thief)
    operator.publish(OWNER.revoke(thief.node_key))
    operator.order_key()
    ask_everybody(thief, members)


@pytest.mark.parametrize(
    ("seed", "size", "rounds"),
    [(0, 4, 3), *(pytest.param(seed, 6, 8, marks=pytest.mark.nightly) for seed in range(1, 6))],
)
def test_evicted_nodes_lose_the_cluster_key_whatever_is_cut(seed: int, size: int, rounds: int) -> None:
    """After the cuts, all members use one key. If an evicted node has it, because two sides have evicted a node each,
    all members say so. After the next change, no evicted node has the key."""
    with virtual_system():
        cluster = Cluster(f"evictions {seed}")
        members, thieves = start_signed_mesh(cluster, size), list[Machine]()
        for _ in range(rounds):
            side = {member.at: cluster.rng.randrange(2) for member in members}  # a thief is on both sides

            def is_cut(_: str, source: Endpoint, to: Endpoint, side: dict[Endpoint, int] = side) -> bool:
                return side.get(source, side.get(to)) != side.get(to, side.get(source))

            cluster.weather.cut = is_cut
            cluster.run(cluster.rng.uniform(0, 2 * CLOSE_DELAY_S))
            if len(members) > size // 2 and cluster.rng.random() < 0.5:
                thief, operator = cluster.rng.sample(members, 2)
                thieves.append(thief)
                evict(members, thief, operator)
            else:
                cluster.rng.choice(members).order_key()
        cluster.calm()
        cluster.until(lambda: have_one_key(members), within=2 * MAX_HEALING_S, what="all members use one key")

        def has_newest_key(thief: Machine) -> bool:
            return thief.keys is not None and get_key(members[0]) in thief.keys.raw_keys

        if any(map(has_newest_key, thieves)):
            for member in members:
                assert member.agent is not None
                assert Fault.KEY_BEFORE_EVICTION.encode() in member.agent.list_problems()
        before = get_key(members[0])
        members[0].order_key()
        cluster.run(CLOSE_DELAY_S)
        assert have_one_key(members)
        assert get_key(members[0]) != before
        assert not any(map(has_newest_key, thieves))
        cluster.end()


def test_a_member_that_was_off_during_three_key_changes_comes_back_and_an_evicted_one_does_not() -> None:
    """Nobody helps it. All keys that it has are closed on the other members."""
    with virtual_system():
        cluster = Cluster("away")
        *members, away, thief = start_signed_mesh(cluster, 5)
        for machine in (away, thief):
            machine.crash()
        members[0].publish(OWNER.revoke(thief.node_key))
        for operator in members:
            operator.order_key()
            cluster.run(2 * CLOSE_DELAY_S)
        assert all(member.keys is not None and KEY in member.keys.closed_keys for member in members)
        for machine in (away, thief):
            machine.start()
        cluster.converge([*members, away], within=MAX_HEALING_S)
        assert have_one_key([*members, away])
        assert get_key(thief) == KEY
        cluster.end()


def test_a_member_that_was_off_gets_the_new_key_although_all_others_have_moved() -> None:
    """It finds nobody at the addresses that it remembers. The others find it, but it does not understand them."""
    with virtual_system():
        cluster = Cluster("moved")
        *members, away = start_signed_mesh(cluster, 3)
        away.crash()
        members[0].order_key()
        cluster.run(2 * CLOSE_DELAY_S)
        for machine in members:
            machine.crash()
            machine.move(cluster.place())
            machine.start()
            cluster.converge(members, within=MAX_HEALING_S)
        away.start()
        cluster.converge([*members, away], within=MAX_HEALING_S)
        assert have_one_key([*members, away])
        cluster.end()
