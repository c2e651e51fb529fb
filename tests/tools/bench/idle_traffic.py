"""The traffic of an idle laptop behind NAT, as a hotspot would bill it: IP bytes in both directions.

The mesh has one public server, and each laptop has a router of its own.
"""

import time
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import pairwise
from threading import Lock
from typing import Final

from tests.lab import Lab, Node, until
from tests.lab.internet import make_public
from tests.lab.routers import Router
from tests.tools.bench.nebula import Nebula
from tests.tools.bench.node import Program
from tests.tools.bench.table import Result

SETTLE_S: Final = 150  # until push/pulls have slowed down
IDLE_S: Final = 240  # two rounds of those, and of WireGuard's handshakes

_STARTING: Final = Lock()  # the meshes idle side by side, but starting them all at once would starve their nodes

_ETHERNET_HEADER_BYTES: Final = 14

StartMesh = Callable[[Node, Sequence[Node]], None]
"""Starts a program on the server and the laptops, and returns once they form a mesh."""


def measure_idle_traffic(
    program: Program | Nebula, size: int, *, has_owner: bool, settle_s: float = SETTLE_S, idle_s: float = IDLE_S
) -> Iterator[Result]:
    """Nebula always has a certificate authority, which counts as an owner."""
    if isinstance(program, Program):
        start_mesh: StartMesh = partial(program.start_mesh, has_owner=has_owner)
    elif has_owner:
        start_mesh = program.start_mesh
    else:
        return
    what = f"traffic of an idle node behind NAT{', with an owner' * has_owner}, MB/h"
    yield Result(what, measure_laptops(start_mesh, size, settle_s, idle_s), size)


def measure_laptops(start_mesh: StartMesh, size: int, settle_s: float, idle_s: float) -> float:
    """Return the mean traffic of a laptop, in MB per hour."""
    with Lab(size) as lab:
        server, *laptops = lab.nodes
        make_public(server)
        for laptop in laptops:
            Router(lab, [laptop])
        with _STARTING:
            start_mesh(server, laptops)
        for laptop, other in pairwise((*laptops, laptops[0])):  # so that all programs have used the same tunnels
            until(partial(laptop.ping, other.name), 60, f"{laptop.name} pings {other.name}")
        time.sleep(settle_s)
        began, before = time.monotonic(), sum(map(count_ip_bytes, laptops))
        time.sleep(idle_s)
        hours, after = (time.monotonic() - began) / 3600, sum(map(count_ip_bytes, laptops))
        for laptop in laptops:
            assert laptop.ping(server.name, timeout=10), f"{laptop.name} has dropped out of the mesh"
    return (after - before) / len(laptops) / hours / 1e6


def count_ip_bytes(node: Node) -> int:
    """Return the bytes that the node has sent and received, without Ethernet's headers."""

    def count(unit: str) -> int:
        return sum(int(node.read(f"/sys/class/net/eth0/statistics/{way}_{unit}")) for way in ("rx", "tx"))

    return count("bytes") - _ETHERNET_HEADER_BYTES * count("packets")
