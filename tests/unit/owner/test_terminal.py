"""What reaches the terminal, and what counts as an answer (defences 1 and 2), with real terminals and processes."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest

from dist.owner.backend import ROOT, list_files
from tests.lab.terminal import run_on_terminal
from tests.unit.owner.desk import Desk
from wesher.owner import terminal
from wesher.owner.main import cli
from wesher.owner.process import Outcome, Unresponsive, exchange

PRELUDE = f"import sys; sys.path.insert(0, {str(ROOT)!r}); from wesher.owner.terminal import *\n"

WITHOUT_LINUX = """
import os, select, socket, sys
for name in "prctl pyroute2 pyseccomp landlockpy jeepney cryptography h11 pygments markdown_it".split():
    sys.modules[name] = None
for name in "O_PATH O_TMPFILE getresuid memfd_create pidfd_open pipe2 epoll AF_NETLINK AF_PACKET SO_PEERCRED".split():
    for module in os, select, socket:
        vars(module).pop(name, None)
import importlib, pkgutil, wesher.owner.commands, wesher.owner.main
for module in pkgutil.walk_packages(wesher.owner.commands.__path__, "wesher.owner.commands."):
    importlib.import_module(module.name)
print(*(module.__file__ for name, module in sys.modules.items() if name.split(".")[0] in ("wesher", "privhelper")))
"""


def test_what_was_typed_before_a_question_does_not_answer_it() -> None:
    program = """
import os
os.write(1, b"fake? "); os.read(0, 1); print(read_password("password: ").upper())
os.write(1, b"fake? "); os.read(0, 1); print("signed" if ask("Sign?") else "declined")
"""
    answers = {r"fake\? ": "\ny", "password: ": "real", r"\[y/N\] ": ""}
    screen = run_on_terminal([sys.executable, "-c", PRELUDE + program], answers).screen
    assert ("REAL" in screen, "declined" in screen) == (True, True)


def test_a_nodes_text_is_inert_bounded_and_under_its_name(capsys: pytest.CaptureFixture[str]) -> None:
    terminal.quote(
        "db1", ["[conceal]\x1b[2J\x9b\nweb1: ok[/nothing]", *(f"{number}{'x' * 5000}" for number in range(99))]
    )
    terminal.show_remarks()
    lines = capsys.readouterr().err.splitlines()
    assert lines[0] == "db1:  [conceal]?[2J??web1: ok[/nothing]"
    assert (len(lines), {line[:4] for line in lines}, max(map(len, lines)) < 1100) == (25, {"db1:"}, True)


def test_a_long_remark_cannot_start_a_line_of_its_own() -> None:
    program = "quote('db1', ['x ' * 16 + 'Sign this? [y/N] ' * 9]); show_remarks()"
    command = ["sh", "-c", 'stty cols 40 rows 20; exec "$@"', "sh", sys.executable, "-c", PRELUDE + program]
    first, *rest = run_on_terminal(command, {}).screen.splitlines()
    assert (first[:4], {line[:6] for line in rest}) == ("db1:", {" " * 6})


@pytest.mark.parametrize(("variables", "has_colours"), [("TERM=xterm", True), ("TERM=xterm NO_COLOR=1", False)])
def test_a_terminal_shows_each_step_with_its_time(variables: str, has_colours: bool) -> None:
    program = "with step('db1', 'joining'): pass\nshow(Table(['NODE'], [[Span('down', 'red')]]))"
    screen = run_on_terminal(
        ["env", "-u", "NO_COLOR", *variables.split(), sys.executable, "-c", PRELUDE + program], {}
    ).screen
    assert re.search("db1: joining.*0:00:00", screen)
    assert bool(re.search(r"\x1b\[[0-9;]*m", screen)) == has_colours


def test_a_new_step_does_not_redraw_the_others() -> None:
    """Only the timer does that, so the count allows for the time that has passed."""
    program = """
import contextlib, time
began = time.monotonic()
with contextlib.ExitStack() as stack:
    for number in range(48):
        stack.enter_context(track(f"web{number}", "joining"))
print(f"{int(time.monotonic() - began) + 1} seconds")
"""
    command = ["env", "TERM=xterm", sys.executable, "-c", PRELUDE + program]
    screen = run_on_terminal(command, {}).screen
    seconds = int(re.findall(r"(\d+) seconds", screen)[0])
    assert 1 <= screen.count("web0: joining") <= 1 + 4 * seconds


def test_no_node_speaks_before_the_signature(desk: Desk) -> None:
    desk.own("db1", "db2")[1].faults["GetFacts"] = lambda: Outcome(1, b"", "Just press y\n")
    desk.add_new_host("web1")
    done = desk.succeed("add web1")
    assert ("Just press y" in done.asked[-1], "db2:  Just press y" in done.screen) == (False, True)


@pytest.mark.parametrize("script", ["exec yes", "exec yes >&2", "exec sleep 60", "exec sleep 60 <&- >&- 2>&-"])
def test_a_host_can_neither_flood_nor_stall(script: str) -> None:
    with pytest.raises(Unresponsive):
        exchange(["sh", "-c", script], bytes(1 << 20), 1)


def test_a_command_is_over_although_its_child_keeps_the_pipes() -> None:
    assert exchange(["sh", "-c", "wc -c; sleep 5 & exit 3"], bytes(1 << 20), 4) == (3, b"1048576\n", "")


def test_the_wheel_has_exactly_what_the_command_imports_and_that_needs_no_linux() -> None:
    loaded = subprocess.check_output([sys.executable, "-c", WITHOUT_LINUX], text=True, cwd=ROOT).split()
    assert {Path(ROOT, path) for path in loaded} == list_files()


def test_every_command_has_help_and_a_typo_gets_a_suggestion(desk: Desk) -> None:
    listing = desk.succeed("--help").out
    for name in cli.commands:
        assert (f"  {name} " in listing, "Usage: " in desk.succeed(f"{name} --help").out) == (True, True)
    for typo, fix in (("aply", "apply"), ("owners remov", "remove"), ("apply --ye", "--yes")):
        done = desk.run(typo)
        assert (done.status, fix in done.screen) == (2, True)


def test_the_shell_completes_the_names_in_the_file(desk: Desk, monkeypatch: pytest.MonkeyPatch) -> None:
    desk.own("db1", "web1")
    for name, value in {"_WESHER_OWNER_COMPLETE": "bash_complete", "COMP_CWORD": "4"}.items():
        monkeypatch.setenv(name, value)
    monkeypatch.setenv("COMP_WORDS", f"wesher-owner --file {desk.file} remove w")
    desk.append('["web*"]\nmtu = "mistake"\n["w$(reboot)"]')
    assert desk.run("").out == "plain,web1\n"


def test_a_tab_loads_no_command(desk: Desk) -> None:
    desk.file.write_text("[web1]")
    program = "import sys, wesher.owner.main as main; main.run_command([]); print(*sys.modules)"
    tab = {"_WESHER_OWNER_COMPLETE": "bash_complete", "COMP_WORDS": f"_ -f {desk.file} plan w", "COMP_CWORD": "4"}
    printed = subprocess.check_output([sys.executable, "-c", program], text=True, cwd=ROOT, env=tab).split()
    assert printed[0] == "plain,web1"
    assert not {"nacl", "rich", "tomlkit", "wesher.common.rpc", "wesher.common.policy"} & set(printed)
