"""Measure a node that joins hundreds of members. One process answers for all of them (large_cluster_member.py)."""

import time
from collections.abc import Iterator

from tests.e2e.mesh import managed_names
from tests.interop.silent_members import add_routes, announce, make_silent_members
from tests.lab import Lab, until
from tests.tools.bench.node import Program, cpu_seconds, read_memory
from tests.tools.bench.table import Result

SETTLE_S = 30
"""Seconds after the join. WireGuard begins a handshake with each member, and gossip sends news."""


def measure_large_mesh(program: Program, size: int, idle_s: float) -> Iterator[Result]:
    """Measure how long a node needs until it has all members, and what they cost it in the following time."""
    with Lab(2) as lab:
        node, crowd = lab.nodes
        add_routes(node)
        announce(crowd, make_silent_members(size - 1), is_lively=True)
        program.prepare(node)
        began = time.perf_counter()
        program.start(node, "--join", crowd.address)
        until(lambda: len(managed_names(node)) == size, 120, f"{size} members have names")
        yield Result("a node joins and has all peers, s", time.perf_counter() - began, size)
        yield Result("CPU time of the node until then, s", cpu_seconds(node), size)
        if idle_s:
            time.sleep(SETTLE_S)
            before = cpu_seconds(node)
            time.sleep(idle_s)
            work = cpu_seconds(node) - before
            lost = size - len(managed_names(node))
            assert lost <= 1, f"{lost} members were lost, and only one of them restarts"
            yield Result("CPU time of the node in a minute, s", work * 60 / idle_s, size)
            memory = read_memory(node)
            total = sum(memory.values()) - memory.get("wireguard-go", 0)
            yield Result("memory of the node without wireguard-go, MB", total, size)
