"""Print messages to the user on standard error, one line each. Code that runs before the log is set up uses this.

Make sure that descriptors 0, 1 and 2 are open before the program opens a file.
"""

from __future__ import annotations

import logging
import os
import sys

from privhelper.log import JOURNAL, file_identity, is_journal, journal_prefix
from wesher.faults import qualify_commands


class UserError(Exception):
    """An error that ends a command. The text is one line: the reason, and what the user can do."""

    exit_status = 1


def warn(text: str) -> None:
    """Print a warning."""
    _print_message("warning", text, logging.WARNING)


def error(text: str) -> None:
    """Print the reason why a process ends."""
    _print_message("error", text, logging.ERROR)


def _print_message(kind: str, text: str, level: int) -> None:
    print(f"{journal_prefix(level)}wesher: {kind}: {qualify_commands(text)}", file=sys.stderr, flush=True)


def explain_open_error(error: OSError, path: str) -> str:
    """Return why `path` cannot be opened. For a link that is not followed, the kernel speaks of too many levels."""
    return "it is a symbolic link" if os.path.islink(path) else error.strerror or str(error)


def get_journal_environment(fd: int) -> dict[str, str]:
    """Return the variable by which a new process with standard error `fd` knows that it writes to the journal. Return
    an empty dict if this process does not write to the journal."""
    return {JOURNAL: file_identity(fd)} if is_journal() else {}


def fill_standard_descriptors() -> None:
    """Open /dev/null for 0, 1 and 2 if they are closed. Otherwise the hosts file could become standard output."""
    while True:
        fd = os.open(os.devnull, os.O_RDWR)
        if fd > 2:
            os.close(fd)
            return
        os.set_inheritable(fd, True)


class CommandError(UserError):
    """A command to the daemon was refused or has failed. The text gives the reason in one line."""
