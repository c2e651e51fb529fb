"""The task that polls the sources in mesh/keys/revocation_sources.py, so that no member can hide a revocation.

A dozing node (probing/dozing.py) puts its visits off, because a revoked node does it no harm while no packet passes.
At the first packet, it makes up for all of them at once. So whenever it is in use, it knows all that it would have
known without dozing, and it never makes more visits than it would have made."""

from __future__ import annotations

import asyncio

from wesher.agent.core import Core
from wesher.agent.mesh.keys.revocation_sources import VISIT_INTERVAL_S, find_revocation_source
from wesher.agent.swim.event import PushPullFinished, StatementsReceived
from wesher.agent.swim.probing.dozing import DOZING_CHECK_S
from wesher.common.admission.statements import read_chain
from wesher.common.host.clock import monotonic
from wesher.common.state.saved_state import RevocationSource


class RevocationPolling:
    """Records where members answer, and returns there regularly."""

    def __init__(self, core: Core) -> None:
        self._node = core.node
        self._gossip = core.gossip
        self._local_node = core.local_node
        self._due_visits = 0

    def on_push_pull(self, event: PushPullFinished) -> None:
        source = find_revocation_source(event)
        if source is not None and self._local_node.revocation_sources.record_answer(source):
            self._local_node.save_soon()

    def on_statements(self, event: StatementsReceived) -> None:
        """If the statements answer a knock at a node's door (swim/door.py), record whose certificate it has shown."""
        if event.door is None:
            return
        certificate = read_chain(event.statements[:1])
        if certificate is not None:
            self._local_node.revocation_sources.record_knock(RevocationSource(certificate.public_key, event.door))

    async def run(self) -> None:
        """Visit the sources in turn. Return if there is no owner. A revoked node pauses until it has a new token."""
        while self._local_node.ownership.has_owner:
            self._due_visits += 1
            if not self._node.is_dozing(monotonic()) or self._due_visits * VISIT_INTERVAL_S >= DOZING_CHECK_S:
                self.make_due_visits()
                self._gossip.process_output()
            await asyncio.sleep(VISIT_INTERVAL_S)

    def make_due_visits(self) -> None:
        """Start the visits that are due, including any that this node has put off."""
        if not self._due_visits:
            return
        ownership = self._local_node.ownership
        sources = self._local_node.revocation_sources
        sources.remove(ownership.statements.revoked)
        if not ownership.is_revoked:
            for endpoint in sources.take_next(self._due_visits):
                self._node.visit(endpoint, monotonic())
        self._due_visits = 0
