"""Measure the helper's CPU time and memory, together with the warden's in the builds that have one.

Everything is measured from outside, through /proc, while the real agent drives the helper. Builds can therefore be
compared whatever their helper protocols are, and a change costs all the requests that the agent makes because of it.
"""

import time
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Final

from tests.lab import Lab, children, command_line, until
from tests.lab.mesh import overlay_addresses
from tests.lab.processes import all_of, proc_status
from tests.tools.bench.crowd import Crowd
from tests.tools.bench.large_mesh import sleep_until, start_for_crowd
from tests.tools.bench.node import Program, read_cpu_seconds, read_proportional_memory
from tests.tools.bench.table import Result

AFTERMATH_S: Final = 1.5
"""How long a change is still charged after it has taken effect, because the helper checks the host soon afterwards."""

JOIN_S: Final = 10.0
"""The least time for which a join is charged. With 1,000 peers, the agent may have the new tunnel's counters read 8 s
after the join, which would otherwise be charged to the next departure."""


def measure_helper(program: Program, size: int, changes: int) -> Iterator[Result]:
    """Measure the first `size` peers, and then `changes` departures and joins in turn."""
    with Lab(2) as lab:
        node, machine = lab.nodes
        crowd = Crowd(machine, node, size)
        program.prepare(node)
        main = start_for_crowd(program, node, size).pid
        until(lambda: overlay_addresses(node), 20, "the helper has answered")
        pids = list_warden_and_helper(main)
        time.sleep(AFTERMATH_S)

        first_ms = measure_change(pids, crowd.meet, JOIN_S)
        departures_ms = []
        joins_ms = []
        with crowd.checking():
            for leaving, joining in zip(crowd.members[1 : changes + 1], crowd.spares, strict=False):
                departures_ms.append(measure_change(pids, partial(crowd.leave, leaving)))
                joins_ms.append(measure_change(pids, partial(crowd.join, joining), JOIN_S))
        memory_mb = sum(map(read_resident_memory, pids)) / 1000

    for what, samples_ms in (("its first peers", [first_ms]), ("one join", joins_ms), ("one departure", departures_ms)):
        print(f"{what}: {', '.join(f'{ms:.1f}' for ms in samples_ms)} ms")
        yield Result(f"CPU time of the helper for {what}, ms", pick_undisturbed(samples_ms), size)
    yield Result("memory of the helper with its peers and all libraries, MB", memory_mb, size)


def pick_undisturbed(samples: Sequence[float]) -> float:
    """Return the median of the cheaper two thirds. About a third of the changes may coincide with the helper's
    periodic check, which comes every 30 s and can cost more than they do."""
    return sorted(samples)[len(samples) // 3]


def list_warden_and_helper(main: int) -> list[int]:
    """Return the pids of both. In a build without a warden, the `main` process is the helper."""
    return [main, *(pid for pid, argv in children(main).items() if "privhelper" in argv)]


def measure_change(pids: Sequence[int], change: Callable[[], None], min_s: float = 0) -> float:
    """Return the milliseconds of CPU time that a change costs the processes."""
    began = time.monotonic()
    before_s = sum(map(read_cpu_seconds, pids))
    change()
    sleep_until(max(began + min_s, time.monotonic() + AFTERMATH_S))
    return 1000 * (sum(map(read_cpu_seconds, pids)) - before_s)


def measure_helper_start(program: Program) -> Iterator[Result]:
    """Measure the memory, and the helper's CPU time from its start to its first answers."""
    with Lab(1) as lab:
        node = lab.nodes[0]
        running = program.start(node)
        # Without a pause, because each millisecond counts.
        while {"wesher.warden", "privhelper"}.isdisjoint(command_line(running.pid)):
            assert running.alive(), running.last_words(10)
        began = read_cpu_seconds(running.pid)
        until(lambda: overlay_addresses(node), 20, "the helper has answered")
        pids = list_warden_and_helper(running.pid)
        answered = sum(map(read_cpu_seconds, pids)) - began

        until(lambda: "log process" in all_of(running) and running.agent_pid, 20, "all processes are there")
        log = all_of(running)["log process"]
        shell = int(proc_status(log)["PPid"])
        logging = read_proportional_memory(log) + read_proportional_memory(shell)

        resident = sum(map(read_resident_memory, pids))
        yield Result("memory of the helper with all libraries, MB", resident / 1000, limit=32)
        yield Result("memory of the log process and its shell, MB", logging / 1000, limit=3)
        yield Result("CPU time of the helper until it has an address, s", answered, limit=0.15)


def read_resident_memory(pid: int) -> int:
    """Return the memory of a process in KiB, including all that it shares with others."""
    return int(proc_status(pid)["VmRSS"].split()[0])
