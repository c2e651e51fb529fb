"""Run one seed of one scenario."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from tests.sim import owned_scenarios, scenarios
from tests.sim.cluster import Cluster, Fault
from tests.sim.virtual_system import virtual_system

SCENARIOS: Final = scenarios.SCENARIOS | owned_scenarios.SCENARIOS


@dataclass(frozen=True, slots=True)
class Result:
    """The result of a run.

    `fault` describes what was wrong, or is empty. `recoveries` has pairs of seconds: the time that the mesh needed to
    be complete, and the limit. `cpu` is in seconds.
    """

    scenario: str
    seed: int
    fault: str
    recoveries: tuple[tuple[float, float], ...]
    digest: str
    virtual: float
    cpu: float

    @property
    def replay(self) -> str:
        """Return the command that repeats this run."""
        return f"python -m tests.sim {self.scenario} {self.seed}"

    @property
    def slowest(self) -> tuple[float, float]:
        """Return the recovery that came nearest to its limit, as seconds needed and limit. The start of the mesh does
        not count."""
        return max(self.recoveries[1:] or self.recoveries, key=lambda pair: pair[0] / pair[1], default=(0.0, 1.0))


def run(
    scenario: str, seed: int, *, report: Callable[[str], None] | None = None, level: int = logging.WARNING
) -> Result:
    """Run a scenario to its end, or to its first fault."""
    begin = time.process_time()
    with virtual_system(level=level, report=report):
        cluster = Cluster(f"{scenario} {seed}", report=report)
        fault = ""
        try:
            SCENARIOS[scenario](cluster)
        except Fault as found:
            fault = str(found)
        try:
            digest = cluster.end()
        except Fault as found:
            digest = ""
            fault = fault or str(found)
    cpu = time.process_time() - begin
    return Result(scenario, seed, fault, tuple(cluster.recoveries), digest, cluster.now, cpu)
