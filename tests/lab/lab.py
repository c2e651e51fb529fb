"""Machines that are made of namespaces.

Each `Node` has its own namespaces, and an Ethernet port on a bridge. The bridge has a network namespace too, so the
host sees nothing of a lab. A node can read and run the host's programs. It has its own /etc (a copy), /run, /var/lib,
/tmp and /dev/shm, all in memory.
"""

import json
import os
import shlex
import signal
import subprocess
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from types import TracebackType
from typing import Self

from tests.lab.backends import choose_backend
from tests.lab.hosts import FUNCTIONS, HOSTS, PLAIN, Host
from tests.lab.namespaces import ENV, Namespaces, children, direct_children, is_stopped, run_to_end
from tests.lab.until import bound, until

PRIVATE = ("/run", "/var/lib", "/tmp", "/dev/shm")
VENVS = ("/var/cache/wesher/dev", "/var/cache/wesher/run")  # made by dist/dev/setup.sh

NODE = f"""
mount -t tmpfs -o mode=0755 tmpfs /run
cp -a /etc/. /run/ 2>/dev/null || [ -e /run/passwd ] # a file may be unreadable in a user namespace, or have just gone
mount -n --move /run /etc
for directory in {" ".join(PRIVATE)}; do mount -t tmpfs -o mode=0755 tmpfs "$directory"; done
chmod 1777 /tmp /dev/shm
mount -t sysfs sysfs /sys
mount -o remount,bind,ro /
hostname "$1"
echo "$1" > /etc/hostname
rm -f /etc/hosts /etc/resolv.conf
rm -f /etc/default/wesher* /etc/credstore/wesher* /etc/wireguard/wesher* # the host may be a node itself
: > /etc/hosts
echo "options attempts:1 timeout:1" > /etc/resolv.conf
chown 0:0 /etc/hosts
chmod 0644 /etc/hosts /etc/resolv.conf
[ ! -e /proc/sys/net/ipv6 ] || echo 0 > /proc/sys/net/ipv6/conf/all/disable_ipv6
"""

BRIDGE = """
ip link add name lan type bridge mcast_snooping 0
ip link set dev lan up
"""

CUT = """
table inet cut
delete table inet cut
"""
CUT_GROUP = """
table inet cut {
    chain out {
        type filter hook output priority raw
        oifname eth0 ip dscp set GROUP
        oifname eth0 ip6 dscp set GROUP
    }
    chain in {
        type filter hook input priority raw
        iifname eth0 ip dscp != GROUP drop
        iifname eth0 ip6 dscp != GROUP drop
    }
}
"""


def default_hosts(name: str, number: int, nodes: int, host: str = PLAIN) -> bytes:
    """Return an operator's hosts file. It has local names, underlay names that the mesh does not use, and the
    operator's own lines and comments."""
    address = HOSTS[host].address
    underlay = [f"{address.format(n=other)}\tnode{other}-underlay" for other in range(1, max(nodes, number) + 1)]
    custom = ["# the operator's own lines", "192.0.2.10\tprinter.example.net printer  # second floor"]
    return "\n".join(
        ["127.0.0.1\tlocalhost", f"127.0.1.1\t{name}", "::1\tlocalhost ip6-localhost", *underlay, "", *custom, ""]
    ).encode()


def wesher_command() -> str:
    """Return the `wesher` to test: WESHER_BIN, or else the one in a virtual environment that dist/dev/setup.sh made."""
    candidates = (
        [os.environ["WESHER_BIN"]] if os.environ.get("WESHER_BIN") else [f"{venv}/bin/wesher" for venv in VENVS]
    )
    command = next((path for path in candidates if os.access(path, os.X_OK)), None)
    if command is None:
        raise RuntimeError(
            f"no wesher to run: {' and '.join(candidates)} missing; set WESHER_BIN or run dist/test.sh once"
        )
    if any(Path(command).resolve().is_relative_to(hidden) for hidden in PRIVATE):
        raise RuntimeError(f"{command} cannot be seen inside a node, which has its own {', '.join(PRIVATE)}")
    return os.path.abspath(command)


class Daemon:
    """A program that runs in a node, with its output in memory. `inside` is the `nsenter` command that enters the
    node."""

    def __init__(self, inside: list[str], argv: tuple[str, ...], env: Mapping[str, str]) -> None:
        self.argv = argv
        self._stdout = os.memfd_create("stdout")
        self._stderr = os.memfd_create("stderr")
        # nsenter forks to enter the PID namespace, and waits. It ends with the status or the signal of its child.
        self._nsenter = subprocess.Popen(
            [*inside, *argv],
            stdin=subprocess.DEVNULL,
            stdout=self._stdout,
            stderr=self._stderr,
            env={**ENV, **env},
            cwd="/",
            start_new_session=True,
        )
        self._pid = self._find_main()

    def _find_main(self) -> int | None:
        while self._nsenter.poll() is None:
            if found := direct_children(self._nsenter.pid):
                return found[0]
            time.sleep(0.001)
        return None  # the program has already ended

    @property
    def pid(self) -> int:
        """Host pid of the main process: the launcher, which becomes the helper."""
        if self._pid is None:
            raise LookupError(f"{shlex.join(self.argv)} ended at once: {self.stderr_text()}")
        return self._pid

    def children(self) -> dict[int, list[str]]:
        """Return the host pid and the command line of each living descendant of the main process."""
        return children(self.pid)

    @property
    def agent_pid(self) -> int:
        """Host pid of the unprivileged agent."""
        return self._child("agent", lambda argv: "wesher.agent" in argv)

    @property
    def wireguard_pid(self) -> int:
        """Host pid of wireguard-go."""
        return self._child("wireguard-go", lambda argv: Path(argv[0]).name == "wireguard-go")

    def _child(self, name: str, matches: Callable[[list[str]], bool]) -> int:
        found = [pid for pid, argv in self.children().items() if argv and matches(argv)]
        if len(found) != 1:
            raise LookupError(f"{len(found)} processes are the {name} of {shlex.join(self.argv)}: {self.children()}")
        return found[0]

    def signal(self, number: int) -> None:
        """Send a signal to the main process. After SIGSTOP or SIGCONT, wait until the process has stopped or
        continued."""
        if number == signal.SIGCONT:
            self._nsenter.send_signal(number)  # nsenter stops together with its child, and passes SIGCONT on
        else:
            os.kill(self.pid, number)
        if number == signal.SIGSTOP:
            self._await(lambda: is_stopped(self._nsenter.pid))
        elif number == signal.SIGCONT:
            self._await(lambda: not is_stopped(self.pid))
        elif number == signal.SIGKILL:
            self._nsenter.send_signal(signal.SIGCONT)

    def kill(self) -> None:
        """Kill the main process with SIGKILL. Wait until it has ended, and its descendants with it."""
        family = [self.pid, *self.children()]
        self.signal(signal.SIGKILL)
        self.wait(5)
        until(lambda: not any(os.path.exists(f"/proc/{pid}") for pid in family), 5, "its processes are gone")

    def _await(self, condition: Callable[[], bool]) -> None:
        while self.alive() and not condition():
            time.sleep(0.001)

    def wait(self, timeout: float) -> int:
        """Wait for the end of the main process, and return its exit status.

        If a signal ended it, the status is the negative number of the signal. A busy machine gets more time, as in
        `until`.
        """
        return self._nsenter.wait(timeout=bound(timeout))

    def alive(self) -> bool:
        """Return whether the main process still runs."""
        return self._nsenter.poll() is None

    def stdout_text(self) -> str:
        """Return the standard output until now."""
        return _content(self._stdout)

    def stderr_text(self) -> str:
        """Return the standard error until now."""
        return _content(self._stderr)

    def last_words(self, lines: int) -> str:
        """Return the state of the main process, and the last lines of its standard error."""
        state = "running" if self.alive() else f"exit {self.wait(1)}"
        end = "\n".join(self.stderr_text().splitlines()[-lines:])
        return f"{shlex.join(self.argv)} ({state}), end of its stderr:\n{end}"

    def close(self) -> None:
        """Wait for the end of the program, and release its output. Call this after the node is closed."""
        self._nsenter.send_signal(signal.SIGCONT)
        self.wait(30)
        os.close(self._stdout)
        os.close(self._stderr)


class Node:
    """One machine of the lab. `backend` is the WireGuard that wesher uses there, unless a test passes --wireguard."""

    state_dir = "/var/lib/wesher"

    def __init__(self, lab: "Lab", number: int, hosts: bytes | None) -> None:
        self.name = f"node{number}"
        self.number = number
        self.backend = lab.backend
        self.address = HOSTS[lab.host].address.format(n=number)
        self.address6 = HOSTS[lab.host].address6.format(n=number)
        self.daemons: list[Daemon] = []
        self._lan = lab.lan
        self.port = f"port{number}"

        self.inside = Namespaces(NODE, self.name)
        try:
            self.write_hosts(default_hosts(self.name, number, lab.size, lab.host) if hosts is None else hosts)
            self._plug_in(number)
            lab.place(self)
            self._furnish(number, HOSTS[lab.host])
        except BaseException:
            self.close()
            raise

    def _plug_in(self, number: int) -> None:
        self._lan.ip(
            f"link add name {self.port} type veth peer name eth0 netns {self.inside.pid}",
            f"link set dev {self.port} master lan up",
        )
        ipv4 = f"address add 192.168.77.{number}/24 dev eth0"
        # `nodad`, because a machine that has booted has already checked its addresses for duplicates.
        ipv6 = [
            "link set dev eth0 addrgenmode none",
            f"address add fd77::{number:x}/64 dev eth0 nodad",
            f"address add fe80::77:{number:x}/64 dev eth0 nodad",
        ]
        has_ipv6 = os.path.exists("/proc/sys/net/ipv6")
        self.inside.ip("link set dev lo up", ipv4, *(ipv6 if has_ipv6 else ()), "link set dev eth0 up")

    def _furnish(self, number: int, host: Host) -> None:
        """Add the interfaces and settings of the machine's host profile."""
        for place, interface in enumerate(host.cables):
            port = f"spare{number}-{place}"
            self._lan.ip(
                f"link add name {port} type veth peer name {interface} netns {self.inside.pid}",
                f"link set dev {port} up",
            )
        if host.script:
            self.run("sh", "-euc", FUNCTIONS + host.script, "sh", str(number), self.address, self.address6)

    @property
    def environment(self) -> dict[str, str]:
        """The variables of every program in the node."""
        return {**ENV, "WESHER_WIREGUARD": self.backend}

    def run(self, *argv: str, check: bool = True, timeout: float = 30) -> subprocess.CompletedProcess[str]:
        """Run a command in the node, and return its result. A busy machine gets more time, as in `until`."""
        status, out, err = run_to_end(self.inside.enter(*argv), bound(timeout), self.environment)
        if check and status != 0:
            raise AssertionError(f"{self.name}: {shlex.join(argv)}: exit {status}: {out}{err}")
        return subprocess.CompletedProcess(argv, status, out, err)

    def wesher(self, *argv: str, check: bool = True) -> subprocess.CompletedProcess[str]:
        """Run a `wesher` subcommand in the node, and return its result."""
        return self.run(wesher_command(), *argv, check=check)

    def start(self, *argv: str, env: Mapping[str, str] | None = None) -> Daemon:
        """Start the wesher daemon in the node."""
        return self.start_program(wesher_command(), *argv, env=env)

    def start_program(self, *argv: str, env: Mapping[str, str] | None = None) -> Daemon:
        """Start any program in the node."""
        daemon = Daemon(self.inside.enter(), argv, {**self.environment, **(env or {})})
        self.daemons.append(daemon)
        return daemon

    def read(self, path: str) -> bytes:
        """Return the content of a file. `path` is its path in the node."""
        return (self.inside.root / path.lstrip("/")).read_bytes()

    def write(self, path: str, content: bytes, mode: int = 0o600) -> None:
        """Create a file, or overwrite it in place. `path` is its path in the node."""
        target = self.inside.root / path.lstrip("/")
        with open(os.open(target, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, mode), "wb") as file:
            os.fchmod(file.fileno(), mode)
            file.write(content)

    def hosts(self) -> bytes:
        """Return the content of the node's /etc/hosts, from a single read. The helper may shorten and extend the file
        at any time, so a second read could begin in the middle of a line."""
        with (self.inside.root / "etc/hosts").open("rb", buffering=0) as file:
            return file.read(os.fstat(file.fileno()).st_size + 65536)  # with room for lines that are being added

    def write_hosts(self, content: bytes) -> None:
        """Overwrite the node's /etc/hosts in place, as an editor does that keeps the inode."""
        self.write("/etc/hosts", content, mode=0o644)

    def resolve(self, name: str) -> str:
        """Return the first address that a program in the node gets for a host name."""
        return self.run("getent", "ahosts", name).stdout.split()[0]

    def ping(self, target: str, timeout: float = 1) -> bool:
        """Return whether an address or a name answers one ping in time."""
        done = self.run("ping", "-n", "-c1", f"-W{timeout:g}", target, check=False, timeout=timeout + 10)
        return done.returncode == 0

    def links(self) -> set[str]:
        """Return the names of the node's network interfaces."""
        return {link["ifname"] for link in json.loads(self.run("ip", "-json", "link").stdout)}

    def link_down(self) -> None:
        """Pull the cable: the node keeps its addresses, but has no carrier."""
        self._lan.ip(f"link set dev {self.port} down")

    def link_up(self) -> None:
        """Plug the cable in again."""
        self._lan.ip(f"link set dev {self.port} up")

    def close(self) -> None:
        """Kill everything in the node."""
        self.inside.close()
        for daemon in self.daemons:
            daemon.close()


class Lab:
    """Make machines on one Ethernet: `with Lab(3) as lab:` has three nodes, which disappear after the block.

    `host` is the name of their profile in hosts.py, and `backend` that of their WireGuard (backends.py).
    """

    def __init__(self, size: int, host: str = PLAIN, backend: str | None = None) -> None:
        if host not in HOSTS:
            raise ValueError(f"no host profile {host!r}; there are {', '.join(HOSTS)}")
        self.size = size
        self.host = host
        self.backend = backend or choose_backend()
        self.nodes: list[Node] = []
        self.routers: list[Namespaces] = []

    def __enter__(self) -> Self:
        self.lan = Namespaces(BRIDGE)
        try:
            self.place = HOSTS[self.host].make_network(self)
            for _ in range(self.size):
                self.add_node()
        except BaseException:
            self.close()
            raise
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if kind is not None:
            print(self.report(), flush=True)
        self.close()

    def add_node(self, hosts: bytes | None = None) -> Node:
        """Add a machine to the bridge."""
        node = Node(self, len(self.nodes) + 1, hosts)
        self.nodes.append(node)
        return node

    def partition(self, *groups: list[Node]) -> None:
        """Cut the network. The nodes of a group reach only each other. Nodes without a group stay together too.

        Each packet carries the number of its sender's group through all routers.
        """
        numbers = {node: number for number, group in enumerate(groups, 1) for node in group}
        for node in self.nodes:
            node.inside.nft(CUT + CUT_GROUP.replace("GROUP", str(numbers.get(node, 0))))

    def heal(self) -> None:
        """Connect all nodes again."""
        for node in self.nodes:
            node.inside.nft(CUT)

    def report(self, lines: int = 30) -> str:
        """Return the last lines that each program wrote to its standard error. They explain a failed test."""
        daemons = [(node, daemon) for node in self.nodes for daemon in node.daemons]
        return "\n".join(f"--- {node.name}: {daemon.last_words(lines)}" for node, daemon in daemons)

    def close(self) -> None:
        """Kill all nodes and routers, and then the bridge."""
        for node in self.nodes:
            node.close()
        for router in self.routers:
            router.close()
        self.lan.close()


def _content(descriptor: int) -> str:
    return os.pread(descriptor, os.fstat(descriptor).st_size, 0).decode(errors="replace")
