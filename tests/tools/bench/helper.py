"""Measure the helper's speed and memory, and hold them to limits.

The time for a set of 1,000 peers is compared with the time of `wg` and `ip` for the same peers and routes. Both are
measured in turn, because the speed of a machine changes. Each result is the median of several measurements.
"""

import os
import time
from base64 import b64encode
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from statistics import median

from privhelper.protocol import Peer
from tests.e2e.mesh import overlay_addresses, start
from tests.e2e.processes import all_of, proc_status
from tests.e2e.split import start_wireguard
from tests.hostile.helper_machine import HelperMachine
from tests.hostile.hostile_agent import At
from tests.hostile.invented_members import members
from tests.lab import Lab, Node, command_line, until
from tests.tools.bench.table import Result

PEERS = 1000
OTHER = "wgbench"
NET = "10.64.0.0/10"
ELSEWHERE = "192.0.2.200"
UNCHANGED_MS = 20
CHANGED_MS = 30
REFERENCE_MS = 200
"""The two aims above are for a machine on which `wg` and `ip` take this long, and the limits scale with that time."""


def measure_speed(rounds: int) -> Iterator[Result]:
    """Measure the time for complete and changed sets."""
    first, by_wg_and_ip, unchanged, changed = [], [], [], []
    wanted = members(PEERS, "bench", NET)
    other = [replace(wanted[0], endpoint=type(wanted[0].endpoint)(ELSEWHERE)), *wanted[1:]]
    for _ in range(rounds):
        with HelperMachine() as machine:  # a new one each time, because the helper keeps its blocking routes
            machine.ensure_helper("--overlay-net", NET, "--max-peers", str(PEERS))
            start_wireguard(machine.node, OTHER)
            files = prepare(machine.node, wanted)
            with closing(machine.connect(At.ADDRESSED)) as agent:
                time.sleep(2)  # both begin on an idle machine
                by_wg_and_ip.append(measure_wg_and_ip(machine.node, *files))
                time.sleep(2)  # within a second, the helper checks what other programs have changed
                first.append(seconds(lambda: agent.set(wanted)))
                time.sleep(0.5)  # the helper reads thousands of notifications about its own changes
                unchanged.append(seconds(lambda: agent.set(wanted)))
                changed += [seconds(lambda: agent.set(other)), seconds(lambda: agent.set(wanted))]
    baseline_s = median(by_wg_and_ip)
    yield Result(f"wg and ip add {PEERS} peers, ms", 1000 * baseline_s)
    yield Result(f"first set of {PEERS} peers, against wg and ip, times", median(first) / baseline_s, limit=1.3)
    for what, times, aim_ms in (
        ("the same set again", unchanged, UNCHANGED_MS),
        ("a set in which one peer has changed", changed, CHANGED_MS),
    ):
        yield Result(f"{what}, ms", 1000 * median(times), aim=aim_ms)
        yield Result(f"{what}, against wg and ip, times", median(times) / baseline_s, limit=aim_ms / REFERENCE_MS)


def seconds(act: Callable[[], object]) -> float:
    """Return the seconds that a function takes."""
    began = time.perf_counter()
    act()
    return time.perf_counter() - began


def prepare(node: Node, peers: Sequence[Peer]) -> tuple[str, str]:
    """Write files with which `wg` and `ip` make the same peers and routes as the helper. Return their paths."""
    conf = ["[Interface]", f"PrivateKey = {b64encode(os.urandom(32)).decode()}"]
    routes = []
    for peer in peers:
        key, address = b64encode(peer.public_key).decode(), peer.overlay_addr
        conf += ["[Peer]", f"PublicKey = {key}", f"Endpoint = {peer.endpoint}:51820", f"AllowedIPs = {address}/32"]
        routes += [f"route add unreachable {address} metric 9", f"route add {address} dev {OTHER}"]
    node.write("/run/bench.conf", "\n".join([*conf, ""]).encode())
    node.write("/run/bench.routes", "\n".join([*routes, ""]).encode())
    node.run("ip", "link", "set", OTHER, "up")
    return "/run/bench.conf", "/run/bench.routes"


def measure_wg_and_ip(node: Node, conf: str, routes: str) -> float:
    """Return the seconds that wg and ip need, and remove the peers and routes again."""
    took = seconds(lambda: node.run("sh", "-c", f"wg setconf {OTHER} {conf} && ip -batch {routes}"))
    node.run("sh", "-c", f"sed s/add/del/ {routes} | ip -force -batch -", check=False)
    node.run("sh", "-c", f"echo '[Interface]' | wg setconf {OTHER} /dev/stdin")
    return took


def measure_memory() -> Iterator[Result]:
    """Measure the memory, and the helper's CPU time from its start to its first answers."""
    with Lab(1) as lab:
        node = lab.nodes[0]
        running = start(node)
        while "privhelper" not in command_line(running.pid):  # without a pause, because each millisecond counts
            pass
        began = cpu_seconds(running.pid)
        until(lambda: overlay_addresses(node), 20, "the helper has answered")
        answered = cpu_seconds(running.pid) - began
        until(lambda: "log process" in all_of(running) and running.agent_pid, 20, "all processes are there")
        log = all_of(running)["log process"]
        shell = int(proc_status(log)["PPid"])
        logging = read_proportional_memory(log) + read_proportional_memory(shell)
        resident = int(proc_status(running.pid)["VmRSS"].split()[0])
        yield Result("memory of the helper with all libraries, MB", resident / 1000, limit=18)
        yield Result("memory of the log process and its shell, MB", logging / 1000, limit=3)
        yield Result("CPU time of the helper until it has an address, s", answered, limit=0.15)


def cpu_seconds(pid: int) -> float:
    """Return the CPU time of a process, in seconds."""
    return int(Path(f"/proc/{pid}/schedstat").read_text().split()[0]) / 1e9


def read_proportional_memory(pid: int) -> int:
    """Return the memory of a process in KiB. Memory that several processes use is divided among them."""
    return int(Path(f"/proc/{pid}/smaps_rollup").read_text().partition("Pss:")[2].split()[0])
