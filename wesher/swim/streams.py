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
"""The most seconds from the merge of a push/pull to its deferred answer. The agent adapts the metadata in between."""

ADDRESS_CHECK_TIMEOUT_S: Final = 1.2
"""Seconds in which a node must accept a connection and answer. The kernel repeats a lost packet after 1 s."""

MAX_ADDRESS_CHECKS: Final = 64
"""Address checks at the same time, because any member may ask for them. One address may use an eighth of them.
Otherwise a stranger could repeat a recorded request, and use up all."""

StreamResult = PushPull | PushPullFinished | ViewQueryFinished | ReportRequested
"""A push/pull to merge, the result of a request of this node, or a member's request for a report."""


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
        """Begin a push/pull. Return its failure if too many streams are open, else an empty list. `key` selects the key
        for the encryption; None means the primary key."""
        stream = self._stream_table.dial(StreamPurpose.JOIN if join else StreamPurpose.PUSH_PULL, to, now, key=key)
        if stream is None:
            self._counters["too many streams"] += 1
            return [PushPullFinished(to, join, "too many streams")]
        self._outbox.connect(stream, to)
        return []

    def start_view_query(
        self, to: Endpoint, now: float, request: ReportRequest | None, key: bytes | None = None
    ) -> list[StreamResult]:
        """Begin to ask a node for its members, and for the report that `request` names. Return the failure if too many
        streams are open, else an empty list. `key` is the same as for `start_push_pull`."""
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
        """Begin a ping over a stream, unless too many streams are open. The answer is recorded in the probe."""
        stream = self._stream_table.dial(StreamPurpose.PING, wanted.to, now, wanted.probe)
        if stream is None:
            self._counters["too many streams"] += 1
        else:
            self._outbox.connect(stream, wanted.to)

    # --- input

    def receive(self, event: StreamInput, now: float) -> list[StreamResult]:
        """Process an event of a stream, and return the results. Send the request or the answer that is due."""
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
        """End the streams whose time is over, and return the failures of this node's requests. Requests of other nodes
        that wait for a report or for metadata are answered first."""
        self._send_deferred_views(self._stream_table.find_expired(now), ())
        self._send_deferred_replies(self._stream_table.find_expired(now))
        return [result for stream in self._stream_table.find_expired(now) for result in self._finish(stream, NO_ANSWER)]

    def set_reply_deferred(self, *, is_deferred: bool) -> None:
        """Set whether a push/pull is merged before it is answered. If it is not, send the answers that wait."""
        self._is_reply_deferred = is_deferred
        if not is_deferred:
            self._send_deferred_replies(self._stream_table.find_deferred())

    def _send_deferred_replies(self, streams: list[int]) -> None:
        for stream in streams:
            exchange = self._stream_table[stream]
            if exchange.deferred_request is not None:
                self._serve(stream, exchange, exchange.deferred_request)
                self._finish(stream, "")

    def send_report(self, request: ReportRequest, report: Sequence[ExtensionMessage]) -> None:
        """Send `report` to all nodes that wait for the answer to `request`."""
        self._send_deferred_views(self._stream_table.find_awaiting_report(request), report)

    def _send_deferred_views(self, streams: list[int], report: Sequence[ExtensionMessage]) -> None:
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
        """Answer a request, encrypted with the same key. After a key rotation, the other side may have no other key."""
        size = self._outbox.send_push_pull(stream, join=join, user_state=user_state, key=exchange.reader.key)
        self._rate_limit.count(exchange.source, size)

    def _check_address(self, request: AddressRequest, key: bytes | None, now: float) -> None:
        """Ping the sender of `request` over a new connection to the address from which the request came. An answer to a
        datagram would prove nothing, because routers and firewalls let answers in."""
        if request.source is None:
            return
        to, checked = Endpoint(request.source, self._identity.port), self._stream_table.list_checked_addresses()
        if len(checked) >= MAX_ADDRESS_CHECKS or checked.count(to) >= MAX_ADDRESS_CHECKS // 8:
            return
        stream = self._stream_table.dial(StreamPurpose.ADDRESS_CHECK, to, now, key=key, report_request=request)
        if stream is not None:
            self._stream_table[stream].deadline = now + ADDRESS_CHECK_TIMEOUT_S
            self._outbox.add_action(Connect(stream, to))

    def _report_address(self, check: ActiveStream, failure: str) -> None:
        """Report the result of an address check. If there is a connection, but no answer in time, the other node may
        only be slow. Then it gets no report."""
        request, is_unclear = check.report_request, check.is_request_sent and failure == NO_ANSWER
        if isinstance(request, AddressRequest) and request.source is not None and not is_unclear:
            self.send_report(request, [AddressReport(request.source, is_reached=not failure)])

    def _on_accepted(self, accepted: StreamAccepted, now: float) -> list[StreamResult]:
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
            return self._make_room()
        if exchange.purpose is StreamPurpose.SERVE:
            self._identity.record_local_ip(exchange.local_ip)
            if request is not None:
                if isinstance(request, AddressRequest):
                    request = replace(request, source=exchange.source)
                    self._check_address(request, exchange.reader.key, now)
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

    def _make_room(self) -> list[StreamResult]:
        largest = self._stream_table.find_overfull()
        if largest is None:
            return []
        self._counters["too much buffered"] += 1
        return self._finish(largest, "too much is buffered")

    def _serve(self, stream: int, exchange: ActiveStream, message: StreamMessage) -> None:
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

    def _find_name_owner(self, answer: PushPull) -> Endpoint | None:
        """Return the endpoint of another node that has this node's name in the answer, or None. The name is free again
        when that node has left, or is forgotten after its death. A node that is not admitted has no name."""
        for entry in answer.nodes:
            is_there = entry.name == self._identity.name and entry.state is not NodeState.LEFT
            if is_there and self._is_admitted(entry.name, entry.meta):
                owner = make_endpoint(entry.addr, entry.port or self._identity.port)
                return None if owner == self._identity.endpoint or owner in self._identity.former_endpoints else owner
        return None

    def _finish(
        self, stream: int, failure: str, answer: PushPull | None = None, *, has_other_key: bool = False
    ) -> list[StreamResult]:
        exchange = self._stream_table.pop(stream)
        self._outbox.add_action(CloseStream(stream))
        if exchange.purpose is StreamPurpose.ADDRESS_CHECK:
            self._report_address(exchange, failure)
        if exchange.endpoint is None or exchange.purpose in (StreamPurpose.PING, StreamPurpose.ADDRESS_CHECK):
            return []
        unreadable = bool(failure) and exchange.is_request_sent and RATE_LIMIT_ERROR_TEXT not in failure
        if exchange.purpose is StreamPurpose.VIEW_QUERY:
            request = exchange.report_request
            if isinstance(request, KeyRequest):  # members in the answer do not count, because it may be an attacker's
                found = ((), None) if answer is None else read_key_answer(answer)
                return [ViewQueryFinished(exchange.endpoint, failure, (), None, None, unreadable, request, *found)]
            view = ((), None, None) if answer is None else (answer.nodes, *read_reports(answer))
            address = None if answer is None else read_address_report(answer)
            return [ViewQueryFinished(exchange.endpoint, failure, *view, unreadable, request, address=address)]
        owner = None if answer is None else self._find_name_owner(answer)
        is_join = exchange.purpose is StreamPurpose.JOIN
        responder = _find_responder(answer, exchange.endpoint) if answer is not None and is_join else ""
        return [PushPullFinished(exchange.endpoint, is_join, failure, unreadable, owner, has_other_key, responder)]


def _find_responder(answer: PushPull, dialled: Endpoint) -> str:
    """Return the name of the member that has sent `answer`. If nobody advertises the dialled address, that is probably
    the first entry, because nodes of wesher list themselves first."""
    names = (entry.name for entry in answer.nodes if make_endpoint(entry.addr, 0).ip == dialled.ip)
    return next(names, answer.nodes[0].name if answer.nodes else "")


def _handle_reply(exchange: ActiveStream, message: StreamMessage) -> str:
    """Check the type of the answer to a request of this node, and record the ack of a ping. Return an error text, which
    is empty if the type is right."""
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
