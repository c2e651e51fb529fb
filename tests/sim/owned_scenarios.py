"""The scenarios of a mesh with an owner. scenarios.py explains the time limits."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final

from tests.lab.owner import Owner
from tests.sim import scenarios
from tests.sim.cluster import Cluster
from tests.sim.machine import SimulatedMachine
from tests.sim.scenarios import GREETING, PROBE, RETRY, SPREAD, STREAM, SUSPICION, SYNC, join_wait
from tests.sim.world.dozing import a_thief_finds_them_dozing, owned_dozing_day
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
    cluster.owner = Owner(net=cluster.overlay_net)
    cluster.approves_machines = True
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
    roster = _Roster(cluster, owner, machines[:2])

    for _ in range(rng.randint(5, 9)):
        machine = rng.choice(machines[1:])
        match rng.choice(("approve", "approve", "launch", "revoke", "revoke token", "crash", "cut", "full", "calm")):
            case "approve" if machine not in roster.admitted:
                roster.approve(machine)
            case "launch":
                instance = cluster.add(f"web-{len(machines)}")
                machines.append(instance)
                roster.launch(instance)
            case "revoke" if machine not in roster.revoked:
                roster.revoke(machine)
            case "revoke token":
                roster.replace_token()

            case "crash" if not any(other.disk.is_full for other in machines):  # it could be a statement's only holder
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
    outsiders = {machine.name for machine in machines if machine not in roster.admitted}
    cluster.converge(roster.admitted, within=bound, gone=outsiders)
    cluster.until(
        lambda: not any(map(_has_tunnels, roster.revoked)), within=RETRY, what="revoked nodes close their tunnels"
    )


class _Roster:
    """The owner's decisions about the machines. `admitted` has the signer of each admitted machine's certificate."""

    def __init__(self, cluster: Cluster, owner: Owner, founders: Sequence[SimulatedMachine]) -> None:
        """Approve the `founders`, and make a token. The first founder is the contact of all other machines."""
        self._cluster = cluster
        self._rng = cluster.rng
        self._owner = owner
        self._contact = founders[0]
        self.admitted: dict[SimulatedMachine, Owner] = dict.fromkeys(founders, owner)
        self.revoked: list[SimulatedMachine] = []

        cluster.publish(self._contact, *(machine.get_certificate(owner) for machine in founders))
        self._token = self._make_token()

    def approve(self, machine: SimulatedMachine) -> None:
        """Sign a machine's certificate. A revoked machine first restarts with another node key."""
        cluster = self._cluster
        if machine in self.revoked:
            cluster.report(f"{machine.name} gets another node key")
            machine.crash()
            machine.replace_node_key()
            self.revoked.remove(machine)
            cluster.run(self._rng.uniform(1, 3))
            machine.start(self._contact)

        cluster.report(f"the owner approves {machine.name}")
        cluster.publish(self._rng.choice(list(self.admitted)), machine.get_certificate(self._owner))
        self.admitted[machine] = self._owner

    def launch(self, instance: SimulatedMachine) -> None:
        """Start a new machine that admits itself with the token."""
        self._cluster.report(f"{instance.name} admits itself")
        instance.use_token(self._owner, self._token, "web-")
        instance.start(self._contact)
        self.admitted[instance] = self._token

    def revoke(self, machine: SimulatedMachine) -> None:
        self._cluster.report(f"the owner revokes {machine.name}")
        self.admitted.pop(machine, None)
        self.revoked.append(machine)
        self._publish_revocation(machine.node_key)

    def replace_token(self) -> None:
        """Revoke the token, and with it all its instances, and make another."""
        self._cluster.report("the owner revokes the token, and makes another")
        instances = [machine for machine, signer in self.admitted.items() if signer is self._token]
        for instance in instances:
            del self.admitted[instance]
            self.revoked.append(instance)
        self._publish_revocation(self._token.public_key)
        self._token = self._make_token()

    def _publish_revocation(self, key: bytes) -> None:
        orphans = _list_orphans(self.revoked, self.admitted)
        self._cluster.publish(self._rng.choice(list(self.admitted)), self._owner.revoke(key), *orphans)

    def _make_token(self) -> Owner:
        return Owner(self._rng.randbytes(32), self._owner.net)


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
    for scenario in (
        any_fault_with_an_owner,
        members_are_signed_and_evicted,
        owned_second_day,
        owned_dozing_day,
        a_thief_lies,
        a_thief_finds_them_dozing,
    )
}
