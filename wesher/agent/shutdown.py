"""Requests to stop or to reload this process: from the helper, by a signal, or by `wesher leave`."""

from __future__ import annotations

import asyncio
import signal
from collections.abc import Callable
from typing import Final

from privhelper.protocol import Event

_BLOCKED_SIGNALS: Final = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP)


class StopRequest:
    """The request to stop this process. This class handles its signals, also those that came before the agent began."""

    def __init__(self) -> None:
        self.requested_by_helper = asyncio.Event()
        self.requested = asyncio.Event()
        self.is_leave_requested = False
        self.on_reload: Callable[[], None] = lambda: None  # there is no agent yet that could reload
        for number in (signal.SIGTERM, signal.SIGINT):
            asyncio.get_running_loop().add_signal_handler(number, self.requested.set)
        asyncio.get_running_loop().add_signal_handler(signal.SIGUSR1, self.request_leave)  # KillSignal= of the unit
        asyncio.get_running_loop().add_signal_handler(signal.SIGHUP, self._reload)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, _BLOCKED_SIGNALS)  # the launcher has blocked them

    def _reload(self) -> None:
        self.on_reload()

    def on_helper_event(self, event: Event) -> None:
        """Request the stop if the helper asks for it. Ignore its other events."""
        if event is Event.TERMINATE:
            self.requested_by_helper.set()
            self.requested.set()

    def request_leave(self) -> None:
        """Request the agent to leave the mesh and stop. After a signal, it may keep its tunnels instead (agent.py)."""
        self.is_leave_requested = True
        self.requested.set()
