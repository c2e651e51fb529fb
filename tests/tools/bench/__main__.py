"""Measure the speed and the memory of wesher, and of another wesher in turn: `dist/bench.sh`."""

import argparse
import json
import sys
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import redirect_stdout
from functools import partial
from pathlib import Path
from subprocess import SubprocessError

import click

from tests.lab.lab import wesher_command
from tests.tools.bench.helper import measure_memory, measure_speed
from tests.tools.bench.idle_traffic import measure_idle_traffic
from tests.tools.bench.large_mesh import measure_large_mesh
from tests.tools.bench.modules import measure_modules
from tests.tools.bench.node import Program, measure_mesh, measure_node, measure_throughput
from tests.tools.bench.plots import draw_by_size
from tests.tools.bench.table import Result, Row, make_rows, make_table

SMALL = 10  # up to this size, a mesh is measured three times

LARGE_SIZES = (100, 500, 1000)

Step = Callable[[Program], Iterable[Result]]

SECTIONS: dict[str, list[Step]] = {
    "idle-traffic": [partial(measure_idle_traffic, has_owner=has_owner) for has_owner in (False, True)],
}
"""The parts of a complete run that can also run alone."""


def main() -> str | None:
    """Print the table. If results are above their limits, return a message with their names."""
    parser = argparse.ArgumentParser(prog="dist/bench.sh", description=__doc__)
    parser.add_argument("--against", metavar="BINARY", type=lambda path: Path(path).resolve(), help="the other wesher")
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
    programs = [Program(wesher_command(), is_ours=True)]
    if options.against:
        if not options.against.is_file() or options.against.is_relative_to("/tmp"):
            parser.error(f"{options.against} is not a file, or nodes cannot see it, because they have their own /tmp")
        programs.append(Program(str(options.against), is_ours=False))
    options.output.mkdir(parents=True, exist_ok=True)
    steps = list(quick_steps() if options.quick else make_steps(list(map(int, options.nodes.split(",")))))
    steps = SECTIONS[options.only] if options.only else steps
    ours, other = results = list[Result](), list[Result]()
    with open(options.output / "log.txt", "w", buffering=1) as log, redirect_stdout(log):
        for _ in measure(programs, steps, results):
            rows = make_rows(ours, other)
            write_files(rows, options.output)  # each time, so that an interrupted run loses nothing
    print(make_table(rows))
    print(f"\nAll files are in {options.output}.", file=sys.stderr)
    failed = [row["what"] for row in rows if row["limit"] and row["ours"] > row["limit"]]
    return f"bench.sh: above the limit: {'; '.join(failed)}" if failed else None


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
    yield partial(measure_helper, rounds=5)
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
    yield partial(measure_idle_traffic, has_owner=True, settle_s=0, idle_s=5)


def measure(programs: list[Program], steps: list[Step], results: tuple[list[Result], list[Result]]) -> Iterator[None]:
    """Add the results of ours and of the other program, and yield after each step. The programs take turns, because the
    speed of a machine changes."""
    with click.progressbar(length=len(steps) * len(programs), label="Measuring", file=sys.stderr) as bar:
        for act in steps:
            for program, found in zip(programs, results, strict=False):  # often there is no other program
                print(f"--- {program.path}")
                try:
                    found.extend(act(program))
                except (AssertionError, LookupError, OSError, SubprocessError) as error:
                    if program.is_ours:
                        raise
                    print(f"bench.sh: {program.path} was not measured to the end: {error}", file=sys.stderr)
                bar.update(1)
            yield


if __name__ == "__main__":
    sys.exit(main())
