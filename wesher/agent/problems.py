"""Problems that a node can only infer from gossip: it is unreachable, its name is taken, or a clock is wrong.

A node that can connect out but can't be reached sees nothing wrong, except that the others keep suspecting it and it
keeps refuting that. Unless its address is configured, it goes on to detect that it is hidden, which solves the problem
as long as some public node can relay for it.

Clocks matter in two ways. A node takes its first incarnation from its clock, and ignores members whose incarnation is
decades ahead of it (swim/members.py). WireGuard also rejects a handshake that is older than the last one with the same
key, so a clock that has gone back is worth mentioning, but only while handshakes go unanswered
(mesh/paths/unanswered.py).
"""

from __future__ import annotations

import logging
from collections.abc import Collection, Iterable
from math import inf
from typing import Final, TypeVar

from wesher.agent.core import Core
from wesher.agent.events import LogRateLimit
from wesher.agent.swim.event import (
    ClockSkewDetected,
    Event,
    LocalNodeSuspected,
    MemberGone,
    MemberJoined,
    MemberSuspected,
    NameConflictDetected,
    NamesakeRefuted,
    PushPullFinished,
)
from wesher.agent.swim.member import Identity, Member
from wesher.common.config.destinations import Destination
from wesher.common.host.clock import monotonic, seconds_since_2020
from wesher.common.metadata.node import decode_or_none, is_hidden
from wesher.common.state.saved_state import SavedState
from wesher.common.wire.endpoint import Endpoint
from wesher.common.wire.messages import NodeState
from wesher.common.wording.faults import Fault, encode_names, read_fault
from wesher.common.wording.text import escape_name

SUSPICION_EXPIRY_S: Final = 120.0

MAX_TUNNEL_SILENCE_S: Final = 20.0
"""How long after the last suspicion a hidden node's tunnels count as broken. A laptop's recover on the next network."""

MIN_SUSPICIONS: Final = 3
"""One or two suspicions are normal after a crash or a brief stop."""

MIN_SUSPICION_SPAN_S: Final = 10.0
"""The time from the first of these suspicions to the last."""

MIN_ABSENCE_S: Final = 10.0
"""How long a public node or a relay must be missing to count as a problem. A restart takes less."""

SKEW_EXPIRY_S: Final = 60.0
"""How long a member is reported after its last ignored message. Push/pulls are usually more frequent."""

MAX_NAMES: Final = 3
"""Only the first few members with a skewed clock are reported, because an attacker can invent names forever."""

MIN_LAG_MINUTES: Final = 2
"""A shorter lag would be over before anyone had read about it."""

MIN_CONFLICT_S: Final = 60.0
"""How long two addresses must keep claiming a name before that is logged. A node that crashes and returns at another
address contradicts its last run until the members have given that up, and old gossip can do so a little longer."""

CONFLICT_EXPIRY_S: Final = 600.0
"""A rival repeats its claim with each push/pull, but only to one member at a time."""

MAX_CONFLICTS: Final = 64  # a member can invent addresses forever

OTHER_KEY_EXPIRY_S: Final = 90.0  # a missing member is tried more often than that

_CERTAIN_CAUSES: Final = frozenset(
    (
        Fault.NAME_TAKEN,
        Fault.TOKEN_NAME_TAKEN,
        Fault.NAME_SHARED,
        Fault.KEY_SHARED,
        Fault.KEY_REVOKED_HERE,
        Fault.TOKEN_REVOKED_HERE,
        Fault.TOKEN_EXPIRED_HERE,
        Fault.NOT_SIGNED_HERE,
        Fault.NEEDS_TOKEN,
        Fault.ADDRESS_LOST,
    )
)
"""Each of these keeps a node out of the mesh."""

_CAUSES_IF_CUT_OFF: Final = _CERTAIN_CAUSES | {
    Fault.OWNER_MISSING,
    Fault.UNSIGNED_IGNORED,
    Fault.CLOCK_AHEAD,
    Fault.OTHER_KEY,
    Fault.NOT_ACCEPTED,
    Fault.JOINS_ITSELF,
    Fault.NO_ANSWER,
}
"""These explain why a node is cut off, if it is. Otherwise they only concern some of the other nodes."""

_SYMPTOMS: Final = frozenset(
    (
        Fault.NO_PUBLIC_MEMBER,
        Fault.NO_RELAY,
        Fault.NOT_REACHED,
        Fault.TUNNELS_SILENT,
        Fault.NETWORK_MISSING,
        Fault.NETWORK_GATEWAY_DOWN,
        Fault.NETWORK_WITHOUT_TUNNEL,
    )
)
"""What a node that is out of the mesh notices next."""

_Key = TypeVar("_Key")

log = logging.getLogger("agent")


def put_causes_first(problems: Iterable[str], *, is_alone: bool) -> list[str]:
    """Return the encoded `problems`, starting with those that keep this node out of the mesh.

    If there is such a cause, the problems that merely follow from it are left out.
    """
    faults = {problem: read_fault(problem).fault for problem in problems}
    is_cut_off = is_alone or Fault.NO_PUBLIC_MEMBER in faults.values()
    possible_causes = _CAUSES_IF_CUT_OFF if is_cut_off else _CERTAIN_CAUSES

    causes = [problem for problem, fault in faults.items() if fault in possible_causes]
    if not causes:
        # The lack of a public member is usually a symptom. With nothing else to blame, it counts as the cause.
        causes = [problem for problem, fault in faults.items() if fault is Fault.NO_PUBLIC_MEMBER]
    if not causes:
        return list(faults)

    unrelated = [problem for problem, fault in faults.items() if problem not in causes and fault not in _SYMPTOMS]
    return causes + unrelated


class ProblemMonitor:
    """Watches gossip for the problems that belong to no other part: names, reachability and clocks.

    Each problem is an encoded fault, or an empty string if all is well.
    """

    def __init__(self, core: Core, saved: SavedState, log_limit: LogRateLimit) -> None:
        self.name_problem = ""  # set while the members know another node by this node's name
        self.clock_skew = ClockSkewMonitor()
        self._reachability = ReachabilityMonitor()

        self._node = core.node
        self._ownership = core.local_node.ownership
        self._pinned = core.local_node.session.pinned
        self._last_run = find_last_run(saved) if self._pinned.owners else 0  # without an owner, each run has a new key
        self._conflicts: dict[tuple[str, Endpoint], float] = {}  # when each rival first claimed a member's name
        self._other_key: tuple[Endpoint, float] | None = None  # where and when a node last had another cluster key
        self._log_limit = log_limit

        self.egress_problem = describe_blocked_port(core.config.destinations, self._pinned.destinations)
        if self.egress_problem:
            log.warning("%s", read_fault(self.egress_problem))

    @property
    def clock_skew_problem(self) -> str:
        return self.clock_skew.describe_problem(monotonic())

    @property
    def clock_lag_problem(self) -> str:
        return describe_lag(self._last_run, seconds_since_2020())

    def list_reachability_problems(self) -> list[str]:
        """Return two encoded faults, each empty if all is well: whether members reach this node, and whether it has
        the public nodes and relays that it needs."""
        identity = self._node.identity
        members = self._node.members()
        neighbours = [member.name for member in members if self._node.locate(member) != member.endpoint]
        return [
            self._reachability.describe_problem(identity, monotonic(), is_approved=bool(self._ownership.chain)),
            describe_missing_relay(identity, members, neighbours, monotonic()),
        ]

    @property
    def other_key_problem(self) -> str:
        """The encoded fault if the public nodes seem gone to this hidden one because it has slept through a change of
        the cluster key, else ""."""
        if self._other_key is None:
            return ""
        if Fault.NO_PUBLIC_MEMBER.encode() not in self.list_reachability_problems():
            return ""
        endpoint, seen_at = self._other_key
        if monotonic() - seen_at >= OTHER_KEY_EXPIRY_S:
            return ""
        return Fault.OTHER_KEY.encode(encode_names([str(endpoint.ip)]))

    def on_event(self, event: Event) -> None:
        """Track and log the suspicions, name conflicts and clock skew that `event` reveals."""
        match event:
            case MemberSuspected(member):
                log.debug("node %s does not answer", ascii(member.name))
            case LocalNodeSuspected():
                self._reachability.on_local_node_suspected(self._node.identity.endpoint, monotonic())
            case NamesakeRefuted():
                self._reachability.on_namesake_refuted(monotonic())
            case NameConflictDetected(member, rival):
                self._on_name_conflict(member, rival)
            case MemberJoined(member) | MemberGone(member):
                self._forget_conflicts(member.name)
            case PushPullFinished(endpoint, has_other_key=True):
                self._other_key = endpoint, monotonic()
            case PushPullFinished() if not event.failure:
                self._update_name_problem(event.name_owner)
            case ClockSkewDetected(name):
                self.clock_skew.on_clock_skew_detected(name, monotonic())
                if self._take_log_slot(("ahead", name)):
                    log.warning(
                        "ignoring node %s, whose clock is decades ahead; correct whichever clock is wrong",
                        ascii(name),
                    )

    def _on_name_conflict(self, member: Member, rival: Endpoint) -> None:
        """Record that `rival` claims the name of `member`. Log that once it has gone on for MIN_CONFLICT_S, during
        which the member has stayed alive."""
        now = monotonic()
        self._conflicts = _drop_expired(self._conflicts, now, CONFLICT_EXPIRY_S)

        claim = (member.name, rival)
        if member.state is NodeState.ALIVE and len(self._conflicts) < MAX_CONFLICTS:
            self._conflicts.setdefault(claim, now)

        duration_s = now - self._conflicts.get(claim, now)  # 0 if the claim wasn't recorded
        if duration_s >= MIN_CONFLICT_S and self._take_log_slot(("conflict", member.name)):
            log.warning(
                "two nodes have the name %s, at %s and at %s; rename one of them",
                ascii(member.name),
                member.endpoint,
                rival,
            )

    def _forget_conflicts(self, member_name: str) -> None:
        self._conflicts = {(name, rival): at for (name, rival), at in self._conflicts.items() if name != member_name}

    def _update_name_problem(self, holder: Endpoint | None) -> None:
        """Set and log `name_problem` if the members know this node's name at `holder`, or clear it if that is None.

        The agent carries on regardless, because `holder` may be this node's old address.
        """
        if holder is None:
            self.name_problem = ""
            return

        fault = Fault.TOKEN_NAME_TAKEN if self._ownership.chain else Fault.NAME_TAKEN
        self.name_problem = fault.encode(holder.ip, escape_name(self._node.identity.name))
        if self._take_log_slot(self.name_problem):
            log.error("%s", read_fault(self.name_problem))

    def _take_log_slot(self, what: object) -> bool:
        return self._log_limit.allow(what, monotonic())


class ReachabilityMonitor:
    """Tracks the recent suspicions against this node. `now` is monotonic, in seconds."""

    def __init__(self) -> None:
        self._suspected_at: list[float] = []
        self._namesakes_at: list[float] = []
        self._name_shared_until = -inf
        self._endpoint: Endpoint | None = None  # the address at which members failed to reach this node

    def on_local_node_suspected(self, endpoint: Endpoint, now: float) -> None:
        """Record that this node was suspected while it advertised `endpoint`, and has refuted that."""
        if endpoint != self._endpoint:
            self._endpoint = endpoint
            self._suspected_at = []
        self._suspected_at = _with_occurrence(self._suspected_at, now)

    def on_namesake_refuted(self, now: float) -> None:
        """Record that this node has refuted gossip that came from another node with its name. Once that has recurred,
        each further time prolongs the report: a hidden node may not see its namesake's gossip for over a minute."""
        self._namesakes_at = _with_occurrence(self._namesakes_at, now)
        if now < self._name_shared_until or _is_recurring(self._namesakes_at, now):
            self._name_shared_until = now + SUSPICION_EXPIRY_S

    def describe_problem(self, identity: Identity, now: float, *, is_approved: bool = False) -> str:
        """Return the encoded fault if this node is persistently unreachable or shares its name, else ""."""
        if now < self._name_shared_until:
            fault = Fault.KEY_SHARED if is_approved else Fault.NAME_SHARED
            return fault.encode(escape_name(identity.name))

        if not _is_recurring(self._suspected_at, now) or identity.endpoint != self._endpoint:
            return ""
        if not identity.is_hidden:
            return Fault.NOT_REACHED.encode(identity.endpoint)
        if now - self._suspected_at[-1] < MAX_TUNNEL_SILENCE_S:
            return Fault.TUNNELS_SILENT.encode()
        return ""


def _with_occurrence(times: list[float], now: float) -> list[float]:
    """Return the unexpired `times` plus `now`. Events less than a second apart count as one."""
    if times and now - times[-1] < 1.0:
        return times
    return [at for at in times if now - at < SUSPICION_EXPIRY_S] + [now]


def _is_recurring(times: list[float], now: float) -> bool:
    """Return whether the unexpired `times` are numerous enough, and far enough apart, to count as a problem."""
    recent = [at for at in times if now - at < SUSPICION_EXPIRY_S]
    return len(recent) >= MIN_SUSPICIONS and recent[-1] - recent[0] >= MIN_SUSPICION_SPAN_S


def describe_missing_relay(
    identity: Identity, members: Iterable[Member], neighbours: Collection[str], now: float
) -> str:
    """Return an encoded fault if this node is hidden and has no live public member, or lacks a relay it needs, else "".

    `neighbours` are the members that reach it over a local path, and so need no relay.
    """
    if not identity.is_hidden:
        return ""

    hidden_members = []
    public_members = []
    for member in members:
        if member.name == identity.name:
            continue
        if is_hidden(member.endpoint.ip, member.meta):
            hidden_members.append(member)
        else:
            public_members.append(member)

    if any(not member.is_live and _has_just_changed(member, now) for member in public_members):
        return ""  # it may only be restarting
    live_public_members = [member for member in public_members if member.is_live]
    if not live_public_members:
        return Fault.NO_PUBLIC_MEMBER.encode()

    needing_relay = [
        member.name
        for member in hidden_members
        if member.state is NodeState.ALIVE and member.name not in neighbours and not _has_just_changed(member, now)
    ]
    if not needing_relay or any(_is_relay(member) for member in live_public_members):
        return ""
    return Fault.NO_RELAY.encode(encode_names(needing_relay), escape_name(identity.name))


def _has_just_changed(member: Member, now: float) -> bool:
    return now - member.state_changed_at < MIN_ABSENCE_S


def _is_relay(member: Member) -> bool:
    meta = decode_or_none(member.meta)
    return meta is not None and meta.is_relay


def describe_blocked_port(needed: Iterable[Destination], permitted: Collection[str]) -> str:
    """Return an encoded fault for the first `needed` destination that the egress table doesn't permit, else "".

    That happens if a separate helper has loaded the table for other options. If `permitted` is empty, nothing counts as
    blocked.
    """
    if not permitted:
        return ""
    for destination in needed:
        if str(destination) not in permitted:
            return Fault.PORT_NOT_PERMITTED.encode(destination.port)
    return ""


def find_last_run(saved: SavedState) -> int:
    """Return when the previous run last saw a live member, in seconds since 2020, or 0 if it never did."""
    return max((node.last_alive_at or 0 for node in saved.nodes), default=0)


def describe_lag(last_run: int, now: int) -> str:
    """Return an encoded fault if the clock is behind the last run, else "". Both times are in seconds since 2020."""
    minutes = (last_run - now) // 60
    return Fault.CLOCK_BEHIND.encode(minutes) if minutes >= MIN_LAG_MINUTES else ""


class ClockSkewMonitor:
    """Tracks the members that are ignored because of clock skew. `now` is monotonic, in seconds."""

    def __init__(self) -> None:
        self._detected_at: dict[str, float] = {}

    def on_clock_skew_detected(self, name: str, now: float) -> None:
        """Record that a message about the member `name` was ignored."""
        self._detected_at = _drop_expired(self._detected_at, now, SKEW_EXPIRY_S)
        if name in self._detected_at or len(self._detected_at) < MAX_NAMES:
            self._detected_at[name] = now

    def list_names(self, now: float) -> list[str]:
        return list(_drop_expired(self._detected_at, now, SKEW_EXPIRY_S))

    def describe_problem(self, now: float) -> str:
        """Return the encoded fault, or an empty string if no member was ignored recently."""
        names = self.list_names(now)
        return Fault.CLOCK_AHEAD.encode(encode_names(names)) if names else ""


def _drop_expired(times: dict[_Key, float], now: float, expiry_s: float) -> dict[_Key, float]:
    """Return the entries of `times` that are less than `expiry_s` old."""
    return {key: at for key, at in times.items() if now - at < expiry_s}
