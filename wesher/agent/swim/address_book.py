"""The address at which this node reaches each member, which is not always the one that the member advertises.

A neighbour is best reached at its local address, and some routers and clouds allow nothing else. A member that
advertises IPv4 may be reachable from here only over IPv6, or only through a relayed tunnel. So the agent lists
candidates for such members, the best first, and a ping by name shows which of them reach the member. An address by
itself proves nothing, because other networks use the same private numbers.

    while the member answers    each probe also pings the candidates that are better than the one in use
    after a missed ping         it pings all of them, and the best one that answers takes over

The port may differ too. A home router that forwards the gossip port to a member also lends it to a neighbour that sends
to this node first, and the member's own packets then come from another port. So when a member misses pings, this node
sends its datagrams to the port that the member's own pings come from, its *source*. That port must first ack a ping,
because anybody can replay a ping from anywhere.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from ipaddress import IPv4Address, IPv6Address
from typing import Final, TypeAlias

from wesher.agent.swim.admission import AdmissionControl
from wesher.agent.swim.member import Member
from wesher.agent.swim.members import Members
from wesher.common.wire.endpoint import Endpoint

MAX_MISSED_PINGS: Final = 2
"""Pings in a row that a member may leave unanswered before its address no longer counts as working."""

_Address: TypeAlias = IPv4Address | IPv6Address


class AddressBook:
    """Tracks the address at which each member answers.

    `working` maps each member's name to that address. `has_changed` is set when gossip switches to another address, or
    when one resumes working; `Node` clears it."""

    def __init__(self, members: Members, admission: AdmissionControl) -> None:
        self.working: dict[str, _Address] = {}
        self.has_changed = False
        self._members = members
        self._admission = admission
        self._missed: Counter[str] = Counter()  # each member's unanswered pings in a row

        self._candidates: dict[str, Sequence[_Address]] = {}
        self._advertised: dict[str, Endpoint] = {}  # the advertised endpoint of each member that has candidates
        self._claimants: dict[Endpoint, list[str]] = {}  # the reverse: the members that advertise each endpoint
        self._pings: dict[int, tuple[str, _Address]] = {}  # unanswered pings to candidates, by sequence number
        self._ping_numbers: dict[tuple[str, _Address], int] = {}  # the reverse

        self._sources: dict[str, Endpoint] = {}  # the sources that have acked a ping
        self._source_pings: dict[int, tuple[str, Endpoint]] = {}  # unanswered pings to sources, by sequence number

    def set_candidates(self, candidates: Mapping[str, Sequence[_Address]]) -> list[str]:
        """Replace the candidates of these members, and return the names that have new ones. A member without any is
        reached at its advertised address. Call this for every member that has changed or gone."""
        changed = [name for name, ips in candidates.items() if ips and self._candidates.get(name) != ips]
        for name, ips in candidates.items():
            former_ips = self._remove_candidates(name)
            if ips:
                self._add_candidates(name, ips)

            for ip in former_ips:
                if not self.is_candidate(name, ip):
                    self._drop_ping(name, ip)
            if name in self.working and not self.is_candidate(name, self.working[name]):
                self._set_working(name, None)
        return changed

    def is_candidate(self, name: str, ip: _Address) -> bool:
        """Return whether `ip` is among the addresses that a live member is thought to have."""
        member = self._members.get(name)
        if member is None or not member.is_live:
            return False
        return ip in self._candidates.get(name, (member.endpoint.ip,))

    def list_worth_trying(self, name: str) -> list[Endpoint]:
        """Return the candidates that are better than the working address, or all the others after a missed ping."""
        member = self._members.get(name)
        if member is None:
            return []

        candidates = self._candidates.get(name, ())
        in_use = self.working.get(name, member.endpoint.ip)
        if in_use in candidates and not self._missed[name]:
            candidates = candidates[: candidates.index(in_use) + 1]
        return [Endpoint(ip, member.port) for ip in candidates if ip != self.working.get(name)]

    def add_ping(self, name: str, ip: _Address, seq_no: int) -> None:
        """Record a ping to a candidate so that its ack is recognized, replacing any earlier ping to that candidate."""
        self._drop_ping(name, ip)
        self._pings[seq_no] = (name, ip)
        self._ping_numbers[name, ip] = seq_no

    def on_ack(self, seq_no: int) -> None:
        """If the ack is from a source, switch to that. If it is from a candidate, switch unless a better one works."""
        if seq_no in self._source_pings:
            name, source = self._source_pings.pop(seq_no)
            self._sources[name] = source

        if seq_no in self._pings:
            name, ip = self._pings.pop(seq_no)
            if any(candidate.ip == ip for candidate in self.list_worth_trying(name)):
                self._set_working(name, ip)
                self.has_changed = True
                del self._missed[name]

    def is_source_worth_trying(self, name: str, source: Endpoint) -> bool:
        """Return whether a ping's `source` is another port of a member that doesn't answer at the one in use."""
        member = self._members.get(name)
        if member is None or not self._missed[name] or source.ip != member.endpoint.ip:
            return False
        return source not in (member.endpoint, self._sources.get(name))

    def add_source_ping(self, name: str, source: Endpoint, seq_no: int) -> None:
        """Record a ping to a member's `source` so that its ack is recognized, replacing any earlier such ping."""
        self._drop_source_ping(name)
        self._source_pings[seq_no] = name, source

    def on_probe_answered(self, name: str) -> None:
        """Record that the member itself has answered at the address in use."""
        member = self._members.get(name)
        if member is None:
            return
        if name not in self.working:
            self._set_working(name, member.endpoint.ip)
        missed_pings = self._missed.pop(name, 0)
        if missed_pings >= MAX_MISSED_PINGS:
            self.has_changed = True

    def on_probe_missed(self, name: str) -> None:
        """Count a ping that the member didn't answer directly. After MAX_MISSED_PINGS, drop its working address."""
        if self._members.get(name) is None:
            return
        self._sources.pop(name, None)
        self._missed[name] += 1
        if self._missed[name] == MAX_MISSED_PINGS:
            self._set_working(name, None)
            if name in self._candidates:
                self.has_changed = True

    def drop(self, name: str) -> None:
        """Forget the member's working address and missed pings, but keep its candidates."""
        self._set_working(name, None)
        self._sources.pop(name, None)
        self._drop_source_ping(name)
        del self._missed[name]

    def locate(self, endpoint: Endpoint) -> Endpoint:
        """Return the endpoint at which this node reaches the member that advertises `endpoint`. A member's working
        address is ignored if another member has answered at the address that it advertises."""
        for name in self._claimants.get(endpoint, ()):
            member = self._members.get(name)
            if name in self.working and member is not None and not self._admission.is_doubtful(member):
                return Endpoint(self.working[name], endpoint.port)
        return endpoint

    def locate_for_datagrams(self, member: Member) -> Endpoint:
        """Like `locate`, but with the port that the member's router has given its datagrams."""
        located = self.locate(member.endpoint)
        source = self._sources.get(member.name)
        if source is not None and source.ip == located.ip:
            return source
        return located

    def _set_working(self, name: str, ip: _Address | None) -> None:
        if ip is None:
            self.working.pop(name, None)
        else:
            self.working[name] = ip
        self._members.mark_changed(name)

    def _add_candidates(self, name: str, ips: Sequence[_Address]) -> None:
        member = self._members.get(name)
        if member is not None:
            self._candidates[name] = ips
            self._advertised[name] = member.endpoint
            self._claimants.setdefault(member.endpoint, []).append(name)

    def _remove_candidates(self, name: str) -> Sequence[_Address]:
        """Remove and return the member's candidates."""
        endpoint = self._advertised.pop(name, None)
        if endpoint is not None:
            self._claimants[endpoint].remove(name)
            if not self._claimants[endpoint]:
                del self._claimants[endpoint]
        return self._candidates.pop(name, ())

    def _drop_source_ping(self, name: str) -> None:
        self._source_pings = {number: ping for number, ping in self._source_pings.items() if ping[0] != name}

    def _drop_ping(self, name: str, ip: _Address) -> None:
        if (name, ip) in self._ping_numbers:
            self._pings.pop(self._ping_numbers.pop((name, ip)), None)
