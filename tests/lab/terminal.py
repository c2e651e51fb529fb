"""Run a command on a terminal, and answer its questions as they appear."""

from __future__ import annotations

import os
import pty
import re
import select
import subprocess
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

from tests.lab.until import bound

SIGN: Final = r"Sign th.*\? \[y/N\] "
CTRL_C: Final = "\x03"


class Session(NamedTuple):
    """`screen` is everything that the terminal has received, and `asked` lists the prompts that were answered."""

    status: int
    screen: str
    asked: list[str]


def run_on_terminal(command: Sequence[str], answers: Mapping[str, str], silence_s: float = 30) -> Session:
    """Run a command on a terminal, and answer its prompts. `answers` has a line to type for each pattern of a prompt.
    Fail if the command falls silent for too long."""
    terminal, other = pty.openpty()
    screen = ""
    asked = []
    start = 0

    start_session = "env", "--default-signal=INT", "setsid", "--ctty"  # a background job would ignore Ctrl-C
    with subprocess.Popen([*start_session, *command], stdin=other, stdout=other, stderr=other) as process:
        os.close(other)
        try:
            with suppress(OSError):  # the command has closed the terminal
                while True:
                    assert select.select([terminal], [], [], bound(silence_s))[0], f"no progress after:\n{screen}"
                    screen += os.read(terminal, 1 << 16).decode("latin-1").replace("\r\n", "\n")

                    for prompt, answer in answers.items():
                        if found := re.search(f"(?:{prompt})$", screen[start:]):
                            asked.append(found[0])
                            start = len(screen)
                            os.write(terminal, f"{answer}\n".encode())
            process.wait(bound(10))
        finally:
            os.close(terminal)
            process.kill()

    print(screen)
    return Session(process.returncode, screen, asked)
