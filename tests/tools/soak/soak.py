"""The soak test: start the machines, disturb them every few seconds, leave them alone, and check everything.

The seed determines the events. The time that a real stop needs is not determined, so a seed gives a similar run, but
not the same one. Slow actions such as stops, pauses and starts run in threads, one for each machine that is away.
Meanwhile, events hit other machines.

Each second, one machine pings another one by its name, so that tunnels have handshakes. Only at the end, a ping without
an answer is a failure.
"""

from __future__ import annotations

import os
import time
from collections import Counter, deque
from collections.abc import Callable, Iterable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from ipaddress import ip_network
from itertools import count, cycle
from pathlib import Path
from random import Random
from threading import Event as Flag
from typing import Final

from privhelper.bounds import Network
from tests.lab import Kind, Lab, Node, Router, bound, make_public, until, wesher_command
from tests.lab.mesh import managed_names, overlay_addresses
from tests.tools.soak import growth, log_check, mesh_check, recovery_limit
from tests.tools.soak.events import EVENTS, draw
from tests.tools.soak.growth import Growth
from tests.tools.soak.machine import LAUNCHED, SPLIT, SoakMachine
from tests.tools.soak.owner import MeshOwner

NET: Final[Network] = ip_network("10.20.30.0/24")
"""A small net, in which names often lead to the same address."""

LAST_ADDRESS: Final = 250
MEASURE_INTERVAL_S: Final = 10.0
PING_INTERVAL_S: Final = 1.0
TICK: Final = 0.05
MAX_RESTART_S: Final = 90.0
"""Seconds for the unfinished stops and starts at the end."""

GRACE: Final = 240.0
"""Seconds for which an old key stays valid. This is longer than any machine is away or cut off, with the time to find
it."""

MAX_CUT_S: Final = 90.0
"""Seconds after which a cut ends, if no event has ended it."""

MIN_ROTATION_INTERVAL_S: Final = 120.0
"""The least seconds between two key rotations, so that most of them are finished before the next one."""

ROTATION_TIMEOUT_S: Final = 20.0
ALLOWED_ROTATION_ERRORS: Final = (
    "not all nodes have the new key",
    "not all nodes use the new key",
)
"""Errors of a rotation that are allowed while machines come and go. The next rotation continues it."""

SETTLING_S: Final = 300.0
"""Seconds until the memory has settled. In a short run, a quarter of the run counts instead."""


def _build_internet(lab: Lab) -> dict[Node, Router]:
    """Make the nodes public and hidden in alternating pairs, and return the routers of the hidden ones."""
    routers: dict[Node, Router] = {}
    kinds = cycle((Kind.KEEP, Kind.RANDOM, Kind.MOVED))
    for first in range(0, len(lab.nodes), 4):
        for node in lab.nodes[first : first + 2]:
            make_public(node)
        if home := lab.nodes[first + 2 : first + 4]:
            routers |= dict.fromkeys(home, Router(lab, home, next(kinds)))
    return routers


class ActionFailed(Exception):
    """An action on a machine has failed, so its state is unknown."""


class Soak:
    """One run. `say` prints a line for the user. Everything else is written to files in `directory`."""

    def __init__(
        self,
        lab: Lab,
        *,
        seed: int,
        every: float,
        minutes: float,
        directory: Path,
        has_nat: bool,
        has_owner: bool,
        say: Callable[[str], None],
    ) -> None:
        self.net = NET
        self.rng = Random(seed)
        self.lab = lab
        self.numbers = count(1)
        self.cut_off: set[SoakMachine] = set()
        self.releasable: set[str] = set()  # the overlay addresses of revoked nodes, and those that two nodes wanted

        # With an owner, the cluster key can't be rotated, and certificates fix the overlay addresses.
        self.lacks = {"key rotate", "free choice of addresses"} if has_owner else {"an owner"}
        if not has_nat:
            self.lacks.add("NAT")
        self._owner = MeshOwner(NET) if has_owner else None
        self._routers = _build_internet(lab) if has_nat else {}

        self.happened: Counter[str] = Counter()
        self._every = every
        self._seconds = 60 * minutes
        self._directory = directory
        self._say = say
        self._begin = time.monotonic()

        self._islands: list[list[SoakMachine]] = []
        self._cut_at: dict[int, float] = {}
        self._rotated_at = -MIN_ROTATION_INTERVAL_S

        self._is_over = Flag()
        self._threads = ThreadPoolExecutor(len(lab.nodes) + 2)
        self._running: dict[Future[object], SoakMachine | None] = {}
        self._pings: list[Future[object]] = []

        self._log = (directory / "story.txt").open("w", buffering=1)
        self._growths: list[Growth] = []
        self._names_gone: list[float] = []
        self._names_seen: dict[SoakMachine, dict[str, str]] = {}  # by each witness, at the last measurement
        self._event_times: list[float] = []
        self._at_rest: dict[int, int] = {}

        address = "45.33.{}.10" if has_nat else "192.168.77.{}"
        self._free = deque(map(address.format, range(len(lab.nodes) + 1, LAST_ADDRESS)))
        self.machines = [self._make_machine(number, node) for number, node in enumerate(lab.nodes)]
        self.max_away = max(1, 2 * len(lab.nodes) // 5)

    def _make_machine(self, number: int, node: Node) -> SoakMachine:
        """Return a machine. Every second one has the split layout, and one of five is a witness.

        Two of the other machines join two witnesses at each start.
        """
        nodes = self.lab.nodes
        witnesses = max(2, len(nodes) // 5)
        contacts = [witness.address for witness in nodes[:2]] if number in (witnesses, witnesses + 1) else []
        return SoakMachine(
            node,
            layout=SPLIT if number % 2 else LAUNCHED,
            witness=number < witnesses,
            contacts=contacts,
            net=NET,
            options=("--retain-failed", f"{recovery_limit.RETAIN:g}"),
            file=self._directory / f"{node.port}.log",
            router=self._routers.get(node),
            owner=self._owner,
        )

    # --- methods for events

    @property
    def lost(self) -> int:
        """Return the number of machines that are away or cut off."""
        return sum(not machine.is_up or machine in self.cut_off for machine in self.machines)

    @property
    def may_lose_one(self) -> bool:
        """Return whether one more machine may be taken away."""
        return self.lost < self.max_away

    def free_address(self) -> str:
        """Return the unused address that has been free for the longest time."""
        return self._free.popleft()

    def release_address(self, address: str) -> None:
        """Mark an address as unused."""
        self._free.append(address)

    def take_away(
        self, machine: SoakMachine, end: Callable[[], None], words: str, *, name: str = "", address: str = ""
    ) -> str:
        """Stop a machine with `end`, change its name or address, and start it again after a while."""
        pause = self.rng.choice((0.0, 0.0, self.rng.uniform(0, 3), self.rng.uniform(5, 40)))
        machine.is_up = False

        def stop_and_start() -> None:
            end()
            if name:
                self._names_gone.append(self._now)
                machine.rename(name)
            if address:
                former = machine.node.address
                machine.readdress(address)
                self.release_address(former)
            self._is_over.wait(pause)
            machine.start()
            self.log(f"{machine.name} is started")

        self.in_background(machine, stop_and_start)
        return f"{machine.name} {words}; back after {pause:.1f} s"

    def in_background(self, machine: SoakMachine, work: Callable[[], object]) -> None:
        """Run a slow action in a thread. If it fails, the run ends."""
        self._running[self._threads.submit(work)] = machine

    @property
    def may_rotate(self) -> bool:
        """Return whether the last rotation was long enough ago."""
        return self._now - self._rotated_at >= MIN_ROTATION_INTERVAL_S

    def rotate(self, machine: SoakMachine) -> None:
        """Rotate the cluster key from this machine. The command may fail if machines come and go meanwhile."""
        self._rotated_at = self._now
        words = ("key", "rotate", "--grace", f"{GRACE:g}", "--wait", f"{ROTATION_TIMEOUT_S:g}")

        def command() -> None:
            name = machine.name
            done = machine.node.run(wesher_command(), *words, check=False, timeout=3 * ROTATION_TIMEOUT_S + 30)
            last = (done.stdout + done.stderr).strip().splitlines()[-1:]
            self.log(f"{name}: key rotate: {done.returncode}: {' '.join(last)}")
            self.happened[f"rotate: exit {done.returncode}"] += 1
            gone = not machine.is_up or machine.name != name
            if done.returncode != 0 and not gone and not any(words in done.stderr for words in ALLOWED_ROTATION_ERRORS):
                machine.complaints.append(f"{name}: key rotate: {done.stderr.strip()}")

        self.in_background(machine, command)

    def revoke(self, machine: SoakMachine, through: SoakMachine) -> None:
        """Revoke a running machine, then stop it and remove its key. The owner approves the next one when it starts."""
        assert self._owner
        self.releasable |= overlay_addresses(machine.node)
        self._owner.revoke(machine.node, through.node)
        self._names_gone.append(self._now)  # agents remember a revoked key, as they do a name
        machine.leave()
        machine.remove_key()

    def cut(self, group: list[SoakMachine]) -> str:
        """Move some machines to a separate network."""
        self._islands.append(group)
        self._cut_at[id(group)] = self._now
        self._divide()
        return f"cut off: {', '.join(machine.name for machine in group)}"

    def heal(self, machine: SoakMachine) -> str:
        """Connect a machine again, and all that were cut off with it."""
        island = next(island for island in self._islands if machine in island)
        self._islands.remove(island)
        self._divide()
        return f"back: {', '.join(machine.name for machine in island)}"

    def heal_all(self) -> str:
        """Connect all machines again."""
        self._islands.clear()
        self._divide()
        return "one network again"

    def _divide(self) -> None:
        self.cut_off = {machine for island in self._islands for machine in island}
        self.lab.partition(*([machine.node for machine in island] for island in self._islands))

    # --- the run

    def log(self, text: str) -> None:
        """Write a line to the log of the run."""
        self._log.write(f"{time.strftime('%H:%M:%S', time.gmtime())} {self._now:8.1f}  {text}\n")

    @property
    def _now(self) -> float:
        return time.monotonic() - self._begin

    def run(self) -> list[str]:
        """Run everything, and return all problems."""
        try:
            self._join()
            self._run_events()
            problems = self._check_all()
        except (AssertionError, ActionFailed) as error:
            problems = [str(error), *self._complaints()]
        if problems:
            self._dump(problems)
        return problems

    def _join(self) -> None:
        """Start all machines. They join the first one by its address. Most of them get no `--join` at later starts."""
        first, *others = self.machines
        first.start()
        until(lambda: mesh_check.read_state(first).addresses, 20, "the first has its address")
        for machine in others:
            machine.start(self.lab.nodes[0].address)
        seconds = self._wait_until_correct(recovery_limit.compute_recovery_limit(len(self.machines)))
        for machine in self.machines:
            if machine.witness:
                self._growths += (Growth(machine.name, program, pid) for program, pid in machine.pids().items())
        self._say(f"{len(self.machines)} machines are a mesh, {seconds:.1f} s after the last was started")
        if problems := self._find_unanswered_pings():
            raise AssertionError("; ".join(problems))
        self._at_rest = {
            g.pid: growth.count_lasting(g.pid) for g in self._growths if g.program in growth.CHECKED_PROGRAMS
        }

    def _run_events(self) -> None:
        """Start events until the time is over."""
        self._begin = time.monotonic()
        event_at = look_at = ping_at = 0.0
        minute = 1

        while self._now < self._seconds:
            if self._now >= event_at:
                event_at += self._every
                self._start_event()
            if self._now >= look_at:
                look_at += MEASURE_INTERVAL_S
                self._measure()
            if self._now >= ping_at:
                ping_at += PING_INTERVAL_S
                self._ping()
            if self._now >= 60 * minute:
                self._report(minute)
                minute += 1

            for island in self._islands[:]:
                if self._now - self._cut_at[id(island)] > MAX_CUT_S:
                    self.log(f"long enough: {self.heal(island[0])}")
            self._collect_finished()
            time.sleep(TICK)

    def _start_event(self) -> None:
        if (drawn := draw(self)) is None:
            self.happened["nothing was possible"] += 1
            return
        event, machine = drawn
        self.happened[event.name] += 1
        self._event_times.append(self._now)
        self.log(f"{event.name}: {event.happen(self, machine)}")

    def _measure(self) -> None:
        for process in self._growths:
            with suppress(OSError):  # the process has ended, which is reported elsewhere
                process.measure(self._now)
        self._restart_missing()
        self._check_held_names()

    def _check_held_names(self) -> None:
        """The witnesses are never stopped, so they must hold the names of all machines that go away."""
        for witness in (machine for machine in self.machines if machine.witness and machine.is_up):
            lost = mesh_check.find_lost_names(witness, self._names_seen.get(witness, {}), self.releasable)
            if lost := {name: ip for name, ip in lost.items() if not self._is_taken(ip, by_other_than=name)}:
                witness.complaints.append(f"{witness.name}: has not held the names {lost}")
            self._names_seen[witness] = managed_names(witness.node)

    def _is_taken(self, address: str, *, by_other_than: str) -> bool:
        """A witness may have had that machine as a peer only for a moment, which is enough to release the name."""
        others = (machine for machine in self.machines if machine.name != by_other_than)
        return any(machine.node.run("ip", "address", "show", "to", address).stdout for machine in others)

    def _restart_missing(self) -> None:
        for machine in self.machines:
            if machine.collect_ended():
                machine.is_up = False
                self.in_background(machine, machine.start)

    def _ping(self) -> None:
        self._pings = [ping for ping in self._pings if not ping.done()]
        there = [machine for machine in self.machines if machine.is_up and machine not in self.cut_off]
        if len(self._pings) < 2 and len(there) >= 2:
            source, target = self.rng.sample(there, 2)
            self._pings.append(self._threads.submit(source.node.ping, target.name))

    def _all_have_finished(self) -> bool:
        self._collect_finished()
        return not self._running

    def _collect_finished(self) -> None:
        for done in [future for future in self._running if future.done()]:
            machine = self._running.pop(done)
            if (error := done.exception()) is not None:
                self.log(f"{machine and machine.name}: {error!r}")
                raise ActionFailed(f"{machine and machine.name}: {error!r}") from error

    def _report(self, minute: int) -> None:
        away = sum(not machine.is_up for machine in self.machines)
        latest = [g for g in self._growths if g.samples]
        most = {
            what: max((g.samples[-1].rss for g in latest if g.program == what), default=0) / 1024
            for what in ("agent", "warden", "helper")
        }
        self._say(
            f"minute {minute}: {sum(self.happened.values())} events; {away} away, {len(self.cut_off)} cut off; "
            f"largest witness: agent {most['agent']:.1f} MB, warden {most['warden']:.1f} MB, "
            f"helper {most['helper']:.1f} MB; "
            f"{len(self._complaints())} complaints; load {os.getloadavg()[0]:.1f}"
        )

    # --- the end

    def _check_all(self) -> list[str]:
        self.log("calm")
        self.heal_all()
        self._is_over.set()
        until(self._all_have_finished, MAX_RESTART_S, "everybody who was away runs again")
        seconds = self._wait_until_correct(recovery_limit.compute_recovery_limit(len(self.machines)))
        self._say(f"exactly right {seconds:.1f} s after the last machine was started")

        problems = self._find_unanswered_pings()
        problems += self._check_last_key()
        problems += mesh_check.find_problems(self.machines)
        problems += self._descriptors()
        self._check_held_names()

        after = min(SETTLING_S, self._seconds / 4)
        if self._seconds >= 2 * SETTLING_S:
            for process in self._growths:
                problems += process.problems(after, self._names_gone, self._event_times)
        else:
            self._say(f"NOT JUDGED: memory, which comes to rest in {SETTLING_S:.0f} s; give twice as long at least")
        for process in self._growths:
            self._say(process.summarize(after))
        (self._directory / "growth.tsv").write_text(growth.table(self._growths))

        self._restart_missing()
        for machine in self.machines:
            machine.log_outputs()
        return problems + self._complaints()

    def _wait_until_correct(self, within: float) -> float:
        """Wait until devices, routes and hosts files are correct, and no node reports a problem. Raise AssertionError
        if it takes too long."""
        begin = time.monotonic()
        limit = bound(within)
        reported = [""]
        while True:
            if not (problems := mesh_check.find_problems(self.machines)):
                self.log("devices, routes and hosts files are right")
                self._forget_former_names()
                problems = self._find_status_problems()
                problems = problems or self._find_missed_revocations() or mesh_check.find_problems(self.machines)
            if not problems:
                return time.monotonic() - begin

            if problems != reported:
                self.log(f"not right: {'; '.join(problems)}")
                reported = problems
            self._restart_missing()
            if time.monotonic() - begin > limit:
                raise AssertionError(f"not right within {limit:.0f} s: {'; '.join(problems)}")
            time.sleep(0.5)

    def _find_status_problems(self) -> list[str]:
        problems = []
        for machine in self.machines:
            if text := mesh_check.find_status_problem(machine, len(self.machines)):
                problems.append(f"{machine.name}: {text}")
        return problems

    def _forget_former_names(self) -> None:
        """Follow the advice of `status --check` for the old name of a renamed machine. Without an owner, a node has
        no lasting key, so nothing tells that name from a machine that has failed or is switched off."""
        former_names = {name for machine in self.machines for name in machine.former_names}
        if not former_names:
            return

        for machine in self.machines:
            for name in former_names & mesh_check.list_missing_names(machine):
                for addresses in self._names_seen.values():
                    if address := addresses.get(name):
                        self.releasable.add(address)
                done = machine.node.wesher("forget", name, check=False)
                self.log(f"{machine.name}: forget {name}: {done.returncode}")
                self.happened["forget a former name"] += 1

    def _find_missed_revocations(self) -> list[str]:
        problems: list[str] = []
        if self._owner:
            for machine in self.machines:
                problems += self._owner.find_missed_revocations(machine.node)
        return problems

    def _find_unanswered_pings(self) -> list[str]:
        """Let all machines ping all others by name, and return the failures."""
        return [line for machine in self.machines for line in mesh_check.find_unanswered_pings(machine, self.machines)]

    def _check_last_key(self) -> list[str]:
        """Rotate the key a last time, and check that all nodes use the new key. This also finishes earlier rotations.

        A node that was killed many times keeps its keys for longer, because a grace period counts only while the node
        runs. So it may have no place for a new key for some time.
        """
        if "key rotate" in self.lacks:
            return []

        node = self.machines[0].node
        words = ("key", "rotate", "--grace", "60")
        output = ["", ""]

        def rotated() -> bool:
            done = node.run(wesher_command(), *words, check=False, timeout=300)
            output[:] = [done.stdout, done.stderr]
            return done.returncode == 0 or not any(begin in done.stderr for begin in ALLOWED_ROTATION_ERRORS)

        until(rotated, 2 * GRACE, "everybody has the last key")
        keys = {machine.node.wesher("key", "show").stdout for machine in self.machines}
        problems = [f"the last key rotate: {output}"] if output[1] else []
        return problems + ([f"{len(keys)} keys are in use"] if len(keys) != 1 else [])

    def _descriptors(self) -> list[str]:
        """Compare the descriptors of the witnesses with their number before the first event."""

        def too_many() -> list[str]:
            return [
                f"{g.machine}'s {g.program} has {growth.count_lasting(g.pid)} descriptors, "
                f"{self._at_rest[g.pid]} at first"
                for g in self._growths
                if g.pid in self._at_rest and growth.count_lasting(g.pid) > self._at_rest[g.pid]
            ]

        with suppress(AssertionError):
            until(lambda: not too_many(), 30, "descriptors are those of the beginning")
        return too_many()

    def _complaints(self) -> list[str]:
        return [complaint for machine in self.machines for complaint in machine.complaints]

    def warnings(self) -> Counter[str]:
        """Return how often each warning is in the logs."""
        return Counter(
            line for path in sorted(self._directory.glob("port*.log")) for line in log_check.warnings(path.read_text())
        )

    def _dump(self, problems: Iterable[str]) -> None:
        """Write all information that could explain the problems."""
        (self._directory / "problems.txt").write_text("\n".join((*problems, "")))
        shown = (
            "wg show; ip address; ip route; cat /etc/hosts; cat /var/lib/wesher/*.json",
            "status --json",
            "members --json",
        )
        for machine in self.machines:
            with suppress(AssertionError, OSError):
                machine.log_outputs()
            texts = [f"{machine.name}, {machine.layout}, at {machine.node.address}\n"]
            for command in shown:
                with suppress(AssertionError, OSError):
                    done = (
                        machine.node.run("sh", "-c", command, check=False)
                        if command == shown[0]
                        else machine.node.wesher(*command.split(), check=False)
                    )
                    texts.append(f"# {command}\n{done.stdout}{done.stderr}")
            (self._directory / f"{machine.node.port}.state").write_text("\n".join(texts))

    def never_drawn(self) -> list[str]:
        """Return the events that did not happen in this run, with the reason."""
        return [
            f"{event.name} ({f'needs {event.needs}' if event.needs in self.lacks else 'it never came up'})"
            for event in EVENTS
            if not self.happened[event.name]
        ]

    def close(self) -> None:
        """End all threads."""
        self._is_over.set()
        self._threads.shutdown(wait=True, cancel_futures=True)
        self._log.close()
