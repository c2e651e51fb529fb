"""Run other programs, with a fixed PATH and environment so that the caller's can't influence what root executes."""

from __future__ import annotations

import errno
import os
import select
import shlex
import subprocess
import sys
import time
from collections.abc import Mapping
from typing import TYPE_CHECKING, Final

from wesher.common.host import selinux

if TYPE_CHECKING:
    from wesher.common.host.users import Credentials

BASE_ENVIRONMENT: Final = {"PATH": "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin", "LANG": "C.UTF-8"}
"""The environment of every process that wesher starts. Some get a few more variables."""

PROGRAM_TIMEOUT_S: Final = 150.0
"""The default limit. It exceeds the 90 s that systemd gives a unit to start or stop."""

ProgramResult = subprocess.CompletedProcess[str]


def find_program(name: str) -> str | None:
    """Return the path of the program that `run_program` would run, or None if it is not installed."""
    for directory in BASE_ENVIRONMENT["PATH"].split(":"):
        path = os.path.join(directory, name)
        if os.access(path, os.X_OK):
            return path
    return None


def find_own_command() -> str:
    """Return the command that runs this wesher. It is a path only if it must be, because a name survives an upgrade."""
    running_path = os.path.abspath(sys.argv[0])
    if running_path.endswith("wesher/__main__.py"):
        running_path = os.path.join(os.path.dirname(sys.executable), "wesher")

    installed_path = find_program("wesher") or ""
    if os.path.realpath(installed_path) == os.path.realpath(running_path):
        return "wesher"
    return running_path


def make_start_command() -> str:
    """Return the command that starts the daemon with the settings file, on a host that can't run the units."""
    return f"sudo {shlex.quote(find_own_command())} service run"


def run_program(
    *command: str,
    given: str = "",
    timeout_s: float = PROGRAM_TIMEOUT_S,
    variables: Mapping[str, str] | None = None,
) -> ProgramResult:
    """Run a program with `given` as its input, and return its exit status and output. `variables` are added to its
    environment. Raises OSError, which is a TimeoutError if the program had to be killed."""
    selinux.skip_denied_transitions()
    try:
        return subprocess.run(  # noqa: S603 - found in a fixed PATH
            command,
            input=given,
            capture_output=True,
            encoding="utf-8",
            errors="replace",
            check=False,
            env={**BASE_ENVIRONMENT, **(variables or {})},
            timeout=timeout_s,
        )
    except subprocess.TimeoutExpired:
        raise TimeoutError(errno.ETIMEDOUT, f"{command[0]} did not finish within {timeout_s:g} s") from None


def start_detached(*command: str) -> None:
    """Start a program that outlives this process and its terminal, and discard its output. Raises OSError if it can't
    be started."""
    nothing = subprocess.DEVNULL
    subprocess.Popen(  # noqa: S603 - found in a fixed PATH
        command, stdin=nothing, stdout=nothing, stderr=nothing, env=BASE_ENVIRONMENT, cwd="/", start_new_session=True
    )


def run_untrusted(*command: str, user: Credentials, given: bytes, timeout_s: float, max_output_bytes: int) -> bytes:
    """Run a program as `user`, with `given` as its input, and return its standard output. An attacker might take the
    program over, so it gets a session of its own, from which it can't type commands into root's terminal.

    Raises OSError if it can't be run or times out, and ValueError if the output is too long.
    """
    with subprocess.Popen(  # noqa: S603 - an absolute path and an empty environment
        command,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,
        user=user.uid,
        group=user.gid,
        extra_groups=[],
        env={},
        cwd="/",
        start_new_session=True,
    ) as process:
        try:
            assert process.stdin is not None  # noqa: S101 - a pipe was requested
            assert process.stdout is not None  # noqa: S101 - a pipe was requested
            process.stdin.write(given)
            process.stdin.close()
            return _read_to_end(process.stdout.fileno(), time.monotonic() + timeout_s, max_output_bytes)
        finally:
            process.kill()


def _read_to_end(fd: int, deadline: float, max_bytes: int) -> bytes:
    """Return everything that arrives on `fd` until it is closed. Raises TimeoutError at `deadline`, and ValueError
    after more than `max_bytes`."""
    output = b""
    while len(output) <= max_bytes:
        remaining_s = max(0.0, deadline - time.monotonic())
        readable, _, _ = select.select([fd], [], [], remaining_s)
        if not readable:
            raise TimeoutError

        piece = os.read(fd, 1 << 16)
        if not piece:
            return output
        output += piece
    raise ValueError("too much output")
