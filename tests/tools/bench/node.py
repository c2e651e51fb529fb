"""Measure whole nodes. Another wesher gets only options that the Go wesher has too."""

import json
import os
import signal
import time
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import ClassVar

from tests.lab import Daemon, Lab, Node, until
from tests.lab.backends import USERSPACE
from tests.lab.mesh import CLUSTER_KEY_TEXT, INTERFACE, KEY_FILE, USERS, managed_names, peer_keys, pings_by_name, status
from tests.lab.owned_daemons import OWNED, approve
from tests.tools.bench.nebula import Nebula
from tests.tools.bench.table import OURS, REFERENCE, Result
from tests.tools.bench.tailscale import Tailscale

SETTLE_S = 5  # after a change, members have news for each other
PAIR_SETTLE_S = 3  # which two nodes have exchanged sooner

MAX_VICTIMS = 3  # nodes that are killed in a mesh

ROLES = ("wesher.agent", "wesher.warden", "privhelper", "keeper", "wireguard-go")
"""As they appear in a process's arguments. An earlier release may have a keeper, and no warden."""


@dataclass(frozen=True, slots=True)
class Program:
    """The path of a `wesher`: ours, which is under test, or the reference, which is Go's or another version. If
    the benchmark has built it, `installer` is its .run file."""

    path: str
    is_ours: bool
    installer: Path | None = None

    tcp_port: ClassVar[int] = 7946
    tunnel_program: ClassVar[str] = "wireguard-go"

    @property
    def title(self) -> str:
        return OURS if self.is_ours else REFERENCE

    @property
    def is_go(self) -> bool:
        return not Path(self.path).with_name("wesher-privhelper").exists()

    def prepare(self, node: Node) -> None:
        """Give the node what the Go wesher needs: a default route, and wireguard-go if that is the lab's backend."""
        node.run("ip", "route", "replace", "default", "via", "192.168.77.254")
        if self.is_go and node.backend == USERSPACE:
            node.run("wireguard-go", INTERFACE, check=False)

    def start(self, node: Node, *arguments: str) -> Daemon:
        """Start the daemon."""
        if self.is_go:
            return node.start_program(self.path, "--cluster-key", CLUSTER_KEY_TEXT, *arguments)
        node.write(KEY_FILE, CLUSTER_KEY_TEXT.encode() + b"\n")
        return node.start_program(self.path, "--user", USERS, "--cluster-key-file", KEY_FILE, *arguments)

    def start_server(self, server: Node, _laptops: Sequence[Node]) -> None:
        self.start(server)
        until(lambda: server.run("ss", "-Hlun").stdout, 20, "the server listens")

    def start_laptop(self, node: Node, server: Node) -> None:
        self.start(node, "--join", server.address)

    def start_mesh(self, server: Node, laptops: Sequence[Node], *options: str, has_owner: bool = False) -> None:
        """Start a mesh around a public server, and wait until the laptops know and reach each other."""
        for node in (server, *laptops):
            self.start(node, *options, *OWNED * has_owner, *(() if node is server else ("--join", server.address)))
            if has_owner:
                until(partial(status, node), 60, f"{node.name} is up")  # many other meshes may be starting too
                approve(node, node)
        for node, other in zip(laptops, (*laptops[1:], laptops[0]), strict=True):
            until(lambda n=node: len(managed_names(n)) == len(laptops), 120, f"{node.name} has all peers")
            until(partial(pings_by_name, node, other), 60, f"{node.name} pings {other.name}")

    def notices_failure(self, node: Node, name: str) -> bool:
        """Return whether the daemon of `node` considers a member failed. Ours keeps the member's name for a while."""
        if not self.is_go:
            log = node.daemons[-1].stderr_text()
            return f" {name!a} stopped answering" in log or f" {name!a} failed" in log  # the reference may be older
        return name not in managed_names(node)


Contender = Program | Nebula | Tailscale


def measure_node(program: Program | Nebula) -> Iterator[Result]:
    """Measure a node that joins another one."""
    with Lab(2) as lab:
        member, node = lab.nodes
        if isinstance(program, Program):
            start_first(program, member)
        else:
            program.start_server(member, [node])
        time.sleep(PAIR_SETTLE_S)
        yield Result("a new node starts and pings a member by name, s", join(program, node, member))
        yield Result("CPU time of the new node until then, s", cpu_seconds(node))
        node.daemons[-1].signal(signal.SIGTERM)
        node.daemons[-1].wait(30)
        yield Result("a node restarts and pings a member by name, s", join(program, node, member))

        time.sleep(PAIR_SETTLE_S)
        memory = read_memory(node)
        total = sum(memory.values()) - memory.get("wireguard-go", 0)
        yield Result("memory of an idle node without wireguard-go, MB", total, aim=55)
        if isinstance(program, Program) and not program.is_go:
            for role, size in memory.items():
                yield Result(f"  {role}, MB", size)


def run_iperf(sender: Node, receiver: Node, seconds: int, *options: str) -> float:
    """Return the throughput of one TCP connection to the receiver's name, in Mbit/s."""
    server = receiver.start_program("iperf3", "--server", "--one-off")
    until(lambda: receiver.run("ss", "-Hltn", "sport = :5201").stdout, 20, "iperf3 listens")
    command = "iperf3", "--client", receiver.name, "--time", str(seconds), "--json", *options
    client = sender.run(*command, timeout=seconds + 30)
    server.wait(30)
    return float(json.loads(client.stdout)["end"]["sum_received"]["bits_per_second"]) / 1e6


def measure_mesh(program: Program, size: int, idle_s: float) -> Iterator[Result]:
    """Start a mesh at once, leave it idle, and kill some nodes, one after the other."""
    with Lab(size) as lab:
        for node in lab.nodes:
            program.prepare(node)
        began = time.perf_counter()
        for node in lab.nodes:
            program.start(node, *(() if node is lab.nodes[0] else ("--join", lab.nodes[0].address)))
        until(lambda: all(len(managed_names(node)) == size - 1 for node in lab.nodes), 300, "all nodes have all peers")
        took = time.perf_counter() - began
        yield Result("all nodes start at once and have all peers, s", took, size)
        yield from _idle_and_kill(program, lab.nodes, idle_s)


def measure_public_mesh(program: Program, size: int, idle_s: float) -> Iterator[Result]:
    """Like `measure_mesh`, but without timing the start, so that other meshes can run meanwhile."""
    with Lab(size) as lab:
        first, *others = lab.nodes
        start_first(program, first)
        for node in others:
            join(program, node, first)
        until(lambda: all(len(managed_names(node)) == size - 1 for node in lab.nodes), 300, "all nodes have all peers")
        yield from _idle_and_kill(program, lab.nodes, idle_s)


def _idle_and_kill(program: Program, nodes: Sequence[Node], idle_s: float) -> Iterator[Result]:
    size = len(nodes)
    time.sleep(SETTLE_S)
    work_before = cpu_seconds(*nodes)
    sent_before = sent_bytes(*nodes)
    time.sleep(idle_s)
    work = cpu_seconds(*nodes) - work_before
    sent = sent_bytes(*nodes) - sent_before
    assert_all_have_peers(nodes)
    minutes = size * idle_s / 60
    yield Result("CPU time of an idle node in a minute, s", work / minutes, size)
    yield Result("sent by an idle node in a minute, kB", sent / minutes / 1000, size)

    alive = list(nodes)
    for _ in range(min(MAX_VICTIMS, size // 3)):
        victim = alive.pop()
        for pid in victim.inside.processes():
            with suppress(ProcessLookupError):  # some end with their parent
                os.kill(pid, signal.SIGKILL)
        took = until(
            lambda dead=victim.name: all(program.notices_failure(node, dead) for node in alive),
            120,
            "all notice it",
        )
        yield Result("a node is killed and all others notice, s", took, size, aim={10: 6}.get(size))


def start_first(program: Program, node: Node) -> None:
    program.prepare(node)
    program.start(node)
    until(lambda: node.run("ss", "-Hltn", "sport = :7946").stdout, 20, "the first node listens")


def join(program: Program | Nebula, node: Node, member: Node) -> float:
    """Start a node, and return the seconds until a member answers a ping to its name."""
    ping = ("ping", "-n", "-c1", "-i0.01", "-w20", member.name)  # with -w, ping sends until there is an answer
    if isinstance(program, Program):
        program.prepare(node)
    began = time.perf_counter()
    program.start_laptop(node, member)
    if isinstance(program, Program):
        until(lambda: member.name in managed_names(node), 60, "the member has a name", interval=0.002)
    else:  # or the ping would take the default route, where the member answers ARP for any of its addresses
        until(lambda: b"nebula" in node.read("/proc/1/net/route"), 60, "it has a route", interval=0.002)
    until(lambda: node.run(*ping, check=False).returncode == 0, 60, "the ping is answered")
    return time.perf_counter() - began


def assert_all_have_peers(nodes: Sequence[Node]) -> None:
    """A mesh that has fallen apart would look cheap."""
    for node in nodes:
        assert len(peer_keys(node)) == len(nodes) - 1, f"{node.name} has lost peers"


def list_processes(node: Node) -> dict[int, list[str]]:
    """Return the node's processes by pid. Raises AssertionError if its daemon has exited, which would look cheap."""
    assert node.daemons[-1].alive(), node.daemons[-1].last_words(10)
    return node.inside.processes()


def read_cpu_seconds(pid: int) -> float:
    """Return the CPU time of a process and all its threads, without its children."""
    nanoseconds = [int(thread.read_text().split()[0]) for thread in Path(f"/proc/{pid}/task").glob("*/schedstat")]
    assert nanoseconds, f"process {pid} has exited, or this kernel has no scheduler statistics"
    return sum(nanoseconds) / 1e9


def cpu_seconds(*nodes: Node) -> float:
    """Return the CPU time of the nodes' processes, and of their children that have ended. wireguard-go does not
    count, because most nodes have WireGuard in the kernel."""
    total = 0.0
    found = [(pid, argv) for node in nodes for pid, argv in list_processes(node).items()]
    for pid in (pid for pid, argv in found if "wireguard-go" not in " ".join(argv)):
        total += read_cpu_seconds(pid)
        ended = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[13:15]
        total += sum(map(int, ended)) / os.sysconf("SC_CLK_TCK")
    return total


def sent_bytes(*nodes: Node) -> int:
    """Return the number of bytes that the nodes have sent."""
    return sum(int(node.read("/sys/class/net/eth0/statistics/tx_bytes")) for node in nodes)


def read_memory(node: Node) -> Mapping[str, float]:
    """Return the memory of the node's processes in MB, by role. Shared memory is divided among its processes."""
    found: dict[str, float] = defaultdict(float)
    for pid, argv in list_processes(node).items():
        role = next((role for role in ROLES if role in " ".join(argv)), "log process")
        found[role] += read_proportional_memory(pid) / 1000
    return found


def read_status_mb(pid: int, field: str) -> float:
    """Return one of the sizes in /proc/PID/status."""
    return int(Path(f"/proc/{pid}/status").read_text().partition(f"{field}:")[2].split()[0]) * 1024 / 1e6


def read_proportional_memory(pid: int) -> int:
    """Return the memory of a process in KiB. Memory that several processes use is divided among them."""
    return int(Path(f"/proc/{pid}/smaps_rollup").read_text().partition("Pss:")[2].split()[0])
