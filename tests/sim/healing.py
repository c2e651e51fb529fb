"""`python -m tests.sim.healing`: the time until a mesh is complete after a cut, for cuts of different length and shape.

The mesh has six machines, as in the scenarios. The time begins when the network is one again. It ends when each machine
has every other one as a peer, with a line in the hosts file. Each cell of the table has the worst result of some seeds,
and must stay below half a minute.

A cut of one day takes three to seven minutes of processor time, because all machines search for each other. So it has
one seed, and runs only if asked for.
"""

from __future__ import annotations

import argparse
from collections.abc import Callable, Iterator
from typing import Final

from tests.sim.cluster import Cluster
from tests.sim.machine import SimulatedMachine
from tests.sim.scenarios import start_mesh
from tests.sim.virtual_system import virtual_system

SIZE: Final = 6
MAX_HEALING_S: Final = 30.0
LENGTHS: Final = {"10 s": 10.0, "60 s": 60.0, "200 s": 200.0, "1 h": 3600.0, "24 h": 86_400.0}


def _halves(cluster: Cluster, machines: list[SimulatedMachine]) -> None:
    cluster.cut(*machines[: SIZE // 2])


def _one_alone(cluster: Cluster, machines: list[SimulatedMachine]) -> None:
    cluster.cut(machines[0])


def _each_alone(cluster: Cluster, machines: list[SimulatedMachine]) -> None:
    del machines
    cluster.weather.cut = lambda _kind, _source, _to: True


def _one_receives_nothing(cluster: Cluster, machines: list[SimulatedMachine]) -> None:
    cluster.cut(machines[0], outward=False)


def _nobody_receives_one(cluster: Cluster, machines: list[SimulatedMachine]) -> None:
    cluster.cut(machines[0], inward=False)


SHAPES: Final[dict[str, Callable[[Cluster, list[SimulatedMachine]], None]]] = {
    "two halves": _halves,
    "one alone": _one_alone,
    "each alone": _each_alone,
    "one hears nothing": _one_receives_nothing,
    "one is not heard": _nobody_receives_one,
}


def measure_healing_time(shape: str, length: float, seed: int) -> float:
    """Return the seconds from the end of the cut until the mesh is complete. Raise Fault if this takes too long, or if
    it doesn't stay complete."""
    with virtual_system():
        cluster = Cluster(f"{shape} {length} {seed}")
        machines = start_mesh(cluster, SIZE)
        SHAPES[shape](cluster, machines)
        cluster.run(length)
        cluster.calm()
        took = cluster.converge(machines, within=MAX_HEALING_S, stable_for=0)
        # Connection attempts from before the end of the cut still time out, and each makes a member refute a suspicion.
        # A node that misses that gossip only learns the new incarnation from a push/pull, but must not lose anybody.
        cluster.add_check(lambda: _find_lost_members(machines))
        cluster.converge(machines, within=0, stable_for=MAX_HEALING_S)
        cluster.end()
    return took


def _find_lost_members(machines: list[SimulatedMachine]) -> Iterator[str]:
    for machine in machines:
        if machine.node is None or len(machine.node.get_live_others()) < SIZE - 1:
            yield f"{machine.name} has lost a member again"


def main() -> None:
    """Print the table, row by row."""
    parser = argparse.ArgumentParser(prog="python -m tests.sim.healing", description=__doc__)
    parser.add_argument("--seeds", type=int, default=5, help="of each cell")
    parser.add_argument("--longest", choices=LENGTHS, default="1 h", help="24 h: one seed of each shape, half an hour")
    options = parser.parse_args()
    lengths = list(LENGTHS)[: list(LENGTHS).index(options.longest) + 1]
    print(f"| cut | {' | '.join(lengths)} |", "|---" * (1 + len(lengths)) + "|", sep="\n", flush=True)
    for shape in SHAPES:
        worst = (
            max(measure_healing_time(shape, LENGTHS[length], s) for s in _seeds(length, options.seeds))
            for length in lengths
        )
        print(f"| {shape} | {' | '.join(f'{took:.1f}' for took in worst)} |", flush=True)


def _seeds(length: str, wanted: int) -> range:
    return range(1 if length == "24 h" else wanted)


if __name__ == "__main__":
    main()
