"""The agent's signal handlers, and the other requests to stop or reload. agent.py acts on them."""

from __future__ import annotations

import asyncio
import signal
from typing import Final

from wesher.warden.protocol import Event as HelperEvent

_BLOCKED_SIGNALS: Final = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP)


class Signals:
    """What signals, the helper and `wesher leave` ask of this process, including before the agent has started.

    `notices` queues the requests that don't stop the process: RELOAD, CHANGED and REPAIRED.
    """

    def __init__(self) -> None:
        self.stop_requested = asyncio.Event()
        self.helper_stopping = asyncio.Event()
        self.is_leave_requested = False
        self.notices = asyncio.Queue[HelperEvent]()

        loop = asyncio.get_running_loop()
        loop.add_signal_handler(signal.SIGTERM, self.stop_requested.set)
        loop.add_signal_handler(signal.SIGINT, self.stop_requested.set)
        loop.add_signal_handler(signal.SIGUSR1, self.request_leave)  # the unit's KillSignal=
        loop.add_signal_handler(signal.SIGHUP, self._request_reload)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, _BLOCKED_SIGNALS)  # the launcher has blocked them

    def on_helper_event(self, event: HelperEvent) -> None:
        """Request a stop if the helper is terminating, and queue any other event in `notices`."""
        if event is HelperEvent.TERMINATE:
            self.helper_stopping.set()
            self.stop_requested.set()
        else:
            self.notices.put_nowait(event)

    def request_leave(self) -> None:
        """Ask the agent to leave the mesh and stop. After a plain stop request it may detach instead (agent.py)."""
        self.is_leave_requested = True
        self.stop_requested.set()

    def _request_reload(self) -> None:
        self.notices.put_nowait(HelperEvent.RELOAD)
