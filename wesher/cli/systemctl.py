"""Run systemctl(1). This module is light to import, because each start of the service needs it."""

from __future__ import annotations

from wesher.launcher.processes.spawn import run_program
from wesher.user_messages import UserError


def systemctl(*arguments: str) -> None:
    """Raises UserError if the command fails."""
    words = " ".join(arguments)
    try:
        done = run_program("systemctl", *arguments)
    except OSError as error:
        raise UserError(f"systemctl {words} has failed: {error.strerror}") from None
    if done.returncode != 0:
        raise UserError(f"systemctl {words} has failed: {done.stderr.strip()}")
