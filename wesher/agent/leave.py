"""Requests to stop or to reload this process: from the helper, by a signal, or by `wesher leave`.

Leaving the mesh, and the answer to `wesher leave`.

    1   the node announces its leave, often enough or for five seconds (swim/leaving.py)
    2   gossip ends, and the state is saved
    3   after BYE, the helper takes everything down, and reports whether that worked
    4   the operator who gave the command gets the answer

An agent that detaches only saves its state. Its tunnels stay with the helper, and a waiting operator gets an error.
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


log = logging.getLogger("agent")


class LeaveCommand:
    """Takes `node` out of the mesh, once."""

    def __init__(self, node: Node, gossip: GossipTransport, helper: HelperClient, signals: Signals) -> None:
        self._node = node
        self._gossip = gossip
        self._helper = helper
        self._signals = signals
        self._is_announced = asyncio.Event()
        self._ended = asyncio.Event()
        self._failure: str | None = Fault.LEAVE_INTERRUPTED.encode()

    async def handle_request(self, _: Mapping[str, Any]) -> dict[str, bool]:
        """Leave the mesh for `wesher leave`, and return when that is done. Raise CommandRefused if it fails."""
        log.info("leaving the mesh after wesher leave")
        self._signals.request_leave()
        await self._ended.wait()
        if self._failure is not None:
            raise CommandRefused(self._failure)
        return {"left": True}

    async def announce_leave(self) -> None:
        """Announce the leave, and return when gossip has sent it. Raise HelperGone if the helper ends first."""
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
        """Let the helper take everything down. If it cannot, log that, and let a waiting `wesher leave` fail. Raise
        HelperGone if the helper ends without an answer."""
        try:
            await self._helper.bye()
        except HelperRefused as refusal:
            self._failure = Fault.LEAVE_INCOMPLETE.encode(refusal.errno)
            log.error("%s", read_fault(self._failure))
        else:
            self._failure = None

    def detach(self) -> None:
        """Record that the agent stops without a leave, so that a waiting `wesher leave` fails. Change no tunnel."""
        self._failure = Fault.DETACHED.encode()
        log.debug("stopping without a leave; the helper keeps the tunnels")

    def on_agent_stopped(self) -> None:
        """Answer a waiting `wesher leave`, because the agent stops."""
        self._ended.set()
