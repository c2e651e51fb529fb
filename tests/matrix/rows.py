"""The rows of the matrix, and their results on disk."""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass
from fnmatch import fnmatchcase
from pathlib import Path
from statistics import median
from typing import Final

from tests.ci.inputs import hash_inputs
from tests.ci.parts import CHECKOUT, PARTS
from tests.matrix.checks import HEAL_S
from tests.matrix.events import EVENTS, MESH_EVENTS
from tests.matrix.guides import GUIDES

CACHE: Final = Path("/var/cache/wesher/matrix")
ALL_MACHINES: Final = "all"


@dataclass(frozen=True)
class Row:
    """One event on one machine of one guide."""

    guide: str
    event: str
    machine: str

    def __str__(self) -> str:
        return f"{self.guide}/{self.event}/{self.machine}"

    def matches(self, pattern: str) -> bool:
        """Return whether a shell pattern matches the row's name, or its first parts."""
        return fnmatchcase(str(self), pattern) or fnmatchcase(str(self), f"{pattern}/*")


def list_rows() -> Iterator[Row]:
    """Yield all rows, in the order in which they run."""
    for name, guide in GUIDES.items():
        yield from (Row(name, event, machine) for event in EVENTS for machine in guide.machines)
        yield from (Row(name, event, machine) for event, machines in guide.own_events.items() for machine in machines)
        yield from (Row(name, event, ALL_MACHINES) for event in MESH_EVENTS)


@dataclass(frozen=True)
class Result:
    """What a row found. `heal_s` is None if the mesh did not recover."""

    heal_s: float | None
    violations: list[str]


class Results:
    """A directory with a result and a log for each row that has run.

    Its name is a fingerprint of the files that the matrix uses, so any change to them starts afresh.
    """

    def __init__(self) -> None:
        self.directory = CACHE / hash_inputs(CHECKOUT, PARTS["matrix"].list_modules(CHECKOUT))
        self.directory.mkdir(parents=True, exist_ok=True)

    def get_log_path(self, row: Row) -> Path:
        """Return the file with the commands that the row ran, and after a failure with the machines' journals."""
        return self.directory / f"{row.guide}.{row.event}.{row.machine}.log"

    def load(self, row: Row) -> Result | None:
        """Return the row's result, or None if it has not run."""
        path = self.get_log_path(row).with_suffix(".json")
        return Result(**json.loads(path.read_text())) if path.exists() else None

    def save(self, row: Row, result: Result) -> None:
        """Store the row's result in one step, so that a run can be killed at any moment."""
        unfinished = self.get_log_path(row).with_suffix(".new")
        unfinished.write_text(json.dumps(asdict(result)))
        unfinished.replace(unfinished.with_suffix(".json"))

    def discard(self, row: Row) -> None:
        """Forget the row's result."""
        self.get_log_path(row).with_suffix(".json").unlink(missing_ok=True)

    def has_passed(self, row: Row) -> bool:
        """Return whether the row has run, and found nothing."""
        result = self.load(row)
        return result is not None and not result.violations

    def describe(self, row: Row) -> str:
        """Return a line for the row, and more if it has failed."""
        result = self.load(row)
        if result is None:
            return f"FAILED  {row} has not run"
        healed = "" if result.heal_s is None else f"healed in {result.heal_s:4.1f} s"
        if not result.violations:
            return f"ok      {row!s:38} {healed}"
        details = [*result.violations, f"log: {self.get_log_path(row)}"]
        return "\n          ".join((f"FAILED  {row!s:38} {healed}".rstrip(), *details))

    def summarize(self, rows: Sequence[Row]) -> Iterator[str]:
        """Yield the failed rows, the times to heal by event and in all, and the totals."""
        failed = [row for row in rows if not self.has_passed(row)]
        yield from map(self.describe, failed)

        times = self._load_heal_times(rows)
        for event in dict.fromkeys(row.event for row in times):
            yield _describe_times(event, {row: seconds for row, seconds in times.items() if row.event == event})
        if times:
            yield _describe_times("all events", times)

        slow = [str(row) for row, seconds in times.items() if seconds > HEAL_S]
        if slow:
            yield f"slower than the promised {HEAL_S:g} s, so run them again on an idle machine: {' '.join(slow)}"
        yield f"{len(rows) - len(failed)} passed, {len(failed)} failed"

    def _load_heal_times(self, rows: Sequence[Row]) -> dict[Row, float]:
        """Return the seconds that the mesh took to heal, for each row in which it did."""
        times = {}
        for row in rows:
            result = self.load(row)
            if result is not None and result.heal_s is not None:
                times[row] = result.heal_s
        return times


def _describe_times(label: str, times: dict[Row, float]) -> str:
    worst = max(times, key=times.__getitem__)
    return (
        f"time to heal, {label + ':':18} median {median(times.values()):4.1f} s, worst {times[worst]:4.1f} s ({worst})"
    )
