"""Cross every guide with every everyday event, on machines with real systemd.

A row is named GUIDE/EVENT/MACHINE. Rows that have passed are skipped until the product, the documents or the matrix
change, so an interrupted run continues where it stopped.
"""

from __future__ import annotations

import argparse
import os
import sys
from concurrent.futures import ProcessPoolExecutor
from itertools import groupby
from multiprocessing import get_context

from tests.deploy.machine import MachineFactory
from tests.matrix.image import SUITE, make_image
from tests.matrix.rows import Results, Row, list_rows
from tests.matrix.runner import run_guide


def main() -> int:
    """Return the exit status."""
    parser = argparse.ArgumentParser(prog="sudo dist/test.sh --matrix", description=__doc__)
    parser.add_argument("patterns", nargs="*", metavar="ROWS", help="such as office, '*/reboot' or owner/upgrade/db1")
    parser.add_argument("--list", action="store_true", help="only print the names of the rows")
    parser.add_argument("--again", action="store_true", help="also run the rows that have passed")
    # A guide mostly waits, so two fit on one core. With more, the machines would slow down each other's boots.
    parser.add_argument("--jobs", type=int, default=2 * (os.cpu_count() or 1), help="how many guides run at once")
    options = parser.parse_args()
    for pattern in options.patterns:
        if not any(row.matches(pattern) for row in list_rows()):
            parser.error(f"no row matches {pattern!r}; --list shows them all")
    rows = [row for row in list_rows() if any(map(row.matches, options.patterns or ["*"]))]
    if options.list:
        print(*rows, sep="\n")
        return 0
    if os.geteuid() != 0:
        parser.error("the matrix boots machines, so run this with sudo")

    results = Results()
    pending = [row for row in rows if options.again or not results.has_passed(row)]
    print(f"running {len(pending)} of {len(rows)} rows; results and logs are in {results.directory}", flush=True)
    if pending:
        run_rows(pending, results, options.jobs)
    print("", *results.summarize(rows), sep="\n")
    return 0 if all(map(results.has_passed, rows)) else 1


def run_rows(rows: list[Row], results: Results, jobs: int) -> None:
    """Run each guide's rows in a process of its own."""
    for row in rows:
        results.discard(row)
    with MachineFactory(SUITE) as factory, ProcessPoolExecutor(jobs, get_context("spawn")) as pool:
        image = make_image(factory)
        guides = [list(group) for _, group in groupby(rows, lambda row: row.guide)]
        for run in [pool.submit(run_guide, image, guide, results) for guide in guides]:
            run.result()


if __name__ == "__main__":
    sys.exit(main())
