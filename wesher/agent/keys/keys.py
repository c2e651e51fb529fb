"""Wires together the parts that decide who belongs to the mesh: the cluster keys and the owner's statements."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any, Final

from wesher.agent.core import Core
from wesher.agent.events import LogRateLimit, MemberLog
from wesher.agent.helper.client import HelperClient
from wesher.agent.keys.revocation_polling import RevocationPolling
from wesher.agent.keys.rotation import KeyRotation
from wesher.agent.keys.statements import StatementExchange
from wesher.agent.swim.event import (
    DozeDisturbed,
    DozeEnded,
    Event,
    KeyRecordReceived,
    PushPullFinished,
    StatementsReceived,
    TurnedAway,
    UnsignedNodeIgnored,
    ViewQueryFinished,
)
from wesher.agent.waiting import wait_for_event

_FIRST_SYNC_TIMEOUT_S: Final = 2.0


class Keys:
    """The cluster keys and the owner's signatures. `on_statements_applied` is called after each change of the latter.

    rotation     installs, uses and drops cluster keys
    statements   applies and passes on the owner's approvals and revocations
    polling      asks for revocations where gossip can't interfere
    """

    def __init__(
        self,
        core: Core,
        helper: HelperClient,
        member_log: MemberLog,
        log_limit: LogRateLimit,
        on_statements_applied: Callable[[], None],
    ) -> None:
        self.rotation = KeyRotation(core.node, core.local_node, core.known_nodes, log_limit, member_log.history)
        self.statements = StatementExchange(core, helper, member_log, on_statements_applied)
        self.polling = RevocationPolling(core)

    def tasks(self, first_sync: asyncio.Event) -> list[Coroutine[Any, Any, None]]:
        return [self.rotation.run(), self._run_statements(first_sync), self.polling.run()]

    async def _run_statements(self, first_sync: asyncio.Event) -> None:
        """Start applying statements after the first peer sync, or after _FIRST_SYNC_TIMEOUT_S.

        After a change of owners, the saved revocations are new to the helper, which then drops every peer that it has
        inherited and the agent hasn't confirmed. The first sync confirms them, and removes the revoked ones itself.
        """
        await wait_for_event(first_sync, _FIRST_SYNC_TIMEOUT_S)
        await self.statements.run()

    def on_event(self, event: Event) -> None:
        """Pass a gossip event about keys, statements or admission to the parts that it concerns."""
        match event:
            case KeyRecordReceived(record):
                self.rotation.on_key_record_received(record)
            case StatementsReceived(statements):
                self.statements.on_statements_received(statements)
                self.polling.on_statements(event)
            case DozeDisturbed() | DozeEnded():
                self.polling.make_due_visits()
            case UnsignedNodeIgnored(name, meta):
                self.statements.on_node_ignored(name, meta)
            case PushPullFinished(failure=TurnedAway() as reason) | ViewQueryFinished(failure=TurnedAway() as reason):
                self.statements.on_turned_away(event.endpoint, reason)
            case PushPullFinished() if not event.failure:
                self.polling.on_push_pull(event)
