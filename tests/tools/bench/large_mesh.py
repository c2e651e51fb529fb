"""Measure a node in a mesh of hundreds of members, which a crowd plays (crowd.py)."""

import time
from collections.abc import Iterator
from typing import Final

from tests.lab import Daemon, Lab, Node, until
from tests.lab.mesh import managed_names
from tests.tools.bench.crowd import Crowd
from tests.tools.bench.node import Program, cpu_seconds, read_memory
from tests.tools.bench.table import Result

DEFAULT_MAX_PEERS: Final = 1000

SETTLE_S: Final = 30
"""Seconds after the join. WireGuard begins a handshake with each member, and gossip sends news."""

RESTART_INTERVAL_S: Final = 60.0  # if each of 1,000 members restarts once a day, a member restarts every 86 s

AIMS_S: Final = {(4000, False): 1.2}
"""CPU time in a minute, here 2% of a core, by the number of members and whether they are Go nodes."""


def start_for_crowd(program: Program, node: Node, size: int, *arguments: str) -> Daemon:
    limit = ("--max-peers", str(size)) if size > DEFAULT_MAX_PEERS else ()
    return program.start(node, *limit, *arguments)


def measure_large_join(program: Program, size: int) -> Iterator[Result]:
    with Lab(2) as lab:
        node, machine = lab.nodes
        crowd = Crowd(machine, node, size)
        program.prepare(node)
        began = time.perf_counter()
        start_for_crowd(program, node, size, "--join", machine.address)
        until(lambda: len(managed_names(node)) == size, 120, f"{size} members have names")
        took_s = time.perf_counter() - began
        work_s = cpu_seconds(node)
        crowd.await_mesh()
    yield Result("a node joins and has all names, s", took_s, size)
    yield Result("CPU time of the node until then, s", work_s, size)


def measure_large_mesh(
    program: Program, size: int, restarts: int, *, is_go: bool, interval_s: float = RESTART_INTERVAL_S
) -> Iterator[Result]:
    """Measure what the members cost a node while one of them restarts in each interval."""
    with Lab(2) as lab:
        node, machine = lab.nodes
        crowd = Crowd(machine, node, size, is_go=is_go)
        program.prepare(node)
        began = time.monotonic()
        start_for_crowd(program, node, size, "--join", machine.address)
        crowd.await_mesh()
        joined_s = time.monotonic() - began
        time.sleep(min(SETTLE_S, interval_s))

        with crowd.checking():
            began = time.monotonic()
            before_s = cpu_seconds(node)
            for number, member in enumerate(crowd.members[1 : restarts + 1]):
                crowd.leave(member)
                sleep_until(began + (number + 0.5) * interval_s)
                crowd.join(member)
                sleep_until(began + (number + 1) * interval_s)
            minutes = (time.monotonic() - began) / 60
            work_s = cpu_seconds(node) - before_s
            memory = read_memory(node)

    among = "Go members without working tunnels" if is_go else "members with working tunnels"
    if not is_go:
        yield Result("a node joins and all its tunnels have had a handshake, s", joined_s, size)
    aim = AIMS_S.get((size, is_go))
    yield Result(f"CPU time of a node in a minute among {among}, s", work_s / minutes, size, aim)
    total = sum(memory.values()) - memory.get("wireguard-go", 0)
    yield Result(f"memory of a node without wireguard-go among {among}, MB", total, size)


def sleep_until(at: float) -> None:
    time.sleep(max(0.0, at - time.monotonic()))
