"""`python -m tests.tools.soak [--nodes 20] [--minutes 30] [--nat] [--owner]`, as root: disturb a mesh every 2 s.

The events of events.py hit a mesh in the lab: restarts, kills, cuts, key rotations, equal addresses and moves. Half of
the machines use each layout. When the time is over, the machines are left alone. Then four things must be true:

    mesh_check.py   The WireGuard peers, routes and hosts lines of each node are correct, within the time of
                    recovery_limit.py. Nodes that were never stopped have held the names of absent ones throughout
    log_check.py    The logs have no unexpected line
    growth.py       Processes that were never stopped have not grown

With `--nat`, half of the machines are public, and the others sit in pairs behind routers whose addresses change. With
`--owner`, an owner approves the machines, and keeps revoking one and approving its new key; every node must end up with
every revocation. Such a mesh has no key rotations and no equal addresses.

The exit status is 0 or 1. After a failure, a directory has all logs.
"""

from __future__ import annotations

import argparse
import shutil
import sys
import tempfile
import time
from contextlib import redirect_stdout
from pathlib import Path
from random import SystemRandom

from tests.lab import Lab
from tests.lab.backends import USERSPACE
from tests.tools.soak.soak import Soak


def main() -> int:
    """Return the exit status."""
    parser = argparse.ArgumentParser(prog="python -m tests.tools.soak", description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--nodes", type=int, default=20)
    parser.add_argument("--minutes", type=float, default=30.0)
    parser.add_argument("--seed", type=int, default=SystemRandom().randrange(10**6))
    parser.add_argument("--every", type=float, default=2.0, help="seconds between two events")
    parser.add_argument("--nat", action="store_true", help="put half of the machines behind routers that move")
    parser.add_argument("--owner", action="store_true", help="give the mesh an owner, who approves and revokes")
    parser.add_argument("--directory", type=Path, help="logs and story, kept; else only after a failure")
    options = parser.parse_args()

    directory = options.directory or Path(tempfile.mkdtemp(prefix="soak-", dir="/var/tmp"))
    directory.mkdir(parents=True, exist_ok=True)
    stdout = sys.stdout

    def say(text: str) -> None:
        print(f"soak: {text}", file=stdout, flush=True)

    say(f"{options.nodes} machines, {options.minutes:g} minutes, seed {options.seed}, logs in {directory}")
    lab = Lab(options.nodes, backend=USERSPACE)  # some events kill wireguard-go
    with (directory / "polls.txt").open("w") as polls, redirect_stdout(polls), lab:
        soak = Soak(
            lab,
            seed=options.seed,
            every=options.every,
            minutes=options.minutes,
            directory=directory,
            has_nat=options.nat,
            has_owner=options.owner,
            say=say,
        )
        begin = time.monotonic()
        try:
            problems = soak.run()
        finally:
            soak.close()

        say("events: " + ", ".join(f"{name} {number}" for name, number in sorted(soak.happened.items())))
        for text in soak.never_drawn():
            say(f"NOT DRAWN: {text}")
        for text, number in soak.warnings().most_common(12):
            say(f"{number} times in the logs: {text}")

    for problem in problems:
        say(f"WRONG: {problem}")
    word = f"{len(problems)} things are wrong, see {directory}" if problems else "everything is exactly right"
    say(f"seed {options.seed}, {options.nodes} machines, {time.monotonic() - begin:.0f} s: {word}")
    if not problems and options.directory is None:
        shutil.rmtree(directory)
    return 1 if problems else 0


if __name__ == "__main__":
    sys.exit(main())
