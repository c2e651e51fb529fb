"""Start a process with exactly the descriptors, the environment and the user that it should have."""

from __future__ import annotations

import errno
import fcntl
import os
import subprocess
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Final

from wesher.launcher.privileges.credentials import close_fds_from
from wesher.user_messages import UserError

BASE_ENVIRONMENT: Final = {"PATH": "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin", "LANG": "C.UTF-8"}
"""The environment of every process. Some processes get a few more variables."""

PROGRAM_TIMEOUT_S: Final = 150.0
"""The default limit for another program. It exceeds the 90 s that systemd gives a unit to start or stop."""


class LaunchError(UserError):
    """The reason why the daemon cannot start, in one line: the problem, its cause and a remedy."""


def spawn(
    argv: Sequence[str], environment: Mapping[str, str], fds: Sequence[int], before_exec: Callable[[], None]
) -> int:
    """Fork and exec with `fds` as descriptors 0, 1, 2 … and no others. Return the child's pid. If the exec fails, the
    child prints the error and ends."""
    if (pid := os.fork()) != 0:
        return pid
    try:
        install_fds(fds)
        before_exec()
        os.execve(argv[0], list(argv), dict(environment))  # noqa: S606 - an absolute path and a clean environment
    except BaseException as error:  # a forked child must never return into its parent's code
        os.write(2, f"wesher: error: {argv[0]} cannot be started: {error}\n".encode())
    finally:
        os._exit(1)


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


def reopen_for_append(fd: int, flags: int = 0) -> int:
    """Open the file of `fd` again for appending, so that several writers do not overwrite each other. Return `fd` if
    that is not possible, as for the journal's socket. `flags` apply only to the new descriptor."""
    try:
        return os.open(f"/proc/self/fd/{fd}", os.O_WRONLY | os.O_APPEND | os.O_NOCTTY | os.O_CLOEXEC | flags)
    except OSError:
        return fd


def open_dev_null() -> int:
    return os.open(os.devnull, os.O_RDWR)


@contextmanager
def umask(mask: int) -> Iterator[None]:
    """Use another umask within this context."""
    before = os.umask(mask)
    try:
        yield
    finally:
        os.umask(before)


def install_fds(fds: Sequence[int]) -> None:
    """Make `fds` the descriptors 0, 1, 2 … and close all others. From now on, only this user can read new files."""
    above = len(fds)
    os.umask(0o077)
    safe = [fcntl.fcntl(fd, fcntl.F_DUPFD, max(above, 16)) for fd in fds]
    for number, fd in enumerate(safe):
        os.dup2(fd, number, inheritable=True)
    close_fds_from(above)
