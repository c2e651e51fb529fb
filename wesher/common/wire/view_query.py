"""View queries: push/pulls that show which members another node sees, without changing anything.

The request has no entries and the answer is not merged, so an operator can inspect a partition without healing it. An
extension message in the request can ask for a tunnel report, which a wesher node gets from its helper. Go nodes ignore
that message.

Before joining, a node sends an address request to ask whether others can connect to it. That answer has no members,
so in a mesh with an owner it is the only view query that a stranger may send.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, TypeVar

from wesher.common.wire.errors import WireError
from wesher.common.wire.extensions import (
    AddressReport,
    AddressRequest,
    CertificateDigest,
    ExtensionMessage,
    Handshake,
    HandshakeReport,
    HandshakeRequest,
    MemberDigest,
    RevocationDigests,
    RulesReport,
    RulesRequest,
    TunnelReport,
    TunnelRequest,
    decode_extensions,
    encode_extensions,
    is_extension_payload,
)
from wesher.common.wire.limits import MAX_HANDSHAKES
from wesher.common.wire.messages import PushPull

ReportRequest = HandshakeRequest | TunnelRequest | RulesRequest | AddressRequest
"""A request that only the agent can answer."""

HANDSHAKE_REQUEST: Final = HandshakeRequest()

CONNECT_TIMEOUT_S: Final = {HandshakeRequest: 4.0, TunnelRequest: 4.0, RulesRequest: 4.0, AddressRequest: 2.4}
"""How long a request for a report waits for its connection, in seconds. This is all that a dead member costs, so the
answer of a live one can be given enough time for a slow link."""

CALLBACK_TIMEOUT_S: Final = 3.6
"""How long to wait for an AddressRequest's answer once connected. Asking takes one round trip and calling back two,
which may be 1.2 s each."""

REPORT_TIMEOUT_S: Final = {HandshakeRequest: 1.0, TunnelRequest: 2.5, RulesRequest: 1.0, AddressRequest: 2.5}
"""How long an answer waits for its report, in seconds. The helper needs a few hundredths of a second, but for a tunnel
report or an address report the agent also has to open a connection.
"""

_M = TypeVar("_M")


def make_view_query(request: ReportRequest | None) -> PushPull:
    """Return the message that asks for the members, and for a report if `request` is given."""
    extensions = [] if request is None else [request]
    return PushPull(join=False, nodes=(), user_state=encode_extensions(extensions))


def find_report_request(message: PushPull) -> ReportRequest | None:
    for extension in decode_user_state(message.user_state):
        if isinstance(extension, ReportRequest):
            return extension
    return None


def make_handshake_reports(handshakes: Sequence[Handshake]) -> list[HandshakeReport]:
    """Split `handshakes` into reports of at most MAX_HANDSHAKES. No tunnels yield one empty report."""
    if not handshakes:
        return [HandshakeReport(())]
    starts = range(0, len(handshakes), MAX_HANDSHAKES)
    return [HandshakeReport(tuple(handshakes[start : start + MAX_HANDSHAKES])) for start in starts]


def read_reports(answer: PushPull) -> tuple[tuple[Handshake, ...] | None, TunnelReport | None]:
    """Return the handshakes and the tunnel report in an answer. Each is None if the answer has no such report."""
    extensions = decode_user_state(answer.user_state)
    tunnel_report = _find_first(TunnelReport, extensions)
    handshake_reports = [extension for extension in extensions if isinstance(extension, HandshakeReport)]
    if not handshake_reports:
        return None, tunnel_report

    handshakes: list[Handshake] = []
    for report in handshake_reports:
        handshakes += report.handshakes
    return tuple(handshakes), tunnel_report


def read_digest(request: PushPull) -> bytes | None:
    """Return the hash of the sender's certificates, if the request has one."""
    extension = _find_first(CertificateDigest, decode_user_state(request.user_state))
    return None if extension is None else extension.digest


def read_revocation_digests(message: PushPull) -> RevocationDigests | None:
    return _find_first(RevocationDigests, decode_user_state(message.user_state))


def read_member_digest(message: PushPull) -> bytes | None:
    extension = _find_first(MemberDigest, decode_user_state(message.user_state))
    return None if extension is None else extension.digest


def read_address_report(answer: PushPull) -> AddressReport | None:
    return _find_first(AddressReport, decode_user_state(answer.user_state))


def read_rules_report(answer: PushPull) -> RulesReport | None:
    return _find_first(RulesReport, decode_user_state(answer.user_state))


def _find_first(kind: type[_M], extensions: Sequence[ExtensionMessage]) -> _M | None:
    for extension in extensions:
        if isinstance(extension, kind):
            return extension
    return None


def decode_user_state(state: bytes) -> tuple[ExtensionMessage, ...]:
    """Return the extension messages in a user state, or an empty tuple if it is foreign or malformed."""
    try:
        return decode_extensions(state) if is_extension_payload(state) else ()
    except WireError:
        return ()
