"""Errors and warnings for the user, one line each on standard error.

Commands use these instead of the log, as does any code that runs before logging is set up.
"""

from __future__ import annotations

import os
import sys
from contextlib import suppress

from wesher.common.output.journal import JOURNAL, Priority, file_identity, is_journal, journal_prefix
from wesher.common.output.screen import format_prose, making_room
from wesher.common.wording.advice import adapt_commands


class UserError(Exception):
    """An error that stops a command without a traceback. Its text is a single line: what happened, then the fix."""

    exit_status = 1


class CommandError(UserError):
    """A command was refused, by the daemon or by its own checks, or it has failed."""


class ProblemFound(CommandError):
    """A command that looks for problems has found one."""

    exit_status = 4


class NotPossibleInContainer(CommandError):
    """The user has to recreate the containers instead. wesher-owner knows this status, and waits for that."""

    exit_status = 5


class NeedsForce(CommandError):
    """A refusal that --force overrides. wesher-owner has no such option, so it shows only the `reason`."""

    def __init__(self, reason: str, advice: str) -> None:
        super().__init__(reason + advice)
        self.reason = reason


def warn(text: str) -> None:
    _print_message("warning", text, Priority.WARNING)


def error(text: str) -> None:
    """Print the reason why the process is about to exit."""
    _print_message("error", text, Priority.ERROR)


def _print_message(kind: str, text: str, priority: Priority) -> None:
    message = f"{journal_prefix(priority)}wesher: {kind}: {adapt_commands(text)}"
    with suppress(OSError), making_room():  # a lost terminal must not stop the work halfway
        print(format_prose(message, sys.stderr), file=sys.stderr, flush=True)


def explain_open_error(error: OSError, path: str) -> str:
    """Return why `path` can't be opened. With O_NOFOLLOW, the kernel's own text for a symlink is the misleading "Too
    many levels of symbolic links"."""
    if os.path.islink(path):
        return "it is a symbolic link"
    return error.strerror or str(error)


def get_journal_environment(fd: int) -> dict[str, str]:
    """Return the variable that tells a child with standard error `fd` that it is writing to the journal, or nothing if
    this process isn't."""
    return {JOURNAL: file_identity(fd)} if is_journal() else {}


def fill_standard_descriptors() -> None:
    """Open /dev/null on file descriptors 0, 1 and 2 if they are closed. Otherwise the next file to be opened, such as
    the hosts file, could become standard output."""
    while True:
        fd = os.open(os.devnull, os.O_RDWR)
        if fd > 2:
            os.close(fd)
            return
        os.set_inheritable(fd, True)
