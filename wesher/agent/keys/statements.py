"""The owners' signed statements, such as approvals and revocations. They arrive from other nodes or from commands.

A new statement goes to gossip at once, and a revocation to the helper as well, so a revoked node loses its tunnels even
if the disk is full. The state file and the helper's own file keep the statements for the next run.
"""

from __future__ import annotations

import asyncio
import base64
import logging
import os
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Final

from wesher.agent.core import Core
from wesher.agent.events import MemberLog
from wesher.agent.helper.client import HelperClient, HelperRefused
from wesher.agent.swim.event import TurnedAway
from wesher.agent.waiting import wait_for_event
from wesher.common.admission.statements import Certificate, Revocation, find_overlapping_tokens, read_statement
from wesher.common.host.clock import format_date, monotonic, seconds_since_2020
from wesher.common.metadata.node import (
    check_room_for_token,
    decode_or_none,
    is_revoked,
    is_transient,
    read_expiry,
    read_public_key,
)
from wesher.common.wire.endpoint import Endpoint
from wesher.common.wire.extensions import SignedStatement
from wesher.common.wording.faults import CommandRefused, Fault, encode_names, read_fault

RETRY_INTERVAL_S: Final = 5.0  # for a revocation that the helper could not store, and for a look at the clock

EXPIRY_NOTICE_S: Final = 14 * 86400
"""How long before a token expires that counts as a problem, if it has live nodes. That outlasts most holidays."""

MAX_NEWS: Final = 16
"""A few new statements from another node are news, which this node gossips and logs. More at once mean that it is
catching up with what the others already know."""

IGNORED_EXPIRY_S: Final = 60.0
"""How long an ignored node is reported after its last message. Push/pulls are usually more frequent."""

MAX_IGNORED_NAMES: Final = 3  # a member can invent names forever

log = logging.getLogger("agent")


class StatementExchange:
    """Applies new statements to gossip, the helper and the state file, and then calls `on_applied`."""

    def __init__(self, core: Core, helper: HelperClient, member_log: MemberLog, on_applied: Callable[[], None]) -> None:
        self._node = core.node
        self._gossip = core.gossip
        self._local_node = core.local_node
        self._ownership = core.local_node.ownership
        self._known_nodes = core.known_nodes
        self._rng = core.rng
        self._subnets = [route.network for route in core.config.routes]
        self._helper = helper
        self._member_log = member_log
        self._on_applied = on_applied

        self._revoked_in_helper: set[bytes] = set()
        self._helper_error = 0  # the errno of the last revocation that the helper could not store
        self._revoking = asyncio.Lock()  # a command and the task may be sending the same revocations
        self._changed = asyncio.Event()

        self._logged_problem = ""
        self._ignored: dict[str, tuple[float, bytes]] = {}  # unapproved nodes by name: when last heard of, metadata
        self._owner_disagreements: dict[str, float] = {}  # when each node last disagreed, by name or address

    # --- problems

    @property
    def problems(self) -> list[str]:
        """The encoded faults that concern ownership."""
        if not self._ownership.has_owner:
            if self._has_signed_member() or self.ignored_names:
                return [Fault.OWNER_MISSING.encode()]
            return []

        reports = (
            self._own_problem,
            self._describe_ignored_nodes(),
            self._token_problem,
            self._describe_expired_tokens(),
            self._describe_expiring_tokens(),
        )
        return [report for report in reports if report]

    def _describe_ignored_nodes(self) -> str:
        names = self.ignored_names
        if not names:
            return ""
        return Fault.UNSIGNED_IGNORED.encode(encode_names(names))

    def _has_signed_member(self) -> bool:
        for member in self._node.get_live_others():
            meta = decode_or_none(member.meta)
            if meta is not None and meta.is_signed:
                return True
        return False

    @property
    def _token_problem(self) -> str:
        """The encoded fault for overlapping ranges, which owners can sign if they don't know of each other's tokens."""
        pair = find_overlapping_tokens(self._ownership.statements.tokens)
        if pair is None:
            return ""
        patterns = [f"{token.prefix}*" for token in pair]
        return Fault.TOKENS_OVERLAP.encode(encode_names(patterns))

    def _describe_expired_tokens(self) -> str:
        """Return an encoded fault for the ignored nodes that still run although their tokens have expired, else ""."""
        expiries = {name: read_expiry(meta) for name, meta in self._list_recently_ignored().items()}
        expiries |= self._ownership.list_expired_callers(IGNORED_EXPIRY_S)

        live_names = {member.name for member in self._node.members() if member.is_live}
        expired = {
            name: expires_at
            for name, expires_at in expiries.items()
            if self._ownership.has_passed(expires_at) and name not in live_names
        }
        if not expired:
            return ""
        return Fault.TOKEN_EXPIRED.encode(encode_names(expired), format_date(min(expired.values())))

    def _describe_expiring_tokens(self) -> str:
        """Return an encoded fault for the live nodes whose token expires next, if that is within EXPIRY_NOTICE_S, else
        an empty string."""
        soon = seconds_since_2020() + EXPIRY_NOTICE_S
        expiring = {}
        for member in self._node.members():
            if not member.is_live:
                continue
            expires_at = read_expiry(member.meta)  # 0 for never
            if 0 < expires_at <= soon and not self._ownership.has_passed(expires_at):
                expiring[member.name] = expires_at
        if not expiring:
            return ""

        first_expiry = min(expiring.values())
        names = sorted(name for name, expires_at in expiring.items() if expires_at == first_expiry)
        return Fault.TOKEN_EXPIRES.encode(encode_names(names), format_date(first_expiry))

    def _list_recently_ignored(self) -> dict[str, bytes]:
        """Return the metadata of the nodes that gossip has ignored within IGNORED_EXPIRY_S, by name."""
        now = monotonic()
        return {name: meta for name, (heard_at, meta) in self._ignored.items() if now - heard_at < IGNORED_EXPIRY_S}

    @property
    def _own_problem(self) -> str:
        """The encoded fault that explains why the members ignore this node, or an empty string if they don't."""
        ownership = self._ownership
        if ownership.is_revoked:
            if ownership.public_key in ownership.statements.revoked:
                return Fault.KEY_REVOKED_HERE.encode()
            return Fault.TOKEN_REVOKED_HERE.encode()
        if ownership.has_passed(ownership.expires_at):
            return Fault.TOKEN_EXPIRED_HERE.encode(format_date(ownership.expires_at))
        if not ownership.needs_approval:
            return ""

        name = self._node.identity.name
        is_name_reserved_for_token = any(name.startswith(token.prefix) for token in ownership.statements.tokens)
        if is_name_reserved_for_token:
            return Fault.NEEDS_TOKEN.encode()
        return Fault.NOT_SIGNED_HERE.encode()

    @property
    def ignored_names(self) -> list[str]:
        """Up to MAX_IGNORED_NAMES nodes that this node's owners haven't approved, and that it has dialled or heard of.

        Empty if this node is revoked or its token has expired, which is reason enough for it to be alone.
        """
        if self._ownership.is_revoked or self._ownership.has_passed(self._ownership.expires_at):
            return []
        names = self._list_unapproved_in_gossip() + self._list_unapproved_dialled()
        return list(dict.fromkeys(names))[:MAX_IGNORED_NAMES]

    def _list_unapproved_in_gossip(self) -> list[str]:
        """Return the recently ignored nodes that simply lack approval: they have neither expired nor been revoked, and
        no member or certificate has their name by now."""
        statements = self._ownership.statements
        accepted_names = {member.name for member in self._node.members()}
        accepted_names.update(certificate.name for certificate in statements.certificates)

        names = []
        for name, meta in self._list_recently_ignored().items():
            has_expired = self._ownership.has_passed(read_expiry(meta))
            if not has_expired and name not in accepted_names and not is_revoked(meta, statements.revoked):
                names.append(name)
        return names

    def _list_unapproved_dialled(self) -> list[str]:
        """Return the names or addresses of the nodes that have recently disagreed about the owner when dialled.

        Once this node has a live member, only the remembered members that are missing count.
        """
        names = list(self._list_recent_disagreements(monotonic()))
        live_names = self._list_live_names()
        if not live_names:
            return names
        remembered_names = {node.name for node in self._known_nodes.nodes if not node.is_mere_contact}
        return [name for name in names if name in remembered_names and name not in live_names]

    def _list_recent_disagreements(self, now: float) -> dict[str, float]:
        """Return the entries of `_owner_disagreements` that are less than IGNORED_EXPIRY_S old."""
        return {name: at for name, at in self._owner_disagreements.items() if now - at < IGNORED_EXPIRY_S}

    def _list_live_names(self) -> set[str]:
        return {member.name for member in self._node.get_live_others()}

    def explain_absence(self, name: str) -> str:
        """Return an encoded fault if the node `name` is unapproved, revoked or expired, else an empty string."""
        if name in self.ignored_names:
            return Fault.PEER_NOT_SIGNED.encode()

        meta = self._known_nodes.get_metadata(self._node.members()).get(name)
        revoked = self._ownership.statements.revoked
        if read_public_key(meta) in revoked:
            return Fault.PEER_REVOKED.encode()
        if is_revoked(meta, revoked):
            return Fault.PEER_TOKEN_REVOKED.encode()
        if self._ownership.has_passed(read_expiry(meta)):
            return Fault.PEER_TOKEN_EXPIRED.encode()
        return ""

    def on_node_ignored(self, name: str, meta: bytes) -> None:
        """Record that gossip has mentioned an unapproved node. Revoked nodes don't count."""
        if is_revoked(meta, self._ownership.statements.revoked):
            return

        now = monotonic()
        for ignored_name, (heard_at, _) in list(self._ignored.items()):
            if now - heard_at >= IGNORED_EXPIRY_S:
                del self._ignored[ignored_name]
        if name in self._ignored or len(self._ignored) < MAX_IGNORED_NAMES:
            self._ignored[name] = now, meta

    def on_turned_away(self, endpoint: Endpoint, reason: TurnedAway) -> None:
        """Record that the node at `endpoint` disagrees about the owner, if that is the `reason` for a failed exchange.

        The record later explains why a member is missing, or why this node is alone.
        """
        is_same_owner = reason in (TurnedAway.NOT_ACCEPTED, TurnedAway.SAME_KEY)
        if is_same_owner:
            return
        ip = str(endpoint.ip)
        nodes_there = [node for node in self._known_nodes.nodes if ip in (node.gossip_addr, node.proven_addr)]
        if any(is_revoked(node.meta, self._ownership.statements.revoked) for node in nodes_there):
            return  # a revoked node is expected to disagree

        now = monotonic()
        self._owner_disagreements = self._list_recent_disagreements(now)  # drops the old ones

        # Record the disagreement for each permanent member that is missing at this address.
        live_names = self._list_live_names()
        missing_names = [
            node.name
            for node in nodes_there
            if node.meta and node.name not in live_names and not is_transient(node.meta)
        ]
        for name in missing_names:
            self._owner_disagreements[name] = now

        # Any other host is a stranger. It only matters while this node is alone, and is then recorded by its address.
        if not missing_names and not live_names:
            self._owner_disagreements[ip] = now

    # --- statements

    def on_statements_received(self, statements: Sequence[SignedStatement]) -> None:
        """Merge another node's statements. `Ownership` gives up on a batch after too many bad signatures, so they are
        shuffled: every valid one gets through eventually."""
        unknown = self._select_unknown(statements)
        shuffled = self._rng.sample(unknown, len(unknown))
        if self._ownership.merge(shuffled):
            self._on_merged(unknown, is_from_command=False)

    async def add_statements(self, arguments: Mapping[str, Any]) -> dict[str, Any]:
        """Add statements that a command has signed, and return once this node has applied them.

        Raise CommandRefused, and add none, unless all of them are valid here.
        """
        try:
            raw_statements = [base64.b64decode(text, validate=True) for text in arguments["statements"]]
            statements = [SignedStatement.from_bytes(raw) for raw in raw_statements]
        except (KeyError, TypeError, ValueError):
            raise CommandRefused(Fault.BAD_REQUEST.encode()) from None

        if not self._ownership.is_valid_batch(statements):
            raise CommandRefused(Fault.WRONG_SIGNATURE.encode())
        if self._ownership.includes_token_certificate(statements):
            try:
                check_room_for_token(self._subnets)
            except ValueError:
                raise CommandRefused(Fault.TOO_MANY_ROUTES.encode()) from None

        unknown = self._select_unknown(statements)
        if self._ownership.merge_local(statements):
            self._on_merged(unknown, is_from_command=True)
        await self._apply()
        return {}

    async def list_statements(self) -> dict[str, Any]:
        """Return the whole set in base64, for a command that checks the signatures itself."""
        return {
            "statements": [base64.b64encode(bytes(signed)).decode("ascii") for signed in self._ownership.statements]
        }

    def _select_unknown(self, statements: Iterable[SignedStatement]) -> list[SignedStatement]:
        return [signed for signed in statements if not self._ownership.has_statement(signed)]

    def _on_merged(self, candidates: Sequence[SignedStatement], *, is_from_command: bool) -> None:
        """Gossip and report the `candidates` that the merge has accepted, and wake `run` to apply them.

        Statements count as news if they come from a command, because nobody else has them yet, or if there are at most
        MAX_NEWS. A larger batch means that this node is just catching up with what the others know. Only news is
        gossiped, and only its approvals are reported.

        Revoked members are always reported. They are also evicted at once, before gossip can tell them anything else.
        """
        new_statements = [signed for signed in candidates if self._ownership.has_statement(signed)]
        decoded = [read_statement(signed) for signed in new_statements]
        is_news = is_from_command or len(new_statements) <= MAX_NEWS
        if is_news:
            self._node.broadcast_statements(new_statements)
            self._report_approvals(statement for statement in decoded if isinstance(statement, Certificate))

        revoked_keys = {statement.public_key for statement in decoded if isinstance(statement, Revocation)}
        if revoked_keys:
            self._report_revocations(revoked_keys)
            # A revoked node is expected to disagree about the owner, so that must no longer be reported. Its entry may
            # be under an address instead of its name, so clear them all. The next dial restores those that still apply.
            self._owner_disagreements.clear()

        self._node.evict_refused(monotonic())
        self._changed.set()

    def _report_approvals(self, certificates: Iterable[Certificate]) -> None:
        """Report the nodes that these new `certificates` approve, except live members that show one already. A node
        that joins also gets the certificates of those who were members long before it."""
        approved_members = {
            member.name
            for member in self._node.get_live_others()
            if self._ownership.find_certificate(member.name, member.meta)
        }
        for certificate in certificates:
            if certificate.name not in approved_members:
                self._member_log.report("approved", certificate.name)

    def _report_revocations(self, revoked_keys: set[bytes]) -> None:
        for name, meta in self._known_nodes.get_metadata(self._node.members()).items():
            if is_revoked(meta, revoked_keys):
                self._member_log.report("revoked", name)

    async def run(self) -> None:
        """Apply new statements until cancelled. Return at once if there is no owner.

        Between statements, regularly check for expired tokens, and retry revocations that the helper couldn't store.
        """
        if not self._ownership.has_owner:
            return

        while True:
            self._changed.clear()
            await self._apply()

            while not self._changed.is_set():
                await wait_for_event(self._changed, RETRY_INTERVAL_S)
                may_admission_change = self._ownership.set_wall_clock(seconds_since_2020())
                if may_admission_change:
                    self._node.evict_refused(monotonic())
                    self._changed.set()
                await self._revoke_in_helper()
                # Even without a new statement, this node becomes approved by moving to the address in its certificate.
                self._log_own_problem()

    async def _apply(self) -> None:
        """Pass revocations to the helper, save, and advertise this node's certificate."""
        self._log_own_problem()
        self._gossip.process_output()
        await self._revoke_in_helper()
        await self._local_node.save()
        self._local_node.advertise()
        self._on_applied()

    async def _revoke_in_helper(self) -> None:
        """Send the helper the revocations that it lacks. Any that it can't store are sent again later."""
        async with self._revoking:
            previous_error = self._helper_error
            self._helper_error = 0  # an errno, or 0 as long as the helper refuses nothing
            for key, signed in list(self._ownership.statements.revoked.items()):
                if key in self._revoked_in_helper:
                    continue
                try:
                    await self._helper.revoke(key, signed.signature)
                except HelperRefused as refusal:
                    self._helper_error = refusal.errno
                else:
                    self._revoked_in_helper.add(key)

            is_new_error = bool(self._helper_error) and self._helper_error != previous_error
            if is_new_error:
                reason = os.strerror(self._helper_error)
                log.error("the helper cannot store a revocation: %s; will retry", reason)

    def _log_own_problem(self) -> None:
        """Log once when the members start ignoring this node, and once when they stop."""
        previous = self._logged_problem
        self._logged_problem = self._own_problem
        if self._logged_problem and self._logged_problem != previous:
            log.warning("%s", read_fault(self._logged_problem))
        elif previous and not self._logged_problem:
            approver = "a token" if self._ownership.has_token else "an owner"
            log.info("%s has approved this node", approver)
