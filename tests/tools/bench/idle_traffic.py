"""The traffic of an idle laptop behind NAT, as a hotspot would bill it: IP bytes in both directions.

The mesh has one public server, and each laptop has a router of its own.
"""

import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from functools import partial
from itertools import pairwise
from multiprocessing.pool import ThreadPool
from threading import Semaphore
from typing import Final

from tests.lab import Lab, Node, until
from tests.lab.internet import make_public
from tests.lab.mesh import INTERFACE
from tests.lab.owned_daemons import OWNER, publish
from tests.lab.routers import Router
from tests.tools.bench.node import Contender, Program, list_processes, read_status_mb
from tests.tools.bench.table import Result
from wesher.admin.control.client import get
from wesher.admin.control.command_answers import StatementSet
from wesher.admin.control.daemon import Daemon
from wesher.common.admission.statements import Statements

SETTLE_S: Final = 150  # until push/pulls have slowed down
IDLE_S: Final = 266  # two rounds of a dozing node's handshakes, each of which is a tenth of what it sends in that time

REVOCATIONS: Final = 100
MAX_REVOCATIONS_RATIO: Final = 1.1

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

    whose = "an idle node behind NAT"
    if has_owner:
        whose += ", with an owner"
    yield Result(f"traffic of {whose}, MB/h", traffic, size)
    yield Result(f"anonymous memory of {whose}, MB", memory, size)


def measure_revocations(
    program: Program, size: int, *, settle_s: float = SETTLE_S, idle_s: float = IDLE_S
) -> Iterator[Result]:
    """Compare two meshes with an owner, side by side: a new one, and one that has had many machines come and go."""

    def start_mesh(revocations: int, server: Node, laptops: Sequence[Node]) -> None:
        program.start_mesh(server, laptops, has_owner=True)
        for number in range(revocations):
            publish(server, OWNER.revoke(number.to_bytes(32)))
        for laptop in laptops:
            until(lambda node=laptop: count_revocations(node) == revocations, 120, f"{laptop.name} has them all")

    def measure(revocations: int) -> float:
        traffic, _ = measure_laptops(partial(start_mesh, revocations), size, settle_s, idle_s)
        return traffic

    with ThreadPool(2) as pool:
        new, aged = pool.map(measure, (0, REVOCATIONS))
    yield Result("traffic of an idle node behind NAT, after no revocations, MB/h", new, size)
    yield Result(f"traffic of an idle node behind NAT, after {REVOCATIONS} revocations, MB/h", aged, size)
    limit = MAX_REVOCATIONS_RATIO if idle_s >= IDLE_S else None  # a shorter time may or may not include a poll
    yield Result(f"  ratio of {REVOCATIONS} revocations to none", aged / new, size, limit=limit)


def count_revocations(node: Node) -> int:
    daemon = Daemon(f"{node.inside.root}/run/wesher", INTERFACE)
    return len(Statements(get(daemon.socket_path, StatementSet, 10).statements).revocations)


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

        began = time.monotonic()
        before = sum(map(count_ip_bytes, laptops))
        time.sleep(idle_s)
        hours = (time.monotonic() - began) / 3600
        after = sum(map(count_ip_bytes, laptops))
        memory = sum(read_status_mb(pid, "RssAnon") for laptop in laptops for pid in list_processes(laptop))
        for laptop in laptops:
            assert laptop.ping(server.name, timeout=10), f"{laptop.name} has dropped out of the mesh"
    return (after - before) / len(laptops) / hours / 1e6, memory / len(laptops)


def count_ip_bytes(node: Node) -> int:
    """Return the bytes that the node has sent and received, without Ethernet's headers."""

    def count(unit: str) -> int:
        return sum(int(node.read(f"/sys/class/net/eth0/statistics/{way}_{unit}")) for way in ("rx", "tx"))

    return count("bytes") - _ETHERNET_HEADER_BYTES * count("packets")
