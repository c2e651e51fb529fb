"""`python reading_cost.py NODES GUESTS`: what the commands of wesher-owner that only read cost on the owner's computer.

They run against the scripted nodes of fleet_model.py, whose own time is left out, with a company's mesh file: a group
for every ten guests, one for all of them, and four kinds of server. It prints a JSON object with the CPU seconds and
the peak megabytes of each command.

A release's own Python runs this file, so it may import nothing from tests/ but its neighbour.
"""

from __future__ import annotations

import gc
import json
import os
import resource
import sys
import time
from collections.abc import Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import redirect_stderr, redirect_stdout
from functools import _lru_cache_wrapper
from multiprocessing import get_context
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final

from fleet_model import GUEST_NET, HUB, NET, OWNER, Fleet, make_key

from wesher.common.admission.encoding import encode_key
from wesher.owner import terminal
from wesher.owner.main import run_command

COMMANDS: Final = {
    "plan --against": "plan --against repository/old.toml",
    "plan": "plan",
    "status": "status",
    "access": "access",
    "access --from": "access --from user1-mac",
    "why": "why user1-mac db1:5432",
    "report": "report",
}


def make_company_file(names: Sequence[str], guest_count: int) -> str:
    guests = [f"user{number}-mac" for number in range(guest_count)]
    team_count = max(guest_count // 10, 4)
    lines = [f'overlay-net = "{NET}"', f'owners = ["{OWNER.line}"]']
    for team in range(team_count):
        lines += [f'["@team{team}"]', f"members = {json.dumps(guests[team::team_count])}"]
    lines += ['["@staff"]', f"members = {json.dumps(guests)}"]
    lines += ['["*"]', f'allow = ["@team0:22", "{HUB}:9100"]', '["web*"]', 'allow = ["@staff:443"]']
    lines += ['["db*"]', 'allow = ["app*:5432", "@team1:5432"]', 'must-deny = ["web*", "@team2"]']

    for number, name in enumerate(names):
        lines += [f"[{name}]", f'ssh = "{name}"']
        if name == HUB:
            lines += [f'guest-net = "{GUEST_NET}"', 'guest-endpoint = "45.33.1.1"']
            lines.append(f'guest-key = "{encode_key(make_key("guests"))}"')
        elif name.startswith(("app", "ci")):
            lines.append(f'allow = ["@team{number % team_count}:8080"]')

    for number, name in enumerate(guests):
        lines += [f"[{name}]", f'guest-of = "{HUB}"', f'address = "{GUEST_NET[number + 2]}"']
        lines.append(f'public-key = "{encode_key(make_key(name))}"')
    return "\n".join(lines) + "\n"


class TimedFleet(Fleet):
    own_cpu_s = 0.0

    def _run(self, *arguments: Any) -> Any:
        began_s = time.process_time()
        try:
            return super()._run(*arguments)
        finally:
            self.own_cpu_s += time.process_time() - began_s


def measure(names: Sequence[str], text: str, words: str) -> dict[str, float]:
    """Run a command in this process, which must be a fresh one, so that the peak is its own."""
    fleet = TimedFleet(names, text)
    fleet.take_over()
    for cached in gc.get_objects():  # making the scripted nodes has parsed the file too
        if isinstance(cached, _lru_cache_wrapper):
            cached.cache_clear()

    terminal.measure_width = lambda _: 120  # fold the tables, as a terminal makes it do

    began_s = time.process_time()
    with open("output", "w") as output, redirect_stdout(output), redirect_stderr(output):
        status = run_command(["--file=repository/mesh.toml", "--key=owner", *words.split()])
    cpu_s = time.process_time() - began_s - fleet.own_cpu_s

    is_answered = status in (0, 4) or words.startswith("why")  # the scripted nodes can't test a connection
    if not is_answered:
        sys.exit(f"wesher-owner {words} has exited with {status}: {Path('output').read_text()[-1000:]}")
    return {"cpu_s": cpu_s, "peak_mb": resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024}


def main() -> None:
    node_count, guest_count = map(int, sys.argv[1:])
    names = [HUB, *(f"{('web', 'db', 'app', 'ci')[number % 4]}{number}" for number in range(1, node_count))]
    text = make_company_file(names, guest_count)

    def run(words: str) -> dict[str, float]:
        with ProcessPoolExecutor(1, get_context("fork")) as process:
            return process.submit(measure, names, text, words).result()

    with TemporaryDirectory() as directory:
        os.chdir(directory)
        Path("repository").mkdir()
        Path("repository/mesh.toml").write_text(text)
        Path("repository/old.toml").write_text(text.replace(":9100", ":9101"))
        run("trust --yes")
        print(json.dumps({name: run(words) for name, words in COMMANDS.items()}))


if __name__ == "__main__":
    main()
