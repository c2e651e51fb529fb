"""`python -m tests.tools.soak.routers [--minutes 60] [--every 180] [--seed N]`, as root: routers get new addresses
again and again.

Two members are public. Three others are hidden: two of them in one home, and one in an office with a symmetric NAT. No
machine ever stops. So no member may log that another one has failed, has left or has returned.

The output has each move, the time until all members outside reach those behind the router again, and all suspicions.
The exit status is 0 or 1.
"""

from __future__ import annotations

import argparse
import os
import re
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import redirect_stdout
from functools import partial
from random import Random, SystemRandom
from statistics import median
from typing import Final

from tests.lab import Kind, Lab, Node, Router, make_public, until
from tests.lab.mesh import await_mesh, start

PATIENCE_S: Final = 120.0
"""Seconds in which all members outside must reach those behind a router that has moved."""

SUSPICION: Final = re.compile(r"node '\S+' does not answer")
LOSS: Final = re.compile(r"node '\S+' (stopped answering|left|returned|forgotten)")


def main() -> int:
    """Return the exit status."""
    parser = argparse.ArgumentParser(prog="python -m tests.tools.soak.routers")
    parser.add_argument("--minutes", type=float, default=60.0)
    parser.add_argument("--every", type=float, default=180.0, help="seconds between two moves, on average")
    parser.add_argument("--seed", type=int, default=SystemRandom().randrange(10**6))
    options = parser.parse_args()
    stdout = sys.stdout

    def say(text: str) -> None:
        now = time.strftime("%H:%M:%S", time.gmtime())
        print(f"{now} load {os.getloadavg()[0]:.1f}: {text}", file=stdout, flush=True)

    say(f"seed {options.seed}, {options.minutes:g} minutes")
    with redirect_stdout(sys.stderr), Lab(5) as lab:
        problems = move_routers(lab, Random(options.seed), 60 * options.minutes, options.every, say)
    say(f"{len(problems)} things are wrong" if problems else "no member has lost another one")
    return 1 if problems else 0


def move_routers(lab: Lab, rng: Random, seconds: float, every: float, say: Callable[[str], None]) -> list[str]:
    """Start the mesh, move its routers for so many seconds, and return all problems."""
    first, second, *home, desk = lab.nodes
    make_public(first)
    make_public(second)
    places = [(Router(lab, home), home), (Router(lab, [desk], Kind.RANDOM), [desk])]
    for node in lab.nodes:
        join = () if node is first else ("--join", first.address)
        start(node, "--log-level", "debug", *join)
    await_mesh(lab.nodes)

    logs = [Log(node) for node in lab.nodes]
    problems: list[str] = []
    pauses: list[float] = []
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        time.sleep(min(every * rng.uniform(0.5, 1.5), max(0.0, end - time.monotonic())))
        router, inside = rng.choice(places)
        outside = [node for node in lab.nodes if node not in inside]
        router.move()
        try:
            pauses.append(until(partial(is_reached, outside, inside), PATIENCE_S, "reached again"))
            say(f"{inside[0].name}'s router moves to {router.address}: reached again after {pauses[-1]:.1f} s")
        except AssertionError as error:
            problems.append(str(error))

        lines: list[str] = []
        for log in logs:
            lines += log.read_new_lines()
        for line in lines:
            say(line)
            if LOSS.search(line):
                problems.append(line)

    say(f"{len(pauses)} moves; reached again after {median(pauses):.1f} s (median), at most {max(pauses):.1f} s")
    return problems


def is_reached(outside: Sequence[Node], inside: Sequence[Node]) -> bool:
    """Return whether all members outside reach those behind the router."""
    return all(node.ping(target.name, timeout=0.5) for node in outside for target in inside)


class Log:
    """The lines of a node about members that others miss."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._read = len(node.daemons[0].stderr_text())

    def read_new_lines(self) -> Iterator[str]:
        """Return those since the last call."""
        text = self._node.daemons[0].stderr_text()
        new = text[self._read : text.rindex("\n") + 1]
        self._read += len(new)
        for line in new.splitlines():
            if SUSPICION.search(line) or LOSS.search(line):
                yield f"{self._node.name}: {line}"


if __name__ == "__main__":
    sys.exit(main())
