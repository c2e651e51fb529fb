"""The messages over streams: push/pulls, view queries, pings, and error messages (protocol 4)."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Final

from wesher.swim.config import SwimConfig
from wesher.swim.event import PushPullFinished, ReportRequested, ViewQueryFinished
from wesher.swim.forgetting import ForgetStore
from wesher.swim.io import (
    CloseStream,
    Connect,
    Endpoint,
    StreamAccepted,
    StreamConnected,
    StreamData,
    StreamEnded,
    StreamInput,
    make_endpoint,
)
from wesher.swim.member import Identity
from wesher.swim.outbox import Outbox
from wesher.swim.probe import StreamPing
from wesher.swim.rate_limit import RateLimit
from wesher.swim.stream_table import ActiveStream, StreamPurpose, StreamTable
from wesher.swim.view_query import (
    REPORT_TIMEOUT_S,
    ReportRequest,
    find_report_request,
    make_statement_lists,
    make_view_query,
    read_address_report,
    read_key_answer,
    read_reports,
)
from wesher.wire.errors import Reason, WireError
from wesher.wire.extensions import (
    AddressReport,
    AddressRequest,
    ExtensionMessage,
    KeyRecord,
    KeyRequest,
    SignedStatement,
    encode_extensions,
)
from wesher.wire.messages import (
    RATE_LIMIT_ERROR_TEXT,
    Ack,
    ErrorReply,
    NodeState,
    Ping,
    PushPull,
    StreamMessage,
    UserMessage,
)

DEFERRED_REPLY_DELAY_S: Final = 0.05
"""The longest delay between merging a push/pull and answering it, while the agent adapts the metadata."""

ADDRESS_CHECK_TIMEOUT_S: Final = 1.2
"""Seconds within which a node must accept a connection and answer. The kernel retransmits after 1 s."""

MAX_ADDRESS_CHECKS: Final = 64
"""The limit on concurrent address checks, which any member may request. One address may use only an eighth of them, or
a stranger could exhaust them by replaying a request."""

StreamResult = PushPull | PushPullFinished | ViewQueryFinished | ReportRequested
"""A push/pull to merge, the result of this node's request, or a member's request for a report."""


NO_ANSWER: Final = "no answer in time"
"""The failure of a stream that took too long."""


@dataclass(eq=False, repr=False)
class Streams:
    """All streams of this node. The `key_records` and the `statements` are sent with each push/pull."""

    _config: SwimConfig
    _identity: Identity
    _outbox: Outbox
    _stream_table: StreamTable
    _forget_store: ForgetStore
    _counters: Counter[str]
    _is_admitted: Callable[[str, bytes], bool]

    def __post_init__(self) -> None:
        self.key_records: tuple[KeyRecord, ...] = ()
        self.statements: tuple[SignedStatement, ...] = ()
        self._is_reply_deferred = False
        self._rate_limit = RateLimit()

    @property
    def deadline(self) -> float:
        """The time at which `expire` must be called next, or infinity if no stream is open."""
        return self._stream_table.deadline

    # --- requests of this node

    def start_push_pull(self, to: Endpoint, now: float, *, join: bool, key: bytes | None = None) -> list[StreamResult]:
        """Start a push/pull, encrypted with `key` or the primary key. Return its failure if too many streams are open,
        and otherwise an empty list."""
        stream = self._stream_table.dial(StreamPurpose.JOIN if join else StreamPurpose.PUSH_PULL, to, now, key=key)
        if stream is None:
            self._counters["too many streams"] += 1
            return [PushPullFinished(to, join, "too many streams")]
        self._outbox.connect(stream, to)
        return []

    def start_view_query(
        self, to: Endpoint, now: float, request: ReportRequest | None, key: bytes | None = None
    ) -> list[StreamResult]:
        """Ask a node for its members and the report that `request` names. Otherwise like `start_push_pull`."""
        stream = self._stream_table.dial(StreamPurpose.VIEW_QUERY, to, now, key=key, report_request=request)
        if stream is None:
            self._counters["too many streams"] += 1
            return [ViewQueryFinished(to, "too many streams", request=request)]
        if isinstance(request, AddressRequest):  # the answer depends on the path that the question takes
            self._outbox.add_action(Connect(stream, to))
        else:
            self._outbox.connect(stream, to)
        return []

    def start_ping(self, wanted: StreamPing, now: float) -> None:
        """Start a ping over a stream, unless too many are open. The answer is recorded in the probe."""
        stream = self._stream_table.dial(StreamPurpose.PING, wanted.to, now, wanted.probe)
        if stream is None:
            self._counters["too many streams"] += 1
        else:
            self._outbox.connect(stream, wanted.to)

    # --- input

    def receive(self, event: StreamInput, now: float) -> list[StreamResult]:
        """Handle a stream event, send any request or answer that it makes due, and return the results."""
        match event:
            case StreamAccepted():
                return self._on_accepted(event, now)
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
        self._answer_report_requests(self._stream_table.find_expired(now), ())
        self._send_deferred_replies(self._stream_table.find_expired(now))
        return [result for stream in self._stream_table.find_expired(now) for result in self._finish(stream, NO_ANSWER)]

    def set_reply_deferred(self, *, is_deferred: bool) -> None:
        """Set whether to merge a push/pull before answering it. Turning this off sends the answers that are waiting."""
        self._is_reply_deferred = is_deferred
        if not is_deferred:
            self._send_deferred_replies(self._stream_table.find_deferred())

    def _send_deferred_replies(self, streams: list[int]) -> None:
        """Answer and close those of `streams` that hold a deferred push/pull."""
        for stream in streams:
            exchange = self._stream_table[stream]
            if exchange.deferred_request is not None:
                self._serve(stream, exchange, exchange.deferred_request)
                self._finish(stream, "")

    def send_report(self, request: ReportRequest, report: Sequence[ExtensionMessage]) -> None:
        """Send `report` to all nodes that wait for the answer to `request`."""
        self._answer_report_requests(self._stream_table.find_awaiting_report(request), report)

    def _answer_report_requests(self, streams: list[int], report: Sequence[ExtensionMessage]) -> None:
        """Answer and close those of `streams` that await a report, adding the members or statements they need."""
        for stream in streams:
            exchange = self._stream_table[stream]
            if exchange.purpose is StreamPurpose.SERVE and exchange.report_request is not None:
                if isinstance(exchange.report_request, KeyRequest):
                    self._reply_without_members(stream, exchange, [*make_statement_lists(self.statements), *report])
                elif isinstance(exchange.report_request, AddressRequest):
                    self._reply_without_members(stream, exchange, report)
                else:
                    self._reply_push_pull(stream, exchange, join=False, user_state=encode_extensions(report))
                self._finish(stream, "")

    def _reply_without_members(self, stream: int, exchange: ActiveStream, report: Sequence[ExtensionMessage]) -> None:
        """Answer a node that may have been evicted, or that does not need the members."""
        answer = PushPull(False, (), encode_extensions(report))
        self._rate_limit.count(exchange.source, self._outbox.send_stream(stream, answer, exchange.reader.key))

    def _reply_push_pull(self, stream: int, exchange: ActiveStream, *, join: bool, user_state: bytes) -> None:
        """Answer with all members, under the request's key, which after a key rotation may be the sender's only one."""
        size = self._outbox.send_push_pull(stream, join=join, user_state=user_state, key=exchange.reader.key)
        self._rate_limit.count(exchange.source, size)

    def _start_address_check(self, request: AddressRequest, key: bytes | None, now: float) -> None:
        """Ping the requester over a new connection to its source address, unless too many checks are running. An answer
        to a datagram would prove nothing, because NAT and firewalls let replies in."""
        if request.source is None:
            return
        to, checked = Endpoint(request.source, self._identity.port), self._stream_table.list_address_check_targets()
        if len(checked) >= MAX_ADDRESS_CHECKS or checked.count(to) >= MAX_ADDRESS_CHECKS // 8:
            return
        stream = self._stream_table.dial(StreamPurpose.ADDRESS_CHECK, to, now, key=key, report_request=request)
        if stream is not None:
            self._stream_table[stream].deadline = now + ADDRESS_CHECK_TIMEOUT_S
            self._outbox.add_action(Connect(stream, to))

    def _report_address(self, check: ActiveStream, failure: str) -> None:
        """Send the requester an address check's result, unless it connected and then timed out: it may just be slow."""
        request, is_unclear = check.report_request, check.is_request_sent and failure == NO_ANSWER
        if isinstance(request, AddressRequest) and request.source is not None and not is_unclear:
            self.send_report(request, [AddressReport(request.source, is_reached=not failure)])

    def _on_accepted(self, accepted: StreamAccepted, now: float) -> list[StreamResult]:
        """Register an incoming stream, closing the oldest if there are too many, or refuse a rate-limited source."""
        if not self._rate_limit.is_allowed(accepted.source, now):
            self._counters["asked too often"] += 1
            self._outbox.send_stream(accepted.stream, ErrorReply(RATE_LIMIT_ERROR_TEXT))
            self._outbox.add_action(CloseStream(accepted.stream))
            return []
        displaced = self._stream_table.accept(accepted, now)
        if displaced is None:
            return []
        self._counters["too many streams"] += 1
        return self._finish(displaced, "")

    def _on_connected(self, stream: int, exchange: ActiveStream, now: float) -> None:
        """Send the request that the stream was dialled for: a ping, a view query or a push/pull."""
        if exchange.probe is not None:
            ping = self._outbox.make_ping(exchange.probe.seq_no, exchange.probe.name, self._identity)
            self._outbox.send_stream(stream, ping)
        elif isinstance(exchange.report_request, AddressRequest) and exchange.purpose is StreamPurpose.ADDRESS_CHECK:
            exchange.is_request_sent = True
            self._outbox.send_stream(stream, Ping(stream, exchange.report_request.name), exchange.key)
        else:
            exchange.deadline = now + self._config.stream_timeout
            exchange.is_request_sent = True
            if exchange.purpose is StreamPurpose.VIEW_QUERY:
                self._outbox.send_stream(stream, make_view_query(exchange.report_request), exchange.key)
            else:
                join = exchange.purpose is StreamPurpose.JOIN
                self._outbox.send_push_pull(stream, join=join, user_state=self._make_user_state(), key=exchange.key)

    def _on_data(self, stream: int, data: bytes, now: float) -> list[StreamResult]:
        """Buffer `data`. Once the message is complete, serve it or take it as the answer, and close the stream unless
        the reply is deferred. An unreadable message closes it too. Return what `Node` must merge or report."""
        exchange = self._stream_table[stream]
        if exchange.purpose is StreamPurpose.SERVE:
            self._rate_limit.count(exchange.source, len(data))
        try:
            message = exchange.reader.feed(data)
            is_served = exchange.purpose is StreamPurpose.SERVE
            request = find_report_request(message) if is_served and isinstance(message, PushPull) else None
            if exchange.reader.is_key_closed and not isinstance(request, KeyRequest):
                raise WireError(Reason.UNDECRYPTABLE, "a closed key decrypts only a key request")
        except WireError as error:
            self._counters[error.code] += 1
            if exchange.purpose is StreamPurpose.SERVE:
                # The text is fixed, so that a sender without the key learns no details.
                self._outbox.send_stream(stream, ErrorReply("message could not be read"))
            has_other_key = error.code == Reason.UNDECRYPTABLE
            return self._finish(stream, f"answer could not be read: {error}", has_other_key=has_other_key)
        if message is None:
            return self._close_overfull_stream()
        if exchange.purpose is StreamPurpose.SERVE:
            self._identity.record_reached_at(exchange.local_ip)
            if request is not None:
                if isinstance(request, AddressRequest):
                    request = replace(request, source=exchange.source)
                    self._start_address_check(request, exchange.reader.key, now)
                exchange.report_request, exchange.deadline = request, now + REPORT_TIMEOUT_S[type(request)]
                if isinstance(message, PushPull) and not isinstance(request, KeyRequest | AddressRequest):
                    return [message, ReportRequested(request)]
                return [ReportRequested(request, exchange.source)]
            if isinstance(message, PushPull) and message.nodes and self._is_reply_deferred:
                exchange.deferred_request, exchange.deadline = message, now + DEFERRED_REPLY_DELAY_S
                return [message]
            self._serve(stream, exchange, message)
            failure = ""
        else:
            failure = _handle_reply(exchange, message)
        if failure or not isinstance(message, PushPull):
            return self._finish(stream, failure)
        if exchange.purpose is StreamPurpose.VIEW_QUERY:
            return self._finish(stream, "", message)
        return [message, *self._finish(stream, "", message)]

    def _close_overfull_stream(self) -> list[StreamResult]:
        """If streams buffer too much, close the fullest and return its failure, if the request was this node's."""
        largest = self._stream_table.find_overfull()
        if largest is None:
            return []
        self._counters["too much buffered"] += 1
        return self._finish(largest, "too much is buffered")

    def _serve(self, stream: int, exchange: ActiveStream, message: StreamMessage) -> None:
        """Answer a ping for this node or a push/pull, and ignore any other message. The stream stays open."""
        match message:
            case Ping() if self._identity.is_for_former_address(message, exchange.source, exchange.local_ip):
                self._counters["ping where nobody lives"] += 1
            case Ping(seq_no, node):
                if node in ("", self._identity.name):
                    self._outbox.send_stream(stream, Ack(seq_no), exchange.reader.key)
            case PushPull():
                # Unless answers are deferred, the answer comes before the merge, as in memberlist.
                self._reply_push_pull(stream, exchange, join=message.join, user_state=self._make_user_state())
            case UserMessage() | ErrorReply() | Ack():
                self._counters["unexpected stream message"] += 1

    def _make_user_state(self) -> bytes:
        """Return the extension messages for each push/pull: cluster keys, forget messages, and owners' statements."""
        statements = make_statement_lists(self.statements)
        return encode_extensions([*self.key_records, *self._forget_store.list_messages(), *statements])

    def _find_namesake(self, answer: PushPull) -> Endpoint | None:
        """Return the endpoint of another node that holds this node's name in `answer`, or None. A name is free again
        once its holder has left, or has died and been forgotten. A node that isn't admitted holds no name."""
        for entry in answer.nodes:
            is_there = entry.name == self._identity.name and entry.state is not NodeState.LEFT
            if is_there and self._is_admitted(entry.name, entry.meta):
                other = make_endpoint(entry.addr, entry.port or self._identity.port)
                return None if other == self._identity.endpoint or other in self._identity.former_endpoints else other
        return None

    def _finish(
        self, stream: int, failure: str, answer: PushPull | None = None, *, has_other_key: bool = False
    ) -> list[StreamResult]:
        """Close a stream, and return the result event if it was this node's push/pull or view query. For an address
        check, send the requester its report instead. An empty `failure` means success."""
        exchange = self._stream_table.pop(stream)
        self._outbox.add_action(CloseStream(stream))
        if exchange.purpose is StreamPurpose.ADDRESS_CHECK:
            self._report_address(exchange, failure)
        if exchange.endpoint is None or exchange.purpose in (StreamPurpose.PING, StreamPurpose.ADDRESS_CHECK):
            return []
        unreadable = bool(failure) and exchange.is_request_sent and RATE_LIMIT_ERROR_TEXT not in failure
        if exchange.purpose is StreamPurpose.VIEW_QUERY:
            request = exchange.report_request
            if isinstance(request, KeyRequest):  # ignore any members, because the answer may be an attacker's
                found = ((), None) if answer is None else read_key_answer(answer)
                return [ViewQueryFinished(exchange.endpoint, failure, (), None, None, unreadable, request, *found)]
            view = ((), None, None) if answer is None else (answer.nodes, *read_reports(answer))
            address = None if answer is None else read_address_report(answer)
            return [ViewQueryFinished(exchange.endpoint, failure, *view, unreadable, request, address=address)]
        namesake = None if answer is None else self._find_namesake(answer)
        is_join = exchange.purpose is StreamPurpose.JOIN
        responder = _find_responder(answer, exchange.endpoint) if answer is not None and is_join else ""
        return [PushPullFinished(exchange.endpoint, is_join, failure, unreadable, namesake, has_other_key, responder)]


def _find_responder(answer: PushPull, dialled: Endpoint) -> str:
    """Return the name of the member that sent `answer`. If nobody advertises the dialled address, guess the first
    entry, because wesher nodes list themselves first."""
    names = (entry.name for entry in answer.nodes if make_endpoint(entry.addr, 0).ip == dialled.ip)
    return next(names, answer.nodes[0].name if answer.nodes else "")


def _handle_reply(exchange: ActiveStream, message: StreamMessage) -> str:
    """Check that the answer to this node's request has the right type, and record a ping's ack in its probe. Return the
    failure, or an empty string."""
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
