"""Choosing which members to keep when more are announced than the table can hold.

An attacker with the cluster key can announce any number of fake members, so long-standing members take priority. There
are three ranks:

    known       The member has answered a ping at its address, now or earlier. The agent remembers the order of these
                members across restarts, so a member keeps its place while it reboots.
    new         The member has not been pinged yet.
    doubtful    The member did not answer a ping directly, or another member answers at its address: an address has
                one WireGuard port, so only one of them can have a tunnel.

When the table is full, a newcomer must answer a ping before it can replace a lower-ranking member.

Transient members, which admit themselves with a token, rank below all others. Any other newcomer replaces one of them
without having to answer first, because a token's holder could keep all the probes busy.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from ipaddress import IPv4Address, IPv6Address
from math import inf
from typing import Final

from wesher.agent.swim.member import Member
from wesher.agent.swim.members import Members

MAX_PROBED_NEWCOMERS: Final = 64
"""Newcomers that may be probed at once. Those that have failed to answer before can use only half of the slots."""

RANKING_INTERVAL_S: Final = 1.0
"""Seconds between two rankings of a full table, so that a flood of announcements costs little."""

Rank = tuple[bool, int, float]
"""Whether the member is transient, one of the three ranks, and its position among the remembered members. The lowest
values come first."""

_KNOWN, _NEW, _DOUBTFUL = range(3)


class AdmissionControl:
    """Ranks `members`. `seniority` returns a number for each member that the agent remembers, lowest for the one known
    longest. `is_transient` is given a member's metadata. Up to `max_names` unresponsive names are recorded."""

    def __init__(
        self,
        members: Members,
        seniority: Callable[[], Mapping[str, int]],
        max_names: int,
        is_transient: Callable[[bytes], bool] = lambda _: False,
    ) -> None:
        self.is_transient = is_transient
        self._members = members
        self._get_seniority = seniority
        self._max_names = max_names

        self._name_by_ip: dict[IPv4Address | IPv6Address, str] = {}  # the member that has answered there first
        self._unanswered_names: dict[str, None] = {}  # an ordered set, the oldest first

        # The last ranking, which is reused for RANKING_INTERVAL_S.
        self._seniority_by_name: Mapping[str, int] = {}
        self._eviction_candidates: list[Member] = []
        self._ranked_at = -inf

    # --- results of probes

    def record_answer(self, name: str, ip: IPv4Address | IPv6Address) -> None:
        """Record that a member answered directly at `ip`, and credit it with `ip` unless a live member came first."""
        self._unanswered_names.pop(name, None)
        if len(self._name_by_ip) > len(self._members):  # some members have moved or gone
            advertised = {(member.endpoint.ip, member.name) for member in self._members}
            self._name_by_ip = dict(entry for entry in self._name_by_ip.items() if entry in advertised)
        if self._find_other_at_ip(name, ip) is None:
            self._name_by_ip[ip] = name

    def record_no_answer(self, name: str) -> None:
        """Record that a member didn't answer a ping directly."""
        self._unanswered_names[name] = None
        if len(self._unanswered_names) > self._max_names:
            oldest = next(iter(self._unanswered_names))
            del self._unanswered_names[oldest]

    def get_max_probes(self, name: str) -> int:
        """Return the limit on concurrent newcomer probes that applies to `name`: half if it failed to answer before."""
        return MAX_PROBED_NEWCOMERS // 2 if name in self._unanswered_names else MAX_PROBED_NEWCOMERS

    def has_answered(self, member: Member) -> bool:
        """Return whether `member` has answered a ping at its address, and no other live member did so before."""
        return self._name_by_ip.get(member.endpoint.ip) == member.name

    def is_doubtful(self, member: Member) -> bool:
        """Return whether another live member has answered at the address of `member`."""
        return self._find_other_at_ip(member.name, member.endpoint.ip) is not None

    # --- ranking

    def rank_members(self) -> list[Member]:
        """Return all members, best rank first, after reloading seniority and pruning removed members' addresses."""
        self._seniority_by_name = self._get_seniority()
        self._name_by_ip = {ip: name for ip, name in self._name_by_ip.items() if self._members.get(name) is not None}
        return sorted(self._members, key=self._rank)

    def take_evictable(self, newcomer: Member, own_name: str, now: float) -> Member | None:
        """Pop the lowest-ranking member for the caller to evict, or return None if none ranks below `newcomer`."""
        last = self._find_last(own_name, now)
        if last is None or self._rank(last) <= self._rank(newcomer):
            return None
        self._eviction_candidates.pop()
        return last

    def must_answer_first(self, newcomer: Member, own_name: str, now: float) -> bool:
        """Return whether `newcomer` has to answer a ping before it may ask for a place in the full table."""
        if self.has_answered(newcomer):
            return False
        last = self._find_last(own_name, now)
        if self.is_transient(newcomer.meta) or last is None:
            return True
        return not self.is_transient(last.meta)

    def _find_last(self, own_name: str, now: float) -> Member | None:
        """Return the lowest-ranking other member, and leave it at the end of `_eviction_candidates`."""
        if now >= self._ranked_at + RANKING_INTERVAL_S:
            self._ranked_at = now
            self._eviction_candidates = [member for member in self.rank_members() if member.name != own_name]

        while self._eviction_candidates:
            last = self._members.get(self._eviction_candidates[-1].name)
            if last is not None:
                return last
            self._eviction_candidates.pop()  # it has been removed since the ranking
        return None

    def _rank(self, member: Member) -> Rank:
        return self.is_transient(member.meta), self._classify(member), self._seniority_by_name.get(member.name, inf)

    def _classify(self, member: Member) -> int:
        if self.is_doubtful(member):
            return _DOUBTFUL
        if member.name in self._seniority_by_name or self.has_answered(member):
            return _KNOWN
        return _DOUBTFUL if member.name in self._unanswered_names else _NEW

    def _find_other_at_ip(self, name: str, ip: IPv4Address | IPv6Address) -> Member | None:
        """Return another live member that has answered at `ip`, or None."""
        holder = self._members.get(self._name_by_ip.get(ip, name))
        if holder is None or holder.name == name:
            return None
        is_still_there = holder.is_live and holder.endpoint.ip == ip
        return holder if is_still_there else None
