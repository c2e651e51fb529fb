"""One TCP connection on each kind of path, and the memory that the programs need before and during it."""

import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from tests.lab import Kind, Lab, Node, Router, make_public, until
from tests.lab.backends import USERSPACE
from tests.tools.bench.nebula import Nebula
from tests.tools.bench.node import (
    Contender,
    Program,
    join,
    read_cpu_seconds,
    read_memory,
    read_status_mb,
    run_iperf,
    sent_bytes,
    start_first,
)
from tests.tools.bench.table import NO_TUNNEL, Result
from tests.tools.bench.tailscale import Tailscale

SETTLE_S: Final = 3
MAX_PEAK_MB: Final = 150

CUBIC: Final = "--congestion", "cubic"  # Linux's default, which this machine may have changed


def measure_direct_transfer(program: Contender, seconds: int) -> Iterator[Result]:
    """Measure two nodes on one Ethernet."""
    with Lab(2) as lab:
        member, node = lab.nodes
        if isinstance(program, Program):
            start_first(program, member)
            join(program, node, member)
        else:
            program.start_mesh(member, [node])
        if isinstance(program, Tailscale):
            program.await_path(node, member, is_direct=True)
        time.sleep(SETTLE_S)

        memory = read_memory(node)
        yield Result("memory of an idle node, MB", sum(memory.values()))
        if "wireguard-go" in memory:
            yield Result("  of which wireguard-go, MB", memory["wireguard-go"])
        yield Result("direct TCP, Mbit/s", run_iperf(node, member, seconds, *CUBIC))
        yield from _measure_peak(program, lab, "direct")


def measure_relayed_transfer(program: Contender, seconds: int) -> Iterator[Result]:
    """Measure two nodes behind symmetric NATs. The kernel's WireGuard is missing from the relay's CPU time."""
    with Lab(3) as lab:
        server, laptop, desk = lab.nodes
        make_public(server)
        for node in (laptop, desk):
            Router(lab, [node], Kind.RANDOM)
        _start_relaying(program, server, laptop, desk)
        pids = server.inside.processes()
        before_s = sum(map(read_cpu_seconds, pids))
        speed = _transfer_through(server, laptop, desk, seconds)
        used_s = sum(map(read_cpu_seconds, pids)) - before_s
        yield Result("relayed TCP, Mbit/s", speed)
        yield Result("  per CPU second of the relay's processes, Mbit", speed * seconds / used_s)
        yield from _measure_peak(program, lab, "relayed")


def measure_transfer_without_udp(program: Contender, seconds: int) -> Iterator[Result]:
    """Measure a laptop whose router lets out only the program's TCP port. It sends to a node behind another NAT."""
    what = "TCP with UDP blocked, Mbit/s"
    if isinstance(program, Nebula):
        yield Result(what, NO_TUNNEL)
        return
    with Lab(3) as lab:
        server, laptop, desk = lab.nodes
        make_public(server)
        Router(lab, [laptop]).allow_only_tcp(program.tcp_port)
        Router(lab, [desk])
        _start_relaying(program, server, laptop, desk)
        yield Result(what, _transfer_through(server, laptop, desk, seconds))
        yield from _measure_peak(program, lab, "UDP blocked")


def _start_relaying(program: Contender, server: Node, laptop: Node, desk: Node) -> None:
    if isinstance(program, Program):
        program.start_mesh(server, [laptop, desk], "--no-direct")  # an attempt would pause the transfer
    else:
        program.start_mesh(server, [laptop, desk])
    until(lambda: laptop.ping(desk.name), 60, "the relay carries a ping")
    if isinstance(program, Tailscale):
        program.await_path(laptop, desk, is_direct=False)
        program.await_path(desk, laptop, is_direct=False)
    time.sleep(SETTLE_S)


def _transfer_through(server: Node, laptop: Node, desk: Node, seconds: int) -> float:
    speed = run_iperf(laptop, desk, seconds, *CUBIC)
    assert sent_bytes(server) * 8 / 1e6 >= speed * seconds, "the transfer has bypassed the relay"
    return speed


def _measure_peak(program: Contender, lab: Lab, path: str) -> Iterator[Result]:
    """Measure the process that encrypts, on the node where it has grown the most."""
    is_userspace = lab.backend == USERSPACE
    peaks = [
        read_status_mb(pid, "VmHWM")
        for node in lab.nodes
        for pid, argv in node.inside.processes().items()
        if Path(argv[0]).name == program.tunnel_program
    ]
    if isinstance(program, Program):
        assert bool(peaks) == is_userspace, f"the nodes don't use the {lab.backend} WireGuard"
    if peaks:
        what = f"  peak memory of the tunnel's process, {path}, MB"
        yield Result(what, max(peaks), limit=MAX_PEAK_MB if is_userspace else None)
