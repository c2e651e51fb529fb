"""python -m tests.tools.mutants [SET]: change each rule of a set in small ways, and show which test notices.

Exit status 0: a test notices each mutant, except those that change no behaviour. 1: a mutant survives. 2: the tests
fail without any mutant."""

from __future__ import annotations

import argparse
import os
import sys
from collections import Counter
from fnmatch import fnmatchcase
from random import Random

from tests.tools.mutants.rules import SETS
from tests.tools.mutants.trial import TestsFail, Verdict, all_mutants, source_file, try_all


def main() -> int:
    """Test the mutants that the command line selects, and return the exit status."""
    options = _options()
    rules = SETS[options.set]
    chosen = [mutant for mutant in all_mutants(rules) if options.only in mutant.name]
    if options.sample is not None:
        chosen = Random(options.seed).sample(chosen, min(options.sample, len(chosen)))
    counts: Counter[str] = Counter()
    unused = dict(rules.excuses)

    def report(verdict: Verdict) -> None:
        mutant = verdict.mutant
        excuse = next((pattern for pattern in rules.excuses if fnmatchcase(mutant.name, f"*.{pattern}")), None)
        if verdict.noticed_by is not None:
            result = "noticed"
            why = f"by {verdict.noticed_by.rpartition('/')[2]} {verdict.how}"
        elif excuse is not None:
            result = "excused"
            why = rules.excuses[excuse]
            unused.pop(excuse, None)
        else:
            place = f"{os.path.relpath(source_file(mutant.module))}:{mutant.lines[0]}"
            result = "SURVIVED"
            why = f"{place}, {verdict.tests} tests run it"
        counts[result] += 1
        print(f"{result:8} {mutant.name}\n    {why}", flush=True)

    try:
        try_all(rules, chosen, options.jobs, report)
    except TestsFail as failure:
        print(f"tests.tools.mutants: error: {failure}", file=sys.stderr)
        return 2

    if options.sample is None and not options.only:
        for pattern in unused:
            print(f"no mutant needs the excuse {pattern!r}")
    print(f"{len(chosen)} mutants:", ", ".join(f"{count} {result}" for result, count in sorted(counts.items())))
    return 1 if counts["SURVIVED"] else 0


def _options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.tools.mutants", description=__doc__)
    parser.add_argument("set", nargs="?", choices=SETS, default="gossip", metavar="SET", help=", ".join(SETS))
    parser.add_argument("--only", default="", metavar="TEXT", help="mutants whose name contains this")
    parser.add_argument("--sample", type=int, metavar="N", help="test only a random sample of N mutants")
    parser.add_argument("--seed", default="0", help="seed of the sample (default 0)")
    parser.add_argument("--jobs", type=int, default=1, metavar="N", help="mutants to test at the same time (default 1)")
    return parser.parse_args()


if __name__ == "__main__":
    sys.exit(main())
