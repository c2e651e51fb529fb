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
from collections.abc import Callable, Mapping
from typing import Any, Final

from privhelper.protocol import Event
from wesher.agent.transport import GossipTransport
from wesher.agent.tunnels.helper_client import HelperClient, HelperGone
from wesher.agent.tunnels.helper_protocol import Bye, OperationFailure
from wesher.faults import CommandRefused, Fault, read_fault
from wesher.host.clock import monotonic
from wesher.swim.node import Node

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


log = logging.getLogger("agent")


class LeaveCommand:
    """Takes `node` out of the mesh, once. `on_leave_finished` must be called for its LeaveFinished event."""

    def __init__(self, node: Node, gossip: GossipTransport, helper: HelperClient, stop: StopRequest) -> None:
        self._node = node
        self._gossip = gossip
        self._helper = helper
        self._stop = stop
        self._is_announced = asyncio.Event()
        self._ended = asyncio.Event()
        self._failure: str | None = Fault.LEAVE_INTERRUPTED.encode()

    async def handle_request(self, _: Mapping[str, Any]) -> dict[str, bool]:
        """Leave the mesh for `wesher leave`, and return when that is done. Raise CommandRefused if it fails."""
        log.info("leaving the mesh after wesher leave")
        self._stop.request_leave()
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

    def on_leave_finished(self) -> None:
        """Let `announce_leave` return, because gossip has sent the leave."""
        self._is_announced.set()

    async def take_down_tunnels(self) -> None:
        """Let the helper take everything down. If it cannot, log that, and let a waiting `wesher leave` fail. Raise
        HelperGone if the helper ends without an answer."""
        farewell = await self._helper.ask(Bye())
        self._failure = None
        if isinstance(farewell, OperationFailure):
            self._failure = Fault.LEAVE_INCOMPLETE.encode(farewell.errno)
            log.error("%s", read_fault(self._failure))

    def detach(self) -> None:
        """Record that the agent stops without a leave, so that a waiting `wesher leave` fails. Change no tunnel."""
        self._failure = Fault.DETACHED.encode()
        log.debug("stopping without a leave; the helper keeps the tunnels")

    def on_agent_stopped(self) -> None:
        """Answer a waiting `wesher leave`, because the agent stops."""
        self._ended.set()
