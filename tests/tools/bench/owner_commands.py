"""`python owner_commands.py NODES GUESTS SEED [COMMAND...]`: what each command of wesher-owner costs its own computer.

Each runs in a process of its own, against a fresh copy of an irregular mesh (irregular_fleet.py), whose time is left
out, as are the program's start and ssh. It prints a JSON object with the CPU seconds and the peak megabytes of each
command.

A release's own Python runs this file, so it may import nothing from tests/ but its neighbours.
"""

from __future__ import annotations

import gc
import json
import os
import resource
import shutil
import subprocess
import sys
import termios
import time
from collections.abc import Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import redirect_stderr, redirect_stdout
from functools import _lru_cache_wrapper
from importlib import import_module
from itertools import count
from multiprocessing import get_context
from pathlib import Path
from pkgutil import walk_packages
from random import Random
from tempfile import TemporaryDirectory
from threading import Lock
from types import SimpleNamespace
from typing import Any, Final

from fleet_model import HUB, NET
from irregular_fleet import APPLICANT, NEWCOMER, IrregularFleet, Shape, make_owner_key

from wesher.common import waiting
from wesher.common.admission.fingerprint import make_fingerprint
from wesher.common.mesh_file.inventory import OwnerEntry
from wesher.owner import commands, terminal
from wesher.owner.main import run_command
from wesher.owner.remote.session import Session

ROUND_TRIP_S: Final = 0.02
TO_FILE: Final = "&>FILE"
RELEASE_FILE: Final = "wesher-1.0.1-1-amd64.run"

COMMANDS: Final = {
    "status": "status",
    "status &>FILE": "status &>FILE",
    "status --json": "status --json",
    "plan": "plan",
    "plan &>FILE": "plan &>FILE",
    "plan --json": "plan --json",
    "plan --against": "plan --against repository/old.toml",
    "plan --against --json": "plan --against repository/old.toml --json",
    "access": "access",
    "access &>FILE": "access &>FILE",
    "access --json": "access --json",
    "access --from": "access --from {guest}",
    "access NODE:PORT": "access {server}:22",
    "why": "why {guest} {server}:8443",
    "why --json": "why {guest} {server}:8443 --json",
    "connections": "connections",
    "connections &>FILE": "connections &>FILE",
    "connections --json": "connections --json",
    "report &>FILE": "report &>FILE",
    "apply": "apply --yes",
    "apply --json": "apply --yes --json",
    "run": "run * version",
    "trust": "trust --yes",
    "rename": "rename {server} renamed --yes",
    "address": f"address {{server}} {NET[-9]} --yes",
    "upgrade": f"upgrade {RELEASE_FILE}",
    "init": "init --yes {servers}",
    "add": f"add {NEWCOMER} --yes",
    "approve": f"approve {APPLICANT} {{fingerprint}} {NET[-3]} --yes",
    "invite": "invite",
    "invite --for": "invite --for autoscaled-* --yes",
    "invite --list": "invite --list",
    "remove": "remove {last_server} --yes",
    "revoke": "revoke {last_server} --yes",
    "revoke GUEST": "revoke {guest} --yes",
    "guest add": "guest add new-phone --yes",
    "guest add --output": "guest add new-phone --yes --output new.conf",
    "guest add-hub": "guest add-hub {guest} --via {server} --endpoint 45.33.1.2 --yes",
    "guest config": "guest config {guest}",
    "guest extend": "guest extend {guest} --expires 30d --yes",
    "guest new-key": f"guest new-key {HUB} --yes",
    "owners list": "owners list",
    "owners keygen": "owners keygen",
    "owners add": "owners add third.pub --yes",
    "owners remove": "owners remove {second_owner} --yes --cut-off",
    "owners replace": "owners replace --yes",
}
"""Their words, by their names in the table."""

_AFTER_AN_EDIT: Final = ("plan", "apply")  # they find a new rule for every node
_STATUSES: Final = {"status": (0, 4), "plan": (4, 6), "apply": (0, 6), "guest": (0, 6), "why": (0, 1, 4)}
"""Where 0 isn't the only success. Laptops keep their rules, and the scripted nodes can't test a connection."""


class TimedFleet(IrregularFleet):
    """It keeps the command's own threads, and takes a moment to answer, so that as many hosts as ever are busy."""

    own_cpu_s = 0.0
    _lock = Lock()

    def take_over(self) -> None:
        try_each = Session.try_each
        super().take_over()
        Session.try_each = try_each

    def _run(self, *arguments: Any) -> Any:
        time.sleep(ROUND_TRIP_S)
        with self._lock:
            began_s = time.thread_time()
            try:
                return super()._run(*arguments)
            finally:
                self.own_cpu_s += time.thread_time() - began_s


_fleet: TimedFleet  # each process inherits a copy


def read_cpu_seconds() -> float:
    """Return the CPU time of this process and of its children, such as ssh-keygen."""
    children = resource.getrusage(resource.RUSAGE_CHILDREN)
    return time.process_time() + children.ru_utime + children.ru_stime


def run_owner(words: Sequence[str]) -> None:
    """Run a command on a terminal, and exit with its output if it fails. A last word TO_FILE redirects all of that."""
    keyboard, screen = os.openpty()
    termios.tcsetwinsize(screen, (50, 120))
    with open("output", "w") as file, open(screen, "w") as tty:
        display = subprocess.Popen(["cat"], stdin=keyboard, stdout=file, stderr=subprocess.DEVNULL)
        output = file if words[-1] == TO_FILE else tty
        with redirect_stdout(output), redirect_stderr(output):
            arguments = [word for word in words if word != TO_FILE]
            status = run_command(["--file=repository/mesh.toml", "--key=owner", *arguments])
    display.wait()
    if status not in _STATUSES.get(words[0], (0,)):
        sys.exit(f"wesher-owner {words[0]} has exited with {status}: {Path('output').read_text()[-1000:]}")


def measure(words: Sequence[str]) -> dict[str, float]:
    """Run a command in this process, which must be a fresh one, and in a copy of the directory `start`."""
    shutil.rmtree("work", ignore_errors=True)
    shutil.copytree("start", "work")
    os.chdir("work")
    file = Path("repository/mesh.toml")
    if words[0] in _AFTER_AN_EDIT:
        file.write_text(file.read_text().replace(":9200", ":9200+9201"))
    elif words[0] == "init":
        file.unlink()
        _fleet.disown()
    _fleet.take_over()

    began_s = read_cpu_seconds()
    run_owner(words)
    cpu_s = read_cpu_seconds() - began_s - _fleet.own_cpu_s
    return {"cpu_s": cpu_s, "peak_mb": resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024}


def prepare(node_count: int, guest_count: int, seed: int) -> dict[str, str]:
    """Make the fleet, and the owner's files in the directory `start`. Return the values for COMMANDS."""
    global _fleet  # noqa: PLW0603 - it can't be pickled
    Path("work/repository").mkdir(parents=True)
    os.chdir("work")  # the mesh file is only trusted at this path
    owners = [make_owner_key(name) for name in ("owner", "second")]
    make_owner_key("third")
    random = Random(seed)
    shape = Shape.draw(random, node_count, guest_count, [key.public_key().public_bytes_raw() for key in owners])
    _fleet = TimedFleet(random, shape, owners)

    Path("repository/mesh.toml").write_text(shape.text)
    Path("repository/old.toml").write_text(shape.text)
    Path(RELEASE_FILE).touch()
    run_owner(["trust", "--yes"])
    os.chdir("..")
    os.rename("work", "start")

    applicant = _fleet.nodes[APPLICANT]
    return {
        "server": shape.servers[1],
        "last_server": shape.servers[-1],
        "servers": " ".join((*shape.servers, *shape.laptops)),
        "second_owner": OwnerEntry(owners[1].public_key().public_bytes_raw()).fingerprint,
        "guest": shape.guests[0],
        "fingerprint": make_fingerprint(APPLICANT, applicant.key, applicant.key, applicant.address),
    }


def main() -> None:
    node_count, guest_count, seed = map(int, sys.argv[1:4])
    for module in walk_packages(commands.__path__, f"{commands.__name__}."):  # the start is measured on its own
        import_module(module.name)
    os.environ["TERM"] = "xterm"
    waiting.time = SimpleNamespace(monotonic=count(step=10).__next__, sleep=lambda _: None)
    terminal.has_terminal = lambda: True
    terminal.ask = lambda _question, *parts: terminal.say(*parts) or True

    with TemporaryDirectory() as directory:
        os.chdir(directory)
        values = prepare(node_count, guest_count, seed)
        for cached in gc.get_objects():  # making the scripted nodes has parsed the file too
            if isinstance(cached, _lru_cache_wrapper):
                cached.cache_clear()

        costs = {}
        for name in sys.argv[4:] or COMMANDS:
            with ProcessPoolExecutor(1, get_context("fork")) as process:
                costs[name] = process.submit(measure, COMMANDS[name].format_map(values).split()).result()
        print(json.dumps(costs))


if __name__ == "__main__":
    main()
