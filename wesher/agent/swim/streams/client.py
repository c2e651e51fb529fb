"""This node's requests over streams: push/pulls, view queries and pings (protocol 4). server.py answers them.

In a mesh with an owner, a request and its answer travel in envelopes (swim/door.py). A node that dials a bare address
doesn't know whose key to seal the request with, so it knocks first, and sends the request once the door's answer has
supplied a certificate. It does the same if it guessed the wrong member. A view query for a member that the caller has
named is never repeated for another, because any member can say where that one is, and would then answer in its place.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Final

from wesher.agent.swim.config import SwimConfig
from wesher.agent.swim.event import PushPullFinished, StatementsReceived, TurnedAway, ViewQueryFinished
from wesher.agent.swim.io import (
    CONNECTION_REFUSED,
    CloseStream,
    Connect,
    Correspondent,
    StreamAccepted,
    StreamConnected,
    StreamData,
    StreamEnded,
    StreamInput,
)
from wesher.agent.swim.member import Identity
from wesher.agent.swim.outbox import Outbox
from wesher.agent.swim.probing.probe import Probe, StreamPing
from wesher.agent.swim.streams.server import ADDRESS_CHECK_TIMEOUT_S, ServerResult, StreamServer
from wesher.agent.swim.streams.table import ActiveStream, StreamPurpose, StreamTable
from wesher.common.wire.codec import encode
from wesher.common.wire.endpoint import Endpoint, make_endpoint
from wesher.common.wire.errors import Reason, WireError
from wesher.common.wire.extensions import AddressReport, AddressRequest
from wesher.common.wire.knock import DoorAnswer, decode_short_message, is_door_answer
from wesher.common.wire.messages import (
    RATE_LIMIT_ERROR_TEXT,
    Ack,
    ErrorReply,
    NodeState,
    Ping,
    PushPull,
    StreamMessage,
)
from wesher.common.wire.view_query import (
    CALLBACK_TIMEOUT_S,
    CONNECT_TIMEOUT_S,
    ReportRequest,
    make_view_query,
    read_address_report,
    read_member_digest,
    read_reports,
    read_revocation_digests,
    read_rules_report,
)

if TYPE_CHECKING:
    from wesher.agent.swim.door import Door

StreamResult = ServerResult | PushPullFinished | ViewQueryFinished
"""A push/pull to merge, the result of this node's request, a member's request for a report, or news from a door."""


NO_ANSWER: Final = "no answer in time"
"""The failure of a stream that took too long."""

_OTHER_RESPONDER: Final = "the answer is not from the member that was asked"

_REPORTED_PURPOSES: Final = (StreamPurpose.JOIN, StreamPurpose.PUSH_PULL, StreamPurpose.VIEW_QUERY)
"""The streams whose result becomes an event."""


@dataclass(eq=False, repr=False)
class Streams:
    """Reads all streams, and carries out this node's requests. Those of other nodes go to the `_server`.

    `_is_rival` says whether the node with a given name and metadata could keep that name from this one."""

    _config: SwimConfig
    _identity: Identity
    _outbox: Outbox
    _stream_table: StreamTable
    _server: StreamServer
    _counters: Counter[str]
    _is_rival: Callable[[str, bytes], bool]
    _door: Door | None = None

    @property
    def deadline(self) -> float:
        """The time at which `expire` must be called next, or infinity if no stream is open."""
        return self._stream_table.deadline

    # --- requests of this node

    def start_push_pull(
        self,
        to: Correspondent,
        now: float,
        *,
        join: bool,
        key: bytes | None = None,
        is_exact: bool = False,
        is_brief: bool = False,
        sends_revocations: bool = False,
    ) -> list[StreamResult]:
        """Start a push/pull, encrypted with `key` or the primary key. Return its failure if too many streams are open,
        and otherwise an empty list.

        join                 whether this is a join, or else a regular push/pull
        is_exact             dial `to` itself, and take no detour (swim/address_book.py)
        is_brief             send a digest in place of the members (push_pull.py)
        sends_revocations    send the revocations themselves, and not their digests
        """
        purpose = StreamPurpose.JOIN if join else StreamPurpose.PUSH_PULL
        exchange = self._dial(purpose, to, now, key=key, is_exact=is_exact)
        if exchange is None:
            return [PushPullFinished(to.endpoint, join, "too many streams")]
        exchange.is_brief = is_brief
        exchange.sends_revocations = sends_revocations
        return []

    def start_view_query(
        self, to: Correspondent, now: float, request: ReportRequest | None, member_name: str = ""
    ) -> list[StreamResult]:
        """Ask a node for its members and the report that `request` names. With a `member_name`, no node but `to` may
        answer. Otherwise like `start_push_pull`."""
        is_exact = isinstance(request, AddressRequest)  # the answer depends on the path that the question takes
        exchange = self._dial(StreamPurpose.VIEW_QUERY, to, now, request=request, is_exact=is_exact)
        if exchange is None:
            return [ViewQueryFinished(to.endpoint, "too many streams", request=request, member_name=member_name)]
        exchange.member_name = member_name
        return []

    def start_ping(self, wanted: StreamPing, now: float) -> None:
        """Start a ping over a stream, unless too many are open. The answer is recorded in the probe."""
        self._dial(StreamPurpose.PING, self._outbox.address(wanted.to), now, probe=wanted.probe)

    def start_knock(self, to: Endpoint, now: float) -> None:
        """Ask the door at this very address for the owners' statements."""
        self._dial(StreamPurpose.KNOCK, Correspondent(to), now, is_exact=True)

    def _dial(
        self,
        purpose: StreamPurpose,
        to: Correspondent,
        now: float,
        *,
        probe: Probe | None = None,
        key: bytes | None = None,
        request: ReportRequest | None = None,
        is_exact: bool = False,
    ) -> ActiveStream | None:
        """Register a stream to `to` and have the agent connect it, or return None if too many are open. Its request is
        sent once it is connected. With `is_exact`, take no detour (swim/address_book.py)."""
        stream = self._stream_table.dial(purpose, to.endpoint, now, probe, key, report_request=request)
        if stream is None:
            self._counters["too many streams"] += 1
            return None

        exchange = self._stream_table[stream]
        if request is not None:
            exchange.deadline = now + CONNECT_TIMEOUT_S[type(request)]
        exchange.gossip_key = to.gossip_key
        exchange.is_knock = self._must_knock(exchange)
        exchange.dialled = to.endpoint if is_exact else self._outbox.locate(to.endpoint)
        self._outbox.add_action(Connect(stream, exchange.dialled))
        return exchange

    def _must_knock(self, exchange: ActiveStream) -> bool:
        """Return whether to send a knock in place of the request, because that can go neither in an envelope nor
        without one."""
        if self._door is None or exchange.gossip_key is not None:
            return False
        if exchange.purpose is StreamPurpose.KNOCK:
            return True
        authority = self._door.authority
        # A node without a certificate can send an address request as it is, because doors answer those for strangers.
        is_open_to_strangers = isinstance(exchange.report_request, AddressRequest) and not authority.chain
        return not (authority.admits_unsigned or is_open_to_strangers)

    # --- input

    def receive(self, event: StreamInput, now: float) -> list[StreamResult]:
        """Handle a stream event, send any request or answer that it makes due, and return the results."""
        match event:
            case StreamAccepted():
                self._server.accept(event, now)
            case StreamConnected(stream) if stream in self._stream_table:
                self._on_connected(stream, self._stream_table[stream], now)
            case StreamData(stream, data) if stream in self._stream_table:
                return self._on_data(stream, data, now)
            case StreamEnded(stream, reason) if stream in self._stream_table:
                return self._finish(stream, reason or "closed before the exchange was over")
            case StreamConnected(stream):
                self._outbox.add_action(CloseStream(stream))  # the connection came too late
            case _:
                pass  # this node has ended the stream already
        return []

    def expire(self, now: float) -> list[StreamResult]:
        """Close the streams that have timed out, and return the failures of this node's requests. Other nodes' requests
        that are still waiting for a report or for metadata are answered first."""
        self._server.answer_overdue(now)
        failures: list[StreamResult] = []
        for stream in self._stream_table.find_expired(now):
            failures += self._finish(stream, NO_ANSWER)
        return failures

    def _on_connected(self, stream: int, exchange: ActiveStream, now: float) -> None:
        """Set the deadline for the answer, and send the request that the stream was dialled for. If the stream is a
        knock, ask for the other node's certificate instead (swim/door.py)."""
        is_probe_ping = exchange.probe is not None
        if not is_probe_ping:  # `is_request_sent` is for reporting failures, and a ping's failure isn't reported
            exchange.is_request_sent = True

        if exchange.purpose is StreamPurpose.ADDRESS_CHECK:
            exchange.deadline = now + ADDRESS_CHECK_TIMEOUT_S
        elif isinstance(exchange.report_request, AddressRequest):
            exchange.deadline = now + CALLBACK_TIMEOUT_S  # the other node dials this one back before it answers
        elif exchange.purpose is not StreamPurpose.PING:  # a ping keeps the deadline of its probe
            exchange.deadline = now + self._config.stream_timeout

        if self._door is not None and exchange.is_knock:
            request = self._door.knock()
        else:
            request = self._encode_request(stream, exchange)

        if self._door is not None and exchange.gossip_key is not None:
            envelope = self._door.seal(request, exchange.gossip_key)
            request = bytes(envelope)
            exchange.request_nonce = envelope.nonce
        self._outbox.send_stream(stream, request, exchange.key)

    def _encode_request(self, stream: int, exchange: ActiveStream) -> bytes:
        """Return the request for the stream's purpose: a ping, a view query, a join or a regular push/pull."""
        if exchange.probe is not None:
            return encode(self._outbox.make_ping(exchange.probe.seq_no, exchange.probe.name, self._identity))
        if isinstance(exchange.report_request, AddressRequest) and exchange.purpose is StreamPurpose.ADDRESS_CHECK:
            return encode(Ping(seq_no=stream, node=exchange.report_request.name))
        if exchange.purpose is StreamPurpose.VIEW_QUERY:
            return encode(make_view_query(exchange.report_request))
        if exchange.purpose is StreamPurpose.JOIN and exchange.endpoint is not None:
            user_state = self._server.make_request_state(is_brief=False, with_revocations=True)
            return self._outbox.encode_join(exchange.endpoint, user_state=user_state)

        user_state = self._server.make_request_state(
            is_brief=exchange.is_brief, with_revocations=exchange.sends_revocations
        )
        if exchange.is_brief:
            return self._outbox.encode_brief_push_pull((), user_state=user_state)
        return self._outbox.encode_push_pull(join=False, user_state=user_state)

    def _on_data(self, stream: int, data: bytes, now: float) -> list[StreamResult]:
        """Add `data` to the stream's incoming message, and return what `Node` must merge or report.

        Once the message is complete, handle it: as a request if the other node has dialled, and otherwise as the answer
        to this node's request. If it is unreadable, close the stream."""
        exchange = self._stream_table[stream]
        is_request = exchange.purpose is StreamPurpose.SERVE
        if is_request:
            self._server.rate_limit.count(exchange.source, len(data))

        try:
            plain = exchange.reader.decrypt(data)
            if plain is None:  # the message isn't complete yet
                return self._enforce_buffer_limit()
            if is_request:
                return list(self._server.read_request(stream, exchange, plain, now))
            return self._read_answer(stream, exchange, plain, now)
        except WireError as error:
            self._counters[error.code] += 1
            if is_request:
                # The text is fixed, so that a sender without the key learns no details.
                self._outbox.send_stream(stream, encode(ErrorReply("message could not be read")))
            has_other_key = error.code == Reason.UNDECRYPTABLE
            return self._finish(stream, f"answer could not be read: {error}", has_other_key=has_other_key)

    # --- answers to this node's requests

    def _read_answer(self, stream: int, exchange: ActiveStream, plain: bytes, now: float) -> list[StreamResult]:
        """Handle the decrypted answer to this node's request, and return what `Node` must merge or report. It comes
        from a member, or from a door that takes this node for a stranger. Raise WireError if it is malformed."""
        # Address checks ignore a door's answer. Otherwise a stranger could ask for many address checks, and reply to
        # each with a door's answer, whose signatures are expensive to verify.
        if is_door_answer(plain) and exchange.purpose is not StreamPurpose.ADDRESS_CHECK:
            return self._on_door_answer(stream, exchange, plain, now)
        if self._door is None:  # the mesh has no owner, so answers have no envelope
            return self._on_answer(stream, exchange, exchange.reader.decode(plain), now)

        letter = self._door.admit_answer(plain, exchange.gossip_key, exchange.request_nonce)
        if letter is None:
            return self._on_unsealed_answer(stream, exchange, decode_short_message(plain), now)

        exchange.chain = letter.chain
        results: list[StreamResult] = []
        if self._door.is_news(letter):
            owner_statements = letter.chain[-1:]  # the sender's certificate, or the token that has signed it
            results.append(StatementsReceived(owner_statements))
        results += self._on_answer(stream, exchange, exchange.reader.decode(letter.message), now)
        return results

    def _on_door_answer(self, stream: int, exchange: ActiveStream, plain: bytes, now: float) -> list[StreamResult]:
        """Report the statements in a door's answer, and repeat the request if that may help. Raise WireError if the
        answer is malformed."""
        if self._door is None:
            return self._finish(stream, TurnedAway.HAS_OWNER)
        answer = DoorAnswer.from_bytes(plain)
        statements = StatementsReceived((*answer.chain[-1:], *answer.statements), door=exchange.dialled)
        return [statements, *self._repeat_after_door(self._door, stream, exchange, answer, now)]

    def _on_answer(self, stream: int, exchange: ActiveStream, message: StreamMessage, now: float) -> list[StreamResult]:
        """Finish the exchange with its answer `message`, and return what `Node` must merge or report.

        A push/pull's request may have had only digests of this node's members or revocations. If the answer shows that
        the two nodes differ in either, start a full push/pull. Only that second push/pull is reported as finished."""
        failure = _check_type_and_record_ack(exchange, message)
        if failure or not isinstance(message, PushPull):  # a failure or an ack, so there is nothing to merge
            return self._finish(stream, failure)
        if exchange.purpose is StreamPurpose.VIEW_QUERY:
            return self._finish(stream, failure="", answer=message)

        do_members_differ = exchange.is_brief and read_member_digest(message) != self._outbox.member_digest
        do_revocations_differ = self._asks_for_revocations(exchange, message)
        if exchange.endpoint is not None and (do_members_differ or do_revocations_differ):
            self._close(stream)
            to = Correspondent(exchange.endpoint, exchange.gossip_key)
            return [message, *self.start_push_pull(to, now, join=False, sends_revocations=do_revocations_differ)]
        return [message, *self._finish(stream, failure="", answer=message)]

    def _asks_for_revocations(self, exchange: ActiveStream, answer: PushPull) -> bool:
        """Return whether `answer` asks for revocations that its request lacked. If the request had them, asking is
        ignored, or a hostile member could keep this node sending them forever."""
        if self._door is None or exchange.purpose is StreamPurpose.JOIN or exchange.sends_revocations:
            return False
        return read_revocation_digests(answer) is not None

    def _on_unsealed_answer(
        self, stream: int, exchange: ActiveStream, message: StreamMessage | None, now: float
    ) -> list[StreamResult]:
        """Finish an exchange whose answer came without a valid envelope, so that its sender is unproven.

        Two kinds of answer are accepted all the same: an error, and the answer to an address request or address check
        that was itself sent without an envelope. `message` is None if the answer is too long or invalid."""
        was_sent_bare = not exchange.gossip_key and not exchange.is_knock  # the request itself, without an envelope
        may_be_unsealed = isinstance(exchange.report_request, AddressRequest) and was_sent_bare
        match message:
            case ErrorReply(text) if exchange.is_knock and text != RATE_LIMIT_ERROR_TEXT:
                # Every node with an owner can read a knock. The other node couldn't, so it has no owner.
                return self._finish(stream, TurnedAway.NOT_APPROVED, is_known_unreadable=True)
            case ErrorReply():
                return self._on_answer(stream, exchange, message, now)
            case Ack() | PushPull(nodes=()) if may_be_unsealed:  # an unproven sender must not list members
                return self._on_answer(stream, exchange, message, now)
            case _:
                return self._finish(stream, _OTHER_RESPONDER)

    def _repeat_after_door(
        self, door: Door, stream: int, exchange: ActiveStream, answer: DoorAnswer, now: float
    ) -> list[StreamResult]:
        """Dial again if a second attempt may be served, and return an empty list. Otherwise finish with a failure.

        The responder has treated this node as a stranger: instead of serving the request, it has sent `answer`, which
        has the responder's certificate (swim/door.py)."""
        authority = door.authority
        responder_key = authority.authenticate(answer.chain)  # None if the certificate is missing or invalid
        if responder_key is not None:
            own_key = authority.authenticate(authority.chain)
            if responder_key == own_key:
                return self._finish(stream, TurnedAway.SAME_KEY)

        has_own_certificate = bool(authority.chain)
        if has_own_certificate:
            # The first attempt may have failed only because it wasn't sealed for the responder's key.
            is_worth_repeating = responder_key is not None and responder_key != exchange.gossip_key
            next_gossip_key = responder_key
        else:
            # A knock may bring this node a certificate, but a second knock would get the same answer.
            is_worth_repeating = not exchange.is_knock
            next_gossip_key = None

        if is_worth_repeating:
            if exchange.member_name:  # the query is for one particular member, and another node has answered
                return self._finish(stream, _OTHER_RESPONDER)
            has_dialled = self._dial_again(exchange, next_gossip_key, now)
            if has_dialled:
                self._close(stream)
                return []

        failure = TurnedAway.NOT_APPROVED if responder_key is None else TurnedAway.NOT_ACCEPTED
        return self._finish(stream, failure)

    def _dial_again(self, exchange: ActiveStream, gossip_key: bytes | None, now: float) -> bool:
        """Start a second attempt at `exchange`, at the same address, and return whether it has started. Only push/pulls
        and view queries are repeated, and only once.

        The second attempt is sealed for `gossip_key`. If `gossip_key` is None, it is a knock."""
        is_repeatable = exchange.purpose in _REPORTED_PURPOSES and not exchange.is_repeated
        if not is_repeatable or exchange.dialled is None:
            return False

        to = Correspondent(exchange.dialled, gossip_key)
        repeat = self._dial(exchange.purpose, to, now, key=exchange.key, request=exchange.report_request, is_exact=True)
        if repeat is None:
            return False

        repeat.endpoint = exchange.endpoint  # report the result for the endpoint that was first asked for
        repeat.is_repeated = True
        repeat.is_knock = gossip_key is None
        repeat.sends_revocations = exchange.sends_revocations
        return True

    def _enforce_buffer_limit(self) -> list[StreamResult]:
        """If streams buffer too much, close the fullest and return its failure, if the request was this node's."""
        largest = self._stream_table.find_overfull()
        if largest is None:
            return []
        self._counters["too much buffered"] += 1
        return self._finish(largest, "too much is buffered")

    def _find_namesake(self, answer: PushPull) -> Endpoint | None:
        """Return the endpoint of another node that holds this node's name in `answer`, or None. A name is free again
        once its holder has left, or has died and been forgotten."""
        for entry in answer.nodes:
            holds_name = entry.name == self._identity.name and entry.state is not NodeState.LEFT
            if holds_name and self._is_rival(entry.name, entry.meta):
                endpoint = make_endpoint(entry.addr, entry.port or self._identity.port)
                is_this_node = endpoint == self._identity.endpoint or endpoint in self._identity.former_endpoints
                return None if is_this_node else endpoint
        return None

    def _report_address(self, check: ActiveStream, failure: str) -> None:
        """Send the requester an address check's result, unless it connected and then timed out: it may just be slow."""
        request = check.report_request
        is_unclear = check.is_request_sent and failure == NO_ANSWER
        if isinstance(request, AddressRequest) and request.source is not None and not is_unclear:
            report = AddressReport(request.source, is_reached=not failure, is_refused=failure == CONNECTION_REFUSED)
            self._server.send_address_report(check, report)

    def _close(self, stream: int) -> ActiveStream:
        self._outbox.add_action(CloseStream(stream))
        return self._stream_table.pop(stream)

    def _finish(
        self,
        stream: int,
        failure: str,
        answer: PushPull | None = None,
        *,
        has_other_key: bool = False,
        is_known_unreadable: bool = False,
    ) -> list[StreamResult]:
        """Close a stream, and return the result event if it was this node's push/pull or view query. For an address
        check, send the requester its report instead.

        failure                an error's text or a member of the string enum TurnedAway; empty after a success
        answer                 the push/pull that came back, if any
        has_other_key          whether the other node has another cluster key
        is_known_unreadable    whether the caller has seen that one node couldn't read the other's message
        """
        exchange = self._close(stream)
        if exchange.purpose is StreamPurpose.ADDRESS_CHECK:
            self._report_address(exchange, failure)
        if exchange.endpoint is None or exchange.purpose not in _REPORTED_PURPOSES:
            return []

        is_unreadable = is_known_unreadable
        is_refusal = isinstance(failure, TurnedAway) or RATE_LIMIT_ERROR_TEXT in failure
        if exchange.is_request_sent and failure and not is_refusal:
            is_unreadable = True  # a guess: the other node got the request, but neither served nor refused it

        if exchange.purpose is StreamPurpose.VIEW_QUERY:
            query = ViewQueryFinished(
                exchange.endpoint,
                failure,
                is_unreadable=is_unreadable,
                request=exchange.report_request,
                member_name=exchange.member_name,
            )
            if answer is not None:
                query = _add_view(query, answer, is_sealed=bool(exchange.chain))
            return [query]

        push_pull = PushPullFinished(
            exchange.endpoint,
            join=exchange.purpose is StreamPurpose.JOIN,
            failure=failure,
            is_unreadable=is_unreadable,
            has_other_key=has_other_key,
            chain=exchange.chain,
            dialled=exchange.dialled,
        )
        if answer is not None:
            push_pull = self._add_answer(push_pull, answer)
        return [push_pull]

    def _add_answer(self, finished: PushPullFinished, answer: PushPull) -> PushPullFinished:
        """Return the event with what `answer` shows about its sender, and about any namesake of this node."""
        namesake = self._find_namesake(answer)
        responder = _find_responder(answer, finished.endpoint) if finished.join else ""
        first_entry = answer.nodes[0] if answer.nodes else None
        return replace(finished, name_owner=namesake, responder=responder, first_entry=first_entry)


def _add_view(finished: ViewQueryFinished, answer: PushPull, *, is_sealed: bool) -> ViewQueryFinished:
    """Return the event with the members and reports in `answer`. Rules only count if they came in an envelope, because
    anybody with the cluster key can answer for a name in `--unsigned`."""
    handshakes, tunnel = read_reports(answer)
    return replace(
        finished,
        nodes=answer.nodes,
        handshakes=handshakes,
        tunnel=tunnel,
        address=read_address_report(answer),
        rules=read_rules_report(answer) if is_sealed else None,
    )


def _find_responder(answer: PushPull, dialled: Endpoint) -> str:
    """Return the name of the member that sent `answer`. If nobody advertises the dialled address, guess the first
    entry, because wesher nodes list themselves first."""
    for entry in answer.nodes:
        if make_endpoint(entry.addr, 0).ip == dialled.ip:
            return entry.name
    return answer.nodes[0].name if answer.nodes else ""


def _check_type_and_record_ack(exchange: ActiveStream, message: StreamMessage) -> str:
    """Return why `message` doesn't answer this node's request, or an empty string if it has the right type. If
    it is the ack that a probe is waiting for, also record that in the probe."""
    match exchange.purpose, message:
        case StreamPurpose.ADDRESS_CHECK, Ack():
            return ""
        case StreamPurpose.PING, Ack(seq_no):
            if exchange.probe is not None and seq_no == exchange.probe.seq_no:
                exchange.probe.has_stream_ack = True
            return ""
        case (StreamPurpose.JOIN | StreamPurpose.PUSH_PULL | StreamPurpose.VIEW_QUERY, PushPull()):
            return ""
        case _, ErrorReply(error):
            return f"refused by the other side: {error!a}"
        case _:
            return "an unexpected message came back"
