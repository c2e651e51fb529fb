"""Run parts of CI, which tests/README.md describes.

A group skips the parts that have already passed with the same files, so the same command resumes an interrupted run.
"""

from __future__ import annotations

import argparse
import os
import signal
import sys
from pathlib import Path
from typing import Final

from tests.ci.parts import CHECKOUT, DEFAULT, GROUPS, PARTS
from tests.ci.runner import run_parts

CACHE: Final = Path("/var/cache/wesher/ci")


def main() -> int:
    choices = f"The groups are {', '.join(GROUPS)}. The parts are {', '.join(PARTS)}."
    parser = argparse.ArgumentParser(prog=".ci/run", description=__doc__, epilog=choices)
    parser.add_argument(
        "names", nargs="*", default=DEFAULT, metavar="NAME", help=f"a part or a group; by default: {' '.join(DEFAULT)}"
    )
    parser.add_argument("--list", action="store_true", help="only print the names of the parts")
    parser.add_argument("--again", action="store_true", help="also run the parts of a group that have passed")
    options = parser.parse_intermixed_args()

    for name in options.names:
        if name not in PARTS and name not in GROUPS:
            parser.error(f"there is no part or group called {name!r}. {choices}")
    parts = {part: PARTS[part] for name in options.names for part in GROUPS.get(name, [name])}
    if options.list:
        print(*parts, sep="\n")
        return 0

    if os.geteuid() != 0:
        parser.error("the tests create namespaces and boot machines, so run this with sudo")
    if not (CHECKOUT / ".git").exists():
        parser.error("this needs a git checkout; without one, run dist/test.sh")

    os.environ.setdefault("CI", "true")  # a test that can't run fails, instead of being skipped
    resumable = () if options.again else parts.keys() - options.names
    return 0 if run_parts(parts, resumable, CHECKOUT, CACHE) else 1


if __name__ == "__main__":
    # A shell's background jobs ignore these, and so would the programs that the tests interrupt.
    for number in (signal.SIGINT, signal.SIGQUIT):
        signal.signal(number, signal.SIG_DFL)
    sys.exit(main())
