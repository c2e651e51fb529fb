"""The CPU time of each command of `wesher` on real nodes, of a Tab, and of the start of `wesher-owner`.

Each command is a line for the shell, and runs on a terminal unless that redirects its output. The daemons' share of the
work is left out. owner_commands.py measures what `wesher-owner` does after its start.
"""

import sys
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Final

from tests.deploy.machine import SUITES, MachineFactory
from tests.lab import Lab, Node
from tests.tools.bench.crowd import Crowd
from tests.tools.bench.large_mesh import start_for_crowd
from tests.tools.bench.node import Program, join, start_first
from tests.tools.bench.table import Result
from tests.tools.bench.team import Host, install

TAB_AIM_MS: Final = 100
TIMEOUT_S: Final = 600

TIMER: Final = """
import os, sys, termios
import resource  # wait4 would only load it after `wesher uninstall` has deleted it
pid, terminal = os.forkpty()
if not pid:
    termios.tcsetwinsize(0, (50, 120))
    os.execve("/bin/sh", ["sh", "-c", sys.argv[1]], {**os.environ, "TERM": "xterm"})
try:
    while os.write(2, os.read(terminal, 65536)):
        pass
except OSError:
    pass
_, status, usage = os.wait4(pid, 0)
print(1000 * (usage.ru_utime + usage.ru_stime))
sys.exit(os.waitstatus_to_exitcode(status))
"""
"""The program that prints the CPU milliseconds of a command line, and passes on its output as standard error."""

_ALSO_IN_GO: Final = ("--version", "--help")
_WITH_JSON: Final = ("status", "status --check", "members", "graph", "events --no-follow", "key list", "key show")
READING: Final = (
    "version",
    "help status",
    *(f"{command}{output}" for command in _WITH_JSON for output in ("", " --json")),
    "status >/dev/null",
    "graph --format dot",
    "ip",
    "ip NODE",
    "ping",
    "ping NODE",
    "why NODE",
    "why NODE --json",
    "invite --at example.com",
    "key rotate --dry-run",
    "release-name",
)
ABOUT_THE_ABSENT: Final = ("forget", "release-name")
_UNANSWERED_BY_A_CROWD: Final = ("status --check", "ping", "why", "key")
"""A crowd answers no ping through a tunnel and no question about keys, so these may report that."""

ON_A_HOST: Final = {
    "join": "join </root/token",
    "check": "check",
    "check --json": "check --json",
    "set": "set",
    "set NAME=VALUE": "set keepalive=20",
    "set --file": "set --file /root/mesh.toml",
    "connections": "connections",
    "connections --json": "connections --json",
    "whois": "whois $(cat /root/address)",
    "guest add": "guest add phone --endpoint example.com",
    "guest add >FILE": "guest add laptop --endpoint example.com >/root/laptop.conf",
    "guest list": "guest list",
    "guest list --json": "guest list --json",
    "gateway": "gateway",
    "use-local": "use-local",
    "guest remove": "guest remove phone",
    "invite --installer": "invite --installer --at example.com >/root/installer",
    "key rotate": "key rotate",
    "leave": "leave",
    "uninstall": "uninstall",
}
"""These need an installed service or change the host, so each runs once, in this order."""


def measure_commands(program: Program, *, runs: int) -> Iterator[Result]:
    """Measure what needs no daemon, and the commands that only read in a mesh of two."""
    with Lab(2) as lab:
        member, node = lab.nodes
        start_first(program, member)
        join(program, node, member)
        for command in _ALSO_IN_GO:
            cpu_ms = _time_best_run(member, f"{program.path} {command}", runs, may_fail=program.is_go)
            yield Result(f"wesher {command}, CPU ms", cpu_ms)
        if not program.is_go:
            yield from _time_reading_commands(program, member, node.name, size=2, runs=runs)


def measure_commands_in_crowd(program: Program, *, size: int) -> Iterator[Result]:
    """Measure the commands that only read among `size` members, of which a few have left."""
    with Lab(2) as lab:
        node, machine = lab.nodes
        crowd = Crowd(machine, node, size)
        program.prepare(node)
        start_for_crowd(program, node, size, "--join", machine.address)
        crowd.await_mesh()
        absent = crowd.members[-2:]
        for member in absent:
            crowd.leave(member)

        yield from _time_reading_commands(program, node, crowd.members[-1].name, size=size, runs=1)
        for command, member in zip(ABOUT_THE_ABSENT, absent, strict=True):
            cpu_ms = _time_best_run(node, f"{program.path} {command} {member.name}", 1)
            yield Result(f"wesher {command} NODE, CPU ms", cpu_ms, size)


def _time_reading_commands(program: Program, node: Node, other: str, *, size: int, runs: int) -> Iterator[Result]:
    for command in READING:
        may_fail = size > 2 and command.startswith(_UNANSWERED_BY_A_CROWD)
        line = f"{program.path} {command.replace('NODE', other)}"
        yield Result(f"wesher {command}, CPU ms", _time_best_run(node, line, runs, may_fail=may_fail), size)

    for what, words in {"a command": "st", "a node": f"ping {other[0]}"}.items():
        cpu_ms = _time_best_run(node, _press_tab(program.path, words), runs)
        yield Result(f"Tab for {what} of wesher, CPU ms", cpu_ms, size, TAB_AIM_MS)


def measure_owner_start(program: Program, *, size: int, runs: int) -> Iterator[Result]:
    """Measure a Tab with a mesh file of `size` nodes, and a command that exits as soon as it has loaded its code."""
    owner = str(Path(program.path).with_name("wesher-owner"))
    with Lab(1) as lab:
        (node,) = lab.nodes
        sections = [f'[web{number}]\nssh = "web{number}"\nallow = ["web0:{number + 1}"]\n' for number in range(size)]
        node.write("/run/mesh.toml", "".join(['overlay-net = "10.70.0.0/16"\n', *sections]).encode())

        for what, words in {"a command": "st", "a node": "--file /run/mesh.toml plan w"}.items():
            cpu_ms = _time_best_run(node, _press_tab(owner, words), runs)
            yield Result(f"Tab for {what} of wesher-owner, CPU ms", cpu_ms, size, TAB_AIM_MS)
        yield Result("wesher-owner --help, CPU ms", _time_best_run(node, f"{owner} --help", runs), size)
        for command in ("status", "apply"):
            cpu_ms = _time_best_run(node, f"{owner} --file /run/missing {command}", runs, may_fail=True)
            yield Result(f"start of wesher-owner {command}, CPU ms", cpu_ms, size)


def measure_host_commands(program: Program) -> Iterator[Result]:
    """Take an installed host through its life in a mesh of two."""
    assert program.installer is not None
    with MachineFactory(SUITES[0]) as factory, Lab(0) as lab, ExitStack() as stack:
        installed = install(factory, program.installer)
        hosts = [Host(factory, lab, name, number, installed) for number, name in enumerate(("db1", "web1"), 1)]
        for host in hosts:
            stack.enter_context(closing(host))
            host.boot()
        first, host = hosts
        first.run("systemctl enable --now wesher")
        host.machine.write("/root/token", first.run("wesher invite"))
        host.machine.write("/root/address", first.run("wesher ip"))
        host.machine.write("/root/mesh.toml", "[web1]\nmtu = 1400\n")

        for command, words in ON_A_HOST.items():
            cpu_ms = host.machine.run_ok("/opt/wesher/current/bin/python", "-c", TIMER, f"wesher {words}")
            yield Result(f"wesher {command}, CPU ms", float(cpu_ms), len(hosts))


def _press_tab(path: str, words: str) -> str:
    """Return what bash runs for a Tab after these words. It fails if nothing is offered."""
    name = Path(path).name
    variable = f"_{name.upper().replace('-', '_')}_COMPLETE"
    typed = f"COMP_WORDS='{name} {words}' COMP_CWORD={len(words.split())}"
    return f"{variable}=bash_complete {typed} {path} | grep ^plain"


def _time_best_run(node: Node, line: str, runs: int, *, may_fail: bool = False) -> float:
    """Return the CPU milliseconds of the best run, because whatever else the machine does can only add to them."""
    command = sys.executable, "-Sc", TIMER, line
    return min(float(node.run(*command, check=not may_fail, timeout=TIMEOUT_S).stdout) for _ in range(runs))
