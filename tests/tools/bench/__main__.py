"""Measure the speed and memory of a release built from this checkout, in turn with other programs."""

import argparse
import json
import os
import resource
import signal
import sys
import time
from contextlib import redirect_stdout
from pathlib import Path
from subprocess import CalledProcessError
from tempfile import TemporaryDirectory
from typing import Final

import click

from tests.lab.backends import CHOSEN
from tests.lab.lab import PRIVATE
from tests.tools.bench.events import ABSENCES_S
from tests.tools.bench.large_mesh import DEFAULT_MAX_PEERS
from tests.tools.bench.machine import MachineSpecs, inspect_machine
from tests.tools.bench.measurements import GROUPS, list_measurements, plan_batches, run_batch
from tests.tools.bench.nebula import Nebula
from tests.tools.bench.node import Contender, Program
from tests.tools.bench.releases import CHECKOUT, Release, export, find_commit, provide_releases
from tests.tools.bench.table import GO_WESHER, Result, Row, list_violations, make_rows, make_table
from tests.tools.bench.tailscale import Tailscale

NAMES: Final = list(list_measurements((), 0, 0))
CROWD_SIZES: Final = range(10, 4001)  # enough for some to leave, and no more than `--max-peers` allows


def main() -> str | None:
    """Print the table. Return a message if a measurement has failed or a result is above its limit."""
    options = parse_arguments()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the releases are removed
    options.output.mkdir(parents=True, exist_ok=True)
    _, most_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most_files, most_files))  # for the meshes that run side by side
    machine = inspect_machine()
    os.environ[CHOSEN] = machine.wireguard

    with TemporaryDirectory() as work:
        print("bench.sh: building", file=sys.stderr)
        try:
            contenders = list_contenders(options, Path(work))
        except (CalledProcessError, OSError) as error:
            return f"bench.sh: cannot build or mount a release: {error}"
        os.environ["WESHER_BIN"] = contenders[0].path

        results = {contender.title: list[Result]() for contender in contenders}
        rows = []
        failures = []
        measurements = list_measurements(options.nodes, options.members, options.rounds)
        plan = plan_batches({name: measurements[name] for name in options.only}, contenders, is_quick=options.quick)
        bar = click.progressbar(plan, label="Measuring", file=sys.stderr)
        with open(options.output / "log.txt", "w", buffering=1) as log, redirect_stdout(log), bar as batches:
            for batch in batches:
                for turn, (measured, failed) in zip(batch, run_batch(batch), strict=True):
                    results[turn.contender.title] += measured
                    failures += failed
                rows = make_rows(results)
                write_files(rows, failures, machine, options)  # each time, so that an interrupted run loses nothing

    print((options.output / "results.md").read_text(), end="")
    if not find_caveat(machine, options):
        from tests.tools.bench import plots

        plots.draw_by_size(rows, options.output / "by-size.svg")
        plots.draw_comparison(rows, options.output / "comparison.svg")
    print(f"\nAll files are in {options.output}.", file=sys.stderr)
    return "\n".join(f"bench.sh: {problem}" for problem in (*failures, *list_violations(rows))) or None


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="dist/bench.sh", description=__doc__)
    groups = "; ".join(f"{group} stands for {','.join(names)}" for group, names in GROUPS.items())
    parser.add_argument("--wesher", metavar="BINARY", type=parse_program, help="measure this instead of the checkout")
    parser.add_argument(
        "--against",
        metavar="COMMIT|BINARY",
        type=parse_reference,
        help="the reference: a commit, which is built too, or another wesher",
    )
    parser.add_argument("--nebula", metavar="BINARY", type=parse_program, help="Nebula, next to its nebula-cert")
    parser.add_argument(
        "--tailscale", metavar="BINARY", type=parse_program, help="tailscaled, next to tailscale and headscale"
    )
    parser.add_argument(
        "--only",
        metavar="NAME,…",
        type=parse_names,
        default=NAMES,
        help=f"choose among {', '.join(NAMES)}; {groups}",
    )
    parser.add_argument(
        "--nodes",
        metavar="N,…",
        type=parse_sizes,
        default="3,10,25,50",
        help="the sizes of the meshes of real nodes (default: %(default)s)",
    )
    parser.add_argument(
        "--members",
        metavar="N",
        type=parse_members,
        default=DEFAULT_MAX_PEERS,
        help="the size of the large meshes (default: %(default)s)",
    )
    parser.add_argument(
        "--rounds",
        type=int,
        choices=range(1, len(ABSENCES_S) + 1),
        default=len(ABSENCES_S),
        help="how often to repeat each part of the comparison (default: %(default)s)",
    )
    parser.add_argument("--quick", action="store_true", help="use small meshes and short times, to see that all works")
    parser.add_argument(
        "--output",
        metavar="DIR",
        type=Path,
        default="bench-results",
        help="write all files there (default: %(default)s)",
    )
    return parser.parse_args()


def parse_reference(text: str) -> str | Path:
    """Return the hash of a commit, or the path of a program."""
    if commit := find_commit(text):
        return commit
    if not Path(text).exists():
        raise argparse.ArgumentTypeError(f"{text} is neither a commit nor a file")
    return parse_program(text)


def parse_program(text: str) -> Path:
    """Return the absolute path of a program that the lab's nodes can run."""
    path = Path(text).resolve()
    if not path.is_file() or not os.access(path, os.X_OK):
        raise argparse.ArgumentTypeError(f"{path} is not a program")
    if any(map(path.is_relative_to, PRIVATE)):
        raise argparse.ArgumentTypeError(f"the nodes cannot see {path}, as they have their own {', '.join(PRIVATE)}")
    return path


def parse_names(text: str) -> list[str]:
    names: list[str] = []
    for word in text.split(","):
        names += GROUPS.get(word, [word])
    if not set(names) <= set(NAMES):
        raise argparse.ArgumentTypeError(f"choose among {', '.join([*GROUPS, *NAMES])}")
    return names


def parse_sizes(text: str) -> list[int]:
    if not all(word.isdecimal() and int(word) >= 2 for word in text.split(",")):
        raise argparse.ArgumentTypeError("each size must be a number of at least 2")
    return list(map(int, text.split(",")))


def parse_members(text: str) -> int:
    if not text.isdecimal() or int(text) not in CROWD_SIZES:
        raise argparse.ArgumentTypeError(f"must be a number from {CROWD_SIZES[0]} to {CROWD_SIZES[-1]}")
    return int(text)


def list_contenders(options: argparse.Namespace, work: Path) -> list[Contender]:
    """Build the releases, and return all programs to measure, beginning with ours."""
    checkouts = [] if options.wesher else [CHECKOUT]
    if isinstance(options.against, str):
        checkouts.append(export(options.against, work / "reference"))
    built = iter(provide_releases(checkouts, work) if checkouts else ())
    ours = Release(str(options.wesher)) if options.wesher else next(built)
    contenders: list[Contender] = [Program(ours.program, is_ours=True, installer=ours.installer)]
    if options.against:
        reference = next(built, Release(str(options.against)))
        contenders.append(Program(reference.program, is_ours=False, installer=reference.installer))
    if options.nebula:
        contenders += [Nebula(str(options.nebula), has_relay) for has_relay in (True, False)]
    if options.tailscale:
        contenders += [Tailscale(str(options.tailscale), has_peer_relay) for has_peer_relay in (False, True)]
    return contenders


def find_caveat(machine: MachineSpecs, options: argparse.Namespace) -> str | None:
    """Return why this run's figures mustn't be published, if there is a reason."""
    if machine.is_emulated:
        return "they come from an emulator"
    return "a quick run is too short" if options.quick else None


def write_files(rows: list[Row], failures: list[str], machine: MachineSpecs, options: argparse.Namespace) -> None:
    """Write the results as JSON and as a table."""
    caveat = find_caveat(machine, options)
    run = {"date": time.strftime("%Y-%m-%d"), "arguments": sys.argv[1:], "machine": machine._asdict(), "caveat": caveat}
    is_against_go = isinstance(options.against, Path) and Program(str(options.against), is_ours=False).is_go
    run["reference"] = GO_WESHER if is_against_go else None
    text = json.dumps({**run, "failures": failures, "results": rows}, indent=2)
    (options.output / "results.json").write_text(text + "\n")
    warnings = [f"**Don't publish these figures: {caveat}.**"] if caveat else []
    paragraphs = [*warnings, machine.describe(), make_table(rows), *failures]
    (options.output / "results.md").write_text("\n\n".join(paragraphs) + "\n")


if __name__ == "__main__":
    sys.exit(main())
