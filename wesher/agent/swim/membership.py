"""The members as this node sees them, itself included.

The rules in members.py decide whether a message about a member is accepted. An accepted message updates the table,
becomes an event and is passed on, so a node gossips only what it believes. It refutes false messages about itself.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection
from dataclasses import dataclass, replace
from ipaddress import IPv4Address, IPv6Address
from math import inf
from typing import Final

from wesher.agent.swim.address_change import MOVE_S, AddressChange
from wesher.agent.swim.admission import AdmissionControl
from wesher.agent.swim.config import SwimConfig
from wesher.agent.swim.ended_incarnations import EndedIncarnations
from wesher.agent.swim.event import (
    ClockSkewDetected,
    Event,
    LocalNodeSuspected,
    MemberEvicted,
    MemberForgotten,
    MemberGone,
    MemberJoined,
    MemberSuspected,
    MemberUpdated,
    NameConflictDetected,
    NamesakeRefuted,
    UnknownNodeGone,
    UnsignedNodeIgnored,
)
from wesher.agent.swim.forgetting import ForgetDecision, ForgetStore, decide_forget, make_forget_message
from wesher.agent.swim.member import Identity, Member
from wesher.agent.swim.members import Decision, Members, can_take_over_name, decide_alive, decide_dead, decide_suspect
from wesher.agent.swim.name_takeovers import NameTakeovers
from wesher.agent.swim.outbox import Outbox
from wesher.agent.swim.probing.probe import Probe, ProbeFailed, ProbePurpose, ProbeStep, ProbeSucceeded, StreamPing
from wesher.agent.swim.probing.prober import Prober
from wesher.agent.swim.probing.suspicion import Suspicion
from wesher.agent.swim.streams.push_pull import is_protocol_compatible
from wesher.common.wire.endpoint import Endpoint, make_endpoint
from wesher.common.wire.extensions import ForgetMessage
from wesher.common.wire.messages import Alive, Dead, NodeState, PushPull, Suspect
from wesher.common.wire.timestamps import is_ahead_of_clock

INCARNATION_RESET_MARGIN_S: Final = 600
"""How far this node's incarnation may exceed `compute_max_valid_time` before it is reset to the current time. Clock
skew can push a refutation a few minutes past that limit, and the node then keeps its incarnation, because members would
ignore a lower one at first."""

DEAD_REPLY_INTERVAL_S: Final = 1.0
"""A member gets at most one dead reply in this many seconds, because an attacker can replay announcements."""

_UINT32_MODULUS: Final = 1 << 32


@dataclass(eq=False, repr=False)
class Membership:
    """The member table and everything that changes it. New events are appended to `events`. `is_admitted` says whether
    a node with a given name and metadata may be a member, `is_hidden` whether a member with a given address and
    metadata is hidden, and `is_same_node` whether two sets of metadata belong to the same node.

    `requires_certificates` means that every member has one. Nobody can take a name from the key that it is signed for,
    so a member's newest announcement wins at any address, and the member refutes one that isn't its own. That undoes
    what a revoked member has said about others, whichever node believed it."""

    _config: SwimConfig
    _identity: Identity
    _members: Members
    _outbox: Outbox
    _prober: Prober
    _admission: AdmissionControl
    _forget_store: ForgetStore
    _ended_incarnations: EndedIncarnations
    _counters: Counter[str]
    _events: list[Event]
    _is_admitted: Callable[[str, bytes], bool]
    _is_hidden: Callable[[IPv4Address | IPv6Address, bytes], bool]
    _is_same_node: Callable[[bytes, bytes], bool]
    _requires_certificates: bool = False

    def __post_init__(self) -> None:
        self._suspicions: dict[str, Suspicion] = {}
        self._name_takeovers = NameTakeovers(self._config.probe_interval)
        self._address_change = AddressChange()
        self._newcomers: dict[str, Alive] = {}  # those that are being probed, because the table is full
        self._wall_clock_offset = 0.0
        self._dead_reply_names: set[str] = set()  # those that have had a dead reply since `_dead_replies_since`
        self._dead_replies_since = 0.0

    @property
    def deadline(self) -> float:
        """The time at which `expire` must be called next."""
        first_timeout = min((suspicion.deadline for suspicion in self._suspicions.values()), default=inf)
        return min(first_timeout, self._name_takeovers.deadline, self._address_change.deadline)

    @property
    def me(self) -> Member:
        """This node's own entry in the table."""
        member = self._members.get(self._identity.name)
        assert member is not None  # noqa: S101 - added at the start and never removed
        return member

    def is_takeover_pending(self, name: str) -> bool:
        """Return whether another address's claim to `name`, whose holder is gone, is being checked."""
        return self._name_takeovers.is_pending(name)

    # --- commands

    def add_local_node(self, meta: bytes, incarnation: int, now: float) -> None:
        """Add this node to the table, and announce it."""
        me = self._identity
        self._members.put(Member(me.name, me.addr, me.port, meta, incarnation, NodeState.ALIVE, now, me.vsn))
        self._announce(meta, incarnation)

    def update_meta(self, meta: bytes) -> None:
        """Announce new metadata, or during an address change, hold it back to go out with the new address."""
        if self._address_change.is_in_progress:
            # the direct recipients got the next incarnation already, with the old metadata
            incarnation = self._next_incarnation()
            self._members.put(replace(self.me, meta=meta, incarnation=incarnation))
        else:
            self._announce(meta, self._next_incarnation())

    def set_wall_clock(self, seconds_since_2020: int, now: float) -> None:
        self._wall_clock_offset = seconds_since_2020 - now

    def reset_incarnation_if_ahead(self, now: float) -> None:
        """Announce the current time as this node's incarnation if the old one is so far ahead of the clock that members
        ignore it, which a wrong clock or an attack can cause."""
        today = self._seconds_since_2020(now)
        if is_ahead_of_clock(self.me.incarnation - INCARNATION_RESET_MARGIN_S, today) and not self._is_leaving:
            self._announce(self.me.meta, today)

    def leave(self, now: float, *, is_for_good: bool) -> None:
        """Mark this node as left and broadcast that, cancelling any address change. If it `is_for_good`, also have all
        nodes forget this one. They ignore that until they have the leave, but both messages are repeated."""
        # During a change of address, some members have the next incarnation already.
        incarnation = self._next_incarnation() if self._address_change.is_in_progress else self.me.incarnation
        self._address_change.end()
        self._mark_self_left(incarnation, now)
        if is_for_good:
            today = self._seconds_since_2020(now)
            self._store_and_broadcast(make_forget_message(self._identity.name, incarnation, today), today)

    def advertise_address(self, meta: bytes, direct_recipients: Collection[str], now: float) -> None:
        """Start to move this node to the identity's new address, with the metadata `meta` (address_change.py).

        All members are told now that this node has left its old address, and `expire` announces the new address once
        that leave has spread. The `direct_recipients` get both messages at once."""
        if len(self._members) == 1 and not self._address_change.is_in_progress:
            # Nobody knows the old address, so the new one can be announced at once.
            self.add_local_node(meta, self._next_incarnation(), now)
            return

        is_new_change = self._address_change.begin(now)
        if is_new_change:
            self._mark_self_left(self.me.incarnation, now)
        else:
            # An earlier change is still in progress, and has sent its address with this node's incarnation plus one.
            # Raise this node's incarnation to match, so that the newer address is sent with a higher one.
            self._members.put(replace(self.me, incarnation=self._next_incarnation()))
        self._members.put(replace(self.me, meta=meta))

        # Members accept the new address once pings to the old one go unanswered. But this host may still receive those
        # pings at its `local_ip`. Setting `is_moving` has it ignore them for MOVE_S (`Identity.is_for_former_address`).
        is_advertising_non_local_ip = self._identity.local_ip is not None  # behind a cloud's NAT, or hidden
        if is_advertising_non_local_ip:
            self._identity.is_moving = True
            self._address_change.checks_end_at = now + MOVE_S
        self._send_address_change(direct_recipients, now)

    def announce_on_link(self) -> None:
        """Announce this node to all nodes on its link, unless it is leaving or in the middle of an address change."""
        if not self._is_leaving:
            self._outbox.send_on_link(self._identity.link, self.me.as_alive())

    def forget(self, name: str, now: float) -> None:
        """Make all nodes forget `name`: now if it is gone, on its death if it is suspect, and not if it is alive."""
        known = self._members.get(name)
        today = self._seconds_since_2020(now)
        last_incarnation = 0 if known is None else known.incarnation
        self.on_forget_message(make_forget_message(name, last_incarnation, today), now)

    # --- received messages

    def on_forget_message(self, message: ForgetMessage, now: float) -> None:
        """Apply, defer, refute or ignore a forget message (forgetting.py), and pass it on if it is new and accepted."""
        known = self._members.get(message.node)
        is_self = message.node == self._identity.name
        today = self._seconds_since_2020(now)
        match decide_forget(known, message, is_self=is_self, is_leaving=self._is_leaving, seconds_since_2020=today):
            case ForgetDecision.REFUTE:
                self._refute(message.incarnation)
            case ForgetDecision.DEFER:
                self._store_and_broadcast(message, today)
            case ForgetDecision.APPLY:
                is_new = self._store_and_broadcast(message, today)
                if is_new or known is not None:  # a member in the table goes even if the message wasn't stored
                    self._forget(message)
            case _:
                pass

    def _store_and_broadcast(self, message: ForgetMessage, today: int) -> bool:
        """Store and broadcast a forget message if it is new, and return whether it was. Any message that it displaces
        also leaves the broadcast queue, so that a flood cannot fill the queue."""
        before = self._forget_store.list_messages()
        is_new = self._forget_store.add(message, today)
        if is_new:
            for displaced in set(before).difference(self._forget_store.list_messages()):
                self._outbox.drop_extension(displaced)
            self._outbox.broadcast_extension(message)
        return is_new

    def _forget(self, message: ForgetMessage) -> None:
        """Remove the member if present, record its last incarnation, and tell the agent, which has a longer memory."""
        known = self._members.get(message.node)
        if known is not None:
            self._remove(known)
            self._ended_incarnations.add(known.name, known.incarnation)
        self._ended_incarnations.add(message.node, message.incarnation)
        self._events.append(MemberForgotten(message.node))

    def _remove(self, member: Member) -> None:
        """Remove a member along with its probe statistics and its queued broadcast."""
        self._members.remove(member.name)
        self._prober.drop(member.name)
        self._outbox.broadcasts.drop(member.name)

    def evict_refused(self, now: float) -> None:
        """Remove the members that are no longer admitted. Their names are free at once, even if they still answer,
        and pass to any node that is waiting for them. A revoked member learns why at the door (door.py)."""
        other_members = [member for member in self._members if member.name != self._identity.name]
        refused = [member for member in other_members if not self._is_admitted(member.name, member.meta)]
        for member in refused:
            self._suspicions.pop(member.name, None)
            self._remove(member)
            self._events.append(MemberEvicted(member))

            pending = self._name_takeovers.pop_pending(member.name)
            waiting = self._name_takeovers.pop_waiting(member.name, now)
            for successor in (pending, waiting):
                if successor is not None:
                    self._on_alive(successor, now)

    def on_member_reaped(self, member: Member) -> None:
        """Drop a reaped member's queued broadcast, and remember its last incarnation."""
        self._outbox.broadcasts.drop(member.name)
        self._remember_end(member)

    def _remember_end(self, member: Member) -> None:
        """Record the last incarnation of a member, unless it is transient (admission.py). Those would crowd out all
        others, and a replay only revives one until its first probe fails."""
        if not self._admission.is_transient(member.meta):
            self._ended_incarnations.add(member.name, member.incarnation)

    def on_message(self, message: Alive | Suspect | Dead, now: float, source: Endpoint | None = None) -> None:
        """Handle a message about a member, which came by gossip from `source`, or with a push/pull."""
        match message:
            case Alive():
                self._on_alive(message, now, source=source)
            case Suspect():
                self._on_suspect(message, now)
            case Dead():
                self._on_dead(message, now)

    def on_probe_step(self, step: ProbeStep, now: float) -> None:
        """Act on a probe's result: suspect a member, admit a newcomer, or advance a takeover. Ignore a StreamPing."""
        match step:
            case ProbeSucceeded(Probe(purpose=ProbePurpose.NEWCOMER) as probe):
                self._on_newcomer_answered(probe, now)
            case ProbeFailed(Probe(purpose=ProbePurpose.NEWCOMER) as probe):
                del self._newcomers[probe.name]
                self._admission.record_no_answer(probe.name)
            case ProbeFailed(probe) if probe.purpose.is_regular:
                self._on_suspect(Suspect(probe.incarnation, probe.name, self._identity.name), now)
            case ProbeFailed(probe):  # the remaining purpose is a name takeover
                self._on_holder_silent(probe, now)
            case ProbeSucceeded(Probe(purpose=ProbePurpose.NAME_TAKEOVER) as probe):
                self._on_holder_answered(probe, now)
            case ProbeSucceeded() | StreamPing():
                pass

    def _on_newcomer_answered(self, probe: Probe, now: float) -> None:
        """Try the newcomer's announcement again, unless another member has answered at its address before."""
        message = self._newcomers.pop(probe.name)
        self._admission.record_answer(message.node, make_endpoint(message.addr, message.port).ip)
        if self._admission.has_answered(Member.from_alive(message, now)):
            self._on_alive(message, now)

    def expire(self, now: float) -> None:
        """Declare members dead whose suspicion has timed out, and advance name takeovers and any address change."""
        timed_out = [name for name, suspicion in self._suspicions.items() if now >= suspicion.deadline]
        for name in timed_out:
            member = self._members.get(name)
            if member is not None:
                self._on_dead(Dead(member.incarnation, name, self._identity.name), now)

        for name in self._name_takeovers.take_due(now):
            self._probe_name_holder(name, now)

        if now >= self._address_change.announce_at:  # the leave has spread, so announce the new address
            self._address_change.end()
            self.add_local_node(self.me.meta, self._next_incarnation(), now)
        elif now >= self._address_change.checks_end_at:  # members have stopped checking the former address
            self._address_change.checks_end_at = inf
            self._identity.is_moving = False
        elif now >= self._address_change.resend_at:
            self._send_address_change(self._address_change.direct_recipients, now)

    def _on_alive(
        self, message: Alive, now: float, *, is_holder_gone: bool = False, source: Endpoint | None = None
    ) -> None:
        """Ignore an incompatible, unsigned or future-dated announcement, and otherwise carry out `decide_alive`.
        `is_holder_gone` means that no member of that name answers at the address in the table."""
        if not is_protocol_compatible(message.vsn, self._identity.vsn):
            self._counters["protocol version"] += 1
            return
        if not self._is_admitted(message.node, message.meta) and not self._is_about_this_node(message):
            # This keeps a stranger from taking a name, filling the table or claiming an address.
            self._counters["not signed"] += 1
            self._events.append(UnsignedNodeIgnored(message.node, message.meta))
            return
        today = self._seconds_since_2020(now)
        if is_ahead_of_clock(message.incarnation, today):
            self._counters["incarnation ahead of the clock"] += 1
            self._events.append(ClockSkewDetected(message.node))
            return

        known = self._members.get(message.node)
        is_self = message.node == self._identity.name
        ended_incarnation = self._get_ended_incarnation(message.node, now)
        # `is_certified`: the mesh has certificates, and the message is about the known member itself. A certificate
        # ties a name to a key, so no other node can hold that name, and the address in the table needs no probe.
        is_certified = (
            self._requires_certificates and known is not None and self._is_same_node(known.meta, message.meta)
        )
        decision = decide_alive(
            known,
            message,
            is_self=is_self,
            is_leaving=self._is_leaving,
            seconds_since_2020=today,
            last_ended_incarnation=ended_incarnation,
            is_holder_gone=is_holder_gone or is_certified,
        )

        match decision:
            case Decision.CONFLICT if is_self:
                self._on_conflict_with_self(message, now, is_certified=is_certified)
            case Decision.CONFLICT:
                assert known is not None  # noqa: S101 - an unknown name has no conflict
                self._on_conflict_with_member(known, message, now, is_certified=is_certified)
            case Decision.REFUTE:
                self._refute_announcement(message, is_certified=is_certified)
            case Decision.REPLY_DEAD:  # if the member is running, it will refute this with a higher incarnation
                accuser = self._identity.name
                reply = Dead(ended_incarnation, message.node, accuser) if known is None else known.as_dead(accuser)
                self._reply_dead(message, reply, source, now)
            case Decision.PROBE_HOLDER:
                assert known is not None  # noqa: S101 - see the table in members.py
                is_same_endpoint = make_endpoint(message.addr, message.port) == known.endpoint
                self._name_takeovers.add(message, now, is_same_endpoint=is_same_endpoint)
            case Decision.ACCEPT:
                self._accept(message, known, now)
            case _:
                pass

    def _on_conflict_with_self(self, message: Alive, now: float, *, is_certified: bool) -> None:
        """Handle an announcement of this node's name at another address. Refute it if it has this node's certificate
        and isn't outdated. Otherwise report a conflict, unless it is an old message about a former address."""
        if is_certified and message.incarnation >= self.me.incarnation:
            self._events.append(NamesakeRefuted())
            self._refute(message.incarnation)
        elif make_endpoint(message.addr, message.port) not in self._identity.former_endpoints:
            self._report_conflict(self.me, message, now)

    def _on_conflict_with_member(self, known: Member, message: Alive, now: float, *, is_certified: bool) -> None:
        """Handle an announcement of another member's name at another address. Unless the member itself has moved
        there, report a conflict. A move is accepted at once if it `is_certified`, and otherwise after a probe."""
        if not self._has_moved(known, message):
            self._report_conflict(known, message, now)
            return

        # This node has missed the leave. Assuming one is safe, because anybody could forge it.
        self._on_dead(Dead(known.incarnation, known.name, known.name), now)
        if is_certified:
            self._on_alive(message, now)
        else:
            self._name_takeovers.add(message, now)

    def _report_conflict(self, holder: Member, claim: Alive, now: float) -> None:
        """Report that another node claims the name of `holder`, and keep the claim in case the holder dies."""
        self._events.append(NameConflictDetected(holder, make_endpoint(claim.addr, claim.port)))
        self._name_takeovers.add_waiting(claim, now)

    def _refute_announcement(self, message: Alive, *, is_certified: bool) -> None:
        """Refute an announcement of this node's name and address. Report it if it comes from another node, or from a
        copy of this one, which has the same certificate."""
        is_from_copy = is_certified and message.incarnation > self.me.incarnation
        if is_from_copy or not self._is_same_node(self.me.meta, message.meta):
            self._events.append(NamesakeRefuted())
        self._refute(message.incarnation)

    def _get_ended_incarnation(self, name: str, now: float) -> int:
        """Return the last incarnation of a forgotten member, or 0. One that is ahead of the clock counts as 0, because
        it was accepted before the clock was set, and the member could never exceed it."""
        ended = self._ended_incarnations.get_last_incarnation(name)
        return 0 if is_ahead_of_clock(ended, self._seconds_since_2020(now)) else ended

    def _has_moved(self, known: Member, message: Alive) -> bool:
        """Return whether a message with a conflicting address is a newer one from the same live node."""
        is_newer = known.is_live and message.incarnation > known.incarnation
        return is_newer and self._is_same_node(known.meta, message.meta)

    def on_answer_from(self, source: Endpoint, message: Alive, now: float) -> None:
        """Help a member to rejoin if this node regards it as gone, but it has just answered a push/pull at `source`.
        `message` is the member's announcement of itself in that answer."""
        known = self._members.get(message.node)
        ended_incarnation = self._get_ended_incarnation(message.node, now)
        if known is None and ended_incarnation >= message.incarnation:
            # The member has been forgotten, and can return only with an incarnation above the one at which it died or
            # left. A member raises its incarnation to refute an accusation, so accuse it on purpose.
            member = Member.from_alive(message, now)
            to = self._outbox.address(member)._replace(endpoint=source)  # its advertised address may be unreachable
            self._outbox.send_exactly(to, Suspect(ended_incarnation, message.node, self._identity.name))
            # In case UDP is blocked, also list it as dead in the next request to join it.
            self._outbox.add_to_next_join(source, replace(member, incarnation=ended_incarnation, state=NodeState.DEAD))
        elif known is not None and not known.is_live and known.endpoint == source:
            # The member counts as dead or left, yet has answered at its address in the table. So no other node holds
            # its name there, and a new address in `message` can be accepted at once (`is_holder_gone`).
            # Without that flag, `_on_alive` would wait for the old address to fall silent, which may never happen: a
            # server that starts to advertise its public address still answers at its private one.
            self._on_alive(message, now, is_holder_gone=True)

    def recall_requester(self, request: PushPull, now: float) -> Member | None:
        """Return the sender of `request` as a dead member, if the answer must list it so that it refutes its death.

        That is so if it is hidden, and this node remembers a higher incarnation of it, as after a snapshot is restored.
        It has no tunnel, so only the answer can tell it."""
        if not request.nodes:
            return None
        sender = Member.from_push_pull_entry(request.nodes[0])  # wesher nodes list themselves first
        ended_incarnation = self._get_ended_incarnation(sender.name, now)
        if ended_incarnation > sender.incarnation and self._is_hidden(sender.endpoint.ip, sender.meta):
            return replace(sender, incarnation=ended_incarnation, state=NodeState.DEAD)
        return None

    def _try_admit(self, alive: Alive, now: float) -> bool:
        """Return whether there is room for a new member, evicting a lower-ranking one if necessary (admission.py). When
        the table is full, a newcomer that has not yet answered a ping is probed, and refused for now."""
        if len(self._members) < self._config.max_members:
            return True

        newcomer = Member.from_alive(alive, now)
        if self._admission.must_answer_first(newcomer, self._identity.name, now):
            if alive.node not in self._newcomers and len(self._newcomers) < self._admission.get_max_probes(alive.node):
                self._newcomers[alive.node] = alive
                self._prober.probe_newcomer(newcomer, now)
            return False

        evicted = self._admission.take_evictable(newcomer, self._identity.name, now)
        if evicted is None:
            return False
        self._suspicions.pop(evicted.name, None)
        self._remove(evicted)
        if not evicted.is_live:
            self._remember_end(evicted)
        return True

    def _accept(self, message: Alive, known: Member | None, now: float) -> None:
        """Store and broadcast an announcement, cancel any suspicion, takeover or forget message, and report changes.
        Do none of that if the member is new and there is no room for it."""
        if known is None and not self._try_admit(message, now):
            self._counters["too many members"] += 1
            return

        self._suspicions.pop(message.node, None)
        self._name_takeovers.drop(message.node)
        forget_message = self._forget_store.drop(message.node)
        if forget_message is not None:
            self._outbox.drop_extension(forget_message)

        alive_since = now
        if known is not None and known.state is NodeState.ALIVE:
            alive_since = known.state_changed_at
        member = Member.from_alive(message, alive_since)
        self._members.put(member)
        self._outbox.broadcast(message.node, message)

        if known is None or not known.is_live:
            del self._prober.missed_pings[member.name]  # those pings may have gone to a former address
            self._events.append(MemberJoined(member))
        elif (known.meta, known.state) != (member.meta, member.state):  # a live member's address never changes
            self._events.append(MemberUpdated(member))

    def _on_suspect(self, message: Suspect, now: float) -> None:
        """Carry out `decide_suspect`. A confirmation is passed on only if it has counted."""
        known = self._members.get(message.node)
        is_self = message.node == self._identity.name
        today = self._seconds_since_2020(now)

        match decide_suspect(known, message, is_self=is_self, seconds_since_2020=today):
            case Decision.CONFIRM:
                if self._suspicions[message.node].confirm(message.accuser):
                    self._outbox.broadcast(message.node, message)
            case Decision.REFUTE:
                self._events.append(LocalNodeSuspected())
                self._refute(message.incarnation)
            case Decision.ACCEPT:
                assert known is not None  # noqa: S101 - see the table in members.py
                self._accept_suspicion(known, message, now)
            case _:
                pass

    def _accept_suspicion(self, known: Member, message: Suspect, now: float) -> None:
        """Mark a member as suspect, start its time to refute, and pass the message on."""
        suspect = replace(known, incarnation=message.incarnation, state=NodeState.SUSPECT, state_changed_at=now)
        self._members.put(suspect)
        self._suspicions[message.node] = Suspicion(self._config, len(self._members), message.accuser, now)

        self._outbox.broadcast(message.node, message)
        if self._is_hidden(known.endpoint.ip, known.meta):  # tell it directly, because older members don't reach it
            self._outbox.send_only(known, message)
        self._events.append(MemberSuspected(suspect))

    def _on_dead(self, message: Dead, now: float) -> None:
        """Carry out `decide_dead`. A message about an unknown node is only reported."""
        known = self._members.get(message.node)
        is_self = message.node == self._identity.name
        today = self._seconds_since_2020(now)

        match decide_dead(known, message, is_self=is_self, is_leaving=self._is_leaving, seconds_since_2020=today):
            case Decision.REFUTE:
                self._events.append(LocalNodeSuspected())
                self._refute(message.incarnation)
            case Decision.ACCEPT:
                assert known is not None  # noqa: S101 - see the table in members.py
                self._accept_death(known, message, now)
            case _ if known is None:
                self._events.append(UnknownNodeGone(message.node))
            case _:
                pass

    def _accept_death(self, known: Member, message: Dead, now: float) -> None:
        """Mark a member as dead or left, and carry out any takeover or forget message that was waiting for that."""
        gone = self._mark_dead_or_left(known, message, now)
        self._events.append(MemberGone(gone))

        takeover = self._name_takeovers.pop_waiting(message.node, now)
        if takeover is not None and can_take_over_name(gone, takeover):
            self._on_alive(takeover, now)

        forget_message = self._forget_store.find_covering(gone, self._seconds_since_2020(now))
        if forget_message is not None:
            self._forget(forget_message)

    def _mark_dead_or_left(self, known: Member, message: Dead, now: float) -> Member:
        """Store and broadcast a death or leave, end any suspicion, and return the updated member."""
        self._suspicions.pop(message.node, None)
        # Before memberlist 0.1.6, a leave had no accuser. All other dead messages have one.
        state = NodeState.LEFT if message.accuser in (message.node, "") else NodeState.DEAD
        gone = replace(known, incarnation=message.incarnation, state=state, state_changed_at=now)
        self._members.put(gone)
        self._outbox.broadcast(message.node, message)
        return gone

    # --- about this node

    @property
    def _is_leaving(self) -> bool:
        return self.me.state is NodeState.LEFT

    def _mark_self_left(self, incarnation: int, now: float) -> None:
        """Store and broadcast this node's leave, which is a dead message with itself as the accuser."""
        name = self._identity.name
        self._mark_dead_or_left(self.me, Dead(incarnation, name, name), now)

    def _is_about_this_node(self, message: Alive) -> bool:
        """Return whether the message has this node's name and address. It must be refutable even if unsigned."""
        return (message.node, message.addr, message.port) == (self.me.name, self.me.addr, self.me.port)

    def _send_address_change(self, direct_recipients: Collection[str], now: float) -> None:
        """Send the leave and the new address in one packet to each live direct recipient, and schedule a resend. If
        there are no Go nodes, send it to the whole link too, because members there may also have new addresses."""
        leave = self.me.as_dead(self._identity.name)
        arrival = replace(self.me.as_alive(), addr=self._identity.addr, incarnation=self._next_incarnation())

        live_members = [member for member in self._members if member.is_live]
        recipients = [member for member in live_members if member.name in direct_recipients]
        for member in recipients:
            self._outbox.send_only(member, leave, arrival)
        if len(recipients) == len(live_members):  # only Go nodes aren't direct recipients
            self._outbox.send_on_link(self._identity.link, leave, arrival)
        self._address_change.mark_sent(direct_recipients, now)

    def _refute(self, incarnation: int) -> None:
        """Announce a higher incarnation than the false message's `incarnation`. Being accused suggests that this node
        is slow, so its health score rises too."""
        self._prober.awareness.apply(1)
        self._announce(self.me.meta, max(self._next_incarnation(), (incarnation + 1) % _UINT32_MODULUS))

    def _announce(self, meta: bytes, incarnation: int) -> None:
        """Update and broadcast this node's entry. Unlike in memberlist, this replaces queued messages about it."""
        me = replace(self.me, meta=meta, incarnation=incarnation)
        self._members.put(me)
        self._outbox.broadcast(me.name, me.as_alive())

    def _next_incarnation(self) -> int:
        return (self.me.incarnation + 1) % _UINT32_MODULUS

    def _seconds_since_2020(self, now: float) -> int:
        return int(self._wall_clock_offset + now)

    # --- about members that are gone

    def _reply_dead(self, message: Alive, reply: Dead, source: Endpoint | None, now: float) -> None:
        """Answer the outdated announcement `message` with `reply`, so that its member can refute its death. Replies are
        rate-limited and shorter than the announcement, so they cannot amplify an attack.

        The reply to a forgotten member may be lost, because this node has no tunnel to it. So such a member may also be
        sent a suspicion, by way of a third member."""
        if not self._take_dead_reply(message.node, now):
            return
        self._outbox.send_only(Member.from_alive(message, now), reply)

        # The member may still be running if it has announced the very incarnation that counts as dead here. In a mesh
        # with certificates, it may be running with a lower one too, if a forged message has raised the one on record.
        may_be_running = message.incarnation == reply.incarnation or self._requires_certificates
        is_hidden = self._is_hidden(make_endpoint(message.addr, message.port).ip, message.meta)
        is_forgotten = self._members.get(message.node) is None

        # A hidden member is the most likely to miss the reply. The messenger gossips the suspicion, and the members
        # that still regard the forgotten one as alive deliver it.
        if is_forgotten and (may_be_running or is_hidden):
            messenger = self._choose_messenger(source)
            if messenger is not None:
                self._outbox.send_only(messenger, Suspect(reply.incarnation, reply.node, self._identity.name))

    def _take_dead_reply(self, name: str, now: float) -> bool:
        """Count a dead reply to `name`, or return False if it has already had one in this interval."""
        if now >= self._dead_replies_since + DEAD_REPLY_INTERVAL_S:
            self._dead_reply_names.clear()
            self._dead_replies_since = now
        if name in self._dead_reply_names:
            return False
        self._dead_reply_names.add(name)
        return True

    def _choose_messenger(self, source: Endpoint | None) -> Member | None:
        """Return a public member to pass on a suspicion of a forgotten one, or None if there is none. The one at
        `source`, which has gossiped the announcement, is the best choice, since the rest may have forgotten it too."""
        if source is not None:
            for member in self._members:
                is_at_source = source in (member.endpoint, self._outbox.locate(member.endpoint))
                if is_at_source and self._is_public_other(member):
                    return member
        return self._members.choose(self._is_public_other)

    def _is_public_other(self, member: Member) -> bool:
        """Return whether `member` is live, not hidden, and not this node."""
        is_other = member.is_live and member.name != self._identity.name
        return is_other and not self._is_hidden(member.endpoint.ip, member.meta)

    def _probe_name_holder(self, name: str, now: float) -> None:
        """Probe the old address of a contested name, or accept the takeover if the name has left the table."""
        known = self._members.get(name)
        if known is not None:
            self._prober.probe_name_holder(known, now)
        else:
            self._accept_takeover(self._name_takeovers.pop_pending(name), now)

    def _on_holder_silent(self, probe: Probe, now: float) -> None:
        """Accept the takeover, unless the holder's incarnation has changed since the probe began."""
        if self._is_current_incarnation(probe):
            self._accept_takeover(self._name_takeovers.pop_pending(probe.name), now)

    def _on_holder_answered(self, probe: Probe, now: float) -> None:
        """Record that the holder still answers, and accept the takeover if only the form of its address has changed.
        The ping carried the holder's leave or death, so it has had the chance to refute."""
        is_current = self._is_current_incarnation(probe)
        takeover = self._name_takeovers.on_holder_answered(probe.name, now, is_current=is_current)
        self._accept_takeover(takeover, now)

    def _is_current_incarnation(self, probe: Probe) -> bool:
        """Return whether the probed member's incarnation is unchanged, or the member is no longer in the table."""
        known = self._members.get(probe.name)
        return known is None or known.incarnation == probe.incarnation

    def _accept_takeover(self, takeover: Alive | None, now: float) -> None:
        if takeover is not None:
            self._on_alive(takeover, now, is_holder_gone=True)
