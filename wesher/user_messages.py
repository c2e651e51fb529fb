"""Print messages to the user on standard error, one line each. Code that runs before the log is set up uses this."""

from __future__ import annotations

import logging
import os
import sys

from privhelper.log import JOURNAL, identity, is_journal, priority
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
    print(f"{priority(level)}wesher: {kind}: {qualify_commands(text)}", file=sys.stderr, flush=True)


def explain_open_error(error: OSError, path: str) -> str:
    """Return why `path` cannot be opened. For a link that is not followed, the kernel speaks of too many levels."""
    return "it is a symbolic link" if os.path.islink(path) else error.strerror or str(error)


def get_journal_environment(fd: int) -> dict[str, str]:
    """Return the variable by which a new process with standard error `fd` knows that it writes to the journal. Return
    an empty dict if this process does not write to the journal."""
    return {JOURNAL: identity(fd)} if is_journal() else {}
