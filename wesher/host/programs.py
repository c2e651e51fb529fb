"""Run the system's programs in a fixed environment."""

from __future__ import annotations

import errno
import subprocess
from typing import Final

BASE_ENVIRONMENT: Final = {"PATH": "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin", "LANG": "C.UTF-8"}
"""The environment of every process. Some processes get a few more variables."""

PROGRAM_TIMEOUT_S: Final = 150.0
"""The default limit for another program. It exceeds the 90 s that systemd gives a unit to start or stop."""


def run_program(
    *command: str, given: str = "", timeout_s: float = PROGRAM_TIMEOUT_S
) -> subprocess.CompletedProcess[str]:
    """Run a program of the system with the input `given`, and return its exit status and output. Raises OSError, which
    is a TimeoutError if the program had to be killed."""
    try:
        return subprocess.run(  # noqa: S603 - found in a fixed PATH
            command,
            input=given,
            capture_output=True,
            text=True,
            errors="replace",
            check=False,
            env=BASE_ENVIRONMENT,
            timeout=timeout_s,
        )
    except subprocess.TimeoutExpired:
        raise TimeoutError(errno.ETIMEDOUT, f"{command[0]} did not finish within {timeout_s:g} s") from None
