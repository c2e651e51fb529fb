"""Whom to probe in each probe interval.

SWIM probes every member in turn. But probing a hidden member takes a tunnel and usually a relay, and hidden members are
the ones most likely to pay for their traffic. So each of them gets a *watcher*, a public member that probes it every
other interval. That detects a failure as quickly as everyone's random turns would, and lets the others skip theirs:

    a watched member that has answered through its tunnel    rests for RESTING_ROUNDS
    a public node, at the turn of a resting member           goes on to the next one
    a hidden node, at the turn of a resting member           probes nobody
    a hidden node, after a probe of a public member          skips intervals, if public members can probe each other

These savings apply only while the mesh is quiet: any change in the table, even a suspicion, cancels every rest. A node
with a bad health score takes all its turns, and so does a hidden node that stops hearing from its watcher. Either its
path has broken, which its own packets may repair, or the watcher has failed.

A hidden node that nobody is using saves more (idleness.py, dozing.py).
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from math import inf
from typing import Final

from wesher.agent.swim.config import SwimConfig
from wesher.agent.swim.member import Identity, Member
from wesher.agent.swim.members import Members, Subset
from wesher.agent.swim.probing.dozing import DOZING_PAYLOAD, OFFER_PAYLOAD, Heartbeats, Nudges
from wesher.agent.swim.probing.idleness import ALERT_PAYLOAD, IDLE_PAYLOAD, IDLE_PROBE_GAP_S, IDLE_WATCH_S, Idleness
from wesher.common.wire.endpoint import Endpoint
from wesher.common.wire.messages import NodeState

WATCH_INTERVALS: Final = 2
"""Probe intervals between two probes by a watcher. A failure waits half that long for a probe on average, and so no
longer than it would wait for the first of the other members' random turns."""

MAX_WATCHED: Final = 64
"""Members per watcher, which bounds its bursts of pings. Any further ones are probed in turn."""

RESTING_ROUNDS: Final = 120
"""Rounds for which a watched member's turns are skipped. It still gets an occasional one, which detects that it has
become a neighbour, or that its watcher conceals its failure."""

SKIPPED_INTERVALS: Final = 2
"""Probe intervals that a hidden node skips after it has probed a public member."""


class ProbeSchedule:
    """The schedule of the node with this `identity`. Go nodes know nothing of watching, and just take their turns."""

    def __init__(
        self,
        config: SwimConfig,
        identity: Identity,
        members: Members,
        is_hidden: Callable[[Member], bool],
        is_go_node: Callable[[Member], bool],
        is_gateway: Callable[[Member], bool],
    ) -> None:
        self.idleness = Idleness()
        self.heartbeats = Heartbeats()
        self.nudges = Nudges()
        self.dozing_with: str | None = None  # the watcher to which this hidden node has said that it dozes
        self._interval_s = config.probe_interval
        self._idle_watch_intervals = max(WATCH_INTERVALS, round(IDLE_WATCH_S / config.probe_interval))
        self._identity = identity
        self._members = members
        self._is_hidden = is_hidden
        self._is_gateway = is_gateway
        self._changed_names = members.watch()

        self._hidden = Subset(members, lambda member: member.is_live and is_hidden(member))
        self._possible_watchers = Subset(
            members, lambda member: member.state is NodeState.ALIVE and not is_hidden(member) and not is_go_node(member)
        )

        # `_follow_table` resets the fields in this paragraph whenever the member table changes.
        self._revision: object = None  # the table's revision at the last reset
        self._watcher_by_name: dict[str, Member] = {}  # for each hidden member, the public one that probes it
        self._watched: list[Member] = []  # the members that this node watches
        self._has_several_public_members = False  # counting only those that are alive, and aren't Go nodes
        self._answered_at: dict[str, float] = {}  # when each member last answered in its turn
        self._idle_names: set[str] = set()  # the members whose last ack said that they are idle
        self._offers: set[str] = set()  # the public members that would let this hidden node doze
        self._rounds_begun = 0
        self._skip_through_interval = 0  # this hidden node probes nobody until `_interval_number` is past this

        # These outlast a change in the table.
        self._interval_number = 0  # counts the probe intervals
        self._next_idle_probe_at = -inf  # the earliest time for this hidden node's next probe, if it is idle
        self._watched_at = -inf  # when a public member last pinged this hidden node
        self._agreed_intervals = WATCH_INTERVALS  # how many intervals apart this node's watcher is to probe it

    def take_turn(self, now: float, *, is_healthy: bool) -> tuple[Member | None, bool]:
        """Return the member whose turn it is, if it is to be probed, and whether a new round has begun."""
        self._follow_table()
        self._idle_names.difference_update(self.heartbeats.end_expired(now))

        if self.is_dozing(now):
            return None, True  # no round would ever end, and it takes a new one to reap members
        if self.dozing_with is not None:  # this node has just woken, and the watcher learns that from a ping
            self._stop_dozing()
            self._watched_at = now
            self._agreed_intervals = WATCH_INTERVALS
            return self.find_watcher(self._identity.name), False

        watcher_due_at = self._watched_at + (self._agreed_intervals + 0.5) * self._interval_s
        misses_watcher = self._identity.is_hidden and now >= watcher_due_at
        if misses_watcher:
            self.idleness.stay_alert(now)

        if misses_watcher or not is_healthy:
            return self._members.next_probe(self._identity.name)  # skip nobody
        if self._identity.is_hidden:
            return self._take_hidden_turn(now)
        return self._take_public_turn(now)

    def _take_public_turn(self, now: float) -> tuple[Member | None, bool]:
        """Do `take_turn` for a public node: return the member to probe, if any, and whether a new round has begun.

        Each hidden member may have a watcher, a public member that probes it regularly. This node skips the hidden
        members whose probes it can leave to their watchers ("covered" members)."""
        own_name = self._identity.name
        member, is_new_round = self._members.next_probe(own_name)

        # Skip ahead to the first member that isn't covered. A covered member can come up twice on the way: at the end
        # of this round, and again in the next.
        max_skips = 2 * len(self._watcher_by_name)
        for _ in range(max_skips):
            if member is None or not self._is_covered_by_watcher(member, now):
                break
            member, has_wrapped = self._members.next_probe(own_name)
            if has_wrapped:
                is_new_round = True

        # If the skips have run out, `member` may still be covered. It is probed anyway, with one exception: it is idle,
        # and this node has no news for it.
        if member is not None and member.name in self._idle_names and self.needs_no_contact(member, now):
            return None, is_new_round
        return member, is_new_round

    def _take_hidden_turn(self, now: float) -> tuple[Member | None, bool]:
        """Do `take_turn` for a hidden node: return the member to probe, if any, and whether a new round has begun.

        To save traffic, this node probes nobody in three cases: it has just probed a public member; it is idle, and has
        probed recently; or the turn falls to a hidden member that is covered by its watcher, the public member that
        probes it regularly."""
        if self._interval_number <= self._skip_through_interval:
            return None, False
        if self._is_too_soon_for_idle_probe(now):
            return None, False

        member, is_new_round = self._members.next_probe(self._identity.name)
        if is_new_round:
            self._rounds_begun += 1
        if member is None or self._is_covered_by_watcher(member, now):
            return None, is_new_round

        # `member` will be probed now, so put off the next probe.
        self._next_idle_probe_at = now + IDLE_PROBE_GAP_S
        # Public members also probe each other, so skip a few intervals after probing one that has answered before.
        if self._has_several_public_members and member.name in self._answered_at and not self._is_hidden(member):
            self._skip_through_interval = self._interval_number + SKIPPED_INTERVALS
        return member, is_new_round

    def _is_too_soon_for_idle_probe(self, now: float) -> bool:
        """Return whether this node is idle, and its last probe was less than IDLE_PROBE_GAP_S ago. After a change in
        the table, even an idle node first completes a whole round at its usual pace."""
        return now < self._next_idle_probe_at and self._rounds_begun > 1 and self.is_idle(now)

    def take_watched(self, now: float) -> list[Member]:
        """Return this interval's share of the members that this node watches. Call this once per interval."""
        self._follow_table()
        self._interval_number += 1
        idle_names = () if self.idleness.is_alert(now) else self._idle_names  # an alert watcher keeps its usual pace
        is_nudge_due = self.nudges.take_due(now)

        due = []
        for position, member in enumerate(self._watched):
            if member.name in self.heartbeats.names:
                if is_nudge_due:
                    due.append(member)
                continue
            intervals = self._get_watch_intervals(is_idle=member.name in idle_names)
            # The position spreads the members over the intervals.
            if (self._interval_number - position) % intervals == 0:
                due.append(member)
        return due

    def is_idle(self, now: float) -> bool:
        """Return whether this node has a watcher, and is not alert. Unless it dozes, it must also have no members to
        reap, which takes a round."""
        has_watcher = self.find_watcher(self._identity.name) is not None
        return has_watcher and not self.idleness.is_alert(now) and (self.is_dozing(now) or not self._members.gone)

    def is_dozing(self, now: float) -> bool:
        """Return whether this node has said that it dozes, and has had no reason to wake since."""
        if self.dozing_with is None:
            return False
        self._follow_table()
        is_agreed = self.dozing_with in self._offers and self.dozing_with in self.heartbeats.names
        return is_agreed and not self.idleness.is_alert(now)

    def list_copy_recipients(self, recipients: Sequence[Member]) -> list[Member]:
        """Return the further members that need a copy of the gossip for `recipients`: the watchers of any that may be
        dozing, and the dozing members that this node watches."""
        self._follow_table()
        copied = {member.name: member for member in self._watched if member.name in self.heartbeats.names}
        for recipient in recipients:
            watcher = self._watcher_by_name.get(recipient.name)
            if watcher is not None:
                copied[watcher.name] = watcher

        served_names = {self._identity.name, *(recipient.name for recipient in recipients)}
        return [member for name, member in copied.items() if name not in served_names]

    def is_minor_news(self, name: str) -> bool:
        """Return whether news about this member lets a node doze on: it is another hidden member, and no gateway. One
        that is no longer in the table has made its news when it failed or left."""
        member = self._members.get(name)
        if member is None:
            return True
        return name != self._identity.name and self._is_hidden(member) and not self._is_gateway(member)

    def needs_no_contact(self, member: Member, now: float) -> bool:
        """Return whether this node has no reason to contact `member`: a watcher covers the member's probes, and this
        node has no news that the member could have missed. A member that dozes with this node is nudged instead."""
        self._follow_table()
        may_lack_news = self.idleness.is_alert(now) and member.name not in self.heartbeats.names
        return self._is_covered_by_watcher(member, now) and not may_lack_news

    def find_watcher(self, name: str) -> Member | None:
        self._follow_table()
        return self._watcher_by_name.get(name)

    def on_pinged(self, name: str, now: float, *, may_doze: bool) -> bytes:
        """Record a ping from a public member to this hidden node, and return the ack's payload. Go nodes get none.
        Pass `may_doze` unless there is a fault whose end only probes can show."""
        self._watched_at = now
        if name not in self._possible_watchers.get():
            return b""
        if self.is_dozing(now):  # only a Go node pings a dozing one without a reason
            self.idleness.expect_news()

        watcher = self.find_watcher(self._identity.name)
        if watcher is None or watcher.name != name:
            return ALERT_PAYLOAD

        is_idle = self.is_idle(now)
        self._agreed_intervals = self._get_watch_intervals(is_idle=is_idle)
        self.idleness.on_watched(now, within_s=(WATCH_INTERVALS + 1) * self._interval_s)

        has_probed_all = self._rounds_begun > 1
        if is_idle and may_doze and has_probed_all and name in self._offers:
            self.dozing_with = name
            self.heartbeats.end_all_but([name])
            self.heartbeats.agree(name, now)
            return DOZING_PAYLOAD
        self._stop_dozing()
        return IDLE_PAYLOAD if is_idle else ALERT_PAYLOAD

    def _stop_dozing(self) -> None:
        self.dozing_with = None
        self.heartbeats.end_all_but(())

    def on_pinged_by_hidden(self, name: str) -> bytes:
        """Record that a hidden member is awake, and return the payload for this public node's ack."""
        self._follow_table()
        if name in self.heartbeats.names:
            self.heartbeats.end(name)
            self._idle_names.discard(name)
        return OFFER_PAYLOAD if name in self._watcher_by_name else b""

    def on_ack(self, name: str, payload: bytes, now: float) -> None:
        """Record what a member's timely ack says: that it is idle or dozes, which counts only if it has a watcher, or
        that this node may doze. Pass an empty `payload` for a late ack."""
        self._follow_table()
        if payload == OFFER_PAYLOAD and name in self._possible_watchers.get():
            self._offers.add(name)

        if payload in (IDLE_PAYLOAD, DOZING_PAYLOAD) and name in self._watcher_by_name:
            self._idle_names.add(name)
        else:
            self._idle_names.discard(name)

        watcher = self._watcher_by_name.get(name)
        if watcher is None or watcher.name != self._identity.name:
            return
        if payload == DOZING_PAYLOAD:
            self.heartbeats.agree(name, now)
            self.heartbeats.on_heard(name, self._hidden.get()[name].endpoint, now)  # the ack is its first heartbeat
        else:
            self.heartbeats.end(name)

    def on_keepalive(self, name: str, source: Endpoint, now: float) -> None:
        """Record an empty datagram from a member's tunnel. It is a heartbeat if one of the two nodes dozes. Any resting
        member also rests for as long as these arrive, because they show that it is alive."""
        self._follow_table()
        self.heartbeats.on_heard(name, source, now)
        if name in self._answered_at:
            self._answered_at[name] = now

    def on_answered_in_turn(self, name: str, now: float) -> None:
        """Record that a member has answered in its turn, at the address that it advertises."""
        self._follow_table()
        self._answered_at[name] = now

    def on_missed(self, name: str) -> None:
        self._answered_at.pop(name, None)
        self._idle_names.discard(name)
        self.heartbeats.end(name)

    def end_rests(self) -> None:
        """Have every member probed again soon, as after a change in the table."""
        self._revision = None

    def _get_watch_intervals(self, *, is_idle: bool) -> int:
        return self._idle_watch_intervals if is_idle else WATCH_INTERVALS

    def _is_covered_by_watcher(self, member: Member, now: float) -> bool:
        """Return whether the probes of `member` can be left to its watcher: the member is alive, has a watcher, and has
        answered in its turn within the last RESTING_ROUNDS. The module's docstring calls such a member *resting*."""
        rest_s = RESTING_ROUNDS * len(self._members) * self._interval_s
        is_watched = member.name in self._watcher_by_name and member.state is NodeState.ALIVE
        return is_watched and now < self._answered_at.get(member.name, -inf) + rest_s

    def _follow_table(self) -> None:
        """If the table has changed, go back to probing every member in turn, and assign the watchers again. After
        minor news, whoever dozes goes on doing so, unless the news is about them."""
        if self._revision is self._members.revision:
            self._changed_names.clear()  # these members only answer at another address now
            return
        is_minor = self._revision is not None and all(self.is_minor_news(name) for name in self._changed_names)
        self._revision = self._members.revision
        self._assign_watchers()

        undisturbed_names: set[str] = set()  # of the members that go on dozing with this node
        if is_minor:
            watched_names = {member.name for member in self._watched}
            undisturbed_names = watched_names.intersection(self.heartbeats.names) - self._changed_names
        self._changed_names.clear()
        self._answered_at = {name: at for name, at in self._answered_at.items() if name in undisturbed_names}
        self._idle_names = undisturbed_names
        self._skip_through_interval = 0

        if is_minor and self.dozing_with in self._possible_watchers.get():
            return
        self.heartbeats.end_all_but(undisturbed_names)
        self._offers = set()  # a member may have been replaced by an older version
        self._rounds_begun = 0
        self.idleness.expect_news()

    def _assign_watchers(self) -> None:
        """Deal the hidden members out to the possible watchers, at most MAX_WATCHED to each. Both are sorted by name,
        so nodes with equal tables arrive at equal assignments."""
        public = self._possible_watchers.get()
        hidden = sorted(self._hidden.get().items())[: MAX_WATCHED * len(public)]
        watcher_names = sorted(public) if hidden else []  # most meshes have no hidden members, so save the sorting

        self._watcher_by_name = {}
        self._watched = []
        for position, (name, member) in enumerate(hidden):
            watcher_name = watcher_names[position % len(watcher_names)]
            self._watcher_by_name[name] = public[watcher_name]
            if watcher_name == self._identity.name:
                self._watched.append(member)
        self._has_several_public_members = len(public) > 1
