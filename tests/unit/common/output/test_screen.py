"""Both programs' messages on a terminal."""

from __future__ import annotations

import re
import subprocess
import sys
from collections import defaultdict

import pytest

from tests.lab.pages import ROOT
from tests.lab.terminal import run_on_terminal
from wesher.common.wording.faults import Diagnosis, Fault
from wesher.common.wording.text import Name, wrap

COMMAND = "sudo ufw allow in on wgoverlay to any port 5432 proto tcp"


def draw(program: str, variables: str = "TERM=xterm", columns: int = 80) -> str:
    script = f'cd "$0"; stty cols {columns} rows 24; unset NO_COLOR; {variables} exec "$@"'
    return run_on_terminal(["sh", "-c", script, str(ROOT), sys.executable, "-c", program], {}).screen


@pytest.mark.parametrize("width", [40, 61, 80])
def test_every_fault_wraps_between_words_and_keeps_its_commands_whole(width: int) -> None:
    for fault in Fault:
        text = str(Diagnosis(fault, defaultdict(lambda: Name("db1"))))
        lines = [line.strip() for line in wrap(text, width)]
        commands = re.findall(r"`[^`]+`|(?<=: )(?:sudo|wesher-owner) [^;]+", text)
        assert " ".join(lines) == text
        assert all(any(command in line for line in lines) for command in commands), fault
        assert all(len(line) <= width or " " not in line or line.startswith((*commands, "(`")) for line in lines), fault


@pytest.mark.parametrize("module", ["wesher.common.output.messages", "wesher.owner.terminal"])
@pytest.mark.parametrize("variables", ["TERM=xterm", "TERM=xterm NO_COLOR=1", "TERM=dumb"])
def test_a_warning_looks_the_same_in_both_programs(module: str, variables: str) -> None:
    screen = draw(f"from {module} import warn; warn({'some words ' * 9 + 'so run: ' + COMMAND!r})", variables)
    coloured_words = ["\x1b[33mwarning:\x1b[0m"] if variables == "TERM=xterm" else []
    assert re.findall("\x1b.*m(?= )", screen) == coloured_words
    assert screen.splitlines()[2:] == [f"  {COMMAND}"]


def test_a_nodes_command_can_be_pasted_even_if_it_is_wider_than_the_terminal() -> None:
    program = f"from wesher.owner.terminal import *; quote('db1', ['run: echo {COMMAND}  # or not']); show_remarks()"
    _, *lines = draw(program, columns=40).splitlines()
    assert max(map(len, lines)) <= 40
    assert subprocess.check_output(["sh", "-c", "\n".join(lines)], text=True) == f"{COMMAND}\n"


def test_progress_makes_room_for_a_message_and_leaves_nothing_behind() -> None:
    program = """
from wesher.common.output import messages, screen
with screen.progress("joining"):
    screen._is_drawn.wait(); messages.warn("slow"); screen._is_drawn.wait()
"""
    screen = draw(program, "TERM=xterm NO_COLOR=1")
    assert "joining 0:00:" in screen
    assert re.sub(".*\r\x1b\\[K", "", screen) == "wesher: warning: slow\n"
