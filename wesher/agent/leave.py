"""The steps of leaving the mesh.

    1   the node announces that it is leaving, until that has spread or five seconds have passed (swim/leaving.py)
    2   gossip stops, and the state is saved
    3   on BYE, the helper takes everything down and reports whether it succeeded
    4   a waiting `wesher leave` gets its answer

Every stop takes these steps, and the others then expect this node back. Only `wesher leave` has them forget it, which
in a mesh without an owner also releases its name (wesher/warden/names.py).

With an owner, the last public node isn't forgotten if there are nodes behind NAT. It can't call those, so they have to
keep looking for it, in case it is set up again.

An agent that detaches only saves its state. The helper keeps the tunnels, and a waiting `wesher leave` fails.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Mapping
from typing import Any

from wesher.agent.helper.client import HelperClient, HelperGone, HelperRefused
from wesher.agent.signals import Signals
from wesher.agent.swim.event import Event, LeaveFinished
from wesher.agent.swim.node import Node
from wesher.agent.transport import GossipTransport
from wesher.common.host.clock import monotonic
from wesher.common.metadata.node import is_hidden
from wesher.common.wording.faults import CommandRefused, Fault, read_fault

log = logging.getLogger("agent")


class LeaveCommand:
    """Takes `node` out of the mesh, once, and reports the outcome to `wesher leave`."""

    def __init__(
        self, node: Node, gossip: GossipTransport, helper: HelperClient, signals: Signals, *, has_owner: bool
    ) -> None:
        self._node = node
        self._gossip = gossip
        self._helper = helper
        self._signals = signals
        self._has_owner = has_owner
        self._is_for_good = False
        self._is_announced = asyncio.Event()
        self._stopped = asyncio.Event()
        self._failure: str | None = Fault.LEAVE_INTERRUPTED.encode()

    async def handle_request(self, _: Mapping[str, Any]) -> dict[str, bool]:
        """Handle `wesher leave`: return once the node has left, or raise CommandRefused."""
        log.info("leaving the mesh, as requested by wesher leave")
        self._is_for_good = not (self._has_owner and self._is_only_way_in())
        self._signals.request_leave()
        await self._stopped.wait()
        if self._failure is not None:
            raise CommandRefused(self._failure)
        return {"left": True}

    def _is_only_way_in(self) -> bool:
        """Return whether this is a public node, and all other live members are behind NAT or a firewall."""
        if self._node.identity.is_hidden:
            return False
        others = self._node.get_live_others()
        return bool(others) and all(is_hidden(member.endpoint.ip, member.meta) for member in others)

    async def announce_leave(self) -> None:
        """Announce the leave, and return once gossip has spread it. Raise HelperGone if the helper exits first."""
        log.debug("leaving")
        self._node.leave(monotonic(), is_for_good=self._is_for_good)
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

    def record_detach(self) -> None:
        """Make a waiting `wesher leave` fail, because the agent is stopping without leaving."""
        self._failure = Fault.DETACHED.encode()
        log.debug("stopping without leaving the mesh; the helper keeps the tunnels")

    def on_agent_stopped(self) -> None:
        """Let a waiting `wesher leave` have its answer."""
        self._stopped.set()
