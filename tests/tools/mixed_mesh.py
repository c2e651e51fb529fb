"""`python -m tests.tools.mixed_mesh BINARY`, as root: check a mesh that is half this wesher and half the real Go one.

tests/interop has to make do with memberlist, because Debian doesn't package the Go wesher. After each step here, every
node must have exactly the others as WireGuard peers and in its hosts file, and ping them by name. Ours also hold the
names of stopped nodes. Only a node's first start has `--join`, so the later ones depend on the state file, whichever
program wrote it.

Go 0.2.6 and later versions can't read each other's metadata, so run this once for each.
"""

from __future__ import annotations

import argparse
import signal
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import redirect_stdout
from functools import partial
from itertools import permutations
from pathlib import Path
from typing import Final, NamedTuple

from tests.lab import Lab, Node, until, wesher_command
from tests.lab.mesh import INTERFACE, has_nothing_left, overlay_addresses, peer_keys, public_key
from tests.tools.bench.node import Program

STEP_TIMEOUT_S: Final = 90.0
"""A Go node that misses a rumour catches up at its next push/pull, which comes once a minute."""

STOP_TIMEOUT_S: Final = 20.0
"""Both programs may spend ten seconds on announcing that they leave."""


class Step(NamedTuple):
    name: str
    nodes: Sequence[Node]  # those that must form the mesh afterwards
    held: Mapping[str, Sequence[str]] = {}  # the names of absent nodes, by the name of the node that must hold them


def main() -> int:
    """Return the exit status."""
    parser = argparse.ArgumentParser(prog="python -m tests.tools.mixed_mesh")
    parser.add_argument("binary", type=Path, help="the Go wesher; the lab's nodes can't see /tmp or /run")
    parser.add_argument("--restarts", type=int, default=1, metavar="N", help="how often to restart a Go node")
    arguments = parser.parse_args()
    go = Program(str(arguments.binary.resolve()), is_ours=False)
    if not Path(go.path).is_file() or not go.is_go:
        parser.error(f"{go.path} is not a Go wesher")

    stdout = sys.stdout
    begin = time.monotonic()
    with redirect_stdout(sys.stderr), Lab(4) as lab:
        for step in take_steps(lab.nodes, go, Program(wesher_command(), is_ours=True), arguments.restarts):
            seconds = until(partial(is_mesh, step.nodes, step.held), STEP_TIMEOUT_S, step.name)
            print(f"{seconds:5.1f} s  {step.name}", file=stdout, flush=True)
    print(f"passed in {time.monotonic() - begin:.0f} s")
    return 0


def take_steps(nodes: Sequence[Node], go: Program, ours: Program, restarts: int) -> Iterator[Step]:
    """Take one step at a time, and yield it."""
    go1, ours1, go2, ours2 = nodes
    start(go, go1)
    until(lambda: go1.run("ss", "-Hltn", "sport = :7946").stdout, 20, "the first node listens")
    start(ours, ours1, "--join", go1.address)
    yield Step("our node joins a Go node", nodes[:2])
    start(go, go2, "--join", ours1.address)
    yield Step("a Go node joins ours", nodes[:3])
    start(ours, ours2, "--join", ours1.address)
    yield Step("our node joins ours", nodes)

    stop(ours2)
    start(ours, ours2)
    yield Step("our node restarts", nodes)
    for _ in range(restarts):
        stop(go2)
        start(go, go2)
        yield Step("a Go node restarts", nodes)

    address = ours1.resolve(go1.name)
    stop(go1)
    start(ours, go1)
    yield Step("ours replaces a Go node", nodes)
    assert ours1.resolve(go1.name) == address, "the overlay address has changed"
    go1.wesher("leave")
    stop(go1)
    go1.run("cp", f"{go1.state_dir}/{INTERFACE}.json", f"{go1.state_dir}/state.json")  # where 0.2.6 looks for it
    start(go, go1)
    yield Step("the Go wesher takes that node back", nodes)
    assert ours1.resolve(go1.name) == address, "the overlay address has changed"

    for node in (ours1, ours2):
        until(partial(node.wesher, "status", "--check"), STEP_TIMEOUT_S, f"{node.name} reports no problem")
    ours2.wesher("leave")
    assert has_nothing_left(ours2), "wesher leave has left something behind"
    yield Step("our node leaves", nodes[:3])
    stop(go2)
    yield Step("a Go node stops", nodes[:2], {ours1.name: [go2.name]})


def start(program: Program, node: Node, *arguments: str) -> None:
    program.prepare(node)
    program.start(node, *arguments)


def stop(node: Node) -> None:
    """Stop the node's daemon if it is still running, and wait until its interface is gone."""
    daemon = node.daemons[-1]
    if daemon.alive():
        daemon.signal(signal.SIGTERM)
    assert daemon.wait(STOP_TIMEOUT_S) == 0, f"{node.name} did not stop cleanly"
    until(lambda: not node.inside.processes() and INTERFACE not in node.links(), 10, f"{node.name} has stopped")


def is_mesh(nodes: Sequence[Node], held: Mapping[str, Sequence[str]]) -> bool:
    """Return True, or raise AssertionError with the first thing that is wrong."""
    for node in nodes:
        others = [other for other in nodes if other is not node]
        names = list_names(node)
        keys = peer_keys(node)
        expected = [*(other.name for other in others), *held.get(node.name, ())]
        assert names == sorted(expected), f"{node.name} has the names {names}"
        assert keys == set(map(public_key, others)), f"{node.name} has the peers {keys}"
    for node, other in permutations(nodes, 2):
        assert node.resolve(other.name) in overlay_addresses(other), f"{node.name} resolves {other.name} wrongly"
        assert node.ping(other.name), f"{node.name} can't ping {other.name}"
    return True


def list_names(node: Node) -> list[str]:
    """Return the names that any wesher has put into the hosts file. Go 0.2.6 marks its lines differently."""
    lines = node.hosts().decode().lower().splitlines()
    names = [line.split()[1] for line in lines if "# ! managed automatically" in line and line[0] != "#"]
    return sorted(name for name in names if not name.endswith(".mesh"))


if __name__ == "__main__":
    sys.exit(main())
