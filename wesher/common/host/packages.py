"""Running dpkg or rpm, which give up at once while another program, such as an automatic update, holds their lock.

The waiting is done by a shell, because wesher-owner also needs it on hosts that have no wesher yet.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from wesher.common.host.programs import PROGRAM_TIMEOUT_S, run_program
from wesher.common.output.messages import UserError

_LOCK_WAIT_S: Final = 120  # for an automatic update to finish
_RETRY_INTERVAL_S: Final = 2

# Only the text of the error says that the lock is taken, so it must be in English. The script is a single line because
# it may pass through any login shell.
_RETRY_SCRIPT: Final = (
    f"waited=0; while [ $waited -le {_LOCK_WAIT_S} ]; do "
    'errors=$(LC_ALL=C "$@" 2>&1 >/dev/null); status=$?; '
    'case $errors in *" locked by "* | *"create transaction lock"*) ;; *) break ;; esac; '
    f"sleep {_RETRY_INTERVAL_S}; waited=$((waited + {_RETRY_INTERVAL_S})); "
    'done; [ -z "$errors" ] || echo "$errors" >&2; exit $status'
)


def wrap_in_retries(command: Sequence[str]) -> list[str]:
    """Return a command that runs the package manager's `command` until it gets the lock, or has waited too long. It
    passes on the errors and the exit status of the last attempt. More arguments can be appended."""
    return ["sh", "-c", _RETRY_SCRIPT, "sh", *command]


def run_package_manager(*command: str) -> str:
    """Run dpkg or rpm on this host once its lock is free, and return its warnings. Raises UserError if it fails, or
    OSError if the shell can't be started or times out."""
    done = run_program(*wrap_in_retries(command), timeout_s=_LOCK_WAIT_S + PROGRAM_TIMEOUT_S)
    if done.returncode != 0:
        raise UserError(f"{command[0]} failed: {' '.join(done.stderr.split())}")
    return done.stderr
