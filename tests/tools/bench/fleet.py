"""Time `wesher-owner status`, `report` and `plan` over many simulated hosts, behind a script in place of ssh.

Commands that change the hosts would take too long that way, so fleet_model.py runs those in virtual time.
"""

from __future__ import annotations

import json
import os
import re
import subprocess
import time
from collections.abc import Iterator
from ipaddress import ip_network
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final

from tests.tools.bench.node import Program
from tests.tools.bench.table import Result
from wesher.common.connections.entries import RuleUse, RuleUses
from wesher.common.mesh_file.inventory import OwnerEntry
from wesher.common.rpc.protocol import Facts, Health, Member, Running, SettingsReview, encode
from wesher.common.wording.text import Name

MAX_TIME_S: Final = 60
MAX_MEMORY_MB: Final = 200
MAX_READING_S: Final = 3
MAX_GROWTH: Final = 12  # for ten times the nodes and guests
MAX_REPORT_RATIO: Final = 1.2  # to `status`, in both time and memory

SHAPE_SEED: Final = 1

NET: Final = ip_network("10.70.0.0/16")
OWNER: Final = OwnerEntry(bytes(32))

TIME: Final = ("time", "--quiet", "--format=%M", "--output=peak")
"""A direct child would inherit the peak memory of this process, which may be the larger one."""

SSH: Final = """#!/bin/sh
cd "${0%/*}"
case $* in -G*) exit ;; esac
while [ "$1" != -- ]; do shift; done
[ -e "$2.GetFacts" ] || { sleep 15; echo 'Connection timed out' >&2; exit 255; }
sleep 1
case $3 in *'id -u'*) exit 10 ;; esac
read -r _ kind _
cat "$2.$kind"
"""
"""The login and every request take a second. A silent host takes as long as ssh's ConnectTimeout."""


def measure_fleet(program: Program, *, size: int, silent: int) -> Iterator[Result]:
    """The silent hosts come last, where waiting for them overlaps with the least."""
    with TemporaryDirectory() as directory:
        names = [f"node{number}" for number in range(size)]
        write_hosts(Path(directory), names, names[: size - silent])
        command = [Path(program.path).with_name("wesher-owner"), "--file=mesh.toml", "--key=owner"]
        environment = os.environ | {"PATH": f"{directory}:{os.environ['PATH']}"}
        subprocess.run([*command, "trust", "--yes"], cwd=directory, capture_output=True, check=True)

        costs = {}
        for verb, status in (("status", 4), ("report", 0), ("plan", 1)):
            began = time.monotonic()
            child = subprocess.run(
                [*TIME, *command, verb], cwd=directory, env=environment, stdout=subprocess.PIPE, check=False
            )
            elapsed_s = time.monotonic() - began
            peak_kb = int(Path(directory, "peak").read_text())
            shown = {*re.findall(r"\w+", child.stdout.decode())}
            assert (child.returncode, shown >= {*names[: size - silent]}) == (status, True)

            yield Result(f"wesher-owner {verb}, s", elapsed_s, size, limit=MAX_TIME_S)
            yield Result(f"wesher-owner {verb}, MB", peak_kb / 1000, size, limit=MAX_MEMORY_MB)
            costs[verb] = {"time": elapsed_s, "memory": peak_kb}

        for what, cost in costs["report"].items():
            yield Result(
                f"wesher-owner report to status, {what} ratio",
                cost / costs["status"][what],
                size,
                limit=MAX_REPORT_RATIO,
            )


def measure_fleet_model(program: Program, *, size: int, guests: int) -> Iterator[Result]:
    for command, seconds in _run_script(program, "fleet_model", size, guests).items():
        yield Result(f"modelled wait of wesher-owner {command}, s", seconds, size)


def measure_reading_cost(program: Program, *, size: int) -> Iterator[Result]:
    """Measure the commands that only read, on `size` nodes and as many guests, and compare a tenth of that."""
    costs = {count: _run_script(program, "reading_cost", count, count) for count in (size // 10, size)}
    for command, cost in costs[size].items():
        growth = cost["cpu_s"] / costs[size // 10][command]["cpu_s"]
        yield Result(f"wesher-owner {command} with as many guests, CPU s", cost["cpu_s"], size, aim=MAX_READING_S)
        yield Result(f"wesher-owner {command} with as many guests, MB", cost["peak_mb"], size, aim=MAX_MEMORY_MB)
        yield Result(f"wesher-owner {command}, CPU time against a tenth of the size", growth, size, aim=MAX_GROWTH)


def measure_owner_commands(program: Program, *, size: int) -> Iterator[Result]:
    """Measure every command on an irregular mesh of `size` nodes and as many guests."""
    for command, cost in _run_script(program, "owner_commands", size, size, SHAPE_SEED).items():
        yield Result(f"wesher-owner {command}, CPU s", cost["cpu_s"], size)
        yield Result(f"wesher-owner {command}, peak MB", cost["peak_mb"], size)


def _run_script(program: Program, module: str, *arguments: int) -> dict[str, Any]:
    """Run one of this module's neighbours with the program's own Python, so that it measures that release's commands,
    and return the JSON that it prints."""
    python = Path(program.path).with_name("python")
    # A release's Python is isolated, so it doesn't look for modules next to a script.
    code = f"import sys; sys.path.append({str(Path(__file__).parent)!r}); import {module}; {module}.main()"
    done = subprocess.run(
        [python, "-IB", "-c", code, *map(str, arguments)], capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr
    return dict(json.loads(done.stdout))


def write_hosts(directory: Path, names: list[str], answering: list[str]) -> None:
    (directory / "ssh").write_text(SSH)
    (directory / "ssh").chmod(0o755)
    head = f'overlay-net = "{NET}"\nowners = ["{OWNER.line}"]\n["*"]\nallow = ["node1*:22"]\n'
    (directory / "mesh.toml").write_text(head + "".join(f'[{name}]\nssh = "{name}"\n' for name in names))

    members = [
        Member(name=Name(name), state="alive", address=NET[number], version="1.0.0-1", signer=OWNER.key, path="direct")
        for number, name in enumerate(names, start=1)
    ]
    for host in members[: len(answering)]:
        running = Running(
            net=NET,
            owners=(OWNER.key,),
            unsigned="",
            allow=f"node1*:22,node{int(host.address) % 10}*:443",
            public_key=OWNER.key,
            gossip_key=OWNER.key,
            address=host.address,
            is_hidden=False,
            is_approved=True,
            members=tuple(member for member in members if member is not host),
        )
        answers = {
            "GetFacts": Facts(version="1.0.0-1", name=host.name, is_member=True, settings=(), running=running),
            "GetHealth": Health(problems=(), broken=()),
            "GetRuleUses": RuleUses(now=0, uses=(RuleUse(rule="node1*:22", idle_since=0),)),
            "GetPlan": SettingsReview(present=(("WESHER_ALLOW", ""),), digest="0" * 64),
        }
        for kind, answer in answers.items():
            (directory / f"{host.name}.{kind}").write_bytes(encode(answer))
