"""A machine whose agent is hijacked. The real launcher starts it in its real sandbox, but it runs an attacker's code.

On this machine, the installed package has an extra module, which the launcher starts instead of the agent.
"""

from __future__ import annotations

import errno
import json
import os
import select
import time
from collections import Counter
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from types import TracebackType
from typing import Any, Final, Self

from tests.hostile.attempted_actions import RUNTIME, STATE, TCP_NOT_GRANTED
from tests.hostile.helper_machine import MAX_PEERS, assert_consistent, assert_unharmed
from tests.hostile.host_state import HostState, MeshState, read_host
from tests.hostile.hostile_agent import HostileAgent
from tests.hostile.invented_members import NAME
from tests.hostile.operator_settings import OVERLAY, set_up_operator
from tests.lab import Daemon, Lab, bound, until
from tests.lab.backends import USERSPACE
from tests.lab.installation import find_python, patch_package
from tests.lab.mesh import AGENT_UID, CLUSTER_KEY_TEXT, KEY_FILE, USERS
from tests.lab.processes import descriptors, find_helper
from wesher.warden.protocol import Topic

HERE: Final = Path(__file__).parent
OPTIONS: Final = ("--overlay-net", OVERLAY, "--max-peers", str(MAX_PEERS))
ADDED_MODULES: Final = ("hijacked_agent", "attempted_actions")
MODULE: Final = "wesher.hijacked_agent"
ORDER_TIMEOUT_S: Final = 30.0
"""Seconds in which a hijacked agent must answer an order."""

START: Final = (
    f"import wesher.launcher.launch; wesher.launcher.launch.AGENT_MODULE = {MODULE!r}; "
    "from wesher.cli.main import main; main()"
)

MESH_DIRECTORIES: Final = ("/run/wesher", "/run/wireguard", STATE)
"""Directories in which the launcher leaves files, and in which the agent may write."""

# Files that the sandbox must protect. Their permissions alone would let the agent's uid use most of them.
PROTECTED_FILES: Final = f"""
set -e
install -d -o {AGENT_UID} -g {AGENT_UID} -m 700 {STATE} /var/lib/other
install -d -o {AGENT_UID} -g {AGENT_UID} -m 755 {RUNTIME}
mkfifo -m 600 {STATE}/orders {STATE}/answers
chown {AGENT_UID} {STATE}/orders {STATE}/answers
ln -s /usr/bin/env {STATE}/link
for file in /var/lib/other/secret /run/secret /run/everybodys /tmp/everybodys; do
  echo something >$file
  chown {AGENT_UID} $file
done
"""
LISTENER: Final = """
import socket, sys
with socket.create_server(("::", int(sys.argv[1])), family=socket.AF_INET6, dualstack_ipv6=True) as listener:
    while True:
        print(*listener.accept()[1], flush=True)
"""


class AgentKilled(Exception):
    """The agent has been killed."""


class HijackedMachine:
    """A machine on which a hijacked agent can be started many times: `with HijackedMachine() as machine:`."""

    def __init__(self) -> None:
        self._lab = Lab(1, backend=USERSPACE)  # its socket is one of the things to protect
        self._pipes: list[int] = []
        self._unread = b""

    def __enter__(self) -> Self:
        self._lab.__enter__()
        try:
            self.node = self._lab.nodes[0]
            set_up_operator(self.node)
            self.node.run("sh", "-c", f"echo {NAME} >/proc/sys/kernel/hostname; {PROTECTED_FILES}")
            patch_package(self.node, "wesher", **{name: (HERE / f"{name}.py").read_text() for name in ADDED_MODULES})
            self.node.write(KEY_FILE, CLUSTER_KEY_TEXT.encode() + b"\n")

            self.listener = self.node.start_program("python3", "-I", "-c", LISTENER, str(TCP_NOT_GRANTED))
            for name in ("orders", "answers"):
                path = self.node.inside.root / STATE.lstrip("/") / name
                self._pipes.append(os.open(path, os.O_RDWR | os.O_NONBLOCK))
            until(lambda: "tentative" not in self.node.run("ip", "address").stdout, 10, "addresses have settled")
            self._before = read_host(self.node)
        except BaseException:
            self.close()
            raise
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def close(self) -> None:
        """Remove the machine."""
        for fd in self._pipes:
            os.close(fd)
        self._pipes.clear()
        self._lab.close()

    # --- the agent

    def start(self) -> Daemon:
        """Start a new agent that waits for orders, after the end of an earlier one."""
        self.end()
        for fd in self._pipes:
            with suppress(BlockingIOError):
                os.read(fd, 1 << 20)
        self._unread = b""
        command = (find_python(), "-Ic", START, "--user", USERS, "--cluster-key-file", KEY_FILE, *OPTIONS)
        self.wesher = self.node.start_program(*command)
        self.agent_pid: int | None = None
        assert self.give_order({"attempt": "read /etc/hostname"}) == "done", self.wesher.stderr_text()
        self.agent_pid = next(pid for pid, argv in self.wesher.children().items() if MODULE in argv)
        # Until the warden has answered, its process may still be the launcher, with other descriptors.
        self.agent().read(Topic.LANS)
        self.at_rest = self.mesh_state(), self._list_descriptors()
        return self.wesher

    def end(self) -> None:
        """Kill all processes of wesher."""
        for pid, argv in self.node.inside.processes().items():
            if MODULE in argv or "wesher.warden" in argv:
                with suppress(ProcessLookupError):
                    os.kill(pid, 9)
        until(lambda: not self.agents(), 10, "no agent is left")

    def agents(self) -> list[int]:
        """Return the pids of all running agents, as the host sees them."""
        return [pid for pid, argv in self.node.inside.processes().items() if MODULE in argv]

    def give_order(self, order: Mapping[str, Any]) -> Any:
        """Give the agent an order, and return its answer. Raise AgentKilled if it ends instead."""
        os.write(self._pipes[0], json.dumps(order).encode() + b"\n")
        deadline = time.monotonic() + bound(ORDER_TIMEOUT_S)
        while b"\n" not in self._unread:
            assert time.monotonic() < deadline, f"no answer to {order}: {self.wesher.stderr_text()}"
            readable, _, _ = select.select([self._pipes[1]], [], [], 0.02)
            if readable:
                self._unread += os.read(self._pipes[1], 1 << 20)
            elif not self.wesher.alive() and not self.agents():
                raise AgentKilled(self.wesher.stderr_text())
        line, _, self._unread = self._unread.partition(b"\n")
        return json.loads(line)

    def attempt(self, name: str, *, worker: bool = False) -> str:
        """Let the agent try an action, and return the result."""
        return str(self.give_order({"attempt": name, "worker": worker}))

    def agent(self) -> HostileAgent:
        """Return the agent's end of the connection to the helper."""
        return HostileAgent(RemoteSocket(self))  # type: ignore[arg-type]

    # --- checks

    def restore_files(self) -> None:
        """Restore the files that some actions remove."""
        self.node.write(f"{STATE}/another.json", b"{}", 0o666)
        self.node.write(f"{RUNTIME}/another.sock", b"")

    def assert_at_rest(self) -> None:
        """Check that the host, the warden and the helper are in the same state as when the agent started."""
        assert self.wesher.alive(), self.wesher.stderr_text()
        assert self.at_rest == (self.mesh_state(), self._list_descriptors())

    def _list_descriptors(self) -> list[Counter[str]]:
        return [descriptors(pid) for pid in (self.wesher.pid, find_helper(self.wesher.pid))]

    def mesh_state(self) -> MeshState:
        """Return the state of the mesh on this host. Check that nothing of the operator has changed since the start."""
        found = read_host(self.node)
        assert_unharmed(without_mesh_directories(self._before), without_mesh_directories(found))
        assert_consistent(found.mesh_state)
        return found.mesh_state


class RemoteSocket:
    """The agent's socket. The hijacked agent uses it by order of the test."""

    def __init__(self, machine: HijackedMachine) -> None:
        self._machine = machine
        self._seconds = ORDER_TIMEOUT_S

    def settimeout(self, seconds: float) -> None:
        """Set the time to wait for a message."""
        self._seconds = seconds

    def send(self, data: bytes) -> None:
        """Send a message."""
        self._raise(self._machine.give_order({"send": data.hex()}))

    def recv(self, size: int) -> bytes:
        """Return a message, or nothing at the end of the connection."""
        answer = self._machine.give_order({"receive": self._seconds})
        try:
            return bytes.fromhex(answer)
        except ValueError:
            self._raise(answer)
            raise AssertionError(answer) from None

    def close(self) -> None:
        """Close the connection. The helper reads EOF."""
        self._raise(self._machine.give_order({"close": None}))

    def _raise(self, answer: str | None) -> None:

        if answer is not None:
            raise OSError(getattr(errno, answer), answer)


def without_mesh_directories(host: HostState) -> HostState:
    """Return the state of the host without the files in MESH_DIRECTORIES."""
    files = [line for line in host.foreign["files"] if not line.startswith(MESH_DIRECTORIES)]
    return HostState(host.mesh_state, {**host.foreign, "files": files})
