"""Whom to probe in each probe interval.

SWIM probes every member in turn. But probing a hidden member takes a tunnel and usually a relay, and hidden members are
the ones most likely to pay for their traffic. So each of them gets a *watcher*, a public member that probes it every
other interval. That detects a failure as quickly as everyone's random turns would, and lets the others skip theirs:

    a watched member that has answered through its tunnel    rests for RESTING_ROUNDS
    a public node, at the turn of a resting member           goes on to the next one
    a hidden node, at the turn of a resting member           probes nobody
    a hidden node, after a probe of a public member          pauses, if there are public members to probe each other

These savings apply only while the mesh is quiet: any change in the table, even a suspicion, cancels every rest. A node
with a bad health score takes all its turns, and so does a hidden node that stops hearing from its watcher. Either its
path has broken, which its own packets may repair, or the watcher has failed.
"""

from __future__ import annotations

from collections.abc import Callable
from math import inf
from typing import Final

from wesher.swim.config import SwimConfig
from wesher.swim.member import Identity, Member
from wesher.swim.members import Members, Subset
from wesher.wire.messages import NodeState

WATCH_INTERVALS: Final = 2
"""The wait for a regular probe is half of this on average. For the first of the others' turns it is one interval."""

MAX_WATCHED: Final = 64
"""Members per watcher, which bounds its bursts of pings. Any further ones are probed in turn."""

RESTING_ROUNDS: Final = 30
"""The remaining turns find members that have become neighbours, and failures that a watcher conceals."""

PAUSE_INTERVALS: Final = 2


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
        self._interval_s = config.probe_interval
        self._identity = identity
        self._members = members
        self._is_hidden = is_hidden
        self._hidden = Subset(members, lambda member: member.is_live and is_hidden(member))
        self._possible_watchers = Subset(
            members, lambda member: member.state is NodeState.ALIVE and not is_hidden(member) and not is_go_node(member)
        )
        self._revision: object = None  # of the table from which the next four follow
        self._watchers: dict[str, Member] = {}
        self._watched: list[Member] = []
        self._has_several_watchers = False
        self._answered_at: dict[str, float] = {}
        self._number = 0  # of the current interval
        self._pauses_through = 0
        self._watched_at = -inf

    def take_turn(self, now: float, *, is_healthy: bool) -> tuple[Member | None, bool]:
        """Return the member whose turn it is, if it is to be probed, and whether a new round has begun."""
        self._follow_table()
        own, is_hidden = self._identity.name, self._identity.is_hidden
        is_watched = now < self._watched_at + (WATCH_INTERVALS + 0.5) * self._interval_s
        if not is_healthy or (is_hidden and not is_watched):
            return self._members.next_probe(own)
        if is_hidden:
            return self._take_hidden_turn(now)
        member, wrapped = self._members.next_probe(own)
        for _ in range(2 * len(self._watchers)):  # the end of one round and the start of the next; then anybody will do
            if member is None or not self._is_resting(member, now):
                break
            member, wraps = self._members.next_probe(own)
            wrapped |= wraps
        return member, wrapped

    def _take_hidden_turn(self, now: float) -> tuple[Member | None, bool]:
        if self._number <= self._pauses_through:
            return None, False
        member, wrapped = self._members.next_probe(self._identity.name)
        if member is None or self._is_resting(member, now):
            return None, wrapped
        if self._has_several_watchers and member.name in self._answered_at and not self._is_hidden(member):
            self._pauses_through = self._number + PAUSE_INTERVALS
        return member, wrapped

    def take_watched(self) -> list[Member]:
        """Return this interval's share of the members that this node watches. Call this once per interval."""
        self._follow_table()
        self._number += 1
        return self._watched[self._number % WATCH_INTERVALS :: WATCH_INTERVALS]

    def find_watcher(self, name: str) -> Member | None:
        self._follow_table()
        return self._watchers.get(name)

    def on_watched(self, now: float) -> None:
        """Record a ping from a public member."""
        self._watched_at = now

    def on_answered(self, name: str, now: float) -> None:
        """Record that a member has answered in its turn, at the address that it advertises."""
        self._follow_table()
        self._answered_at[name] = now

    def on_missed(self, name: str) -> None:
        self._answered_at.pop(name, None)

    def _is_resting(self, member: Member, now: float) -> bool:
        rest_s = RESTING_ROUNDS * len(self._members) * self._interval_s
        is_watched = member.name in self._watchers and member.state is NodeState.ALIVE
        return is_watched and now < self._answered_at.get(member.name, -inf) + rest_s

    def _follow_table(self) -> None:
        """If the table has changed, end all rests and assign the watchers. Equal tables give equal assignments."""
        if self._revision is self._members.revision:
            return
        self._revision, self._answered_at, self._pauses_through = self._members.revision, {}, 0
        public = self._possible_watchers.get()
        hidden = sorted(self._hidden.get().items())[: MAX_WATCHED * len(public)]
        names = sorted(public) if hidden else []
        self._watchers = {name: public[names[at % len(names)]] for at, (name, _) in enumerate(hidden)}
        self._watched = [member for name, member in hidden if self._watchers[name].name == self._identity.name]
        self._has_several_watchers = len(public) > 1
