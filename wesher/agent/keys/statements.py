"""The owners' signed statements, such as approvals and revocations. They arrive from other nodes or from commands.

A new statement goes to gossip at once, and a revocation to the helper as well, so a revoked node loses its tunnels even
if the disk is full. The state file and the helper's own file keep the statements for the next run.
"""

from __future__ import annotations

import asyncio
import base64
import logging
import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, Final

from wesher.agent.core import Core
from wesher.agent.events import MemberLog
from wesher.agent.swim.event import TurnedAway
from wesher.agent.tunnels.helper_client import HelperClient, HelperRefused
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
        self._logged_problem = ""
        self._ignored: dict[str, tuple[float, bytes]] = {}  # the time and the metadata, by name
        self._turned_away: dict[str, float] = {}  # when each node last disagreed about the owner, by name or address
        self._revoking = asyncio.Lock()  # a command and the task may be sending the same revocations
        self._changed = asyncio.Event()

    # --- problems

    @property
    def problems(self) -> list[str]:
        """The encoded faults that concern ownership."""
        if not self._ownership.has_owner:
            is_owned = any(
                (meta := decode_or_none(one.meta)) and meta.is_signed for one in self._node.get_live_others()
            )
            return [Fault.OWNER_MISSING.encode()] if is_owned or self.ignored_names else []
        ignored = Fault.UNSIGNED_IGNORED.encode(encode_names(names)) if (names := self.ignored_names) else ""
        return [
            problem for problem in (self._own_problem, ignored, self._token_problem, *self._list_expiries()) if problem
        ]

    @property
    def _token_problem(self) -> str:
        """The encoded fault for overlapping ranges, which owners can sign if they don't know of each other's tokens."""
        pair = find_overlapping_tokens(self._ownership.statements.tokens)
        return "" if pair is None else Fault.TOKENS_OVERLAP.encode(encode_names([f"{one.prefix}*" for one in pair]))

    def _list_expiries(self) -> Iterator[str]:
        """Yield the encoded faults for the nodes whose tokens have expired but that are still running, and for those
        whose tokens will soon."""
        now, has_passed = monotonic(), self._ownership.has_passed
        live = {member.name: read_expiry(member.meta) for member in self._node.members() if member.is_live}
        heard = {name: read_expiry(meta) for name, (at, meta) in self._ignored.items() if now - at < IGNORED_EXPIRY_S}
        heard |= self._ownership.list_expired_callers(IGNORED_EXPIRY_S)
        if expired := {name: at for name, at in heard.items() if has_passed(at) and name not in live}:
            yield Fault.TOKEN_EXPIRED.encode(encode_names(expired), format_date(min(expired.values())))
        soon = seconds_since_2020() + EXPIRY_NOTICE_S
        if expiring := {name: at for name, at in sorted(live.items()) if 0 < at <= soon and not has_passed(at)}:
            first = min(expiring.values())
            names = encode_names(name for name, at in expiring.items() if at == first)
            yield Fault.TOKEN_EXPIRES.encode(names, format_date(first))

    @property
    def _own_problem(self) -> str:
        """The encoded fault that explains why the members ignore this node, or an empty string if they don't."""
        if self._ownership.is_revoked:
            is_own_key = self._ownership.public_key in self._ownership.statements.revoked
            return (Fault.KEY_REVOKED_HERE if is_own_key else Fault.TOKEN_REVOKED_HERE).encode()
        if self._ownership.has_passed(self._ownership.expires_at):
            return Fault.TOKEN_EXPIRED_HERE.encode(format_date(self._ownership.expires_at))
        if not self._ownership.needs_approval:
            return ""
        is_reserved = any(self._node.identity.name.startswith(one.prefix) for one in self._ownership.statements.tokens)
        return (Fault.NEEDS_TOKEN if is_reserved else Fault.NOT_SIGNED_HERE).encode()

    @property
    def ignored_names(self) -> list[str]:
        """Up to MAX_IGNORED_NAMES nodes that this node's owners haven't approved, and that it has dialled or heard of.

        Empty if this node is revoked or its token has expired, which is reason enough for it to be alone.
        """
        if self._ownership.is_revoked or self._ownership.has_passed(self._ownership.expires_at):
            return []
        statements, now = self._ownership.statements, monotonic()
        recent = [(name, meta) for name, (at, meta) in self._ignored.items() if now - at < IGNORED_EXPIRY_S]
        recent = [(name, meta) for name, meta in recent if not self._ownership.has_passed(read_expiry(meta))]
        others = {one.name for one in self._node.members()} | {one.name for one in statements.certificates}
        heard = [name for name, meta in recent if name not in others and not is_revoked(meta, statements.revoked)]
        live = {member.name for member in self._node.get_live_others()}
        dialled = [name for name, at in self._turned_away.items() if now - at < IGNORED_EXPIRY_S and name not in live]
        remembered = {node.name for node in self._known_nodes.nodes if not node.is_mere_contact}
        dialled = [name for name in dialled if not live or name in remembered]
        return [*dict.fromkeys((*heard, *dialled))][:MAX_IGNORED_NAMES]

    def explain_absence(self, name: str) -> str:
        """Return an encoded fault if the node `name` is unapproved or revoked, else an empty string."""
        if name in self.ignored_names:
            return Fault.PEER_NOT_SIGNED.encode()
        meta = self._known_nodes.get_metadata(self._node.members()).get(name)
        revoked = self._ownership.statements.revoked
        if read_public_key(meta) in revoked:
            return Fault.PEER_REVOKED.encode()
        if is_revoked(meta, revoked):
            return Fault.PEER_TOKEN_REVOKED.encode()
        return Fault.PEER_TOKEN_EXPIRED.encode() if self._ownership.has_passed(read_expiry(meta)) else ""

    def on_node_ignored(self, name: str, meta: bytes) -> None:
        """Record that gossip has mentioned an unapproved node. Revoked nodes don't count."""
        if is_revoked(meta, self._ownership.statements.revoked):
            return
        now = monotonic()
        self._ignored = {known: seen for known, seen in self._ignored.items() if now - seen[0] < IGNORED_EXPIRY_S}
        if name in self._ignored or len(self._ignored) < MAX_IGNORED_NAMES:
            self._ignored[name] = now, meta

    def on_turned_away(self, endpoint: Endpoint, reason: TurnedAway) -> None:
        """Record that the node at `endpoint` disagrees about the owner. That explains why a remembered node is missing,
        or why this one is alone. Any other host is a stranger, and a revoked node is expected to disagree."""
        ip, revoked, now = str(endpoint.ip), self._ownership.statements.revoked, monotonic()
        there = [node for node in self._known_nodes.nodes if ip in (node.gossip_addr, node.proven_addr)]
        is_same_owner = reason in (TurnedAway.NOT_ACCEPTED, TurnedAway.SAME_KEY)
        if is_same_owner or any(is_revoked(node.meta, revoked) for node in there):
            return
        live = {member.name for member in self._node.get_live_others()}
        missing = [node.name for node in there if node.meta and node.name not in live and not is_transient(node.meta)]
        self._turned_away = {name: at for name, at in self._turned_away.items() if now - at < IGNORED_EXPIRY_S}
        self._turned_away |= dict.fromkeys(missing or ([] if live else [ip]), now)

    # --- statements

    def on_statements_received(self, statements: Sequence[SignedStatement]) -> None:
        """Merge another node's statements. `Ownership` gives up on a batch after too many bad signatures, so they are
        shuffled: every valid one gets through eventually."""
        unknown = [signed for signed in statements if not self._ownership.has_statement(signed)]
        if self._ownership.merge(self._rng.sample(unknown, len(unknown))):
            self._on_merged(unknown, MAX_NEWS)

    async def add_statements(self, arguments: Mapping[str, Any]) -> dict[str, Any]:
        """Add statements that a command has signed, and return once this node has applied them.

        Raise CommandRefused, and add none, unless all of them are valid here.
        """
        try:
            found = [base64.b64decode(text, validate=True) for text in arguments["statements"]]
            statements = [*map(SignedStatement.from_bytes, found)]
        except (KeyError, TypeError, ValueError):
            raise CommandRefused(Fault.BAD_REQUEST.encode()) from None
        if not self._ownership.is_valid_batch(statements):
            raise CommandRefused(Fault.WRONG_SIGNATURE.encode())
        if self._ownership.includes_token_certificate(statements):
            try:
                check_room_for_token(self._subnets)
            except ValueError:
                raise CommandRefused(Fault.TOO_MANY_ROUTES.encode()) from None
        unknown = [signed for signed in statements if not self._ownership.has_statement(signed)]
        if self._ownership.merge_local(statements):
            self._on_merged(unknown, len(unknown))  # nobody else has them yet
        await self._apply()
        return {}

    async def list_statements(self) -> dict[str, Any]:
        """Return the whole set in base64, for a command that checks the signatures itself."""
        return {
            "statements": [base64.b64encode(bytes(signed)).decode("ascii") for signed in self._ownership.statements]
        }

    def _on_merged(self, candidates: Sequence[SignedStatement], max_news: int) -> None:
        """Gossip and report those of `candidates` that have made it into the set, and wake the task that applies them.
        Revoked members go at once, before gossip can tell them anything else."""
        new = [signed for signed in candidates if self._ownership.has_statement(signed)]
        decoded = [read_statement(signed) for signed in new]
        if len(new) <= max_news:
            self._node.broadcast_statements(new)
            # A node that joins also gets the certificates of those who were members long before it.
            members = {
                one.name for one in self._node.get_live_others() if self._ownership.find_certificate(one.name, one.meta)
            }
            for name in (one.name for one in decoded if isinstance(one, Certificate) and one.name not in members):
                self._member_log.report("approved", name)
        if revoked := {one.public_key for one in decoded if isinstance(one, Revocation)}:
            for name, meta in self._known_nodes.get_metadata(self._node.members()).items():
                if is_revoked(meta, revoked):
                    self._member_log.report("revoked", name)
            self._turned_away.clear()  # it may list a revoked node by its address; the others return at the next dial
        self._node.evict_refused(monotonic())
        self._changed.set()

    async def run(self) -> None:
        """Apply new statements until cancelled. Return at once if there is no owner."""
        while self._ownership.has_owner:
            self._changed.clear()
            await self._apply()
            while not self._changed.is_set():
                await wait_for_event(self._changed, RETRY_INTERVAL_S)
                if self._ownership.set_wall_clock(seconds_since_2020()):
                    self._node.evict_refused(monotonic())
                    self._changed.set()
                await self._revoke_in_helper()
                self._log_own_problem()  # this node may have moved to the address that was signed for it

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
            previous_error, self._helper_error = self._helper_error, 0
            for key, signed in list(self._ownership.statements.revoked.items()):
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
            log.info("%s has approved this node", "a token" if self._ownership.has_token else "an owner")
