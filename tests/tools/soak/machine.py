"""One machine of the soak test: how its programs start and end, and their complete output.

In the launcher's layout, a machine has one program, `wesher`. In the split layout, it has three services:
`wireguard-go`, `helper` and `agent`. A missing one is started again, as a service manager would do it. The table
ENDS_WITH has the programs that end together. When a program has ended, its output is written to the machine's log file,
and checked.
"""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from ipaddress import ip_address
from pathlib import Path
from subprocess import TimeoutExpired
from typing import Final

from privhelper.bounds import Network
from tests.lab import Daemon, Node, Router, bound, until, wesher_command
from tests.lab.internet import attach
from tests.lab.mesh import AGENT_UID, CLUSTER_KEY_TEXT, KEY_FILE, USERS, rename, status
from tests.lab.processes import find_helper
from tests.lab.split_layout import (
    BOTH,
    HELPERS,
    as_user,
    helper_socket,
    only,
    start_helper,
    start_wireguard,
    without,
)
from tests.tools.soak.log_check import complaints
from tests.tools.soak.owner import NODE_KEY_FILE, MeshOwner

LAUNCHED, SPLIT = "launched", "split"

ENDS_WITH: Final[Mapping[str, Mapping[str, tuple[str, ...]]]] = {
    LAUNCHED: dict.fromkeys(("warden", "helper", "agent", "wireguard-go"), ("wesher",)),
    SPLIT: {
        "warden": ("helper", "agent"),
        "helper": ("helper", "agent"),
        "agent": ("agent",),
        "wireguard-go": ("wireguard-go", "helper", "agent"),
    },
}
"""The programs that end if one program is killed."""

START_TIMEOUT_S: Final = 30.0
"""Seconds until a daemon answers `status`. A start takes 1.2 s of processor time, and several start together.
Before that, no event stops the daemon: until the interpreter has set its handlers, a signal has the kernel's default
effect."""

STOP_TIMEOUT_S: Final = 20.0
"""Seconds for a stop. The daemon may take ten seconds to leave, and one more."""


@dataclass(frozen=True, slots=True)
class ProgramRun:
    """One run of a program."""

    role: str
    daemon: Daemon
    began: float


class SoakMachine:
    """A machine of the lab. No event stops a `witness`, so that its growth can be measured over the whole run.

    `contacts` are the addresses for `--join` at each start. Other machines get `--join` only at their first start, and
    later find the members through their state file. A machine with a `router` is behind NAT.
    """

    def __init__(
        self,
        node: Node,
        *,
        layout: str,
        witness: bool,
        contacts: Sequence[str],
        net: Network,
        options: Sequence[str],
        file: Path,
        router: Router | None,
        owner: MeshOwner | None,
    ) -> None:
        self.node = node
        self.layout = layout
        self.witness = witness
        self.net = net
        self.router = router
        self._owner = owner

        self.complaints: list[str] = []
        """All problems so far."""
        self.starts = 0
        self.is_up = False
        """Whether the machine should run. It is False from the beginning of an event until the machine has started
        again."""
        self.operators_own = node.hosts()
        self.former_names: list[str] = []

        self._contacts = contacts
        self._options = ("--overlay-net", str(net), "--log-level", "info", "--log-format", "json", *options)
        self._runs: dict[str, ProgramRun] = {}
        self._has_moved = False
        self._file = file

    @property
    def name(self) -> str:
        """Return the name of the node in the mesh."""
        return self.node.name

    # --- start

    def start(self, *first: str) -> None:
        """Start all missing programs. At the first start, the machine joins `first`, and gets the cluster key."""
        options = [*self._options, *(self._owner.options if self._owner else ())]
        if contacts := [*self._contacts, *first]:
            options += ["--join", ",".join(contacts)]
        if self.starts == 0:
            self.node.write(KEY_FILE, CLUSTER_KEY_TEXT.encode() + b"\n")
            self.node.run("chown", str(AGENT_UID if self.layout == SPLIT else 0), KEY_FILE)
            options += ["--cluster-key-file", KEY_FILE]

        self.starts += 1
        for role, begin in self._start_functions(options).items():
            if role not in self._runs:
                self._runs[role] = ProgramRun(role, begin(), time.monotonic())

        main = self._main("agent")
        until(lambda: not main.alive() or status(self.node), START_TIMEOUT_S, f"{self.name} answers")
        if self._owner and main.alive():
            self._owner.approve(self.node)
        self.is_up = True

    def _start_functions(self, options: list[str]) -> dict[str, Callable[[], Daemon]]:
        if self.layout == LAUNCHED:
            return {"wesher": partial(self.node.start, "--user", USERS, *options)}

        agent = (*as_user(AGENT_UID), wesher_command(), "--helper-socket", helper_socket())
        helper_options = only(options, HELPERS | BOTH)
        agent_options = without(options, HELPERS - BOTH)
        return {
            "wireguard-go": partial(start_wireguard, self.node),
            "helper": partial(start_helper, self.node, *helper_options),
            "agent": partial(self.node.start_program, *agent, *agent_options),
        }

    # --- end

    def leave(self) -> None:
        """Stop the machine as an operator does, so that it leaves the mesh."""
        self.is_up = False
        self._main("helper").signal(signal.SIGTERM)
        self._collect(ENDS_WITH[self.layout]["helper"], "stopped")

    def detach(self) -> None:
        """Stop only the agent of a machine in the split layout."""
        self.is_up = False
        self._main("agent").signal(signal.SIGTERM)
        self._collect(("agent",), "stopped")

    def kill(self, program: str) -> None:
        """Kill one of the `pids` with SIGKILL, and wait for the programs that end with it."""
        self.is_up = False
        os.kill(self.pids()[program], signal.SIGKILL)
        self._collect(ENDS_WITH[self.layout][program], "killed")

    def crash(self) -> None:
        """Kill all programs with SIGKILL, as in a power failure. The agent is the first, because it would end after its
        helper."""
        self.is_up = False
        for role in ("agent", "helper", "wireguard-go", "wesher"):
            if role in self._runs and self._runs[role].daemon.alive():
                self._runs[role].daemon.signal(signal.SIGKILL)
        self._collect(tuple(self._runs), "killed")

    def _collect(self, roles: Sequence[str], ending: str) -> None:
        for role in roles:
            run = self._runs[role]
            try:
                code = run.daemon.wait(bound(STOP_TIMEOUT_S))
            except TimeoutExpired:
                self._complain(f"{role} has not ended {STOP_TIMEOUT_S:g} s after it was {ending}")
                run.daemon.kill()
                code = -signal.SIGKILL
            if ending == "stopped" and code != 0:
                self._complain(f"{role} was told to stop, and ended with {code}")
            self._remove(run, ending)

    def collect_ended(self) -> bool:
        """Return whether a program has ended by itself. Log its output, so that it can be started again."""
        lost = [run for run in self._runs.values() if self.is_up and not run.daemon.alive()]
        for run in lost:
            self._complain(f"{run.role} has ended by itself with {run.daemon.wait(1)}")
            self._remove(run, "by itself")
        return bool(lost)

    def log_outputs(self) -> None:
        """Log and check the output of all running programs."""
        for run in self._runs.values():
            self._log_output(run, "lives")

    def _remove(self, run: ProgramRun, ending: str) -> None:
        self._log_output(run, ending)
        del self._runs[run.role]
        self.node.daemons.remove(run.daemon)
        run.daemon.close()

    def _log_output(self, run: ProgramRun, ending: str) -> None:
        text = run.daemon.stderr_text()
        if run.role != "wireguard-go":
            for line in complaints(text, ending, has_moved=self._has_moved):
                self._complain(f"{run.role} said: {line}")
        with self._file.open("a") as file:
            file.write(f"=== {run.role} of {self.name}, start {self.starts} ({ending})\n{text}")

    def _complain(self, text: str) -> None:
        self.complaints.append(f"{self.name}: {text}")

    # --- changes of the machine

    def rename(self, name: str) -> None:
        """Change the host name. The machine must not run."""
        self.former_names.append(self.name)
        rename(self.node, name)

    def remove_key(self) -> None:
        """Make the next start create a new node key. The machine must not run."""
        self.node.run("rm", NODE_KEY_FILE)

    def readdress(self, address: str) -> None:
        """Replace a public address by another one, or a private address by another one of the same network."""
        node = self.node
        if ip_address(address).is_global:
            node.inside.ip(f"address del {node.address}/32 dev eth0", *attach("eth0", address))
        else:
            node.inside.ip(f"address del {node.address}/24 dev eth0", f"address add {address}/24 dev eth0")
        node.address = address
        self._has_moved = True

    # --- processes

    def pids(self) -> dict[str, int]:
        """Return the host pids of warden, helper, agent, wireguard-go and the launcher's log process."""
        daemon = self._main("helper")
        helper = find_helper(daemon.pid)
        if self.layout == SPLIT:
            return {role: run.daemon.pid for role, run in self._runs.items()} | {"warden": daemon.pid, "helper": helper}
        logs = {pid for pid, argv in daemon.children().items() if argv == ["cat", "-v"]}
        return {
            "warden": daemon.pid,
            "helper": helper,
            "agent": daemon.agent_pid,
            "wireguard-go": daemon.wireguard_pid,
            **dict.fromkeys(["log process"] if logs else [], min(logs, default=0)),
        }

    def _main(self, program: str) -> Daemon:
        return self._runs["wesher" if self.layout == LAUNCHED else program].daemon
