"""The owners' signed statements, such as approvals and revocations. They arrive from members or from commands.

A new statement goes to gossip at once, and a revocation to the helper as well, so a revoked node loses its tunnels even
if the disk is full. The state file and the helper's own file keep the statements for the next run.

Members ignore a node that has no certificate. It therefore polls a random member with a push/pull every
REQUEST_INTERVAL_S, and picks up its certificate soon after an owner has approved it.
"""

from __future__ import annotations

import asyncio
import base64
import logging
import os
from collections.abc import Callable, Mapping, Sequence
from random import Random
from typing import Any, Final

from wesher.agent.events import MemberLog
from wesher.agent.local_node import LocalNode
from wesher.agent.transport import GossipTransport
from wesher.agent.tunnels.helper_client import HelperClient, HelperRefused
from wesher.agent.tunnels.peer_sync import PeerSync
from wesher.agent.waiting import wait_for_event
from wesher.faults import CommandRefused, Fault, encode_names, read_fault
from wesher.host.clock import monotonic
from wesher.mesh.known_nodes import KnownNodes
from wesher.mesh.metadata import decode_or_none, is_hidden, read_public_key
from wesher.mesh.statements import Statements
from wesher.swim.node import Node
from wesher.wire.extensions import SignedStatement

REQUEST_INTERVAL_S: Final = 5.0

IGNORED_EXPIRY_S: Final = 60.0
"""How long an ignored node is reported after its last message. Push/pulls are usually more frequent."""

MAX_IGNORED_NAMES: Final = 3  # an attacker with the cluster key can invent names forever

log = logging.getLogger("agent")


class StatementExchange:
    """Applies new statements to gossip, the helper and the state file. `on_changed` is called when some arrive."""

    def __init__(
        self,
        node: Node,
        gossip: GossipTransport,
        local_node: LocalNode,
        known_nodes: KnownNodes,
        helper: HelperClient,
        peer_sync: PeerSync,
        member_log: MemberLog,
        on_changed: Callable[[], None],
        rng: Random,
    ) -> None:
        self._node = node
        self._gossip = gossip
        self._local_node = local_node
        self._ownership = local_node.ownership
        self._known_nodes = known_nodes
        self._helper = helper
        self._peer_sync = peer_sync
        self._member_log = member_log
        self._rng = rng
        self._revoked_in_helper: set[bytes] = set()
        self._on_changed = on_changed
        self._helper_error = 0  # the errno of the last revocation that the helper could not store
        self._logged_problem = ""
        self._ignored: dict[str, tuple[float, bytes | None]] = {}  # the time and the public key, by name
        self._revoking = asyncio.Lock()  # a command and the task may be sending the same revocations
        self._changed = asyncio.Event()
        self._changed.set()

    @property
    def problems(self) -> list[str]:
        """The encoded faults that concern ownership."""
        if not self._ownership.has_owner:
            metas = [decode_or_none(member.meta) for member in self._node.members() if member.is_live]
            return [Fault.OWNER_MISSING.encode()] * any(meta and meta.certificate for meta in metas)
        own, ignored = self._own_problem, self.ignored_names
        found = [own] if own else []
        return [*found, Fault.UNSIGNED_IGNORED.encode(encode_names(ignored))] if ignored else found

    @property
    def _own_problem(self) -> str:
        """The encoded fault that explains why the members ignore this node, or an empty string if they don't."""
        if self._ownership.is_evicted:
            return Fault.EVICTED_HERE.encode()
        return Fault.NOT_SIGNED_HERE.encode() if self._ownership.needs_approval else ""

    @property
    def ignored_names(self) -> list[str]:
        """Up to MAX_IGNORED_NAMES nodes that are trying to join without approval.

        Empty if this node is revoked, which is reason enough for it to ignore everyone.
        """
        if self._ownership.is_evicted:
            return []
        others = {member.name for member in self._node.members()}
        others |= {certificate.name for certificate in self._ownership.statements.waiting}
        now, revoked = monotonic(), self._ownership.revoked
        recent = [(name, key) for name, (at, key) in self._ignored.items() if now - at < IGNORED_EXPIRY_S]
        return [name for name, key in recent if name not in others and key not in revoked]

    def explain_absence(self, name: str) -> str:
        """Return an encoded fault if the node `name` is unapproved or revoked, else an empty string."""
        if name in self.ignored_names:
            return Fault.PEER_NOT_SIGNED.encode()
        key = read_public_key(self._known_nodes.get_metadata(self._node.members()).get(name))
        return Fault.PEER_REVOKED.encode() if key in self._ownership.revoked else ""

    def on_node_ignored(self, name: str, meta: bytes) -> None:
        """Record that an unapproved node tried to join. Revoked nodes don't count, since they may try forever."""
        key = read_public_key(meta)
        if key in self._ownership.revoked:
            return
        now = monotonic()
        self._ignored = {known: seen for known, seen in self._ignored.items() if now - seen[0] < IGNORED_EXPIRY_S}
        if name in self._ignored or len(self._ignored) < MAX_IGNORED_NAMES:
            self._ignored[name] = now, key

    def on_statements_received(self, statements: Sequence[SignedStatement]) -> None:
        """Merge statements from a member or a command. If any are new, report them and wake the tasks that apply them.

        `Ownership` gives up on a batch after too many bad signatures, so they are shuffled: every valid one gets
        through eventually.
        """
        before, shuffled = self._ownership.statements, self._rng.sample(statements, len(statements))
        if self._ownership.merge(shuffled, self._node.members()):
            self._changed.set()
            self._on_changed()
            self._report_changes(before, self._ownership.statements)

    def _report_changes(self, before: Statements, now: Statements) -> None:
        """Report the nodes that an owner has just approved or revoked."""
        for certificate in now.waiting:
            if certificate not in before.waiting:
                self._member_log.report("signed", certificate.name)
        revoked = now.revocations.keys() - before.revocations.keys()
        for name, meta in self._known_nodes.get_metadata(self._node.members()).items() if revoked else ():
            if read_public_key(meta) in revoked:
                self._member_log.report("evicted", name)

    async def add_statements(self, arguments: Mapping[str, Any]) -> dict[str, Any]:
        """Add statements that a command has signed, and return once this node has applied them.

        Raise CommandRefused unless all of them are signed by one of this node's owners.
        """
        try:
            found = [base64.b64decode(text, validate=True) for text in arguments["statements"]]
            statements = [*map(SignedStatement.from_bytes, found)]
        except (KeyError, TypeError, ValueError):
            raise CommandRefused(Fault.BAD_REQUEST.encode()) from None
        if not all(map(self._ownership.is_signed, statements)):
            raise CommandRefused(Fault.WRONG_SIGNATURE.encode())
        self.on_statements_received(statements)
        await self._apply()
        return {}

    async def run(self) -> None:
        """Apply new statements, and poll for approval, until cancelled. Return at once if there is no owner."""
        if not self._ownership.has_owner:
            return
        while True:
            self._changed.clear()
            await self._apply()
            while not self._changed.is_set():
                is_unfinished = self._ownership.needs_approval or self._helper_error
                await wait_for_event(self._changed, REQUEST_INTERVAL_S if is_unfinished else None)
                if not self._changed.is_set():
                    await self._revoke_in_helper()
                    await self._poll_for_approval()

    async def _apply(self) -> None:
        """Pass the statements to gossip and the helper, resync peers, save, and advertise this node's certificate."""
        self._log_own_problem()
        self._node.set_statements(self._ownership.statements.signed, monotonic())
        self._gossip.process_output()
        await self._revoke_in_helper()
        self._peer_sync.request_sync()  # a peer without a member can be revoked too
        await self._local_node.save()
        self._local_node.advertise()

    async def _revoke_in_helper(self) -> None:
        """Send the helper the revocations that it lacks. Any that it can't store are sent again later."""
        async with self._revoking:
            previous_error, self._helper_error = self._helper_error, 0
            for key, signed in self._ownership.statements.revocations.items():
                if key not in self._revoked_in_helper:
                    try:
                        await self._helper.revoke(key, signed.signature)
                    except HelperRefused as refusal:
                        self._helper_error = refusal.errno
                    else:
                        self._revoked_in_helper.add(key)
            if self._helper_error not in (0, previous_error):
                reason = os.strerror(self._helper_error)
                log.error("the helper cannot store a revocation: %s; will retry", reason)

    def _log_own_problem(self) -> None:
        """Log once when the members start ignoring this node, and once when they stop."""
        previous, self._logged_problem = self._logged_problem, self._own_problem
        if self._logged_problem and self._logged_problem != previous:
            log.warning("%s", read_fault(self._logged_problem))
        elif previous and not self._logged_problem:
            log.info("an owner has approved this node")

    async def _poll_for_approval(self) -> None:
        """If this node awaits approval, poll a random member for its certificate. Log any change in that state.

        It has no tunnels yet, so it prefers a public member that is known to answer.
        """
        members = self._node.get_live_others()
        members = [member for member in members if not is_hidden(member.endpoint.ip, member.meta)] or members
        members = [member for member in members if member.name in self._node.working_addresses] or members
        if members and self._ownership.needs_approval:
            await self._local_node.join(self._rng.choice(members).endpoint)
        self._log_own_problem()  # LocalNode may have found the certificate
