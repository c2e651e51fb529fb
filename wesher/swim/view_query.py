"""View queries: push/pulls that show which members another node sees, without changing anything.

The request has no entries and the answer is not merged, so an operator can inspect a partition without healing it. An
extension message in the request can ask for a tunnel report, which a wesher node gets from its helper. Go nodes ignore
that message.

In a mesh with an owner, a key request is a view query too. Its sender may have been offline during a key rotation, or
may have been evicted, so the answer carries the owners' statements instead of members. If the sender is still a member,
it also carries the newest cluster key in a sealed box. Only a key request may use a closed key.

Before joining, a node sends an address request to ask whether others can connect to it. That answer has no members
either.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from wesher.wire.errors import WireError
from wesher.wire.extensions import (
    AddressReport,
    AddressRequest,
    ExtensionMessage,
    Handshake,
    HandshakeReport,
    HandshakeRequest,
    KeyRequest,
    SealedKey,
    SignedStatement,
    StatementList,
    TunnelReport,
    TunnelRequest,
    decode_extensions,
    encode_extensions,
    is_extension_payload,
)
from wesher.wire.limits import MAX_HANDSHAKES, MAX_STATEMENTS
from wesher.wire.messages import PushPull

ReportRequest = HandshakeRequest | TunnelRequest | KeyRequest | AddressRequest
"""A request that only the agent can answer."""

HANDSHAKE_REQUEST: Final = HandshakeRequest()

MAX_KEY_REQUEST_BYTES: Final = 1024
"""The longest key request that a closed key decrypts. The longest certificate makes one of 300 bytes."""

CALLBACK_TIMEOUT_S: Final = 2.0
"""How long to wait for an AddressRequest's answer. A member needs up to 1.2 s to give up on calling back."""

REPORT_TIMEOUT_S: Final = {HandshakeRequest: 1.0, TunnelRequest: 2.5, KeyRequest: 1.0, AddressRequest: 1.5}
"""Seconds for which an answer waits for the report. The helper needs some hundredths of a second. For a tunnel report
and an address report, the agent also opens a connection."""


def make_view_query(request: ReportRequest | None) -> PushPull:
    """Return the message that asks for the members, and for a report if `request` is given."""
    return PushPull(False, (), encode_extensions([] if request is None else [request]))


def find_report_request(message: PushPull) -> ReportRequest | None:
    found = (one for one in decode_user_state(message.user_state) if isinstance(one, ReportRequest))
    return next(found, None)


def make_handshake_reports(handshakes: Sequence[Handshake]) -> list[HandshakeReport]:
    """Split `handshakes` into reports of at most MAX_HANDSHAKES. No tunnels yield one empty report."""
    begins = range(0, len(handshakes), MAX_HANDSHAKES)
    return [HandshakeReport(tuple(handshakes[begin : begin + MAX_HANDSHAKES])) for begin in begins] or [
        HandshakeReport(())
    ]


def read_reports(answer: PushPull) -> tuple[tuple[Handshake, ...] | None, TunnelReport | None]:
    """Return the handshakes and the tunnel report in an answer. Each is None if the answer has no such report."""
    messages = decode_user_state(answer.user_state)
    reports = [message for message in messages if isinstance(message, HandshakeReport)]
    handshakes = tuple(tunnel for report in reports for tunnel in report.handshakes) if reports else None
    return handshakes, next((message for message in messages if isinstance(message, TunnelReport)), None)


def make_statement_lists(statements: Sequence[SignedStatement]) -> list[StatementList]:
    """Split `statements` into messages of at most MAX_STATEMENTS."""
    begins = range(0, len(statements), MAX_STATEMENTS)
    return [StatementList(tuple(statements[begin : begin + MAX_STATEMENTS])) for begin in begins]


def read_key_answer(answer: PushPull) -> tuple[tuple[SignedStatement, ...], bytes | None]:
    """Return the statements in the answer to a key request, and the sealed box with the key, or None."""
    messages = decode_user_state(answer.user_state)
    lists = [message.statements for message in messages if isinstance(message, StatementList)]
    boxes = (message.box for message in messages if isinstance(message, SealedKey))
    return tuple(signed for statements in lists for signed in statements), next(boxes, None)


def read_address_report(answer: PushPull) -> AddressReport | None:
    return next((one for one in decode_user_state(answer.user_state) if isinstance(one, AddressReport)), None)


def decode_user_state(state: bytes) -> tuple[ExtensionMessage, ...]:
    """Return the extension messages in a user state, or an empty tuple if it is foreign or malformed."""
    try:
        return decode_extensions(state) if is_extension_payload(state) else ()
    except WireError:
        return ()
