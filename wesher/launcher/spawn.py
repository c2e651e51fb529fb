"""Start a process with exactly the descriptors, the environment and the user that it should have.

Block signals while agent or helper starts, until the process can handle them.

If a signal arrives shortly before an exec, Python may only have noted it in memory, and then the exec loses it. If a
signal arrives before the new process has handlers, it ends the process, and the link stays behind.

Kill a process when another process ends, even if the other one may not send it a signal.

The agent must end with the helper. Otherwise an attacker who controls the agent could keep it running after every stop,
with the cluster key and the port. The parent-death signal (PR_SET_PDEATHSIG) does not work here, because the kernel
checks whether the dying process may send it.

Instead, the launcher makes a pipe, and makes the agent the owner of its reading end (fcntl(2), F_SETOWN, F_SETSIG). The
kernel sends the signal when a byte arrives, or when the last writing end closes. Only the helper has a writing end. The
kernel checks the permission of the launcher, which did this as root. It remembers the owner as a process, so a new
process with the same pid is safe. The agent cannot prevent the signal, because it has neither end.
"""

from __future__ import annotations

import fcntl
import os
import signal
from collections.abc import Callable, Mapping, Sequence
from typing import Final

from wesher.host.users import close_fds_from
from wesher.messages import UserError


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


def reopen_for_append(fd: int, flags: int = 0) -> int:
    """Open the file of `fd` again for appending, so that several writers do not overwrite each other. Return `fd` if
    that is not possible, as for the journal's socket. `flags` apply only to the new descriptor."""
    try:
        return os.open(f"/proc/self/fd/{fd}", os.O_WRONLY | os.O_APPEND | os.O_NOCTTY | os.O_CLOEXEC | flags)
    except OSError:
        return fd


def open_dev_null() -> int:
    return os.open(os.devnull, os.O_RDWR)


def install_fds(fds: Sequence[int]) -> None:
    """Make `fds` the descriptors 0, 1, 2 … and close all others. From now on, only this user can read new files."""
    above = len(fds)
    os.umask(0o077)
    safe = [fcntl.fcntl(fd, fcntl.F_DUPFD, max(above, 16)) for fd in fds]
    for number, fd in enumerate(safe):
        os.dup2(fd, number, inheritable=True)
    close_fds_from(above)


HANDLED_SIGNALS: Final = (signal.SIGTERM, signal.SIGINT, signal.SIGUSR2, signal.SIGHUP)
"""The helper handles them (`privhelper.server.SIGNALS`), and the agent all but SIGUSR2, which stays blocked there."""


def block_signals() -> None:
    """Block HANDLED_SIGNALS, also after an exec. They wait until the process unblocks them."""
    signal.pthread_sigmask(signal.SIG_BLOCK, HANDLED_SIGNALS)


def restore_default_sigint() -> None:
    """Let SIGINT end this process at once, as SIGTERM does. Python's exception would disturb the code that forks."""
    signal.signal(signal.SIGINT, signal.SIG_DFL)


_F_SETSIG: Final = 10


def kill_when_pipe_closes(reader: int, pid: int) -> None:
    """Let the kernel kill `pid` when the pipe's last writing end closes. Another process must keep `reader` open."""
    fcntl.fcntl(reader, fcntl.F_SETOWN, pid)
    fcntl.fcntl(reader, _F_SETSIG, signal.SIGKILL)
    fcntl.fcntl(reader, fcntl.F_SETFL, fcntl.fcntl(reader, fcntl.F_GETFL) | os.O_ASYNC)
