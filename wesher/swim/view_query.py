"""View queries: push/pulls that show which members another node sees, and change nothing.

The request has no entries, and the answer is not merged. So an operator can look at a cut without healing it. An
extension message in the request can ask for a report about tunnels, which a node of wesher gets from its helper. Go
nodes ignore this message.

A key request is a view query, too, in a mesh with an owner. The sender may be a node that was away during a change of
the cluster key, or one that was evicted. So the answer has no members, but the owners' statements. It also has the
newest cluster key in a sealed box, if the sender is still a member. Only a key request may come under a closed key.

With an address request, a node asks before it joins whether others can open a connection to it. The answer has no
members either.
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
    """Return the request for a report in `message`, or None."""
    found = (one for one in decode_user_state(message.user_state) if isinstance(one, ReportRequest))
    return next(found, None)


def make_handshake_reports(handshakes: Sequence[Handshake]) -> list[HandshakeReport]:
    """Return the messages that report `handshakes`. An empty report means that there are no tunnels."""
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
    """Return the messages with all `statements`."""
    begins = range(0, len(statements), MAX_STATEMENTS)
    return [StatementList(tuple(statements[begin : begin + MAX_STATEMENTS])) for begin in begins]


def read_key_answer(answer: PushPull) -> tuple[tuple[SignedStatement, ...], bytes | None]:
    """Return the statements in the answer to a key request, and the sealed box with the key, or None."""
    messages = decode_user_state(answer.user_state)
    lists = [message.statements for message in messages if isinstance(message, StatementList)]
    boxes = (message.box for message in messages if isinstance(message, SealedKey))
    return tuple(signed for statements in lists for signed in statements), next(boxes, None)


def read_address_report(answer: PushPull) -> AddressReport | None:
    """Return the address report in an answer, or None."""
    return next((one for one in decode_user_state(answer.user_state) if isinstance(one, AddressReport)), None)


def decode_user_state(state: bytes) -> tuple[ExtensionMessage, ...]:
    """Return the extension messages in a user state. If there are none, or they are bad, return an empty tuple."""
    try:
        return decode_extensions(state) if is_extension_payload(state) else ()
    except WireError:
        return ()
