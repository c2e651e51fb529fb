"""Check whether the memory and the number of descriptors of a process have grown.

For memory, the medians of the first and the last quarter of all samples are compared. Samples from the first minutes do
not count, because Python's allocator needs this time to settle. A median ignores a short peak. An agent remembers all
earlier members and its recent events, so each name that is gone and each event allows some growth.

Descriptors are compared in the same way. In addition, their exact number before the first event and after the last is
compared. Unanswered connections don't count, because a node behind NAT keeps dialling every member that has gone.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from statistics import median
from typing import Final

CHECKED_PROGRAMS: Final = ("agent", "warden", "helper", "log process")
"""wireguard-go is measured too, but it belongs to another project."""

MAX_GROWTH_KB: Final = 1024
"""kB by which the memory of a process may grow between the two quarters."""

MAX_FRAGMENTATION_KB: Final = 1024
"""kB by which an agent may grow in addition, because the free space in its heap does. An agent that keeps names and
events for only four minutes grows by 1.6 MB, although its number of objects stays level. tests/sim/test_growth.py
counts objects, and so finds the leaks that are too small to show here."""

MAX_GROWTH_PER_NAME_KB: Final = 6
"""kB by which an agent may grow for each name that has gone meanwhile. A name takes 0.4 kB in the state file, and 2.5
kB while the file is written. The allocator and other records of the name need as much again."""

MAX_GROWTH_PER_EVENT_KB: Final = 0.6
"""What one disturbance adds to the history that `wesher events` shows, until that is full: 1.4 entries of 0.43 kB."""

SYN_SENT: Final = "02"
"""The state of a connection in /proc/net/tcp."""

MAX_NEW_DESCRIPTORS: Final = 8
"""Number by which the median may grow. Connections are open for longer while the machine is busy."""


@dataclass(frozen=True, slots=True)
class Sample:
    """One measurement: seconds since the start, proportional and resident memory in kB, number of open descriptors."""

    at: float
    pss: int
    rss: int
    descriptors: int


class Growth:
    """The measurements of one process on one machine."""

    def __init__(self, machine: str, program: str, pid: int) -> None:
        self.machine = machine
        self.program = program
        self.pid = pid
        self.samples: list[Sample] = []

    def measure(self, at: float) -> None:
        """Measure the process now. Raise OSError if it has ended."""
        fields = dict(
            line.split(":", 1)
            for line in Path(f"/proc/{self.pid}/smaps_rollup").read_text().splitlines()[1:]
            if ":" in line
        )
        self.samples.append(Sample(at, _kb(fields["Pss"]), _kb(fields["Rss"]), count_lasting(self.pid)))

    def quarters(self, after: float) -> tuple[list[Sample], list[Sample]]:
        """Return the first and the last quarter of all samples since `after`. Each has at least one sample."""
        samples = [sample for sample in self.samples if sample.at >= after] or self.samples
        size = max(1, len(samples) // 4)
        return samples[:size], samples[-size:]

    def problems(self, after: float, gone: Iterable[float], events: Iterable[float]) -> Iterator[str]:
        """Report what has grown. `gone` has the times at which names have gone for ever, and `events` those of all
        disturbances."""
        if self.program not in CHECKED_PROGRAMS:
            return

        first, last = self.quarters(after)
        names = 0
        allowed_kb: float = MAX_GROWTH_KB
        if self.program == "agent":
            names = sum(first[0].at <= at <= last[-1].at for at in gone)
            disturbances = sum(first[0].at <= at <= last[-1].at for at in events)
            allowed_kb += MAX_FRAGMENTATION_KB + names * MAX_GROWTH_PER_NAME_KB + disturbances * MAX_GROWTH_PER_EVENT_KB

        for what, allowed, unit in (
            ("rss", allowed_kb, " kB"),
            ("descriptors", MAX_NEW_DESCRIPTORS, ""),
        ):
            before = _compute_median(first, what)
            now = _compute_median(last, what)
            if now - before > allowed:
                change = f"{before:g}{unit}, then {now:g}{unit}"
                yield f"{self.machine}'s {self.program}: {what} {change}, {names} names gone"

    def summarize(self, after: float) -> str:
        """Return a summary in one line."""
        first, last = self.quarters(after)
        parts = (
            f"{what} {_compute_median(first, what):g} → {_compute_median(last, what):g}"
            for what in ("rss", "pss", "descriptors")
        )
        return f"{self.machine:8} {self.program:12} {'  '.join(parts)}"


def count_lasting(pid: int) -> int:
    """Return the number of descriptors without unfinished connections. An agent tries absent members again and
    again."""
    open_ = []
    for descriptor in Path(f"/proc/{pid}/fd").iterdir():
        with suppress(FileNotFoundError):  # it was closed just now
            open_.append(os.readlink(descriptor))
    rows = [row.split() for row in Path(f"/proc/{pid}/net/tcp").read_text().splitlines()[1:]]
    dialled = {f"socket:[{row[9]}]" for row in rows if row[3] == SYN_SENT}
    return sum(link not in dialled for link in open_)


def table(growths: Iterable[Growth]) -> str:
    """Return all measurements as a table, for example to draw them."""
    rows = (
        f"{g.machine}\t{g.program}\t{s.at:.0f}\t{s.pss}\t{s.rss}\t{s.descriptors}" for g in growths for s in g.samples
    )
    return "\n".join(("machine\tprogram\tseconds\tpss_kb\trss_kb\tdescriptors", *rows, ""))


def _compute_median(samples: Iterable[Sample], field: str) -> float:
    values: list[float] = [getattr(sample, field) for sample in samples]
    return median(values)


def _kb(field: str) -> int:
    return int(field.split(maxsplit=1)[0])
