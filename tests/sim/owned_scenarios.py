"""The scenarios of a mesh with an owner. scenarios.py explains the time limits."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from tests.lab.owner import Owner
from tests.sim import scenarios
from tests.sim.cluster import Cluster
from tests.sim.machine import SimulatedMachine
from tests.sim.scenarios import GREETING, PROBE, RETRY, SPREAD, STREAM, SUSPICION, SYNC, join_wait
from tests.sim.world.owned import owned_second_day
from tests.sim.world.thief import a_thief_lies
from wesher.agent.discovery.join import KNOCK_INTERVAL_S
from wesher.common.wire.extensions import SignedStatement

_UNAFFECTED_BY_AN_OWNER: Final = (
    scenarios.start_together,
    scenarios.join_in_bad_weather,
    scenarios.half_is_cut_off,
    scenarios.one_is_cut_off,
    scenarios.one_way_is_cut,
    scenarios.some_are_paused,
    scenarios.some_are_slow,
    scenarios.clocks_are_set,
    scenarios.some_crash,
    scenarios.agents_are_restarted,
    scenarios.all_crash_at_once,
    scenarios.one_moves,
    scenarios.some_are_forgotten,
    scenarios.kernels_refuse,
    scenarios.chaos,
)
"""The others change cluster keys or overlay addresses, or have an attacker whose only credential is the cluster key."""


def any_fault_with_an_owner(cluster: Cluster) -> None:
    """An owned mesh goes through a scenario of an ownerless one, and gets no more time to recover. A machine that loses
    its disk has to knock for its certificate."""
    cluster.owner, cluster.approves_machines = Owner(net=cluster.overlay_net), True
    scenario = cluster.rng.choice(_UNAFFECTED_BY_AN_OWNER)
    cluster.report(scenario.__name__.replace("_", " "))
    scenario(cluster)


def members_are_signed_and_evicted(cluster: Cluster) -> None:
    """An owner approves and revokes nodes and tokens, while machines are cut off, crash or have a full disk.

    Some machines are never approved, and a revoked one may come back with another key. In the end, the admitted
    machines must have a complete mesh in which no other has a tunnel or a name, and revoked ones have none themselves.

    A machine without a certificate knocks every KNOCK_INTERVAL_S. All other times are those of a crash and a cut.
    """
    rng = cluster.rng
    cluster.owner = owner = Owner(net=cluster.overlay_net)
    machines = [cluster.add(f"n{number}") for number in range(1, rng.randint(5, 7) + 1)]
    first = machines[0]  # the contact of all others, which is never revoked
    first.start()
    for machine in machines[1:]:
        machine.start(first)
    # The admitted machines, with the signers of their certificates.
    admitted: dict[SimulatedMachine, Owner] = dict.fromkeys(machines[:2], owner)
    revoked: list[SimulatedMachine] = []
    cluster.publish(first, *(machine.get_certificate(owner) for machine in admitted))
    token = Owner(rng.randbytes(32), owner.net)
    for _ in range(rng.randint(5, 9)):
        machine = rng.choice(machines[1:])
        match rng.choice(("approve", "approve", "launch", "revoke", "revoke token", "crash", "cut", "full", "calm")):
            case "approve" if machine not in admitted:
                if machine in revoked:
                    cluster.report(f"{machine.name} gets another node key")
                    machine.crash()
                    machine.replace_node_key()
                    revoked.remove(machine)
                    cluster.run(rng.uniform(1, 3))
                    machine.start(first)
                cluster.report(f"the owner approves {machine.name}")
                cluster.publish(rng.choice(list(admitted)), machine.get_certificate(owner))
                admitted[machine] = owner
            case "launch":
                machines.append(instance := cluster.add(f"web-{len(machines)}"))
                cluster.report(f"{instance.name} admits itself")
                instance.use_token(owner, token, "web-")
                instance.start(first)
                admitted[instance] = token
            case "revoke" if machine not in revoked:
                cluster.report(f"the owner revokes {machine.name}")
                admitted.pop(machine, None)
                revoked.append(machine)
                orphans = _list_orphans(revoked, admitted)
                cluster.publish(rng.choice(list(admitted)), owner.revoke(machine.node_key), *orphans)
            case "revoke token":
                cluster.report("the owner revokes the token, and makes another")
                revoked += [one for one, signer in admitted.items() if signer is token]
                admitted = {one: signer for one, signer in admitted.items() if signer is not token}
                orphans = _list_orphans(revoked, admitted)
                cluster.publish(rng.choice(list(admitted)), owner.revoke(token.public_key), *orphans)
                token = Owner(rng.randbytes(32), owner.net)
            case "crash" if not any(one.disk.is_full for one in machines):  # it could be a statement's only holder
                cluster.report(f"{machine.name} crashes")
                machine.crash()
                cluster.run(rng.choice((rng.uniform(1, 3), rng.uniform(1, 90))))
                machine.start(first)
            case "cut":
                alone = rng.sample(machines, len(machines) // 2)
                cluster.report(f"{', '.join(other.name for other in alone)} cut off")
                cluster.cut(*alone)
            case "full":
                cluster.report(f"{machine.name}: its disk is full")
                machine.disk.is_full = True
            case "calm":
                cluster.calm()
            case _:
                pass
        cluster.run(rng.choice((rng.uniform(0, 1), rng.uniform(0, 20), rng.uniform(60, 120))))
    cluster.calm()
    bound = GREETING + join_wait(GREETING) + PROBE + RETRY + STREAM + SUSPICION + SPREAD + SYNC + KNOCK_INTERVAL_S
    cluster.converge(admitted, within=bound, gone={machine.name for machine in machines if machine not in admitted})
    cluster.until(lambda: not any(map(_has_tunnels, revoked)), within=RETRY, what="revoked nodes close their tunnels")


def _list_orphans(revoked: Iterable[SimulatedMachine], admitted: Iterable[SimulatedMachine]) -> list[SignedStatement]:
    """Return the statements that only revoked machines hold. Nobody will listen to those, so the owner has to deliver
    these statements again."""
    safe = set(_list_statements(admitted))
    return [signed for signed in _list_statements(revoked) if signed not in safe]


def _list_statements(machines: Iterable[SimulatedMachine]) -> list[SignedStatement]:
    agents = [machine.agent for machine in machines if machine.agent is not None]
    return [signed for agent in agents for signed in agent.core.local_node.ownership.statements]


def _has_tunnels(machine: SimulatedMachine) -> bool:
    return machine.helper is not None and bool(machine.helper.peers)


SCENARIOS: Final = {
    scenario.__name__: scenario
    for scenario in (any_fault_with_an_owner, members_are_signed_and_evicted, owned_second_day, a_thief_lies)
}
