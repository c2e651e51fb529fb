"""Stopping the agent: the requests that ask for it, and the steps of leaving the mesh.

    1   the node announces that it is leaving, until that has spread or five seconds have passed (swim/leaving.py)
    2   gossip stops, and the state is saved
    3   on BYE, the helper takes everything down and reports whether it succeeded
    4   a waiting `wesher leave` gets its answer

An agent that detaches only saves its state. The helper keeps the tunnels, and a waiting `wesher leave` fails.
"""

from __future__ import annotations

import asyncio
import logging
import signal
from collections.abc import Mapping
from typing import Any, Final

from privhelper.protocol import Event as HelperEvent
from wesher.agent.transport import GossipTransport
from wesher.agent.tunnels.helper_client import HelperClient, HelperGone, HelperRefused
from wesher.faults import CommandRefused, Fault, read_fault
from wesher.host.clock import monotonic
from wesher.swim.event import Event, LeaveFinished
from wesher.swim.node import Node

_BLOCKED_SIGNALS: Final = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP)

log = logging.getLogger("agent")


class Signals:
    """What signals, the helper and `wesher leave` ask of this process, including before the agent has started.

    `notices` queues the requests that don't stop the process: RELOAD and REPAIRED.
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


class LeaveCommand:
    """Takes `node` out of the mesh, once, and reports the outcome to `wesher leave`."""

    def __init__(self, node: Node, gossip: GossipTransport, helper: HelperClient, signals: Signals) -> None:
        self._node = node
        self._gossip = gossip
        self._helper = helper
        self._signals = signals
        self._is_announced = asyncio.Event()
        self._stopped = asyncio.Event()
        self._failure: str | None = Fault.LEAVE_INTERRUPTED.encode()

    async def handle_request(self, _: Mapping[str, Any]) -> dict[str, bool]:
        """Handle `wesher leave`: return once the node has left, or raise CommandRefused."""
        log.info("leaving the mesh, as requested by wesher leave")
        self._signals.request_leave()
        await self._stopped.wait()
        if self._failure is not None:
            raise CommandRefused(self._failure)
        return {"left": True}

    async def announce_leave(self) -> None:
        """Announce the leave, and return once gossip has spread it. Raise HelperGone if the helper exits first."""
        log.debug("leaving")
        self._node.leave(monotonic())
        self._gossip.process_output()
        waiting: set[asyncio.Future[Any]] = {asyncio.create_task(self._is_announced.wait()), self._helper.gone}
        done, _ = await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
        if self._helper.gone in done:
            raise HelperGone(self._helper.gone.result())

    def on_event(self, event: Event) -> None:
        if isinstance(event, LeaveFinished):
            self._is_announced.set()

    async def take_down_tunnels(self) -> None:
        """Have the helper take everything down. If it can't, log that and make a waiting `wesher leave` fail.

        Raise HelperGone if the helper exits without answering.
        """
        try:
            await self._helper.bye()
        except HelperRefused as refusal:
            self._failure = Fault.LEAVE_INCOMPLETE.encode(refusal.errno)
            log.error("%s", read_fault(self._failure))
        else:
            self._failure = None

    def detach(self) -> None:
        """Record that the agent is stopping without leaving, so that a waiting `wesher leave` fails."""
        self._failure = Fault.DETACHED.encode()
        log.debug("stopping without leaving the mesh; the helper keeps the tunnels")

    def on_agent_stopped(self) -> None:
        """Let a waiting `wesher leave` have its answer."""
        self._stopped.set()
