"""This node's probes of other members, and the pings that it sends on behalf of theirs (protocol 5.7, 5.8, 1.10).

Answers and proxied pings carry no queued broadcasts. Otherwise a stranger could replay pings to use those broadcasts
up, or to aim much larger packets at others.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable
from dataclasses import dataclass
from ipaddress import IPv4Address, IPv6Address
from math import inf
from typing import TYPE_CHECKING, Final

from wesher.agent.swim.address_book import MAX_MISSED_PINGS, AddressBook
from wesher.agent.swim.admission import AdmissionControl
from wesher.agent.swim.config import SwimConfig
from wesher.agent.swim.io import Correspondent
from wesher.agent.swim.member import Identity, Member
from wesher.agent.swim.members import Members
from wesher.agent.swim.outbox import Outbox
from wesher.agent.swim.probing.awareness import Awareness
from wesher.agent.swim.probing.dozing import DOZING_PAYLOAD
from wesher.agent.swim.probing.idleness import ALERT_PAYLOAD, IDLE_PAYLOAD
from wesher.agent.swim.probing.probe import (
    Probe,
    ProbeFailed,
    ProbePurpose,
    ProbeStep,
    ProbeSucceeded,
    ProxiedPing,
    StreamPing,
)
from wesher.agent.swim.probing.round_trips import RoundTrips
from wesher.agent.swim.probing.schedule import ProbeSchedule
from wesher.common.wire.codec import encode
from wesher.common.wire.endpoint import Endpoint, make_endpoint
from wesher.common.wire.messages import Ack, Alive, Dead, IndirectPing, Nack, NodeState, Ping, Suspect

if TYPE_CHECKING:
    from random import Random

MAX_PROXIED_PINGS: Final = 128  # pings that this node may have outstanding on behalf of others

MAX_INFORMED_ADDRESSES: Final = 4  # addresses per hidden member that may get a longer answer in each probe interval

MAX_TAKEOVER_SCALE: Final = 3  # the most by which a bad health score may stretch the probe of a former address

_ROUND_TRIPS_PER_PROBE: Final = 3  # one for the ping, and two through an intermediary or over a stream

_UINT32_MODULUS: Final = 1 << 32


@dataclass(eq=False, repr=False)
class Prober:
    """This node's probes and proxied pings. For each member, `missed_pings` has the pings in a row that were
    answered only indirectly or over TCP, and `working_keys` the cluster key of the last ping that it answered directly,
    which proves that it has that key."""

    _config: SwimConfig
    _identity: Identity
    _members: Members
    _outbox: Outbox
    _address_book: AddressBook
    _admission: AdmissionControl
    _schedule: ProbeSchedule
    _counters: Counter[str]
    _rng: Random
    _nonce: Callable[[], bytes]

    def __post_init__(self) -> None:
        self.awareness = Awareness(self._config.awareness_max_multiplier)
        self.round_trips = RoundTrips()
        self.missed_pings: Counter[str] = Counter()
        self.working_keys: dict[str, bytes] = {}
        self._probes: dict[int, Probe] = {}
        self._proxied_pings: dict[int, ProxiedPing] = {}
        self._informed: defaultdict[str, set[IPv4Address | IPv6Address]] = defaultdict(set)
        """The addresses that recently got a longer answer to a ping, by hidden member."""
        # If every process started at 1, an attacker could replay early acks on behalf of a dead member.
        self._first_seq_no = self._rng.getrandbits(32)

    @property
    def deadline(self) -> float:
        """The time at which `advance` or `expire_proxied_pings` must be called next, or infinity."""
        probe_due_at = min(
            (min(probe.indirect_ping_at, probe.deadline) for probe in self._probes.values()), default=inf
        )
        proxied_due_at = min((proxied.deadline for proxied in self._proxied_pings.values()), default=inf)
        return min(probe_due_at, proxied_due_at)

    def get_lag(self, name: str) -> float:
        """Return a member's lag in seconds (round_trips.py). Two hidden nodes may need a relay at any moment, so
        they allow each other at least the lag of the member's watcher (schedule.py), which is a public member."""
        lag = self.round_trips.get_lag(name)
        watcher = self._schedule.find_watcher(name)
        if watcher is not None and self._identity.is_hidden:
            return max(lag, self.round_trips.get_lag(watcher.name))
        return lag

    # --- probes of other members

    def probe_next(self, now: float) -> list[Member]:
        """Start this interval's probes (schedule.py), and return the members that have been reaped."""
        self._informed.clear()
        reaped = self._take_turn(now)
        for member in self._schedule.take_watched(now):
            self._probe_regularly(ProbePurpose.OUT_OF_TURN, member, now)
        return reaped

    def _take_turn(self, now: float) -> list[Member]:
        """Probe the next member, unless too many probes are running. At the end of each round, also reap the members
        that have long been gone, and return those."""
        running = [probe for probe in self._probes.values() if probe.purpose is ProbePurpose.ROUND_ROBIN]
        if len(running) >= self._config.probe_overlap:
            return []
        member, is_new_round = self._schedule.take_turn(now, is_healthy=self.awareness.score == 0)

        reaped = []
        if is_new_round:
            reaped = self._members.reap(self._identity.name, before=now - self._config.gossip_to_the_dead)
            for gone in reaped:
                self.drop(gone.name)

        if member is not None:
            self._probe_regularly(ProbePurpose.ROUND_ROBIN, member, now)
        return reaped

    def drop(self, name: str) -> None:
        """Discard a forgotten member's round trip, missed pings, working key and working address."""
        self.round_trips.drop(name)
        self.missed_pings.pop(name, None)
        self.working_keys.pop(name, None)
        self._address_book.drop(name)

    def forget_failures(self) -> None:
        """Discard the health score, the missed pings and the running probes, which date from another network."""
        self.awareness.apply(-self.awareness.score)
        self.missed_pings.clear()
        self._probes = {seq_no: probe for seq_no, probe in self._probes.items() if not probe.purpose.is_regular}

    def probe_name_holder(self, member: Member, now: float) -> None:
        """Probe a departed member whose name another address has claimed (swim/name_takeovers.py). The packet carries
        the leave or death, so that a live member can refute it."""
        probe = self._start_probe(ProbePurpose.NAME_TAKEOVER, member, now)
        dead = member.as_dead(self._identity.name)
        self._outbox.send_only(member, self._make_ping(probe.seq_no, member.name), dead)

    def probe_contact(self, name: str, dialled: Endpoint | None, now: float) -> None:
        """Probe a member that has just answered over TCP, to learn at once whether this network blocks UDP. That needs
        `dialled` to be its advertised endpoint, or the probe could fail although the member is alive."""
        member = self._members.get(name)
        if member is None or not member.is_live:
            return
        if member.endpoint == dialled and name not in self._address_book.working:
            self._probe_regularly(ProbePurpose.OUT_OF_TURN, member, now)

    def probe_newcomer(self, member: Member, now: float) -> None:
        """Probe a new member, because the table is full. It must answer before it gets a place (swim/admission.py)."""
        probe = self._start_probe(ProbePurpose.NEWCOMER, member, now)
        self._outbox.send_only(member, self._make_ping(probe.seq_no, member.name))

    def request_ping(self, intermediary: Member, to: Endpoint) -> None:
        """Ask `intermediary` to ping `to`. This starts no probe, so any ack is ignored."""
        name = self._identity.name
        request = IndirectPing(self._new_seq_no(), to.ip.packed, to.port, name, nack=False)
        self._outbox.send_only(intermediary, request)

    def advance(self, now: float) -> list[ProbeStep]:
        """Escalate or finish the probes that are due. Return results, and stream pings for the caller to start."""
        steps: list[ProbeStep] = []
        for probe in list(self._probes.values()):
            if now >= probe.deadline:  # checked first: after a long pause it is too late for intermediaries
                steps.append(self._finish_expired(probe))
            elif now >= probe.indirect_ping_at:
                probe.indirect_ping_at = inf
                steps += self._ask_intermediaries(probe)
        return steps

    def on_ack(self, ack: Ack, source: Endpoint, now: float) -> list[ProbeStep]:
        """Finish the probe that a UDP ack answers, and return its result. If the ack answers a proxied ping, forward it
        to the requester; if it comes from a candidate address, tell the address book."""
        self._address_book.on_ack(ack.seq_no)

        proxied = self._proxied_pings.pop(ack.seq_no, None)
        if proxied is not None and now < proxied.deadline:
            self._outbox.send_only(proxied.requester, Ack(proxied.seq_no))

        probe = self._probes.pop(ack.seq_no, None)
        if probe is None:
            return []
        self._record_ack(probe, ack, source, now)
        return [self._finish_answered(probe)]

    def _record_ack(self, probe: Probe, ack: Ack, source: Endpoint, now: float) -> None:
        """Record what an ack shows about the probed member: its round trip, its cluster key, whether it answers
        directly, and whether it is idle."""
        # Once intermediaries have been asked to ping the member, an ack may be one that they have forwarded. Until
        # then, any ack counts as the member's own.
        is_before_intermediaries = probe.indirect_ping_at < inf  # `advance` sets it to infinity when it asks them
        is_from_pinged_ip = is_before_intermediaries or self._is_from_member(probe.name, source)

        # A hidden member's own ack comes from its router, and not from the pinged address. It is recognised by its
        # payload instead, because intermediaries don't forward payloads.
        is_direct = is_from_pinged_ip or ack.payload in (IDLE_PAYLOAD, ALERT_PAYLOAD, DOZING_PAYLOAD)

        if is_direct and self._is_of_member(probe):
            self.round_trips.record(probe.name, now - probe.sent_at, is_late=not is_before_intermediaries)
            if is_before_intermediaries:  # an intermediary could have forged a later ack
                self.working_keys[probe.name] = probe.key
        self._update_missed_pings(probe.name, answered_directly=is_direct)
        self._record_for_admission(probe, answered=is_from_pinged_ip)

        self._schedule.on_ack(probe.name, ack.payload if is_before_intermediaries else b"", now)
        is_round_robin = probe.purpose is ProbePurpose.ROUND_ROBIN
        if is_before_intermediaries and is_round_robin and not self._has_detour(probe.name):
            self._schedule.on_answered_in_turn(probe.name, now)

    def is_awaited(self, seq_no: int) -> bool:
        """Return whether a probe waits for the ack with this number."""
        return seq_no in self._probes

    def try_addresses(self, name: str) -> None:
        """Ping a member at the other addresses that are worth a try."""
        member = self._members.get(name)
        if member is None:
            return
        for to in self._address_book.list_worth_trying(name):
            seq_no = self._new_seq_no()
            self._address_book.add_ping(name, to.ip, seq_no)
            self._ping_at(member, to, seq_no)

    def _ping_at(self, member: Member, endpoint: Endpoint, seq_no: int) -> None:
        """Ping `member` at this very endpoint. Without source fields, the ack returns along the same path."""
        to = self._outbox.address(member)._replace(endpoint=endpoint)
        self._outbox.send_exactly(to, Ping(seq_no, member.name))

    def on_nack(self, seq_no: int) -> None:
        """Record that an intermediary is reachable, but got no ack from the member."""
        probe = self._probes.get(seq_no)
        if probe is not None:
            probe.nacks += 1

    def _probe_regularly(self, purpose: ProbePurpose, member: Member, now: float) -> None:
        """Start a regular probe of `member` unless one is running. In its turn, also ping its other addresses."""
        if any(probe.name == member.name and probe.purpose.is_regular for probe in self._probes.values()):
            return
        if purpose is ProbePurpose.ROUND_ROBIN:
            self.try_addresses(member.name)

        probe = self._start_probe(purpose, member, now)
        ping = self._make_ping(probe.seq_no, member.name)
        if member.state is NodeState.SUSPECT:
            # Both are in one packet, so that the member learns of the suspicion even if no other packet reaches it.
            suspicion = Suspect(member.incarnation, member.name, self._identity.name)
            self._outbox.send_only(member, ping, suspicion)
        else:
            self._outbox.send(member, ping)

    def _start_probe(self, purpose: ProbePurpose, member: Member, now: float) -> Probe:
        """Register a probe and its deadlines. The caller sends the ping."""
        seq_no = self._new_seq_no()

        usual_length_s = self._config.probe_interval * self._config.probe_overlap
        length_s = self.awareness.scale(usual_length_s)  # longer if this node's health score is bad
        if purpose is ProbePurpose.NAME_TAKEOVER:
            # When a member moves, this node is often cut off, and its health score gets very bad. Cap the length, so
            # that the takeover isn't held up for long.
            length_s = min(length_s, MAX_TAKEOVER_SCALE * usual_length_s)

        # A distant member gets extra time, its lag (round_trips.py).
        measured_lag = self.get_lag(member.name)
        deadline_lag = measured_lag
        if purpose.is_regular:
            # After a failed probe, the member's real lag may exceed the measured one.
            deadline_lag = max(measured_lag, self.round_trips.get_possible_lag(member.name))

        probe = Probe(
            purpose=purpose,
            name=member.name,
            incarnation=member.incarnation,
            seq_no=seq_no,
            indirect_ping_at=now + self._config.probe_timeout + measured_lag,
            deadline=now + length_s + _ROUND_TRIPS_PER_PROBE * deadline_lag,
            sent_at=now,
            key=self._outbox.primary_key,
        )
        self._probes[seq_no] = probe
        return probe

    def _ask_intermediaries(self, probe: Probe) -> list[ProbeStep]:
        """Ask a few members to ping the target, and return a StreamPing if the target supports one."""
        target = self._members.get(probe.name)
        if target is None:
            return []

        # `vsn[1]` is PMax, the highest protocol version that a member speaks. Old ones lack nacks and stream pings.
        for intermediary in self._choose_intermediaries(target.name):
            supports_nacks = intermediary.vsn[1] >= 4
            if supports_nacks:
                probe.expected_nacks += 1
            request = IndirectPing(
                probe.seq_no, target.addr, target.port, target.name, supports_nacks, *self._identity.get_source_fields()
            )
            self._outbox.send(intermediary, request)

        supports_stream_pings = target.vsn[1] >= 3
        return [StreamPing(probe, target)] if supports_stream_pings else []

    def _choose_intermediaries(self, target_name: str) -> list[Member]:
        """Return a few random alive members other than the target and this node, including any watcher of the target.
        Tunnels between hidden members are mostly idle, so only the watcher is sure not to need a handshake first."""
        excluded = (target_name, self._identity.name)

        def is_eligible(member: Member) -> bool:
            return member.state is NodeState.ALIVE and member.name not in excluded

        intermediaries = self._members.sample(self._config.indirect_checks, is_eligible)
        watcher = self._schedule.find_watcher(target_name)
        if watcher is not None and watcher.name not in excluded and watcher not in intermediaries:
            intermediaries[-1:] = [watcher]  # in place of the last one, if there is any
        return intermediaries

    def _finish_expired(self, probe: Probe) -> ProbeStep:
        """Finish a probe that got no UDP ack: it succeeds if a stream ping was answered, and fails otherwise."""
        del self._probes[probe.seq_no]
        self._record_for_admission(probe, answered=probe.has_stream_ack)

        if probe.has_stream_ack:
            self._counters["reached over TCP only"] += 1
            if self._is_of_member(probe):
                self.working_keys[probe.name] = probe.key
            self._update_missed_pings(probe.name, answered_directly=False)
            return self._finish_answered(probe)

        if probe.purpose.is_regular:
            self.awareness.apply(probe.get_awareness_delta())
            self._on_probe_missed(probe.name)
            if self._is_of_member(probe):
                self.round_trips.doubt(probe.name)  # its round trip may be longer than measured
        return ProbeFailed(probe)

    def _is_of_member(self, probe: Probe) -> bool:
        """Return whether the probe's result may be recorded. For a newcomer, or a member that was forgotten while the
        probe ran, nothing would ever discard it."""
        return probe.purpose is not ProbePurpose.NEWCOMER and self._members.get(probe.name) is not None

    def _finish_answered(self, probe: Probe) -> ProbeStep:
        """Improve the health score if the probe was a regular one, and return its success."""
        if probe.purpose.is_regular:
            self.awareness.apply(-1)
        return ProbeSucceeded(probe)

    def _update_missed_pings(self, name: str, *, answered_directly: bool) -> None:
        """Reset or raise the member's count of missed pings. After a miss, also ping its other addresses."""
        if answered_directly:
            self.missed_pings.pop(name, None)
            self._address_book.on_probe_answered(name)
        # If the member was forgotten meanwhile, a new count would stay forever.
        elif self._members.get(name) is not None:
            self.missed_pings[name] += 1
            self._on_probe_missed(name)

    def _on_probe_missed(self, name: str) -> None:
        """Report the miss to the address book, and ping the member's other addresses."""
        self._address_book.on_probe_missed(name)
        self._schedule.on_missed(name)
        self.try_addresses(name)

    def _record_for_admission(self, probe: Probe, *, answered: bool) -> None:
        """Record whether the probed member has answered at its address, which affects its rank (swim/admission.py)."""
        member = self._members.get(probe.name)
        if member is None:
            return
        if answered:
            self._admission.record_answer(member.name, member.endpoint.ip)
        else:
            self._admission.record_no_answer(member.name)

    def _has_detour(self, name: str) -> bool:
        """Return whether the member is reached at another address than the one that it advertises."""
        member = self._members.get(name)
        return member is not None and self._address_book.locate(member.endpoint) != member.endpoint

    def _is_from_member(self, name: str, source: Endpoint) -> bool:
        """Return whether `source` is the address at which the member is pinged, ignoring the port, which NAT may
        change. Its advertised address says nothing about a detour: an intermediary behind its router has that too."""
        member = self._members.get(name)
        return member is not None and source.ip == self._address_book.locate(member.endpoint).ip

    # --- pings from other members

    def on_ping(self, ping: Ping, sender: Correspondent, now: float) -> None:
        """Answer a ping, unless it is for another node. A hidden sender may get one more message with the ack, and a
        sender that has been missing this node's pings may be pinged back."""
        if ping.node and ping.node != self._identity.name:
            self._counters["ping for another"] += 1
            return

        public_sender_addr = ping.source_addr  # a hidden sender leaves this field empty
        if self._identity.is_hidden and public_sender_addr:
            # Only probes show that a fault is over, or that a detour, such as one over TCP, is no longer needed.
            may_doze = not (self.awareness.score or self.missed_pings or self._has_detour(ping.source_node))
            payload = self._schedule.on_pinged(ping.source_node, now, may_doze=may_doze)
        elif not self._identity.is_hidden and not public_sender_addr:
            payload = self._schedule.on_pinged_by_hidden(ping.source_node)
        else:
            payload = b""
        ack = Ack(ping.seq_no, payload)

        source = sender.endpoint
        to = sender._replace(endpoint=self._get_reply_endpoint(ping, source))
        news = self._take_news_for_hidden(ping, source)
        if to.endpoint.ip == source.ip:  # reply along the path that the ping took
            self._outbox.send_exactly(to, ack, *news)
        else:  # reply to the sender's advertised address, or to wherever the address book reaches it instead
            self._outbox.send_only(to, ack, *news)

        # If the sender has been missing this node's pings, it may be reachable where its own ping came from.
        self._try_source(ping.source_node, source)

    def _try_source(self, name: str, source: Endpoint) -> None:
        """If a member misses this node's pings, ping it at `source`, the port that its own ping came from."""
        member = self._members.get(name)
        if member is not None and self._address_book.is_source_worth_trying(name, source):
            seq_no = self._new_seq_no()
            self._address_book.add_source_ping(name, source, seq_no)
            self._ping_at(member, source, seq_no)

    def on_stranger_ping(self, ping: Ping, source: Endpoint) -> None:
        """Send a bare ack to the address that a stranger's ping came from. It may name another port there, which is how
        `wesher check` tests its own firewall."""
        if ping.node not in ("", self._identity.name):
            return
        to = source
        if ping.source_addr and ping.source_port:
            named = make_endpoint(ping.source_addr, ping.source_port)
            if named.ip == source.ip:
                to = named
        self._outbox.send_unsealed(to, encode(Ack(ping.seq_no)))

    def _take_news_for_hidden(self, ping: Ping, source: Endpoint) -> list[Alive | Suspect | Dead]:
        """Return a list of at most one message to add to the ack for `ping`, and count it against the sender's limit.

        While a hidden member's tunnels are down, only the ack to its own ping gets through to it. So the ack carries a
        message for a hidden sender that isn't listed as alive here, or that has just become unreachable."""
        name = ping.source_node
        is_from_hidden = name and not ping.source_addr  # see `Identity.get_source_fields`
        if not is_from_hidden:
            return []

        # An unreachable member is told that it is suspected, which makes it reopen its tunnel to this node. The test is
        # `==`, so that this stops at the next miss: the cause may then be a closed port, which the member can't fix.
        has_become_unreachable = self.missed_pings[name] == MAX_MISSED_PINGS
        known = self._members.get(name)
        is_alive = known is not None and known.state is NodeState.ALIVE
        if is_alive and not has_become_unreachable:
            return []

        # An attacker can replay pings, so a member gets only a few such messages per probe interval. Each source
        # address gets just one of them, so that replays from one address leave some for the real member.
        informed_ips = self._informed[name]
        if source.ip in informed_ips or len(informed_ips) >= MAX_INFORMED_ADDRESSES:
            return []
        informed_ips.add(source.ip)
        return self._make_news_for_hidden(known)

    def _make_news_for_hidden(self, known: Member | None) -> list[Alive | Suspect | Dead]:
        """Return an accusation for a `known` member to refute. An unknown one gets this node's announcement instead: if
        this node has restarted, that is how the member learns its new public key."""
        own_name = self._identity.name
        if known is None:
            me = self._members.get(own_name)
            return [me.as_alive()] if me is not None and me.is_live else []
        if known.is_live:
            return [Suspect(known.incarnation, known.name, own_name)]
        return [known.as_dead(own_name)]

    def on_indirect_ping(self, request: IndirectPing, sender: Correspondent, now: float) -> None:
        """Ping a member on another's behalf, unless the request is refused."""
        target = self._find_proxy_target(request)
        requester = sender._replace(endpoint=self._get_reply_endpoint(request, sender.endpoint))
        if target is None or not self._has_room_to_proxy(requester, request.seq_no):
            self._counters["relay refused"] += 1
            return

        seq_no = self._new_seq_no()
        deadline = now + self._config.probe_timeout + self.get_lag(target.name)
        self._proxied_pings[seq_no] = ProxiedPing(requester, request.seq_no, nack=request.nack, deadline=deadline)
        self._outbox.send_only(target, self._make_ping(seq_no, target.name))

    def _find_proxy_target(self, request: IndirectPing) -> Member | None:
        """Return the member that `request` names, but only if it also names that member's advertised address. Otherwise
        an attacker with the cluster key could aim this node's packets anywhere."""
        target = self._members.get(request.node)
        port = request.port or self._identity.port
        if target is None or make_endpoint(request.target, port) != target.endpoint:
            return None
        return target

    def _has_room_to_proxy(self, requester: Correspondent, seq_no: int) -> bool:
        """Return whether fewer than MAX_PROXIED_PINGS are outstanding, and this request isn't one of them. Without
        the second check, a stranger could replay one request to crowd out all others."""
        running = ((proxied.requester, proxied.seq_no) for proxied in self._proxied_pings.values())
        return (requester, seq_no) not in running and len(self._proxied_pings) < MAX_PROXIED_PINGS

    def expire_proxied_pings(self, now: float) -> None:
        """Drop the proxied pings that have timed out, and send a nack to each requester that wants one."""
        timed_out = [seq_no for seq_no, proxied in self._proxied_pings.items() if now >= proxied.deadline]
        for seq_no in timed_out:
            proxied = self._proxied_pings.pop(seq_no)
            if proxied.nack:
                self._outbox.send_only(proxied.requester, Nack(proxied.seq_no))

    def _get_reply_endpoint(self, request: Ping | IndirectPing, source: Endpoint) -> Endpoint:
        """Return where to reply: to the source fields if they name a member or the sender, and otherwise to `source`.
        `source` also wins if it is one of the member's own addresses, because NAT may have changed the port."""
        if not request.source_addr or not request.source_port:
            return source
        if self._address_book.is_candidate(request.source_node, source.ip):
            return source

        named = make_endpoint(request.source_addr, request.source_port)
        if named.ip == source.ip:
            return named
        member = self._members.get(request.source_node)
        if member is not None and member.endpoint == named:
            return named
        return source

    def _make_ping(self, seq_no: int, name: str) -> Ping:
        return self._outbox.make_ping(seq_no, name, self._identity)

    def _new_seq_no(self) -> int:
        """Return an unguessable number, so that a member cannot answer for members that it has invented."""
        return (self._first_seq_no + int.from_bytes(self._nonce())) % _UINT32_MODULUS
