"""Run the release's take-over.sh, which replaces a Go wesher and can restore it."""

from __future__ import annotations

import sys
from contextlib import suppress

from wesher.common.host.programs import find_program, run_program
from wesher.common.output.messages import UserError


def run_take_over(release: str, *options: str) -> list[str]:
    """Run the script, pass its remarks on, and return the lines of its output. Raises UserError.

    A host without bash has no systemd either, so there is no service to take over.
    """
    if not find_program("bash"):
        return []
    done = run_program("bash", f"{release}/take-over.sh", *options)
    remarks = done.stderr.splitlines()
    if done.returncode == 0:
        _print_remarks(remarks)
        return done.stdout.splitlines()

    error = remarks.pop() if remarks else "take-over.sh failed"
    _print_remarks(remarks)
    raise UserError(error.removeprefix("wesher: error: "))


def _print_remarks(remarks: list[str]) -> None:
    with suppress(OSError):  # the login may have ended with the tunnels
        sys.stderr.writelines(f"{line}\n" for line in remarks)
