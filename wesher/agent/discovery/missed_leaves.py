"""Learning of the leaves that this node has missed, without which it would report the wrong nodes as missing.

Gossip forgets a leave after a minute, so a node that was off, asleep or cut off for longer never hears of it. The other
nodes do remember. For a while after such an absence, this node therefore asks a few of them about each node that it
finds missing, with the request that `wesher why` uses. A leave counts unless this node knows of a later incarnation.

`wesher leave` and `wesher forget` make the others forget a node, but that message only spreads for a day. What they
keep is an incarnation, which is the time of the command. A node that was forgotten merely because it was missing for
too long keeps its own incarnation instead, so only one that is later than this node's last news counts as a leave.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

from wesher.agent.core import Core
from wesher.agent.swim.event import Event, LocalNodeSuspected, LocalNodeUpdated, MemberGone, MemberJoined
from wesher.agent.swim.member import Member
from wesher.common.host.clock import monotonic
from wesher.common.metadata.node import has_claim, is_hidden, is_transient
from wesher.common.state.saved_state import LastState
from wesher.common.wire.extensions import TunnelRequest
from wesher.common.wording.faults import Diagnosis, Fault, read_fault

CATCH_UP_S: Final = 120.0
"""How long after an absence this node asks. It may take most of that to notice that a member no longer answers."""

QUERY_INTERVAL_S: Final = 1.0  # each answer lists all members

MAX_WITNESSES: Final = 3  # the first may have been away too


class MissedLeaves:
    """Asks members whether missing nodes have left. A node that has left for good is forgotten. Any other leave is
    recorded in the known nodes, and then `on_left` is called with the name."""

    def __init__(self, core: Core, on_left: Callable[[str], None]) -> None:
        self._core = core
        self._on_left = on_left
        self._is_alone = True
        self._returned_at = monotonic()
        self._asked_at: dict[str, float] = {}
        self._changed = asyncio.Event()

    def describe_leave(self, name: str) -> str:
        """Return the encoded fault that tells another node that `name` has left or is forgotten, or else ""."""
        incarnation = self._get_last_incarnation(name)
        if not incarnation:
            return ""
        node = self._core.known_nodes.get(name)
        if node is None:
            return Fault.PEER_FORGOTTEN.encode(incarnation)
        return Fault.PEER_LEFT.encode(incarnation) if node.last_state is LastState.LEFT else ""

    def on_event(self, event: Event) -> None:
        """Note the time if `event` suggests that this node is back from an absence, and wake `run` if that is recent.

        There are two signs of a return. One is that this node has to announce itself again, because it is suspected or
        has changed. The other is that a member joins while this node is alone.
        """
        match event:
            case LocalNodeSuspected() | LocalNodeUpdated():
                self._returned_at = monotonic()
            case MemberJoined(member):
                if self._is_alone:
                    self._returned_at = monotonic()
                self._is_alone = False
                self._asked_at.pop(member.name, None)  # if it goes missing again, ask about it again
            case MemberGone():
                self._is_alone = not self._core.node.has_live_others()
            case _:
                return

        if self._is_catching_up:
            self._changed.set()

    async def run(self) -> None:
        """For CATCH_UP_S after each absence of this node, ask other members whether the missing nodes have left, one
        node at a time. Never return."""
        while True:
            await self._changed.wait()
            # This pause also gives a join time to bring in the live members, which would otherwise seem to be missing.
            await asyncio.sleep(QUERY_INTERVAL_S)
            self._changed.clear()
            if not self._is_catching_up:
                continue

            name = self._find_missing_node()
            if name is None:
                continue
            members_to_ask = self._choose_members_to_ask()
            if members_to_ask:
                await self._ask_whether_left(name, members_to_ask)
                self._changed.set()  # go on with the next missing node

    @property
    def _is_catching_up(self) -> bool:
        return monotonic() < self._returned_at + CATCH_UP_S

    def _find_missing_node(self) -> str | None:
        """Return a node that is missing, and that no member has been asked about lately."""
        self._asked_at = {name: at for name, at in self._asked_at.items() if monotonic() < at + CATCH_UP_S}
        live_names = self._list_live_names()

        for node in self._core.known_nodes.nodes:
            if node.name in live_names or node.name in self._asked_at:
                continue
            if not node.meta or is_transient(node.meta):
                continue
            if node.last_state in (LastState.ALIVE, LastState.FAILED, LastState.LEFT):
                return node.name
        return None

    def _choose_members_to_ask(self) -> list[Member]:
        """Return a few random members to ask, public ones first, since hidden ones only answer once their tunnels are
        up. Go nodes can't answer at all."""
        members = [member for member in self._core.node.get_live_others() if has_claim(member.meta)]
        self._core.rng.shuffle(members)
        return sorted(members, key=lambda member: is_hidden(member.endpoint.ip, member.meta))[:MAX_WITNESSES]

    async def _ask_whether_left(self, name: str, members_to_ask: list[Member]) -> None:
        """Ask the members about the node `name` in turn, until one reports a leave that isn't outdated."""
        for member in members_to_ask:
            view = await self._core.gossip.query_view(member.endpoint, TunnelRequest(name))
            if view.tunnel is None:
                continue
            self._asked_at[name] = monotonic()

            answer = read_fault(view.tunnel.refusal)
            if not self._is_news_of_leave(name, answer):
                continue
            if name in self._list_live_names():  # it is back by now
                return

            if answer.fault is Fault.PEER_FORGOTTEN:
                self._core.node.forget(name, monotonic())
                self._core.gossip.process_output()
            else:
                self._core.known_nodes.record_leave(name)
                self._core.local_node.save_soon()
                self._on_left(name)
            return

    def _is_news_of_leave(self, name: str, answer: Diagnosis) -> bool:
        """Return whether a member's `answer` about the node `name` reports a leave that isn't outdated."""
        node = self._core.known_nodes.get(name)
        if node is None or answer.fault not in (Fault.PEER_LEFT, Fault.PEER_FORGOTTEN):
            return False

        incarnation = int(str(answer.values["number"]))
        last_incarnation = self._get_last_incarnation(name)
        if answer.fault is Fault.PEER_LEFT:
            return incarnation >= last_incarnation
        # The incarnation of a member that was alive when this node stopped isn't saved.
        return incarnation > (last_incarnation or node.last_alive_at or 0)

    def _list_live_names(self) -> set[str]:
        return {member.name for member in self._core.node.get_live_others()}

    def _get_last_incarnation(self, name: str) -> int:
        return dict(self._core.node.get_ended_incarnations()).get(name, 0)
