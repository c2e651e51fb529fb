"""Signals that a command must not lose, and those that it must ignore."""

from __future__ import annotations

import os
import signal
from typing import Final

_SIGNALS: Final = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT, signal.SIGTSTP)

_STOP_SIGNALS: Final = (signal.SIGTERM, signal.SIGUSR2)
"""What an engine sends to stop one of the images in dist/container. Their entry points block both."""


def obey_stop_signals(*, is_daemon: bool) -> None:
    """Let a stop signal terminate this process, even if it has arrived already.

    The kernel discards any signal that process 1 neither handles nor blocks, so in a container, the default action
    takes a handler. A daemon then exits with status 0, as it does when it is stopped later on.
    """
    if os.getpid() == 1:
        for number in _STOP_SIGNALS:
            signal.signal(number, lambda received, _: os._exit(0 if is_daemon else 128 + received))
    signal.pthread_sigmask(signal.SIG_UNBLOCK, _STOP_SIGNALS)


def ignore_signals() -> None:
    """From now on, neither a key nor a lost terminal stops this process or its children. This is for commands that must
    finish even if they cut off the login that started them."""
    for number in _SIGNALS:
        signal.signal(number, signal.SIG_IGN)
