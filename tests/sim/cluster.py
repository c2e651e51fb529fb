"""Machines on one simulated network. After each step, the checkers examine each machine that has changed.

The cluster describes each action to `report`. These lines are the log of a run, and a part of its fingerprint.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from random import Random
from typing import Final

from privhelper.bounds import Network
from tests.lab.owner import Owner
from tests.sim import checkers
from tests.sim.machine import OVERLAY_NET, RETAIN_FAILED, SimulatedMachine
from tests.sim.network import endpoint
from tests.sim.underlay import START, Underlay, Weather, nothing_is_cut
from wesher.common.wire.endpoint import Endpoint
from wesher.common.wire.extensions import SignedStatement

CHECK_INTERVAL_S: Final = 0.25
"""Seconds between two checks whether the mesh is complete."""

MEMORY_CHECK_INTERVAL_S: Final = 0.2
"""Seconds between two checks of a node's memory."""

STABLE_FOR_S: Final = 5.0
"""Seconds for which the mesh must stay complete."""

COMMAND_WITHIN_S: Final = 10.0


class Fault(AssertionError):
    """A broken rule, with its time and its machine."""


class Cluster:
    """A cluster. `seed` determines all random numbers. `history` has the log lines, `rng` is for the scenario.

    If `forged` is true, an attacker forges accusations, so incarnations may be higher than the saved ones.
    """

    def __init__(self, seed: int | str, *, report: Callable[[str], None] | None = None) -> None:
        self.overlay_net: Network = OVERLAY_NET
        """The overlay network of all machines that are added later."""
        self.owner: Owner | None = None
        """The owner that all machines pin that are added later."""
        self.approves_machines = False
        """Whether those machines come with the owner's certificate in their state file."""

        self.underlay = Underlay(seed, keep_trace=False)
        self.machines: dict[str, SimulatedMachine] = {}
        self.rng = Random(f"story of {seed}")
        self.history: list[str] = []
        self.forged = False
        self.recoveries: list[tuple[float, float]] = []
        """Seconds that the mesh needed to be complete, and the limit, for each time."""

        self._report = report
        self._places = 0
        self._faults: list[str] = []
        self._touched: dict[SimulatedMachine, None] = {}
        self._known_lives: dict[SimulatedMachine, object] = {}
        self._extra_checks: list[Callable[[], Iterable[str]]] = []
        self._names: dict[SimulatedMachine, checkers.Names] = {}
        self._memory_seen: dict[SimulatedMachine, float] = {}

    @property
    def now(self) -> float:
        """Return the virtual seconds since the start."""
        return self.underlay.now - START

    @property
    def weather(self) -> Weather:
        """Return the conditions of the simulated network."""
        return self.underlay.weather

    def report(self, text: str) -> None:
        """Log an action of the scenario."""
        line = f"{self.now:9.3f}  {text}"
        self.history.append(line)
        self.underlay.note(text.encode())
        if self._report is not None:
            self._report(line)

    # --- machines

    def add(
        self,
        name: str,
        *,
        split: bool | None = None,
        profile: str = "mesh",
        retain_failed: float = RETAIN_FAILED,
        make: Callable[..., SimulatedMachine] = SimulatedMachine,
    ) -> SimulatedMachine:
        """Add a machine that does not run yet. If `split` is None, its layout is random."""
        if name in self.machines:  # this one replaces it
            former = self.machines.pop(name)
            self.machines[f"{name} at {former.at}"] = former
        machine = self.machines[name] = make(
            self.underlay,
            name,
            self.place(),
            split=self.rng.random() < 0.5 if split is None else split,
            profile=profile,
            rng=Random(f"{self.underlay.seed} {name}"),
            look_at=self._look_at,
            touched=self._touch,
            report_fault=self._report_fault,
            retain_failed=retain_failed,
            overlay_net=self.overlay_net,
            can_handshake=self._can_handshake,
            owner=self.owner,
        )
        self._names[machine] = checkers.Names(machine)
        if self.owner is not None and self.approves_machines:
            machine.install(machine.get_certificate(self.owner))
        return machine

    def place(self) -> Endpoint:
        """Return an unused address."""
        self._places += 1
        return endpoint(self._places)

    def others(self, machine: SimulatedMachine) -> list[SimulatedMachine]:
        """Return all other machines."""
        return [other for other in self.machines.values() if other is not machine]

    def _can_handshake(self, machine: SimulatedMachine, key: bytes) -> bool:
        """Return whether a WireGuard handshake would succeed: both have each other as peers, and packets pass both
        ways."""
        ours = machine.helper
        for other in self.machines.values():
            theirs = other.helper
            if ours is None or theirs is None or theirs.device.key != key or ours.device.key is None:
                continue
            know = ours.device.peers.get(key) == other.at.ip, theirs.device.peers.get(ours.device.key) == machine.at.ip
            is_cut = (self.weather.cut("udp", *way) for way in ((machine.at, other.at), (other.at, machine.at)))
            return all(know) and not any(is_cut)
        return False

    def add_check(self, checker: Callable[[], Iterable[str]]) -> None:
        """From now on, check this rule too after each change."""
        self._extra_checks.append(checker)

    def publish(self, machine: SimulatedMachine, *statements: SignedStatement) -> None:
        """Give an owner's statements to the machine's agent, as soon as that runs, and wait for its answer."""
        self.until(lambda: machine.agent is not None, within=COMMAND_WITHIN_S, what=f"{machine.name} starts")
        is_applied = machine.publish(*statements)
        self.until(lambda: bool(is_applied()), within=COMMAND_WITHIN_S, what=f"{machine.name} applies statements")

    # --- network

    def cut(
        self, *alone: SimulatedMachine, inward: bool = True, outward: bool = True, kinds: Iterable[str] = ("udp", "tcp")
    ) -> None:
        """Cut the connections between these machines and all others. The cut can have one direction, or one
        protocol."""
        inside = {machine.at for machine in alone}
        lost = frozenset(kinds)

        def is_cut(kind: str, source: Endpoint, to: Endpoint) -> bool:
            if kind not in lost or (source in inside) == (to in inside):
                return False
            return inward if to in inside else outward

        self.weather.cut = is_cut

    def calm(self) -> None:
        """Heal the network, slow machines and full disks. Clocks stay as they are."""
        self.report("calm")
        self.weather.cut = nothing_is_cut
        self.weather.loss = self.weather.duplicate = self.weather.stray = 0.0
        for machine in self.machines.values():
            machine.slow(0.0)
            machine.disk.is_full = False

    # --- time

    def run(self, seconds: float) -> None:
        """Let `seconds` pass. Raise Fault if a rule is broken."""
        self._run_until(self.underlay.now + seconds)

    def until(self, reached: Callable[[], bool], *, within: float, what: str) -> float:
        """Run until `reached`, and return the seconds that this took. Raise Fault if it takes longer than `within`."""
        begin = self.underlay.now
        while not reached():
            if self.underlay.now >= begin + within:
                raise Fault(f"{self.now:.3f}: {what}: not within {within:.1f} s")
            self.run(CHECK_INTERVAL_S)
        return self.underlay.now - begin

    def converge(
        self,
        machines: Collection[SimulatedMachine],
        *,
        within: float,
        gone: Collection[str] = (),
        stable_for: float = STABLE_FOR_S,
    ) -> float:
        """Run until the mesh of `machines` is complete, and check that it stays so. Return the seconds until it was
        complete."""
        begin = self.underlay.now
        self.report(f"the mesh of {', '.join(machine.name for machine in machines)} has {within:.1f} s to be whole")
        while problems := checkers.find_mesh_problems(machines, gone=gone):
            if self.underlay.now >= begin + within:
                raise Fault(f"{self.now:.3f}: not whole within {within:.1f} s: {'; '.join(problems)}")
            self.run(CHECK_INTERVAL_S)
        took = self.underlay.now - begin
        self.report(f"whole after {took:.2f} s")
        self.recoveries.append((took, within))
        self.run(stable_for)
        if problems := checkers.find_mesh_problems(machines, gone=gone):
            raise Fault(f"{self.now:.3f}: whole no more: {'; '.join(problems)}")
        return took

    def end(self) -> str:
        """Stop everything, check for unhandled errors, and return the fingerprint of the run."""
        digest = self.underlay.digest
        for machine in self.machines.values():
            if machine.life is not None:
                machine.life.loop.errors += machine.life.loop.failed_tasks()
        self._judge()
        for machine in self.machines.values():
            machine.crash()
        return digest

    def _run_until(self, end: float) -> None:
        underlay = self.underlay
        touched = self._touched
        while (at := underlay.next_step()) is not None and at <= end:
            underlay.step()
            if touched or self._faults:
                self._look()
        underlay.now = end

    # --- checks

    def _touch(self, machine: SimulatedMachine) -> None:
        self._touched[machine] = None

    def _report_fault(self, machine: SimulatedMachine, text: str) -> None:
        self._faults.append(f"{self.now:.3f}: {machine.name}: {text}")

    def _look_at(self, machine: SimulatedMachine, data: bytes) -> None:
        node = machine.node
        assert node is not None
        for problem in checkers.datagram(node, data):
            self._report_fault(machine, problem)

    def _look(self) -> None:
        for machine in self._touched:
            for problem in self._problems(machine):
                self._report_fault(machine, problem)
        self._touched.clear()
        for add_check in self._extra_checks:
            self._faults += (f"{self.now:.3f}: {problem}" for problem in add_check())
        self._judge()

    def _problems(self, machine: SimulatedMachine) -> Iterable[str]:
        life = machine.life
        node = machine.node
        now = self.underlay.now

        if machine.view_changed:
            machine.view_changed = False
            yield from checkers.view(machine)
            forgotten = {name for operator in self.machines.values() for name in operator.forget_commands}
            yield from self._names[machine].check(now, None if self.forged else forgotten)

        if life is not None and node is not None:
            if self._known_lives.get(machine) is not life:
                self._known_lives[machine] = life
                yield from checkers.first_incarnation(machine, life, forged=self.forged)
            yield from checkers.incarnation(machine, life, node)
            if now - self._memory_seen.get(machine, 0.0) >= MEMORY_CHECK_INTERVAL_S:
                self._memory_seen[machine] = now
                yield from checkers.memory(machine, node)
                yield from checkers.revocations(machine)

    def _judge(self) -> None:
        for machine in self.machines.values():
            for loop in machine.loops:
                for context in loop.unhandled():
                    self._report_fault(machine, f"an error that nobody handles: {context.get('exception', context)!r}")
        if self._faults:
            faults, self._faults = self._faults, []
            raise Fault("; ".join(faults))
