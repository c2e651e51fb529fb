"""Start a process with exactly the file descriptors, environment and signal mask that it should have."""

from __future__ import annotations

import fcntl
import os
import signal
from collections.abc import Callable, Mapping, Sequence
from typing import Final

from wesher.common.host.signals import signal_when_pipe_closes
from wesher.common.host.users import close_fds_from
from wesher.common.output.messages import UserError

HANDLED_SIGNALS: Final = (signal.SIGTERM, signal.SIGINT, signal.SIGUSR2, signal.SIGHUP)
"""The warden handles these (`wesher.warden.server.SIGNALS`). The agent leaves SIGUSR2 blocked, and the helper all."""


class LaunchError(UserError):
    """The daemon cannot start. The message is one line, including the fix."""


def spawn(
    argv: Sequence[str], environment: Mapping[str, str], fds: Sequence[int], before_exec: Callable[[], None]
) -> int:
    """Fork and exec with `fds` as file descriptors 0, 1, 2 … and no others, and return the child's pid. If the exec
    fails, the child prints the error and exits."""
    pid = os.fork()
    if pid != 0:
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
    """Reopen the file of `fd` for appending, so that writers don't overwrite each other. `flags` apply only to the new
    file descriptor. If it can't be reopened, like the journal's socket, return `fd` itself."""
    try:
        return os.open(f"/proc/self/fd/{fd}", os.O_WRONLY | os.O_APPEND | os.O_NOCTTY | os.O_CLOEXEC | flags)
    except OSError:
        return fd


def open_dev_null() -> int:
    return os.open(os.devnull, os.O_RDWR)


def install_fds(fds: Sequence[int]) -> None:
    """Renumber `fds` as 0, 1, 2 … and close all others. Also set the umask, so that new files are private."""
    first_unused = len(fds)
    os.umask(0o077)
    # Copy them out of the way first, so that renumbering one can't overwrite another.
    copies = [fcntl.fcntl(fd, fcntl.F_DUPFD, max(first_unused, 16)) for fd in fds]
    for number, fd in enumerate(copies):
        os.dup2(fd, number, inheritable=True)
    close_fds_from(first_unused)


def block_signals() -> None:
    """Hold HANDLED_SIGNALS back, across exec, until the new program has its handlers and unblocks them.

    Otherwise a signal just before the exec could be lost, because Python only notes it in memory, and one just after it
    would kill the process and leave the link behind.
    """
    signal.pthread_sigmask(signal.SIG_BLOCK, HANDLED_SIGNALS)


def restore_default_sigint() -> None:
    """Make SIGINT kill this process at once, like SIGTERM. A KeyboardInterrupt would upset the code that forks."""
    # The kernel applies no default action to process 1, as in a container, so that needs SIGTERM's handler.
    handler = signal.getsignal(signal.SIGTERM) if os.getpid() == 1 else signal.SIG_DFL
    signal.signal(signal.SIGINT, handler)


def kill_when_pipe_closes(reader: int, writer: int, pid: int) -> None:
    """Have the kernel kill `pid` when either end of the pipe closes. Two other processes must keep them open.

    The agent must die with the warden, or an attacker who controls it could outlive every stop, keeping the cluster key
    and the port. PR_SET_PDEATHSIG can't do that, because the kernel checks whether the dying process may send the
    signal.

    Instead, the agent is made the owner of both ends, of which the warden has one and the log process the other. The
    kernel signals the owner of one end when the other closes, with the permissions of the launcher, which was root. It
    remembers the process and not the number, so a reused pid is safe. The agent has neither end, so it can't prevent
    the signal. It can make the log process exit first, by closing its own output.
    """
    signal_when_pipe_closes(writer, pid, signal.SIGKILL)
    signal_when_pipe_closes(reader, pid, signal.SIGKILL)
