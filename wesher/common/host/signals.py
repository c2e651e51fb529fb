"""Signals that a command must not lose, and those that it must ignore."""

from __future__ import annotations

import fcntl
import os
import signal
from typing import Final

INTERRUPTING_SIGNALS: Final = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
"""Ctrl-C, `kill` and a lost terminal."""

_SIGNALS: Final = (*INTERRUPTING_SIGNALS, signal.SIGQUIT, signal.SIGTSTP)

_STOP_SIGNALS: Final = (signal.SIGTERM, signal.SIGUSR2)
"""What an engine sends to stop one of the images in dist/container. Their entry points block both."""

_F_SETSIG: Final = 10  # Python has no name for it on every platform


def obey_stop_signals(*, is_daemon: bool) -> None:
    """Let a stop signal terminate this process, even if it has arrived already.

    The kernel discards any signal that process 1 neither handles nor blocks, so in a container, the default action
    takes a handler. A daemon then exits with status 0, as it does when it is stopped later on.
    """

    def exit_at_once(number: int, _frame: object) -> None:
        os._exit(0 if is_daemon else 128 + number)

    if os.getpid() == 1:
        for number in _STOP_SIGNALS:
            signal.signal(number, exit_at_once)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, _STOP_SIGNALS)


def signal_when_pipe_closes(end: int, pid: int, number: int) -> None:
    """Have the kernel send `pid` a signal when a byte passes through the pipe, or its other end closes. It does so
    with the permissions that this process has now (F_SETOWN and F_SETSIG in fcntl(2))."""
    fcntl.fcntl(end, fcntl.F_SETOWN, pid)
    fcntl.fcntl(end, _F_SETSIG, number)
    fcntl.fcntl(end, fcntl.F_SETFL, fcntl.fcntl(end, fcntl.F_GETFL) | os.O_ASYNC)


def ignore_signals() -> None:
    """Keep keys such as Ctrl-C, a lost terminal and SIGTERM from stopping this process or its children. This is for
    commands that must finish even if they cut off the login that started them."""
    for number in _SIGNALS:
        signal.signal(number, signal.SIG_IGN)
