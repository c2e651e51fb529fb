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

A hidden node that nobody is using saves more (idleness.py).
"""

from __future__ import annotations

from collections.abc import Callable
from math import inf
from typing import Final

from wesher.agent.swim.config import SwimConfig
from wesher.agent.swim.member import Identity, Member
from wesher.agent.swim.members import Members, Subset
from wesher.agent.swim.probing.idleness import ALERT_PAYLOAD, IDLE_PAYLOAD, IDLE_PROBE_GAP_S, IDLE_WATCH_S, Idleness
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
    ) -> None:
        self.idleness = Idleness()
        self._interval_s = config.probe_interval
        self._idle_watch_intervals = max(WATCH_INTERVALS, round(IDLE_WATCH_S / config.probe_interval))
        self._identity = identity
        self._members = members
        self._is_hidden = is_hidden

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

        due = []
        for position, member in enumerate(self._watched):
            intervals = self._get_watch_intervals(is_idle=member.name in idle_names)
            # The position spreads the members over the intervals.
            if (self._interval_number - position) % intervals == 0:
                due.append(member)
        return due

    def is_idle(self, now: float) -> bool:
        """Return whether this node has a watcher, is not alert, and has no members to reap, which takes a round."""
        has_watcher = self.find_watcher(self._identity.name) is not None
        return has_watcher and not self.idleness.is_alert(now) and not self._members.gone

    def needs_no_contact(self, member: Member, now: float) -> bool:
        """Return whether this node has no reason to contact `member`: a watcher covers the member's probes, and this
        node has no news that the member could have missed."""
        self._follow_table()
        return self._is_covered_by_watcher(member, now) and not self.idleness.is_alert(now)

    def find_watcher(self, name: str) -> Member | None:
        self._follow_table()
        return self._watcher_by_name.get(name)

    def on_pinged(self, name: str, now: float) -> bytes:
        """Record a ping from a public member to this hidden node, and return the ack's payload. Go nodes get none."""
        self._watched_at = now
        watcher = self.find_watcher(self._identity.name)
        if watcher is None or watcher.name != name:
            return ALERT_PAYLOAD if name in self._possible_watchers.get() else b""

        is_idle = self.is_idle(now)
        self._agreed_intervals = self._get_watch_intervals(is_idle=is_idle)
        self.idleness.on_watched(now, within_s=(WATCH_INTERVALS + 1) * self._interval_s)
        return IDLE_PAYLOAD if is_idle else ALERT_PAYLOAD

    def on_ack(self, name: str, *, is_idle: bool) -> None:
        """Record whether a member's ack has said that it is idle, which counts only if it has a watcher."""
        if is_idle and name in self._watcher_by_name:
            self._idle_names.add(name)
        else:
            self._idle_names.discard(name)

    def on_answered_in_turn(self, name: str, now: float) -> None:
        """Record that a member has answered in its turn, at the address that it advertises."""
        self._follow_table()
        self._answered_at[name] = now

    def on_missed(self, name: str) -> None:
        self._answered_at.pop(name, None)
        self._idle_names.discard(name)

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
        """If the table has changed, go back to probing every member in turn, and assign the watchers again."""
        if self._revision is self._members.revision:
            return
        self._revision = self._members.revision
        self._answered_at = {}
        self._skip_through_interval = 0
        self._idle_names = set()
        self._rounds_begun = 0
        self.idleness.expect_news()
        self._assign_watchers()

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
