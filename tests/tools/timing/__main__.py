"""The command line of the timing measurements, which measurements.py explains."""

import argparse
import json

from tests.tools.timing.measurements import FIGURES, MEASURES, WHICH, fill, load, measure, table


def main() -> None:
    """Run the command line."""
    parser = argparse.ArgumentParser(prog="python -m tests.tools.timing", description="What a timing profile comes to.")
    commands = parser.add_subparsers(dest="command", required=True)
    run = commands.add_parser("run", help="do the runs that the file lacks")
    run.add_argument("--jobs", type=int, default=1)
    commands.add_parser("table", help="what they come to")
    commands.add_parser("plot", help="draw it")

    single = commands.add_parser("one", help="one run")
    single.add_argument("measure", choices=MEASURES)
    single.add_argument("seed", type=int)
    single.add_argument("profile")
    single.add_argument("--size", type=int, default=100)
    single.add_argument("--seconds", type=float)

    given = parser.parse_args()
    match given.command:
        case "run":
            fill(given.jobs)
        case "table":
            print("\n".join(table(load())))
        case "plot":
            from tests.tools.timing import plots  # needs matplotlib

            plots.draw(load(), FIGURES)
        case "one":
            which = {key: getattr(given, key) for key in WHICH if getattr(given, key) is not None}
            print(json.dumps(measure(which)))


if __name__ == "__main__":
    main()
