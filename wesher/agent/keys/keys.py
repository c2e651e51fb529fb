"""The parts of the agent that decide who belongs to the mesh: the cluster keys, and the owner's statements."""

from __future__ import annotations

from collections.abc import Coroutine
from typing import Any

from wesher.agent.core import Core
from wesher.agent.events import LogRateLimit, MemberLog
from wesher.agent.keys.exchange import KeyExchange
from wesher.agent.keys.rotation import KeyRotation
from wesher.agent.keys.statements import StatementExchange
from wesher.agent.tunnels.helper_client import HelperClient
from wesher.agent.tunnels.peer_sync import PeerSync
from wesher.swim.event import Event, KeyRecordReceived, ReportRequested, StatementsReceived, UnsignedNodeIgnored
from wesher.wire.extensions import KeyRequest


class Keys:
    """The cluster keys and the owner's signatures.

    rotation     installs, uses and drops cluster keys
    statements   applies and passes on the owner's approvals and revocations
    exchange     fetches a key that the owner has ordered, and hands it to other members
    """

    def __init__(
        self, core: Core, helper: HelperClient, peer_sync: PeerSync, member_log: MemberLog, log_limit: LogRateLimit
    ) -> None:
        node, gossip, local_node, known_nodes = core.node, core.gossip, core.local_node, core.known_nodes
        self.rotation = KeyRotation(node, local_node, known_nodes, log_limit, member_log.history)
        self.statements = StatementExchange(
            node, gossip, local_node, known_nodes, helper, peer_sync, member_log, self._on_new_statements, core.rng
        )
        self.exchange = KeyExchange(
            node, gossip, local_node, helper, self.rotation, self.statements.on_statements_received, core.rng
        )

    def tasks(self) -> list[Coroutine[Any, Any, None]]:
        return [self.rotation.run(), self.statements.run(), self.exchange.run()]

    def on_event(self, event: Event) -> None:
        match event:
            case KeyRecordReceived(record):
                self.rotation.on_key_record_received(record)
            case StatementsReceived(statements):
                self.statements.on_statements_received(statements)
            case UnsignedNodeIgnored(name, meta):
                self.statements.on_node_ignored(name, meta)
            case ReportRequested(KeyRequest() as request, source):
                self.exchange.on_key_requested(request, source)

    def _on_new_statements(self) -> None:
        self.exchange.on_statements_changed()
