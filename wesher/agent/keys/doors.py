"""Visiting the known doors (mesh/known_doors.py), so that no member can keep a revocation from this node."""

from __future__ import annotations

import asyncio

from wesher.agent.core import Core
from wesher.host.clock import monotonic
from wesher.mesh.known_doors import VISIT_INTERVAL_S, KnownDoor
from wesher.mesh.metadata import is_hidden
from wesher.mesh.statements import read_chain
from wesher.swim.event import PushPullFinished


class DoorVisits:
    """Records where members answer, and returns there regularly."""

    def __init__(self, core: Core) -> None:
        self._node = core.node
        self._gossip = core.gossip
        self._local_node = core.local_node

    def on_push_pull(self, event: PushPullFinished) -> None:
        """Record the door of a member that has answered, if an owner has signed it and it can be reached directly."""
        certificate = read_chain(event.chain)
        if certificate is None or certificate.token is not None or event.dialled is None:
            return
        member = next((one for one in self._node.members() if one.name == certificate.name), None)
        if member is None or is_hidden(member.endpoint.ip, member.meta) or event.dialled.ip == certificate.address:
            return
        if self._local_node.doors.record_answer(KnownDoor(certificate.public_key, event.dialled)):
            self._local_node.save_soon()

    async def run(self) -> None:
        """Visit the doors in turn. Return if there is no owner. A revoked node pauses until it has a new token."""
        ownership, doors = self._local_node.ownership, self._local_node.doors
        while ownership.has_owner:
            doors.remove(ownership.statements.revoked)
            for endpoint in () if ownership.is_evicted else doors.take_next():
                self._node.visit(endpoint, monotonic())
            self._gossip.process_output()
            await asyncio.sleep(VISIT_INTERVAL_S)
