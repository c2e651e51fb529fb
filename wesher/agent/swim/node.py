"""This node's part in the gossip, with no sockets, clock or randomness of its own.

The caller passes in datagrams, stream events and the time `now`, in monotonic seconds. After each call it collects
`drain_actions()` and `drain_events()`, then waits for more input, or until `get_timer()` to call `handle_timer()`. The
same seed and input always produce the same bytes.

    membership   the members as this node sees them: messages in, decisions and events out
    prober       this node's probes, and help with those of other members
    streams      this node's push/pulls, view queries, and pings over streams
    server       the answers to those of other nodes
    outbox       packets, and the queued broadcasts that go with them
    door         in a mesh with an owner: tells members from strangers, and seals envelopes
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import replace
from ipaddress import IPv4Address, IPv6Address
from math import inf
from operator import attrgetter
from typing import TYPE_CHECKING, Final

from wesher.agent.swim.address_book import MAX_MISSED_PINGS, AddressBook
from wesher.agent.swim.admission import AdmissionControl
from wesher.agent.swim.config import SwimConfig, push_pull_interval
from wesher.agent.swim.ended_incarnations import EndedIncarnations
from wesher.agent.swim.event import (
    AddressesChanged,
    DozeDisturbed,
    DozeEnded,
    Event,
    KeyRecordReceived,
    LeaveFinished,
    LocalNodeUpdated,
    PingMissed,
    PingsMissed,
    PushPullFinished,
    StatementsReceived,
)
from wesher.agent.swim.forgetting import ForgetStore
from wesher.agent.swim.io import ALL_ON_LINK, Action, Correspondent, SendDatagram, StreamAccepted, StreamInput
from wesher.agent.swim.leaving import LeaveBroadcast
from wesher.agent.swim.member import Identity, Member
from wesher.agent.swim.members import Members, Subset
from wesher.agent.swim.membership import Membership
from wesher.agent.swim.outbox import Outbox
from wesher.agent.swim.probing.probe import ProbeFailed, ProbeStep, ProbeSucceeded, StreamPing
from wesher.agent.swim.probing.prober import Prober
from wesher.agent.swim.probing.schedule import ProbeSchedule
from wesher.agent.swim.streams.client import NO_ANSWER, StreamResult, Streams
from wesher.agent.swim.streams.push_pull import make_gossip_message
from wesher.agent.swim.streams.server import StrangerAnswered, StreamServer
from wesher.agent.swim.streams.table import StreamTable
from wesher.common.wire.endpoint import Endpoint
from wesher.common.wire.errors import WireError
from wesher.common.wire.extensions import (
    AddressReport,
    AddressRequest,
    CertificateDigest,
    ExtensionMessage,
    ForgetMessage,
    HandshakeReport,
    HandshakeRequest,
    KeyRecord,
    MemberDigest,
    RevocationDigests,
    RulesReport,
    RulesRequest,
    SignedStatement,
    StatementList,
    TunnelReport,
    TunnelRequest,
    UnknownExtension,
    decode_extensions,
    encode_extensions,
    is_extension_payload,
)
from wesher.common.wire.keyring import Keyring
from wesher.common.wire.knock import read_ping
from wesher.common.wire.limits import MAX_EXTENSION_MESSAGES, MAX_USER_STATE_BYTES
from wesher.common.wire.messages import (
    Ack,
    Alive,
    Dead,
    IndirectPing,
    Message,
    Nack,
    NodeState,
    Ping,
    PushNodeState,
    PushPull,
    Suspect,
    UserMessage,
)
from wesher.common.wire.packet import decode_packet, decrypt_datagram
from wesher.common.wire.view_query import HANDSHAKE_REQUEST, ReportRequest, decode_user_state, read_member_digest

if TYPE_CHECKING:
    from random import Random

    from wesher.agent.swim.door import Door
    from wesher.agent.swim.waiting_list import WaitingNode

MAX_PINGS_PER_PACKET: Final = 4
"""Further pings in a packet are ignored, because each answer costs a packet. Honest nodes send only one."""

HASTE: Final = 1 / 16
"""The fraction of the usual push/pull interval that a node waits if it may have missed gossip. Each later wait
doubles, which keeps the load on public members low even if a relay with hundreds of users fails."""

NAME_RETRY_INTERVAL_S: Final = 3.0
"""How soon a transient node asks again if its name is taken. It usually replaces a namesake that has just vanished."""

MAX_REPEATED_MEMBERS: Final = 100
"""A lone node that joins a larger mesh doesn't gossip the members that it is told about. They already know each other,
and its own news would have to share the packets with them for minutes."""

MAX_UNSIGNED_NODES: Final = 100
"""The rest of a packet or push/pull is ignored after this many unadmitted nodes, because each check takes 0.3 ms. An
honest member passes on such nodes only if it has different owners or exceptions. For its sake, a long push/pull is read
in random order, so that every signed node in it is found eventually."""

_get_news: Final = attrgetter("incarnation", "state", "addr", "port", "meta", "vsn")


class Node:
    """This node as a member of the mesh.

    nonce                  returns 12 new random bytes
    ended_incarnations     the result of `get_ended_incarnations` of an earlier run
    seniority              see admission.py
    is_admitted            returns whether a node with this name and this metadata may be a member
    is_hidden              returns whether a member with this address and this metadata is hidden
    is_go_node             returns whether a member with this metadata may know nothing but memberlist's protocol
    is_gateway             returns whether a member with this metadata advertises subnets
    is_same_node           returns whether two sets of metadata are from the same node
    is_transient           returns whether a member with this metadata is one of many that come and go
    door                   None in a mesh without an owner

    probing/round_trips.py explains `round_trips`, and probing/prober.py `missed_pings`."""

    def __init__(
        self,
        config: SwimConfig,
        keyring: Keyring,
        identity: Identity,
        *,
        meta: bytes,
        incarnation: int,
        now: float,
        seconds_since_2020: int,
        rng: Random,
        nonce: Callable[[], bytes],
        ended_incarnations: Iterable[tuple[str, int]] = (),
        seniority: Callable[[], Mapping[str, int]] = dict,
        is_admitted: Callable[[str, bytes], bool] = lambda *_: True,
        is_hidden: Callable[[IPv4Address | IPv6Address, bytes], bool] = lambda *_: False,
        is_go_node: Callable[[bytes], bool] = lambda _: True,
        is_gateway: Callable[[bytes], bool] = lambda _: False,
        is_same_node: Callable[[bytes, bytes], bool] = lambda *_: False,
        is_transient: Callable[[bytes], bool] = lambda _: False,
        door: Door | None = None,
    ) -> None:
        self.config = config
        self.keyring = keyring
        self.identity = identity
        self.counters: Counter[str] = Counter()  # dropped messages, by reason
        self.heard_at = now  # the time of the last packet from any member
        self._door = door
        self._rng = rng
        self._is_hidden: Callable[[Member], bool] = lambda member: is_hidden(member.endpoint.ip, member.meta)
        self._is_go_node = is_go_node
        self._events: list[Event] = []

        # The members, and how to reach them.
        self._members = Members(rng)
        self._admission = AdmissionControl(self._members, seniority, config.max_members, is_transient)
        self._address_book = AddressBook(self._members, self._admission)
        self._outbox = Outbox(config, keyring, nonce, self._members, self._address_book, door)

        # Failure detection.
        self._schedule = ProbeSchedule(
            config,
            identity,
            self._members,
            self._is_hidden,
            lambda member: is_go_node(member.meta),
            lambda member: is_gateway(member.meta),
        )
        self._dozed_with: str | None = None  # the schedule's `dozing_with` at the last call of `drain_events`
        self._prober = Prober(
            config,
            identity,
            self._members,
            self._outbox,
            self._address_book,
            self._admission,
            self._schedule,
            self.counters,
            rng,
            nonce,
        )
        self.round_trips = self._prober.round_trips.seconds
        self.missed_pings = self._prober.missed_pings

        # What changes the member table.
        forget_store = ForgetStore()
        requires_certificates = door is not None and not door.authority.admits_unsigned
        self._ended_incarnations = EndedIncarnations(config.max_members, ended_incarnations)
        self._membership = Membership(
            config,
            identity,
            self._members,
            self._outbox,
            self._prober,
            self._admission,
            forget_store,
            self._ended_incarnations,
            self.counters,
            self._events,
            is_admitted,
            is_hidden,
            is_same_node,
            requires_certificates,
        )

        def is_rival(name: str, other_meta: bytes) -> bool:
            """Return whether a node could keep `name` from this one. With certificates, an earlier run of this node
            can't, because the newest announcement wins at any address."""
            if not is_admitted(name, other_meta):
                return False
            return not (requires_certificates and is_same_node(self.me.meta, other_meta))

        # The exchanges over TCP.
        self._stream_table = StreamTable(config, keyring, extra_bytes=0 if door is None else MAX_USER_STATE_BYTES)
        self._server = StreamServer(
            identity,
            self._outbox,
            self._stream_table,
            forget_store,
            self.counters,
            door,
            self._membership.recall_requester,
        )
        self._streams = Streams(
            config, identity, self._outbox, self._stream_table, self._server, self.counters, is_rival, door
        )

        # This node dials another in three situations, each at most once per second. These are the next allowed times.
        self._link_answer_at = now  # a member is searching the link
        self._rejoin_at = now  # a member has restarted, and no longer knows this hidden node
        self._knock_back_at = now  # a stranger may have a certificate for this node

        # As in memberlist, the first deadlines are random, so that nodes that start together don't act in step.
        self._gossip_at = now + rng.uniform(0, config.gossip_interval)
        self._probe_at = now + rng.uniform(0, config.probe_interval)
        self._push_pull_at = now + rng.uniform(config.push_pull_interval, 2 * config.push_pull_interval)
        self._push_pull_scale = 1.0  # the fraction of the usual interval to wait after the next push/pull
        self._leave_broadcast = LeaveBroadcast(config.leave_timeout)

        self._membership.set_wall_clock(seconds_since_2020, now)
        self._membership.add_local_node(meta, incarnation, now)

    # --- output

    def drain_actions(self) -> list[Action]:
        """Return and clear the pending network actions, in order."""
        return self._outbox.drain()

    def drain_events(self) -> list[Event]:
        """Return and clear the events since the last call, in order."""
        if self._address_book.has_changed:
            self._address_book.has_changed = False
            self._events.append(AddressesChanged())
        if self._dozed_with is not None and self._dozed_with != self._schedule.dozing_with:
            self._events.append(DozeEnded(self._dozed_with))
        self._dozed_with = self._schedule.dozing_with

        events = list(self._events)
        self._events.clear()
        return events

    def get_timer(self) -> float:
        """Return the time at which `handle_timer` must be called next."""
        has_gossip = self._outbox.broadcasts and len(self._members) > 1
        return min(
            self._gossip_at if has_gossip else inf,
            self._probe_at,
            self._push_pull_at,
            self._prober.deadline,
            self._schedule.heartbeats.deadline,
            self._membership.deadline,
            self._streams.deadline,
            self._leave_broadcast.deadline,
        )

    def members(self) -> list[Member]:
        """Return all known members, this node included."""
        return list(self._members)

    def get_member(self, name: str) -> Member | None:
        return self._members.get(name)

    def watch_members(self) -> set[str]:
        """Return a set as `Members.watch` does. A new working address counts as a change too."""
        return self._members.watch()

    def make_subset(self, applies: Callable[[Member], bool]) -> Subset:
        return Subset(self._members, applies)

    def get_gone(self) -> list[Member]:
        """Return the members that are dead or have left."""
        return self._members.gone

    def get_live_others(self) -> list[Member]:
        return [member for member in self._others() if member.is_live]

    def has_live_others(self) -> bool:
        return any(member.is_live for member in self._others())

    def rank_members(self) -> list[Member]:
        """Return all known members by rank (admission.py). If there are too many, the first ones get a tunnel."""
        return self._admission.rank_members()

    def get_answered_keys(self, among: Iterable[str] | None = None) -> dict[str, bytes]:
        """Map each member that has answered at its address to the cluster key of the last ping that it answered
        directly. The key is empty if only intermediaries got an answer. `among` limits the result to these names."""
        members = self._others() if among is None else self._members.list_named(among)
        names = (member.name for member in members if self._admission.has_answered(member))
        return {name: self._prober.working_keys.get(name, b"") for name in names}

    def get_ended_incarnations(self) -> list[tuple[str, int]]:
        """Return the names of members that are gone, each with its last incarnation, for the next run of this node."""
        incarnations = dict(self._ended_incarnations)
        for member in self._others():
            if not self._admission.is_transient(member.meta) and not member.is_live:
                incarnations[member.name] = member.incarnation
        return list(incarnations.items())[-self.config.max_members :]

    @property
    def me(self) -> Member:
        """This node's own entry in the table."""
        return self._membership.me

    def is_takeover_pending(self, name: str) -> bool:
        """Return whether another address's claim to `name`, whose holder is gone, is being checked."""
        return self._membership.is_takeover_pending(name)

    @property
    def working_addresses(self) -> Mapping[str, IPv4Address | IPv6Address]:
        """The address at which each member currently answers this node's pings, by name (address_book.py)."""
        return self._address_book.working

    def locate(self, member: Member) -> Endpoint:
        """Return the endpoint to which this node sends the gossip for a member."""
        return self._address_book.locate(member.endpoint)

    def estimate_round_trip(self, name: str) -> float:
        """Return the seconds to a member and back. If that hasn't been measured, as is common between hidden nodes,
        allow for a relay at the greatest known distance."""
        if name in self.round_trips:
            return self.round_trips[name]
        return 2 * max(self.round_trips.values(), default=0.0)

    def get_lag(self, name: str) -> float:
        """Return the seconds to add to a timeout for each round trip to this member (probing/round_trips.py)."""
        return self._prober.get_lag(name)

    @property
    def health_score(self) -> int:
        """The health score, 0 for a healthy node (probing/awareness.py)."""
        return self._prober.awareness.score

    @property
    def queued_broadcasts(self) -> int:
        """The number of messages waiting to be gossiped."""
        return len(self._outbox.broadcasts)

    # --- commands

    def join(self, contacts: Iterable[Endpoint], now: float, key: bytes | None = None) -> None:
        """Start a push/pull with each contact; a PushPullFinished event follows for each. `key` overrides the primary
        key, for a contact that was offline during a key rotation."""
        for contact in contacts:
            to = self._guess_correspondent(contact)
            self._on_stream_results(self._streams.start_push_pull(to, now, join=True, key=key), now)

    def rejoin(self, now: float) -> None:
        """Join a few public members again after an absence. The new incarnation refutes a death that this node hasn't
        heard of."""
        self._prober.forget_failures()
        self.update_meta(self.me.meta)
        contacts = self._members.sample(self.config.gossip_nodes, self._can_be_dialled)
        self.join([member.endpoint for member in contacts], now)

    def relocate(self, names: Iterable[str], now: float) -> None:
        """Detect again at which addresses these members answer. Also join a few of them, after which a hidden node
        tests whether UDP works at all (`Prober.probe_contact`)."""
        members = self._members.list_named(names)
        for member in members:
            self._address_book.drop(member.name)
            self._prober.try_addresses(member.name)

        contacts = [member.endpoint for member in members if self._can_be_dialled(member)]
        self.join(contacts[: self.config.gossip_nodes], now)

    def _can_be_dialled(self, member: Member) -> bool:
        return member.is_live and member.name != self.identity.name and not self._is_hidden(member)

    def list_waiting(self, now: float) -> list[WaitingNode]:
        """Return the strangers that have recently asked this node for an owner's approval."""
        return [] if self._door is None else self._door.waiting.list_nodes(now)

    def visit(self, door: Endpoint, now: float) -> None:
        """Ask the node at this very address for the owners' revocations, whatever gossip says about that address. If it
        isn't a member's address, join there instead, which begins with the same question."""
        if not self._is_member_address(door):
            failures = self._streams.start_push_pull(Correspondent(door), now, join=True, is_exact=True)
            if not failures:
                return
        self._streams.start_knock(door, now)  # a knock is sent even if too many streams are open

    def _is_member_address(self, endpoint: Endpoint) -> bool:
        """Return whether a live member advertises `endpoint`, or one that answers pings has it as another address."""
        if any(member.endpoint == endpoint for member in self.get_live_others()):
            return True
        return any(self._address_book.is_candidate(name, endpoint.ip) for name in self._address_book.working)

    def stay_alert(self, now: float, duration_s: float) -> None:
        """Keep this node from becoming idle for that long (probing/idleness.py)."""
        self._schedule.idleness.stay_alert(now, duration_s)

    def is_dozing(self, now: float) -> bool:
        """Return whether heartbeats have taken the place of this node's probes (probing/dozing.py)."""
        return self._schedule.is_dozing(now)

    @property
    def dozing_with(self) -> str | None:
        """The watcher whose tunnel this node's heartbeats keep open, until a DozeEnded event names it."""
        return self._schedule.dozing_with

    def disturb(self, now: float) -> None:
        """Report a DozeDisturbed event if this node dozes. That doesn't wake it."""
        if self.is_dozing(now):
            self._events.append(DozeDisturbed())

    def hasten_heartbeat(self, now: float) -> None:
        """Send this dozing node's next heartbeat now, which shows the watcher its current address."""
        self._schedule.heartbeats.hasten(now)

    def set_keys(self, keys: Sequence[bytes], records: Iterable[KeyRecord]) -> None:
        """Encrypt with the first of `keys` and decrypt with any of them. Send `records` with each push/pull, and gossip
        the new ones."""
        if keys[0] != self._outbox.primary_key:
            self._schedule.end_rests()  # the old key is kept until every member has answered under the new one
        self.keyring.set_keys(keys)

        former_records = set(self._server.key_records)
        self._server.key_records = tuple(records)
        for record in former_records - set(self._server.key_records):
            self._outbox.drop_extension(record)
        for record in self._server.key_records:
            if record not in former_records:
                self._outbox.broadcast_extension(record)

    def broadcast_statements(self, statements: Iterable[SignedStatement]) -> None:
        for statement in statements:
            self._outbox.broadcast_extension(StatementList((statement,)))

    def evict_refused(self, now: float) -> None:
        """Remove the members that `is_admitted` no longer accepts."""
        self._membership.evict_refused(now)

    def set_reply_deferred(self, *, is_deferred: bool) -> None:
        """Set whether to merge a push/pull before answering it, which lets the agent adapt the metadata first. Turning
        this off sends the answers that are waiting."""
        self._server.set_reply_deferred(is_deferred=is_deferred)

    def start_view_query(self, to: Endpoint, now: float, request: ReportRequest | None = HANDSHAKE_REQUEST) -> None:
        """Ask a node for its members, and for the report that `request` names. A ViewQueryFinished event follows."""
        results = self._streams.start_view_query(self._guess_correspondent(to), now, request)
        self._on_stream_results(results, now)

    def start_member_query(self, member: Member, now: float, request: ReportRequest) -> None:
        """Like `start_view_query`, but if `member` has a certificate, only the holder of its key can answer."""
        results = self._streams.start_view_query(self._outbox.address(member), now, request, member.name)
        self._on_stream_results(results, now)

    def send_report(self, request: ReportRequest, report: Sequence[ExtensionMessage]) -> None:
        """Answer a ReportRequested event: send `report` to all members that wait for the answer to `request`."""
        self._server.send_report(request, report)

    def update_meta(self, meta: bytes) -> None:
        """Announce new metadata. While leaving, do nothing, because an alive message would cancel the leave."""
        if not self._leave_broadcast.has_begun:
            self._membership.update_meta(meta)
            self._events.append(LocalNodeUpdated())

    def set_wall_clock(self, seconds_since_2020: int, now: float) -> None:
        """Set the time of day, and reset this node's incarnation if it is far ahead. Call this on every clock step."""
        self._membership.set_wall_clock(seconds_since_2020, now)
        if not self._leave_broadcast.has_begun:
            self._membership.reset_incarnation_if_ahead(now)

    def leave(self, now: float, *, is_for_good: bool = False) -> None:
        """Announce that this node leaves, and if it `is_for_good`, that the others should forget it. A LeaveFinished
        event follows. This object cannot join again."""
        if self._leave_broadcast.begin(now):
            self._membership.leave(now, is_for_good=is_for_good)
            self._gossip_at = now
            self._finish_leave_if_done(now)

    def change_address(
        self,
        addr: bytes,
        now: float,
        *,
        meta: bytes | None = None,
        local_ip: IPv4Address | IPv6Address | None = None,
        is_hidden: bool = False,
        direct_recipients: Collection[str] = (),
    ) -> None:
        """Advertise `addr` (4 or 16 bytes) from now on. Do nothing if it is unchanged or the node is leaving.

        meta                 the metadata to announce with `addr`; None to keep the current metadata
        local_ip             see `Identity`; None if `addr` is an address of this host's network
        is_hidden            whether `addr` is the overlay address, because others cannot reach this host
        direct_recipients    the names of members that are not Go nodes (address_change.py)
        """
        if self._leave_broadcast.has_begun or addr == self.identity.addr:
            return
        if meta is None:
            meta = self.me.meta

        is_becoming_hidden = is_hidden and not self.identity.is_hidden
        if is_becoming_hidden and self.has_live_others():
            self._hasten_push_pull(now)  # the members have been gossiping to an address that they can't reach

        self.identity.change_address(addr, local_ip, is_hidden=is_hidden)
        self._membership.advertise_address(meta, direct_recipients, now)
        self._events.append(LocalNodeUpdated())
        self._events.append(AddressesChanged())

    def set_addresses(self, candidates: Mapping[str, Sequence[IPv4Address | IPv6Address]]) -> None:
        """Set the addresses at which these members may be reached, best first, and try new ones (address_book.py)."""
        for name in self._address_book.set_candidates(candidates):
            self._prober.try_addresses(name)

    def announce_on_link(self) -> None:
        """Announce this node to all hosts on its link. Members that hear it do a push/pull with this node."""
        self._membership.announce_on_link()

    def forget(self, name: str, now: float) -> None:
        """Make all nodes forget a member that has died or left; a MemberForgotten event follows. Live members stay."""
        self._membership.forget(name, now)

    def request_ping(self, intermediary: Member, to: Endpoint) -> None:
        """Ask a member to ping `to`, and ignore any ack. Only Go nodes will ping an address that isn't a member's."""
        self._prober.request_ping(intermediary, to)

    def _guess_correspondent(self, to: Endpoint) -> Correspondent:
        """Return `to` with the gossip key of a live member that advertises it, if any, which saves a knock. If another
        node answers there, the request is repeated for that one."""
        if self._door is not None:
            for member in self.get_live_others():
                if member.endpoint == to:
                    return self._outbox.address(member)
        return Correspondent(to)

    # --- input

    def receive_datagram(
        self, data: bytes, source: Endpoint, now: float, local_ip: IPv4Address | IPv6Address | None = None
    ) -> bool:
        """Handle a packet that arrived at the address `local_ip` of this host, and return False if it is unreadable.
        Errors are counted, and never raised."""
        is_broadcast = local_ip in ALL_ON_LINK.values()
        if is_broadcast and source == Endpoint(self.identity.own_ip, self.identity.port):
            return True  # the kernel also delivers a broadcast to its sender

        gossip_key = None
        try:
            plain = decrypt_datagram(data, self.keyring)
            if self._door is not None:  # the mesh has an owner, so a member's packet comes in an envelope
                letter = self._door.admit_datagram(plain, now)
                if letter is None:
                    self._on_stranger_datagram(plain, source, now, local_ip)
                    return True
                if self._door.is_news(letter):
                    owner_statements = letter.chain[-1:]  # the sender's certificate, or the token that has signed it
                    self._events.append(StatementsReceived(owner_statements))
                plain = letter.message
                gossip_key = letter.gossip_key
            packet = decode_packet(plain)
        except WireError as error:
            self.counters[error.code] += 1
            return False

        for damage in packet.damage:
            self.counters[damage.code] += 1

        self.heard_at = now
        self.disturb(now)
        if is_broadcast:
            self._maybe_join_link_sender(source, now)
        else:
            self.identity.record_reached_at(local_ip)
        self._on_packet_messages(packet.messages, Correspondent(source, gossip_key), now, local_ip)
        return True

    def _on_packet_messages(
        self, messages: Sequence[Message], sender: Correspondent, now: float, local_ip: IPv4Address | IPv6Address | None
    ) -> None:
        """Handle the messages of a member's packet. Skip any pings beyond MAX_PINGS_PER_PACKET, and stop once
        MAX_UNSIGNED_NODES of its announcements have been refused as not signed."""
        # A hidden node learns that a member has restarted from the packet with that member's ack. A stranger can replay
        # old packets, so a probe must be waiting for the ack. Check before the loop, where the ack ends the probe.
        is_answer_to_hidden_node = self.identity.is_hidden and self._has_awaited_ack(messages)

        ping_count = 0
        unsigned_before = self.counters["not signed"]  # `Membership` counts each announcement that it refuses
        for message in messages:
            if self.counters["not signed"] - unsigned_before >= MAX_UNSIGNED_NODES:
                break
            if isinstance(message, (Ping, IndirectPing)):
                ping_count += 1
                if ping_count > MAX_PINGS_PER_PACKET:
                    self.counters["too many pings"] += 1
                    continue
            self._on_message(message, sender, now, local_ip)

        if is_answer_to_hidden_node:
            self._rejoin_restarted_member(messages, now)

    def _has_awaited_ack(self, messages: Iterable[Message]) -> bool:
        return any(isinstance(message, Ack) and self._prober.is_awaited(message.seq_no) for message in messages)

    def _on_stranger_datagram(
        self, plain: bytes, source: Endpoint, now: float, local_ip: IPv4Address | IPv6Address | None
    ) -> None:
        """Handle a datagram whose sender has the cluster key, but no valid certificate, by the table in door.py."""
        if local_ip in ALL_ON_LINK.values():
            self._maybe_join_link_sender(source, now)
            return

        ping = read_ping(plain)
        if ping is None:
            self.counters["not a member"] += 1
            self._maybe_knock_back(source.ip, now)
        elif not self.identity.is_for_former_address(ping, source.ip, local_ip):
            self._prober.on_stranger_ping(ping, source)

    def _maybe_knock_back(self, source: IPv4Address | IPv6Address | None, now: float) -> None:
        """While this node has no certificate, ask a stranger that has contacted it for one, at most once per second.
        This node may know nobody else, because it has founded the mesh or lost its state."""
        lacks_certificate = self._door is not None and not self._door.authority.chain
        if lacks_certificate and source and now >= self._knock_back_at:
            self._knock_back_at = now + 1.0
            self._streams.start_knock(Endpoint(source, self.identity.port), now)

    def _rejoin_restarted_member(self, messages: Iterable[Message], now: float) -> None:
        """Start a push/pull, at most once per second, with a member that announced itself in its answer to a ping. It
        has restarted and doesn't know this hidden node (see Prober), and cannot dial it while the tunnel is down."""
        for message in messages:
            if not isinstance(message, Alive):
                continue
            member = self._members.get(message.node)
            if member is not None and member.is_live and now >= self._rejoin_at:
                self._rejoin_at = now + 1.0
                self.join([member.endpoint], now)

    def _maybe_join_link_sender(self, source: Endpoint, now: float) -> None:
        """Start a push/pull with a member that is searching the link because it or the others have new addresses. Only
        a few random members respond, and at most once per second, because an attacker can replay the packet."""
        live_count = sum(member.is_live for member in self._members)
        if now < self._link_answer_at:
            return
        # Each member draws for itself, so that about `gossip_nodes` of them respond.
        is_chosen = self._rng.random() * live_count < self.config.gossip_nodes
        if is_chosen:
            self._link_answer_at = now + 1.0
            self.join([source], now)

    def receive_keepalive(self, name: str, source: Endpoint, now: float) -> None:
        """Handle an empty datagram from the member `name`. The caller must know that it came through their tunnel."""
        self._schedule.on_keepalive(name, source, now)

    def receive_stream(self, event: StreamInput, now: float) -> None:
        """Handle an event of a stream, which this node has dialled or accepted."""
        if isinstance(event, StreamAccepted):
            self.disturb(now)
        self._on_stream_results(self._streams.receive(event, now), now)

    def handle_timer(self, now: float) -> None:
        """Run everything that is due, once, without catching up on missed rounds. Calling it early is harmless."""
        self._on_stream_results(self._streams.expire(now), now)
        self._prober.expire_proxied_pings(now)
        self._on_probe_steps(self._prober.advance(now), now)
        self._membership.expire(now)  # after the probes, because their result can end a suspicion

        for to in self._schedule.heartbeats.take_due(now):
            self._outbox.add_action(SendDatagram(to, b""))

        if now >= self._gossip_at:
            self._gossip_at = now + self.config.gossip_interval
            self._gossip(now)

        if now >= self._probe_at:
            self._probe_at = now + self.config.probe_interval
            self._probe_and_reap(now)

        if now >= self._push_pull_at:
            # A shortened interval doubles until it is the usual one again.
            self._push_pull_scale = min(1.0, 2 * self._push_pull_scale)
            self._push_pull_at = now + self._push_pull_scale * self._compute_push_pull_interval()
            is_idle = self._schedule.is_idle(now)
            if self._schedule.idleness.take_push_pull(now, is_idle=is_idle, is_dozing=self.is_dozing(now)):
                self._start_push_pull(now)

        self._finish_leave_if_done(now)

    # --- received messages

    def _on_message(
        self, message: Message, sender: Correspondent, now: float, local_ip: IPv4Address | IPv6Address | None
    ) -> None:
        """Pass one message of a packet to the part that handles its type."""
        source = sender.endpoint
        match message:
            case Alive():
                port = message.port or self.identity.port
                self._membership.on_message(replace(message, port=port), now, source)
            case Suspect():
                self._membership.on_message(message, now)
            case Dead():
                self._on_dead_message(message, sender, now)
            case Ping() if self.identity.is_for_former_address(message, source.ip, local_ip):
                self.counters["ping where nobody lives"] += 1  # this node has moved, and must not answer there
            case Ping():
                self._prober.on_ping(message, sender, now)
            case IndirectPing():
                self._prober.on_indirect_ping(message, sender, now)
            case Ack():
                self._on_probe_steps(self._prober.on_ack(message, source, now), now)
            case Nack(seq_no):
                self._prober.on_nack(seq_no)
            case UserMessage(payload) if is_extension_payload(payload):
                self._on_extension_messages(payload, now, max_count=1)
            case _:
                self.counters["user message"] += 1

    def _on_dead_message(self, message: Dead, sender: Correspondent, now: float) -> None:
        """Apply a dead message. If this node refutes it, tell the sender directly, because it may have forgotten this
        node, and nobody else would then inform it."""
        incarnation_before = self.me.incarnation
        self._membership.on_message(message, now)
        has_refuted = self.me.incarnation != incarnation_before
        if has_refuted:
            self._outbox.send_only(sender, self.me.as_alive())

    def _on_extension_messages(self, data: bytes, now: float, max_count: int = MAX_EXTENSION_MESSAGES) -> None:
        """Apply the forget messages in `data`, and report its key records and statements as events. Drop all of it if
        it is malformed or has more than `max_count` messages. The counters call such a message a word."""
        try:
            messages = decode_extensions(data)
        except WireError as error:
            self.counters[error.code] += 1
            return
        if len(messages) > max_count:
            self.counters["too many words"] += 1
            return

        statements = _collect_statements(messages)
        if statements:
            self._events.append(StatementsReceived(statements))

        for message in messages:
            match message:
                case ForgetMessage():
                    self._membership.on_forget_message(message, now)
                case KeyRecord():
                    self._events.append(KeyRecordReceived(message))
                case (
                    StatementList()
                    | CertificateDigest()
                    | MemberDigest()
                    | RevocationDigests()
                    | HandshakeRequest()
                    | HandshakeReport()
                    | TunnelRequest()
                    | TunnelReport()
                    | AddressRequest()
                    | AddressReport()
                    | RulesRequest()
                    | RulesReport()
                ):
                    pass  # statements were reported above; the rest are for streams/, and mean nothing in a packet
                case UnknownExtension():
                    self.counters["word of a newer version"] += 1

    def _on_probe_steps(self, steps: Iterable[ProbeStep], now: float) -> None:
        """Start stream pings, pass probe results on, and report missed pings. A failure may hasten a push/pull."""
        for step in steps:
            match step:
                case StreamPing():
                    self._streams.start_ping(step, now)
                case ProbeFailed():
                    if self.identity.is_hidden:
                        self._hasten_push_pull(now)
                    self._membership.on_probe_step(step, now)
                case ProbeSucceeded():
                    self._membership.on_probe_step(step, now)
                    self._report_missed_pings(step.probe.name, now)

    def _report_missed_pings(self, name: str, now: float) -> None:
        """Report a member that is alive, if it has just missed its first direct ping, or MAX_MISSED_PINGS in a row."""
        missed_pings = self.missed_pings[name]
        if missed_pings == 1:
            self._events.append(PingMissed(name))
            if self.identity.is_hidden:
                self._schedule.idleness.stay_alert(now)
        if missed_pings == MAX_MISSED_PINGS:
            self._events.append(PingsMissed())

    def _on_stream_results(self, results: Iterable[StreamResult], now: float) -> None:
        """Merge received push/pulls, follow up on finished ones, and report everything else as events."""
        answer = None  # in `results`, an answer comes before its PushPullFinished
        for result in results:
            match result:
                case PushPull():
                    answer = result
                    self._merge(answer, now)
                case StrangerAnswered():
                    self._maybe_knock_back(result.source, now)
                case PushPullFinished():
                    self._follow_up_push_pull(result, answer, now)
                    self._events.append(result)
                case _:
                    self._events.append(result)

    def _follow_up_push_pull(self, result: PushPullFinished, answer: PushPull | None, now: float) -> None:
        """React to the outcome of a push/pull that this node has started. Its `answer`, if any, is merged already."""
        if answer is not None:
            self._revive_responder(answer, result.endpoint, now)
            self._reannounce_if_unlisted(answer)
            self._send_missed_approvals(answer, result.responder)

        if self.identity.is_hidden:
            self._follow_up_while_hidden(result, answer, now)

        is_name_taken = result.name_owner is not None
        if is_name_taken and self._is_transient:
            self._push_pull_at = min(self._push_pull_at, now + NAME_RETRY_INTERVAL_S)
        if result.failure == NO_ANSWER and not result.is_unreadable:  # the connection was never accepted
            self._warn_unreachable_member(result.endpoint)

    def _follow_up_while_hidden(self, result: PushPullFinished, answer: PushPull | None, now: float) -> None:
        """After a successful join, hasten the next push/pull and test whether UDP works. After a regular push/pull,
        make sure that the next one isn't skipped, unless a brief answer has shown that both tables are equal."""
        if result.join:
            if not result.failure:
                self._hasten_push_pull(now)
                self._prober.probe_contact(result.responder, result.dialled, now)
        elif answer is None or read_member_digest(answer) is None:
            self._schedule.idleness.expect_news()

    def _revive_responder(self, answer: PushPull, source: Endpoint, now: float) -> None:
        """Revive the sender of `answer` if it counts as gone, and was reached at `source` without a detour."""
        if not answer.nodes:
            return
        announcement = make_gossip_message(answer.nodes[0], self.identity)  # wesher nodes list themselves first
        if isinstance(announcement, Alive) and self._address_book.locate(source) == source:
            self._membership.on_answer_from(source, announcement, now)

    def _reannounce_if_unlisted(self, answer: PushPull) -> None:
        """If this node is hidden and `answer` omits it, announce a higher incarnation. The member may have declared the
        current one dead, and cannot say so, because the tunnel is gone."""
        is_listed = any(entry.name == self.identity.name for entry in answer.nodes)
        if self.identity.is_hidden and not is_listed and read_member_digest(answer) is None:
            self.update_meta(self.me.meta)

    def _send_missed_approvals(self, answer: PushPull, responder: str) -> None:
        """Send the responder the approvals that its `answer` lacks, because a request carries only their digest. It may
        have been down while an owner signed, and cannot dial a hidden node to ask."""
        member = self._members.get(responder)
        if self._door is None or member is None:
            return
        for approval in self._door.authority.list_missing(decode_user_state(answer.user_state)):
            payload = encode_extensions([StatementList((approval,))])
            self._outbox.send_only(member, UserMessage(payload))

    def _warn_unreachable_member(self, endpoint: Endpoint) -> None:
        """Send a suspicion to a member whose host ignored a connection attempt. Its firewall may now admit only
        replies, so that it answers pings although others cannot open a tunnel to it. A refused connection doesn't
        count: the member has merely stopped, its next run would refute this, and a Go member would log a warning."""
        for member in self._others():
            was_dialled = member.endpoint == endpoint and self.locate(member) == endpoint
            if was_dialled and member.state is NodeState.ALIVE:
                self._outbox.send_only(member, Suspect(member.incarnation, member.name, self.identity.name))

    def _merge(self, exchange: PushPull, now: float) -> None:
        """Apply a push/pull's entries as gossip messages, and then its extension messages."""
        self.counters.update(error.code for error in exchange.rejected)

        was_alone = len(self._members) == 1
        self._merge_entries(exchange.nodes, now)
        if was_alone and len(self._members) > MAX_REPEATED_MEMBERS:  # they already know each other
            for member in self._others():
                self._outbox.broadcasts.drop(member.name)

        # This comes after the entries, because a member that is alive must not be forgotten.
        if is_extension_payload(exchange.user_state):
            self._on_extension_messages(exchange.user_state, now)

    def _merge_entries(self, entries: Iterable[PushNodeState], now: float) -> None:
        """Apply the entries that may be news as gossip messages, until MAX_UNSIGNED_NODES of them have been refused."""
        news = [entry for entry in entries if not self._is_known_alive(entry)]
        if len(news) > MAX_UNSIGNED_NODES:
            self._rng.shuffle(news)  # or the same entries would be cut off every time

        unsigned_before = self.counters["not signed"]
        for entry in news:
            if self.counters["not signed"] - unsigned_before >= MAX_UNSIGNED_NODES:
                break
            message = make_gossip_message(entry, self.identity)
            if message is None:
                self.counters["protocol version"] += 1
            else:
                self._membership.on_message(message, now)

    def _is_known_alive(self, entry: PushNodeState) -> bool:
        """Return whether `entry` is about an alive member, and says nothing new. In a quiet mesh, all of them are."""
        known = self._members.get(entry.name)
        return known is not None and known.state is NodeState.ALIVE and _get_news(known) == _get_news(entry)

    # --- regular tasks

    def _gossip(self, now: float) -> None:
        """Send queued messages to a few random members, including recently dead ones, which may in fact be alive.
        Dozing members may not pass them on, so watchers and their dozing members get copies (probing/dozing.py)."""
        if self._outbox.broadcasts and self.is_dozing(now):
            for member in self._members:
                if self._schedule.is_minor_news(member.name):
                    self._outbox.broadcasts.drop(member.name)
        if not self._outbox.broadcasts:
            return

        self._schedule.idleness.stay_alert(now)
        self._schedule.nudges.on_news()
        recently = now - self.config.gossip_to_the_dead
        self._gossip_to_one_that_left(since=recently)

        own_name = self.identity.name

        def may_listen(member: Member) -> bool:
            is_there = member.is_live or (member.state is NodeState.DEAD and member.state_changed_at >= recently)
            return is_there and member.name != own_name

        recipients = self._members.sample(self.config.gossip_nodes, may_listen)
        for member in self._schedule.list_copy_recipients(recipients):
            self._outbox.gossip(member, is_counted=False)
        for member in recipients:
            has_sent = self._outbox.gossip(member)
            if not has_sent:  # no queued messages are left
                return

    def _gossip_to_one_that_left(self, since: float) -> None:
        """Send queued messages to a random member that left at the time `since` or later, without counting towards the
        retransmit limit. If such members got no gossip, and every member believed forged leaves of all the others,
        nobody would ever receive a refutation.

        Go nodes are left to the agent's redialling, because one that is just restarting would overlook the members in
        these messages."""
        left = [gone for gone in self._members.gone if gone.state is NodeState.LEFT and gone.state_changed_at >= since]
        if not left:
            return
        member = self._rng.choice(left)
        if member.name != self.identity.name and not self._is_go_node(member.meta):
            self._outbox.gossip(member, is_counted=False)

    def _probe_and_reap(self, now: float) -> None:
        if self._leave_broadcast.is_over:
            return
        for forgotten in self._prober.probe_next(now):
            self._membership.on_member_reaped(forgotten)

    @property
    def _is_transient(self) -> bool:
        return self._admission.is_transient(self.me.meta)

    def _compute_push_pull_interval(self) -> float:
        return push_pull_interval(self.config.push_pull_interval, len(self._members))

    def _hasten_push_pull(self, now: float) -> None:
        """Bring the next push/pulls forward. A hidden node often needs that: gossip reaches it only through its
        tunnels, so it misses joins and new keys while they open, or after its relay has restarted with a new key."""
        self._schedule.idleness.stay_alert(now)
        self._push_pull_scale = HASTE
        self._push_pull_at = min(self._push_pull_at, now + HASTE * self._compute_push_pull_interval())

    def _start_push_pull(self, now: float) -> None:
        """Start a push/pull with a random member. It is brief (streams/push_pull.py) if either end is hidden, unless
        the member is a Go node."""
        partner = self._choose_public_partner() if self.identity.is_hidden else self._choose_any_partner(now)
        if partner is None:
            return
        has_hidden_end = self.identity.is_hidden or self._is_hidden(partner)
        is_brief = has_hidden_end and not self._is_go_node(partner.meta)
        results = self._streams.start_push_pull(self._outbox.address(partner), now, join=False, is_brief=is_brief)
        self._on_stream_results(results, now)

    def _choose_any_partner(self, now: float) -> Member | None:
        """Return a random alive member for a public node's push/pull, sparing hidden ones that need no contact."""

        def is_suitable(member: Member) -> bool:
            is_other = member.state is NodeState.ALIVE and member.name != self.identity.name
            return is_other and not self._schedule.needs_no_contact(member, now)

        return self._members.choose(is_suitable)

    def _choose_public_partner(self) -> Member | None:
        """Return a random public member, which a hidden node can reach without a tunnel. It may be suspect, because it
        may just have restarted. Those that answer pings come first, because the others may use an IP version that this
        node lacks."""

        def is_answering(member: Member) -> bool:
            return member.name in self._address_book.working and self._can_be_dialled(member)

        partner = self._members.choose(is_answering)
        if partner is None:
            partner = self._members.choose(self._can_be_dialled)
        return partner

    def _finish_leave_if_done(self, now: float) -> None:
        is_done = self.identity.name not in self._outbox.broadcasts
        if self._leave_broadcast.try_finish(now, is_broadcast_done=is_done, has_live_members=self.has_live_others()):
            self._events.append(LeaveFinished())

    def _others(self) -> Iterable[Member]:
        return (member for member in self._members if member.name != self.identity.name)


def _collect_statements(messages: Iterable[ExtensionMessage]) -> tuple[SignedStatement, ...]:
    statements: list[SignedStatement] = []
    for message in messages:
        if isinstance(message, StatementList):
            statements += message.statements
    return tuple(statements)
