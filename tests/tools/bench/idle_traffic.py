"""The traffic of an idle laptop behind NAT, as a hotspot would bill it: IP bytes in both directions.

The mesh has one public server, and each laptop has a router of its own.
"""

import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from functools import partial
from itertools import pairwise
from threading import Semaphore
from typing import Final

from tests.lab import Lab, Node, until
from tests.lab.internet import make_public
from tests.lab.routers import Router
from tests.tools.bench.node import Contender, Program, list_processes, read_status_mb
from tests.tools.bench.table import Result

SETTLE_S: Final = 150  # until push/pulls have slowed down
IDLE_S: Final = 240  # two rounds of those, and of WireGuard's handshakes

_STARTING: Final = Semaphore(2)  # the meshes idle side by side, but starting all at once would starve their nodes

_ETHERNET_HEADER_BYTES: Final = 14

StartMesh = Callable[[Node, Sequence[Node]], None]
"""Starts a program on the server and the laptops, and returns once they form a mesh."""


def measure_idle_traffic(
    program: Contender, size: int, *, has_owner: bool, settle_s: float = SETTLE_S, idle_s: float = IDLE_S
) -> Iterator[Result]:
    """Nebula's certificate authority and Tailscale's coordination server count as an owner."""
    if isinstance(program, Program):
        start_mesh: StartMesh = partial(program.start_mesh, has_owner=has_owner)
    elif has_owner:
        start_mesh = program.start_mesh
    else:
        return
    traffic, memory = measure_laptops(start_mesh, size, settle_s, idle_s)
    whose = f"an idle node behind NAT{', with an owner' * has_owner}"
    yield Result(f"traffic of {whose}, MB/h", traffic, size)
    yield Result(f"anonymous memory of {whose}, MB", memory, size)


def measure_laptops(start_mesh: StartMesh, size: int, settle_s: float, idle_s: float) -> tuple[float, float]:
    """Return the mean traffic of a laptop in MB per hour, and its memory at the end in MB. That leaves out the pages of
    files, since a laptop's share of those depends on how many other meshes are running."""
    with ExitStack() as stack:
        with _STARTING:
            lab = stack.enter_context(Lab(size))
            server, *laptops = lab.nodes
            make_public(server)
            for laptop in laptops:
                Router(lab, [laptop])
            start_mesh(server, laptops)
        for laptop, other in pairwise((*laptops, laptops[0])):  # so that all programs have used the same tunnels
            until(partial(laptop.ping, other.name), 60, f"{laptop.name} pings {other.name}")
        time.sleep(settle_s)
        began, before = time.monotonic(), sum(map(count_ip_bytes, laptops))
        time.sleep(idle_s)
        hours, after = (time.monotonic() - began) / 3600, sum(map(count_ip_bytes, laptops))
        memory = sum(read_status_mb(pid, "RssAnon") for laptop in laptops for pid in list_processes(laptop))
        for laptop in laptops:
            assert laptop.ping(server.name, timeout=10), f"{laptop.name} has dropped out of the mesh"
    return (after - before) / len(laptops) / hours / 1e6, memory / len(laptops)


def count_ip_bytes(node: Node) -> int:
    """Return the bytes that the node has sent and received, without Ethernet's headers."""

    def count(unit: str) -> int:
        return sum(int(node.read(f"/sys/class/net/eth0/statistics/{way}_{unit}")) for way in ("rx", "tx"))

    return count("bytes") - _ETHERNET_HEADER_BYTES * count("packets")
