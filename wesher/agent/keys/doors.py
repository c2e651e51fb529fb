"""The task that polls the known doors (mesh/known_doors.py), so that no member can hide a revocation from this node."""

from __future__ import annotations

import asyncio

from wesher.agent.core import Core
from wesher.host.clock import monotonic
from wesher.mesh.known_doors import VISIT_INTERVAL_S, KnownDoor, find_door
from wesher.mesh.statements import read_chain
from wesher.swim.event import PushPullFinished, StatementsReceived


class DoorVisits:
    """Records where members answer, and returns there regularly."""

    def __init__(self, core: Core) -> None:
        self._node = core.node
        self._gossip = core.gossip
        self._local_node = core.local_node

    def on_push_pull(self, event: PushPullFinished) -> None:
        door = find_door(event)
        if door is not None and self._local_node.doors.record_answer(door):
            self._local_node.save_soon()

    def on_statements(self, event: StatementsReceived) -> None:
        if event.door is not None and (shown := read_chain(event.statements[:1])) is not None:
            self._local_node.doors.record_knock(KnownDoor(shown.public_key, event.door))

    async def run(self) -> None:
        """Visit the doors in turn. Return if there is no owner. A revoked node pauses until it has a new token."""
        ownership, doors = self._local_node.ownership, self._local_node.doors
        while ownership.has_owner:
            doors.remove(ownership.statements.revoked)
            for endpoint in () if ownership.is_revoked else doors.take_next():
                self._node.visit(endpoint, monotonic())
            self._gossip.process_output()
            await asyncio.sleep(VISIT_INTERVAL_S)
