"""A machine of the lab with an operator's settings and a running helper. The attacks use it one after the other.

After a violation, the helper removes the tunnels and exits, and a new one starts. After a refusal, the same helper
continues. All settings that do not belong to the mesh must stay the same from the start of the first helper on.
"""

from __future__ import annotations

import errno
import os
import socket
import subprocess
from base64 import b64encode
from collections import Counter
from collections.abc import Sequence
from contextlib import closing
from ipaddress import ip_network
from pathlib import Path
from types import TracebackType
from typing import Final, Self

from tests.hostile.helper_log_lines import find_unknown_lines
from tests.hostile.host_state import HostState, MeshState, read_host
from tests.hostile.hostile_agent import At, HostileAgent
from tests.hostile.invented_members import NAME
from tests.hostile.operator_settings import HOSTS, OVERLAY, set_up_operator
from tests.lab import Daemon, Lab, until
from tests.lab.backends import KERNEL
from tests.lab.lab import wesher_command
from tests.lab.mesh import AGENT_UID, INTERFACE, USERS, peer_keys, public_key
from tests.lab.namespaces import ENV
from tests.lab.owner import Owner
from tests.lab.processes import DESCRIPTORS, descriptors, find_helper, proc_status
from tests.lab.split_layout import PREPARE, as_user, helper_socket, is_listening, start_wireguard
from wesher.warden.protocol import Peer

RECORDS: Final = f"/var/lib/wesher-priv/{INTERFACE}"
"""The path of the helper's files, without their suffixes."""
REVOKED_KEYS: Final = f"{RECORDS}.revoked"
CONNECT_AS_UID: Final = (Path(__file__).parent / "connect_as_uid.py").read_text()
PASS_SOCKET: Final = """
import contextlib, os, socket, sys
path, *command = sys.argv[1:]
with contextlib.suppress(FileNotFoundError):
    os.unlink(path)
listener = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
listener.bind(path)
os.chmod(path, 0o666)
listener.listen()
os.set_inheritable(os.dup2(listener.detach(), 3), True)
os.execve(command[0], command, os.environ | {"LISTEN_PID": str(os.getpid()), "LISTEN_FDS": "1"})
"""
"""Runs a command with a listening socket, as systemd does."""
MAX_PEERS: Final = 8
OPTIONS: Final = ("--node-name", NAME, "--overlay-net", OVERLAY, "--max-peers", str(MAX_PEERS), "--log-level", "debug")
"""The options of each helper. A test can give other values after them, and the last value counts."""

OWNER: Final = Owner(net=ip_network(OVERLAY))
OWNED: Final = ("--owner", OWNER.option)
"""The options of a helper in a mesh with an owner."""

MAX_GROWTH: Final = 8_000
"""kB by which a helper's memory may grow after its first idle moment."""


class HelperMachine:
    """A machine for attacks: `with HelperMachine() as machine:`.

    If `kernel`, the helper uses the kernel's WireGuard, as in the guest. Otherwise it uses the run's backend.
    """

    def __init__(self, *, kernel: bool = False) -> None:
        self.lab = Lab(1, backend=KERNEL if kernel else None)
        self._kernel = self.lab.backend == KERNEL
        self._helper: Daemon | None = None
        self._options: tuple[str, ...] = ()
        self._lines_read = 0
        # The descriptors without a connected agent. With the kernel's WireGuard, generic netlink replaces the UAPI
        # socket, and neither process has an end of wireguard-go's lifeline.
        self._resting_warden = DESCRIPTORS["split"]["warden"] - Counter(("seqpacket",))
        self._resting_helper = DESCRIPTORS["split"]["helper"]
        if self._kernel:
            self._resting_warden -= Counter(unix=1)
            self._resting_helper = self._resting_helper + Counter(netlink=1) - Counter(unix=2)
        self._rss = 0
        self._is_ready = False
        self._agents: list[HostileAgent] = []
        self._connectors: dict[int, tuple[socket.socket, subprocess.Popen[bytes]]] = {}

    def __enter__(self) -> Self:
        self.lab.__enter__()
        try:
            self.node = self.lab.nodes[0]
            set_up_operator(self.node)
            if self._kernel:  # the kernel itself switches this off for good when a link of its WireGuard comes up.
                self.node.run("sh", "-c", f"{PREPARE}\necho 0 >/proc/sys/net/ipv4/conf/all/send_redirects")
            else:
                start_wireguard(self.node)
            until(lambda: "tentative" not in self.node.run("ip", "address").stdout, 10, "addresses have settled")
            self._before = read_host(self.node)
            assert self._before.mesh_state.is_down
        except BaseException:
            self.lab.close()
            raise
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.disconnect_agents()
        self.lab.close()
        for near, process in self._connectors.values():
            near.close()
            process.wait(30)

    def _connector(self, uid: int) -> socket.socket:
        """Return a socket to a process with this uid, which connects to the helper on request."""
        if uid not in self._connectors:
            near, far = socket.socketpair()
            near.settimeout(30)
            command = self.node.inside.enter(*as_user(uid), "python3", "-I", "-c", CONNECT_AS_UID, helper_socket())
            process = subprocess.Popen(command, stdin=far, env=ENV, cwd="/", start_new_session=True)
            far.close()
            self._connectors[uid] = near, process
        return self._connectors[uid][0]

    # --- the helper

    @property
    def helper(self) -> Daemon:
        """Return the running helper, or the one that ended last."""
        assert self._helper is not None
        return self._helper

    def ensure_helper(self, *options: str) -> Daemon:
        """Return a running helper with these options and without an agent. Start a new one only if necessary."""
        if self._helper is not None and self._helper.alive() and self._options != options:
            self.stop()
        if self._helper is None or not self._helper.alive():
            self.start_helper(*options)
        if not self._is_ready:
            self.await_socket()
            with closing(self.connect()) as agent:
                agent.active_peers()  # the helper listens before its link exists
            self._is_ready = True
        return self.helper

    def start_helper(self, *options: str, is_service: bool = False) -> None:
        """Start a helper without waiting for it, which `ensure_helper` does. One that `is_service` is given its socket,
        and so expects a successor."""
        program = os.path.join(os.path.dirname(wesher_command()), "wesher-privhelper")
        command: tuple[str, ...] = (program, "--listen", helper_socket())
        if is_service:
            command = ("python3", "-I", "-c", PASS_SOCKET, helper_socket(), program)
        self._helper = self.node.start_program(*command, f"--user={USERS}", *OPTIONS, *options)
        self._options = options
        self._lines_read = self._rss = 0
        self._is_ready = False

    def await_socket(self) -> None:
        helper = self.helper
        until(lambda: not helper.alive() or is_listening(helper, helper_socket()), 20, "the helper listens")
        assert helper.alive(), helper.stderr_text()

    def stop(self) -> None:
        """Stop the helper by hand, without a connected agent, and then release the names and addresses."""
        if self._helper is not None and self._helper.alive():
            self.ensure_helper(*self._options)
            self._await_rest()  # otherwise the last agent would count as connected during the stop
            self.read_log()
            self._helper.signal(15)
            assert self._helper.wait(15) == 0, self._helper.stderr_text()
            assert [] == self.errors()
            self.node.wesher("leave", check=False)  # which fails if nothing was blocked
            assert not read_host(self.node).mesh_state.lines
            assert not read_host(self.node).mesh_state.closed

    def await_end(self) -> None:
        """Check that the helper ends by itself without an error, for example after BYE, and that no tunnel is left."""
        assert self.helper.wait(15) == 0, self.helper.stderr_text()
        assert [] == self.errors()
        assert self.mesh_state().is_down

    def connect(self, at: At = At.NEW, *, uid: int = AGENT_UID) -> HostileAgent:
        """Return the connection of an agent that has sent honest requests until `at`.

        Raise OSError if the kernel does not let this uid connect.
        """
        connector = self._connector(uid)
        connector.send(b"!")
        data, fds, _, _ = socket.recv_fds(connector, 32, 1)
        if data != b"+":
            code = getattr(errno, data.decode())
            raise OSError(code, os.strerror(code))
        agent = HostileAgent(socket.socket(fileno=fds[0]), OWNER if "--owner" in self._options else None)
        self._agents.append(agent)
        agent.go_to(at)
        return agent

    def disconnect_agents(self) -> None:
        """Close the connections of all agents."""
        while self._agents:
            self._agents.pop().close()

    def reset(self) -> None:
        """Kill the helper, and restore the hosts file. After a failed test, nothing is known about their state."""
        self.disconnect_agents()
        if self._helper is not None and self._helper.alive():
            self._helper.kill()
        self.node.write_hosts(HOSTS)

    def report(self) -> str:
        """Return the end of the helper's log."""
        return "" if self._helper is None else self._helper.last_words(10)

    def read_log(self) -> list[str]:
        """Return the new lines of the helper's log, without times. Each line must be one that a helper can write."""
        lines = self.helper.stderr_text().splitlines()[self._lines_read :]
        self._lines_read += len(lines)
        assert [] == find_unknown_lines(lines)
        return [line.split(" ", 2)[2] for line in lines if "lie inside the overlay net" not in line]

    def errors(self) -> list[str]:
        """Return the errors among the new lines of the log."""
        return [line for line in self.read_log() if line.startswith("ERROR")]

    # --- checks

    def mesh_state(self) -> MeshState:
        """Return the state of the mesh. Check that nothing of the operator has changed since the start of the first
        helper."""
        found = read_host(self.node)
        assert_unharmed(self._before, found)
        assert_consistent(found.mesh_state)
        return found.mesh_state

    def assert_operator_unharmed(self) -> None:
        """Check that nothing of the operator has changed, whatever the state of the mesh is."""
        assert_unharmed(self._before, read_host(self.node))

    def key(self) -> str:
        """Return the public key of the device."""
        return public_key(self.node)

    def has_peer(self, peer: Peer) -> bool:
        """Return whether WireGuard has this peer."""
        return b64encode(peer.public_key).decode() in peer_keys(self.node)

    def list_pids(self) -> tuple[int, int]:
        """Return the host pids of the warden and the helper."""
        return self.helper.pid, find_helper(self.helper.pid)

    def read_memory(self) -> int:
        """Return the memory of warden and helper together, in kB."""
        return sum(int(proc_status(pid)["VmRSS"].split()[0]) for pid in self.list_pids())

    def assert_at_rest(self) -> None:
        """Check that warden and helper have no more descriptors than at their start, and hardly more memory."""
        self._await_rest()
        rss = self.read_memory()
        self._rss = self._rss or rss
        assert rss <= self._rss + MAX_GROWTH, f"{rss} kB, {self._rss} kB at first"

    def _await_rest(self) -> None:
        warden, helper = self.list_pids()
        for_names = "held names", "inotify", "count of removals"
        wardens = self._resting_warden - Counter(for_names if "--no-etc-hosts" in self._options else ())
        wardens += Counter((REVOKED_KEYS,) if "--owner" in self._options else ())
        wardens += Counter(("/etc/resolv.conf", "inotify") if "--accept-routes" in self._options else ())
        until(lambda: descriptors(warden) == wardens, 10, "the warden's descriptors are those it began with")

        helpers = self._resting_helper - Counter(("/etc/hosts",) if "--no-etc-hosts" in self._options else ())
        helpers += Counter(("netlink",) if "--allow" in self._options else ())
        assert descriptors(helper) == helpers


def assert_unharmed(before: HostState, after: HostState) -> None:
    """Check that only settings of the mesh have changed on a host, and report the others."""
    for name, rows in before.foreign.items():
        rows_after = after.foreign[name]
        gone = [row for row in rows if row not in rows_after]
        new = [row for row in rows_after if row not in rows]
        assert rows == rows_after, f"{name}: gone {gone}, new {new}"


def assert_consistent(mesh_state: MeshState) -> None:
    """Check that the state of the mesh is consistent. Each peer has one address with a route, and all other allowed IPs
    are accepted networks, whose routes are always there. Every address in use or with a name is blocked."""
    allowed: list[str] = []
    for _, ips in mesh_state.peers.values():
        allowed += ips.split(",")
    addresses = {ip.partition("/")[0] for ip in allowed if ip.endswith(("/32", "/128"))}
    networks = {route for route in mesh_state.routes if "/" in route}
    allowed_networks = {ip for ip in allowed if ip.partition("/")[0] not in addresses}
    own_addresses = {address.partition("/")[0] for address in mesh_state.addresses}

    assert len(set(allowed)) == len(allowed), mesh_state
    assert len(addresses) == len(mesh_state.peers), mesh_state
    assert allowed_networks <= networks <= mesh_state.closed, mesh_state
    assert mesh_state.routes - networks == addresses <= mesh_state.closed, mesh_state
    assert set(mesh_state.lines.values()) <= mesh_state.closed, mesh_state
    assert own_addresses <= mesh_state.closed, mesh_state
    assert len(mesh_state.addresses) <= 1, mesh_state


def get_overlay_addresses(mesh_state: MeshState) -> Sequence[str]:
    """Return the overlay addresses of all peers."""
    return sorted(ips.partition("/")[0] for _, ips in mesh_state.peers.values())
