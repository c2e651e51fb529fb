"""Measure the speed and the memory of wesher, and of another wesher or Nebula in turn: `dist/bench.sh`."""

import argparse
import json
import sys
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import redirect_stdout
from functools import partial
from itertools import chain
from pathlib import Path
from subprocess import SubprocessError

import click

from tests.lab import Kind
from tests.lab.lab import wesher_command
from tests.tools.bench.helper import measure_memory, measure_speed
from tests.tools.bench.idle_traffic import measure_idle_traffic
from tests.tools.bench.large_mesh import measure_large_mesh
from tests.tools.bench.modules import measure_modules
from tests.tools.bench.nat_traversal import measure_nat_matrix, measure_two_homes
from tests.tools.bench.nebula import Nebula
from tests.tools.bench.node import Program, measure_mesh, measure_node, measure_throughput
from tests.tools.bench.plots import draw_by_size
from tests.tools.bench.table import Result, Row, make_rows, make_table

SMALL = 10  # up to this size, a mesh is measured three times

LARGE_SIZES = (100, 500, 1000)

Step = Callable[[Program], Iterable[Result]]
NatStep = Callable[[Program | Nebula], Iterable[Result]]

SECTIONS: dict[str, list[NatStep]] = {
    "nat-traversal": [
        measure_nat_matrix,
        *(partial(measure_two_homes, kind=kind) for kind in (Kind.KEEP, Kind.RANDOM)),
    ],
    "idle-traffic": [partial(measure_idle_traffic, has_owner=has_owner) for has_owner in (False, True)],
}
"""The parts of a complete run that can also run alone. They measure machines behind NAT, where Nebula takes part and
the Go wesher can't."""

QUICK_NAT_STEPS: list[NatStep] = [
    partial(measure_two_homes, kind=Kind.KEEP, seconds=1),
    partial(measure_idle_traffic, has_owner=True, settle_s=0, idle_s=5),
]


def main() -> str | None:
    """Print the table. If results are above their limits, return a message with their names."""
    parser = argparse.ArgumentParser(prog="dist/bench.sh", description=__doc__)
    parser.add_argument("--against", metavar="BINARY", type=parse_program, help="the other wesher")
    parser.add_argument("--nebula", metavar="BINARY", type=parse_program, help="Nebula, such as /usr/bin/nebula")
    parser.add_argument(
        "--nodes", metavar="N,…", default="3,10,25,50", help="the sizes of the meshes (default: %(default)s)"
    )
    extent = parser.add_mutually_exclusive_group()
    extent.add_argument("--quick", action="store_true", help="measure each value once, to see that everything works")
    extent.add_argument("--only", choices=SECTIONS, help="run just this section")
    parser.add_argument(
        "--output",
        metavar="DIR",
        type=Path,
        default="bench-results",
        help="write all files there (default: %(default)s)",
    )
    options = parser.parse_args()
    programs: list[Program | Nebula] = [Program(wesher_command(), is_ours=True)]
    if options.against:
        programs.append(Program(options.against, is_ours=False))
    if options.nebula:
        programs += [Nebula(options.nebula, has_relay) for has_relay in (True, False)]
    options.output.mkdir(parents=True, exist_ok=True)
    steps = list(quick_steps() if options.quick else make_steps(list(map(int, options.nodes.split(",")))))
    steps = list(SECTIONS[options.only]) if options.only else steps
    results = {program.title: list[Result]() for program in programs}
    with open(options.output / "log.txt", "w", buffering=1) as log, redirect_stdout(log):
        for _ in measure(programs, steps, results):
            rows = make_rows(results)
            write_files(rows, options.output)  # each time, so that an interrupted run loses nothing
    print(make_table(rows))
    print(f"\nAll files are in {options.output}.", file=sys.stderr)
    failed = [row["what"] for row in rows if row["limit"] and row["ours"] > row["limit"]]
    return f"bench.sh: above the limit: {'; '.join(failed)}" if failed else None


def parse_program(text: str) -> str:
    """Return the absolute path of a program that the lab's nodes can run."""
    path = Path(text).resolve()
    if not path.is_file() or path.is_relative_to("/tmp"):
        raise argparse.ArgumentTypeError(f"{path} is not a file, or is in /tmp, which the nodes cannot see")
    return str(path)


def write_files(rows: list[Row], directory: Path) -> None:
    """Write the results as JSON, as a table and as a picture."""
    about = {"date": time.strftime("%Y-%m-%d"), "arguments": sys.argv[1:], "results": rows}
    (directory / "results.json").write_text(json.dumps(about, indent=2) + "\n")
    (directory / "results.md").write_text(make_table(rows) + "\n")
    draw_by_size(rows, directory / "by-size.svg")


def make_steps(sizes: list[int]) -> Iterator[Step]:
    """Yield the functions of a complete run. Short ones are repeated, for a median."""
    yield from [measure_node] * 5
    yield from [partial(measure_throughput, seconds=5)] * 3
    for size in sizes:
        yield from [partial(measure_mesh, size=size, idle_s=30)] * (3 if size <= SMALL else 1)
    for size in LARGE_SIZES:
        yield from [partial(measure_large_mesh, size=size, idle_s=0)] * 3
    yield partial(measure_helper, rounds=9)
    for section in SECTIONS.values():
        yield from section
    yield partial(measure_large_mesh, size=LARGE_SIZES[-1], idle_s=600)  # last, because it takes longest


def measure_helper(program: Program, rounds: int) -> Iterator[Result]:
    """Measure the helper, which only this wesher has."""
    if program.is_ours:
        yield from measure_speed(rounds)
        yield from measure_memory()
        yield from measure_modules()


def quick_steps() -> Iterator[Step]:
    """Yield each function once, with short times."""
    yield measure_node
    yield partial(measure_throughput, seconds=1)
    for size in (3, 6):
        yield partial(measure_mesh, size=size, idle_s=5)
    yield partial(measure_large_mesh, size=100, idle_s=5)
    yield partial(measure_helper, rounds=1)
    yield from QUICK_NAT_STEPS


def measure(programs: list[Program | Nebula], steps: list[Step], results: dict[str, list[Result]]) -> Iterator[None]:
    """Add each program's results under its title, and yield after each step. The programs take turns, because the
    speed of a machine changes."""
    with click.progressbar(length=len(steps) * len(programs), label="Measuring", file=sys.stderr) as bar:
        for act in steps:
            for program in programs:
                print(f"--- {program.title}: {program.path}")
                try:
                    results[program.title].extend(run_step(act, program))
                except (AssertionError, LookupError, OSError, SubprocessError) as error:
                    if program is programs[0]:
                        raise
                    print(f"bench.sh: {program.path} was not measured to the end: {error}", file=sys.stderr)
                bar.update(1)
            yield


def run_step(step: Step, program: Program | Nebula) -> Iterable[Result]:
    """Run the step, unless it isn't for this kind of program."""
    for nat_step in chain(QUICK_NAT_STEPS, *SECTIONS.values()):
        if nat_step is step:
            return () if isinstance(program, Program) and program.is_go else nat_step(program)
    return step(program) if isinstance(program, Program) else ()


if __name__ == "__main__":
    sys.exit(main())
