"""Ignoring signals, for commands that must finish even if they cut off the login that started them."""

from __future__ import annotations

import signal
from typing import Final

_SIGNALS: Final = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT, signal.SIGTSTP)


def ignore_signals() -> None:
    """From now on, neither a key nor a lost terminal stops this process or its children."""
    for number in _SIGNALS:
        signal.signal(number, signal.SIG_IGN)
