"""The server side of streams, which answers other nodes' push/pulls, view queries and pings.

In a mesh with an owner it also answers strangers (swim/door.py). client.py reads each request, and hands it over once
it is complete.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from ipaddress import IPv4Address, IPv6Address
from typing import TYPE_CHECKING, Final

from wesher.agent.swim.event import ReportRequested, StatementsReceived
from wesher.agent.swim.forgetting import ForgetStore
from wesher.agent.swim.io import CloseStream, Connect, StreamAccepted
from wesher.agent.swim.member import Identity, Member
from wesher.agent.swim.outbox import Outbox
from wesher.agent.swim.rate_limit import RateLimit
from wesher.agent.swim.streams.table import ActiveStream, StreamPurpose, StreamTable
from wesher.common.wire.codec import encode
from wesher.common.wire.endpoint import Endpoint
from wesher.common.wire.extensions import (
    AddressReport,
    AddressRequest,
    ExtensionMessage,
    KeyRecord,
    MemberDigest,
    RulesRequest,
    encode_extensions,
)
from wesher.common.wire.knock import decode_short_message, read_knock, read_request
from wesher.common.wire.messages import (
    RATE_LIMIT_ERROR_TEXT,
    Ack,
    ErrorReply,
    Ping,
    PushPull,
    StreamMessage,
    UserMessage,
)
from wesher.common.wire.view_query import (
    REPORT_TIMEOUT_S,
    ReportRequest,
    find_report_request,
    read_digest,
    read_member_digest,
    read_revocation_digests,
)

if TYPE_CHECKING:
    from wesher.agent.swim.door import Door

DEFERRED_REPLY_DELAY_S: Final = 0.05
"""The longest delay between merging a push/pull and answering it, while the agent adapts the metadata."""

ADDRESS_CHECK_TIMEOUT_S: Final = 1.2
"""Seconds within which a node must accept a connection, and again to answer. The kernel retransmits after 1 s."""

MAX_ADDRESS_CHECKS: Final = 64
"""The limit on concurrent address checks, which any member may request."""

MAX_CHECKS_PER_ADDRESS: Final = MAX_ADDRESS_CHECKS // 8
"""One address's share of those checks. Without this limit, a stranger could exhaust them by replaying a request."""


@dataclass(frozen=True, slots=True)
class StrangerAnswered:
    """A stranger at `source` has got the door's answer."""

    source: IPv4Address | IPv6Address | None


ServerResult = PushPull | ReportRequested | StatementsReceived | StrangerAnswered


@dataclass(eq=False, repr=False)
class StreamServer:
    """Answers requests, and closes their streams. The `key_records` are sent with each push/pull."""

    _identity: Identity
    _outbox: Outbox
    _stream_table: StreamTable
    _forget_store: ForgetStore
    _counters: Counter[str]
    _door: Door | None
    _recall_requester: Callable[[PushPull, float], Member | None]

    def __post_init__(self) -> None:
        self.key_records: tuple[KeyRecord, ...] = ()
        self.rate_limit = RateLimit()
        self._is_reply_deferred = False

    def accept(self, accepted: StreamAccepted, now: float) -> None:
        """Register an incoming stream, closing the oldest if there are too many, or refuse a rate-limited source."""
        if not self.rate_limit.is_allowed(accepted.source, now):
            self._counters["asked too often"] += 1
            self._outbox.send_stream(accepted.stream, encode(ErrorReply(RATE_LIMIT_ERROR_TEXT)))
            self._outbox.add_action(CloseStream(accepted.stream))
            return

        displaced = self._stream_table.accept(accepted, now)
        if displaced is not None:
            self._counters["too many streams"] += 1
            self._close(displaced)

    def read_request(self, stream: int, exchange: ActiveStream, plain: bytes, now: float) -> list[ServerResult]:
        """Serve a member's request or a stranger's, and return what `Node` must merge or report. Raise WireError if a
        member's request is malformed."""
        if self._door is None:  # there is no owner, so whoever has the cluster key is a member
            return self._on_request(stream, exchange, exchange.reader.decode(plain), now)

        letter = self._door.admit_request(plain)
        if letter is None:
            return self._on_stranger(self._door, stream, exchange, plain, now)

        exchange.gossip_key = letter.gossip_key
        exchange.request_nonce = letter.nonce
        results: list[ServerResult] = []
        if self._door.is_news(letter):
            owner_statement = letter.chain[-1]  # the sender's certificate, or the token that has signed it
            results.append(StatementsReceived((owner_statement,)))
        results += self._on_request(stream, exchange, exchange.reader.decode(letter.message), now)
        return results

    def _on_request(
        self, stream: int, exchange: ActiveStream, message: StreamMessage, now: float
    ) -> list[ServerResult]:
        """Answer a member's request, and return what `Node` must merge or report. The answer is put off if the agent
        has to supply a report for it, or wants to merge the push/pull first (`set_reply_deferred`)."""
        self._identity.record_reached_at(exchange.local_ip)
        if not isinstance(message, PushPull):
            self._serve(stream, exchange, message)
            return []

        request = find_report_request(message)
        if request is not None:  # a view query, whose answer waits for the report
            pending_request = self._await_report(exchange, request, now)
            if isinstance(pending_request, AddressRequest):
                return [ReportRequested(pending_request)]  # the push/pull of an address request isn't merged
            return [message, ReportRequested(pending_request)]

        # If this node remembers a hidden requester as dead, the answer says so, and the requester can then refute it.
        exchange.dead_requester = self._recall_requester(message, now)

        has_members_to_merge = bool(message.nodes)
        if has_members_to_merge and self._is_reply_deferred:
            exchange.deferred_request = message
            exchange.deadline = now + DEFERRED_REPLY_DELAY_S
        else:
            self._serve(stream, exchange, message)
        return [message]

    def _on_stranger(
        self, door: Door, stream: int, exchange: ActiveStream, plain: bytes, now: float
    ) -> list[ServerResult]:
        """Answer a stranger, which is a sender that has the cluster key but isn't a member (swim/door.py).

        A ping or an address request is served. Anything else gets the door's answer, which says who this node is and
        who is revoked. Only that last case returns an event."""
        message = decode_short_message(plain)
        if isinstance(message, Ping):
            self._serve(stream, exchange, message)
            return []
        if isinstance(message, PushPull):
            request = find_report_request(message)
            if isinstance(request, AddressRequest):
                self._await_report(exchange, request, now)
                return []  # no event, because the agent must not draw conclusions about its own address from a stranger

        if read_knock(plain) is None:
            self._counters["not a member"] += 1
        else:  # a knock, which may come with a request for approval
            approval_request = read_request(plain)
            if approval_request is not None and exchange.source is not None:
                door.waiting.record(approval_request, exchange.source, now)

        self._reply(stream, exchange, door.answer(plain))
        self._close(stream)
        return [StrangerAnswered(exchange.source)]

    def _serve(self, stream: int, exchange: ActiveStream, message: StreamMessage) -> None:
        """Answer a ping for this node or a push/pull, ignore any other message, and close the stream."""
        match message:
            case Ping() if self._identity.is_for_former_address(message, exchange.source, exchange.local_ip):
                self._counters["ping where nobody lives"] += 1
            case Ping(seq_no, node):
                if node in ("", self._identity.name):
                    self._reply(stream, exchange, encode(Ack(seq_no)))
            case PushPull() if read_member_digest(message) is not None:  # a brief one (push_pull.py)
                user_state = self._make_answer_state(message, is_brief=True)
                answer = self._outbox.encode_brief_push_pull([self._identity.name], user_state=user_state)
                self._reply(stream, exchange, answer)
            case PushPull():
                # Unless answers are deferred, the answer comes before the merge, as in memberlist.
                user_state = self._make_answer_state(message, is_brief=False)
                answer = self._outbox.encode_push_pull(
                    join=message.join, user_state=user_state, gone=exchange.dead_requester
                )
                self._reply(stream, exchange, answer)
            case UserMessage() | ErrorReply() | Ack():
                self._counters["unexpected stream message"] += 1
        self._close(stream)

    def _reply(self, stream: int, exchange: ActiveStream, message: bytes) -> None:
        """Answer in an envelope if the request had one, and under the request's cluster key, which after a key rotation
        may be the sender's only one."""
        if self._door is not None and exchange.gossip_key is not None:
            message = bytes(self._door.seal(message, exchange.gossip_key, exchange.request_nonce))
        sent_bytes = self._outbox.send_stream(stream, message, exchange.reader.key)
        self.rate_limit.count(exchange.source, sent_bytes)

    def make_request_state(self, *, is_brief: bool, with_revocations: bool) -> bytes:
        """Return the user state of a push/pull that this node starts."""
        messages = self._list_own_state(is_brief=is_brief)
        if self._door is not None:
            messages += self._door.authority.list_for_request(with_revocations=with_revocations)
        return encode_extensions(messages)

    def _make_answer_state(self, request: PushPull, *, is_brief: bool) -> bytes:
        """Return the user state of the answer to the push/pull `request`."""
        messages = self._list_own_state(is_brief=is_brief)
        if self._door is not None:
            messages += self._door.authority.list_for_answer(read_digest(request), read_revocation_digests(request))
        return encode_extensions(messages)

    def _list_own_state(self, *, is_brief: bool) -> list[ExtensionMessage]:
        """Return what both sides of a push/pull send in any mesh: cluster keys, forget messages, and in a brief one,
        the digest of the members."""
        messages: list[ExtensionMessage] = [*self.key_records, *self._forget_store.list_messages()]
        if is_brief:
            messages.append(MemberDigest(self._outbox.member_digest))
        return messages

    def _close(self, stream: int) -> None:
        self._outbox.add_action(CloseStream(stream))
        self._stream_table.pop(stream)

    # --- answers that wait for the agent

    def answer_overdue(self, now: float) -> None:
        """Answer the requests that have waited long enough for a report or for metadata."""
        self._answer_report_requests(self._stream_table.find_expired(now), report=())
        self._send_deferred_replies(self._stream_table.find_expired(now))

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

    def _await_report(self, exchange: ActiveStream, request: ReportRequest, now: float) -> ReportRequest:
        """Keep the stream open until `send_report` is called, and return the request to pass to that. An address
        request gets its source filled in, and starts an address check."""
        if isinstance(request, AddressRequest):
            request = replace(request, source=exchange.source)
            self._start_address_check(request, exchange, now)
        exchange.report_request = request
        exchange.deadline = now + REPORT_TIMEOUT_S[type(request)]
        return request

    def send_report(self, request: ReportRequest, report: Sequence[ExtensionMessage]) -> None:
        """Send `report` to all nodes that wait for the answer to `request`."""
        self._answer_report_requests(self._stream_table.find_awaiting_report(request), report)

    def send_address_report(self, check: ActiveStream, report: AddressReport) -> None:
        """Send the result of an address check to the node that it was made for. That node is recognized by its gossip
        key, because a stranger may have asked the same question."""
        if check.report_request is None:
            return
        waiting = self._stream_table.find_awaiting_report(check.report_request)
        requesters = [stream for stream in waiting if self._stream_table[stream].gossip_key == check.gossip_key]
        self._answer_report_requests(requesters, [report])

    def _answer_report_requests(self, streams: list[int], report: Sequence[ExtensionMessage]) -> None:
        """Answer and close those of `streams` that await a report. Only a report about tunnels lists the members."""
        for stream in streams:
            exchange = self._stream_table[stream]
            if exchange.purpose is not StreamPurpose.SERVE or exchange.report_request is None:
                continue

            user_state = encode_extensions(report)
            if isinstance(exchange.report_request, AddressRequest | RulesRequest):
                answer = encode(PushPull(join=False, nodes=(), user_state=user_state))
            else:
                answer = self._outbox.encode_push_pull(join=False, user_state=user_state)
            self._reply(stream, exchange, answer)
            self._close(stream)

    def _start_address_check(self, request: AddressRequest, served: ActiveStream, now: float) -> None:
        """Test whether the requester accepts connections: dial its source address and ping it there, unless too many
        checks are running. `served` is the stream on which the request came.

        The check uses TCP, because NAT and firewalls would let a datagram in as a reply to the requester's own.

        If the requester is a member, the ping is sealed for its key. Otherwise an attacker could forward the member's
        request from the attacker's own address, answer the ping there, and so pass that address off as the member's."""
        if request.source is None:
            return
        to = Endpoint(request.source, self._identity.port)
        targets = self._stream_table.list_address_check_targets()
        if len(targets) >= MAX_ADDRESS_CHECKS or targets.count(to) >= MAX_CHECKS_PER_ADDRESS:
            return

        stream = self._stream_table.dial(
            StreamPurpose.ADDRESS_CHECK, to, now, key=served.reader.key, report_request=request
        )
        if stream is not None:
            check = self._stream_table[stream]
            check.deadline = now + ADDRESS_CHECK_TIMEOUT_S
            check.gossip_key = served.gossip_key
            self._outbox.add_action(Connect(stream, to))
