"""Extension messages: wesher's own messages, sent where memberlist leaves room for applications.

They travel in user messages and in a push/pull's user state, which the Go wesher ignores. Integers are big-endian:

    payload             "wesher" | version 1 | message …           a user message has one, a user state any number
    message             kind u8 | length of the body u16 | body
    forget              kind 1: incarnation u32 | name             forget `name`, unless its incarnation is higher
    cluster key         kind 2: epoch u32 | grace u32 | phase u8 | 32 bytes of key
    handshake request   kind 3: empty                              send the handshakes of your tunnels in the answer
    handshake report    kind 4: (age u32 | length u8 | name) …     for each tunnel of the sender: the seconds since its
                                                                   last handshake, and its peer. 0xffffffff: none yet
    statements          kind 5: (length u8 | signature, 64 bytes |  what owners have signed (admission/statements.py)
                                statement) …
    certificate digest  kind 6: 32 bytes                           a hash of the sender's certificates and tokens
    member digest       kind 7: 32 bytes                           a hash of the sender's members, in place of the list
    tunnel request      kind 9: name                               report in the answer how you reach the member `name`
    tunnel report       kind 10: age u32 | received u64 | sent u64 | missed pings u8 | TCP u8 | source |
                                 count u8 | (first port u16 | last port u16) … | refusal
                                                                   the tunnel to that member, as `TunnelReport` explains
                                                                   TCP: 0 closed, 1 open, 2 unknown
                                                                   source: an address; zeros: none
                                                                   count: of port ranges; 255: nothing is filtered
                                                                   refusal: the remaining bytes, ASCII
    address request     kind 11: 16 bytes | name                   the address that the sender `name` dialled; asks the
                                                                   receiver to call it back at its source address
    address report      kind 12: 16 bytes | u8                     that source address, and the result of calling back:
                                                                   1 reached, 2 refused, 0 otherwise
    access request      kind 13: 16 bytes | name                   a tunnel request, whose report has the ports that are
                                                                   open at this address in a subnet
    rules request       kind 14: name                              if you are `name`, report your access rules
    rules report        kind 15: digest, 32 bytes | wide open u8 | has guests u8 | owners | unsigned | subnets |
                                 gateways …                        who may do what there, as `RulesReport` explains
                                                                   the last four are lists, with one of gateways for
                                                                   each subnet. A subnet: 4 or 16 bytes | netmask u8
    revocation digests  kind 16: (owner, 4 bytes | hash, 16 bytes) …
                                                                   for each of the sender's owners: the start of their
                                                                   key, and a hash of the revocations that they signed
    list                count u8 | (length u8 | item) …

A node with more than MAX_HANDSHAKES tunnels sends several reports. Addresses are 16 bytes, with IPv4 in mapped form.

Only a mesh with an owner uses kinds 5, 6 and 14 to 16. docs/internals/compatibility.md has all kinds that are taken.

An unknown kind comes from a later version, and becomes an UnknownExtension rather than an error. All other checks are
strict, because only wesher writes this format. A payload that does not begin with "wesher" belongs to another
application.
"""

from __future__ import annotations

import re
import struct
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from enum import IntEnum
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network, ip_network
from itertools import islice
from typing import Final

from wesher.common.wire.errors import Reason, WireError
from wesher.common.wire.limits import (
    DIGEST_SIZE,
    MAX_ACCEPTED_ROUTES,
    MAX_EXTENSION_MESSAGES,
    MAX_GATEWAYS,
    MAX_HANDSHAKES,
    MAX_NAME_BYTES,
    MAX_OWNERS,
    MAX_STATEMENTS,
    MAX_UNSIGNED,
    OWNER_ID_SIZE,
    REVOCATION_DIGEST_SIZE,
    SIGNATURE_SIZE,
)

MAGIC: Final = b"wesher"
_VERSION: Final = 1
_FORGET: Final = 1
_KEY: Final = 2
_HANDSHAKE_REQUEST: Final = 3
_HANDSHAKE_REPORT: Final = 4
_STATEMENTS: Final = 5
_CERTIFICATE_DIGEST: Final = 6
_MEMBER_DIGEST: Final = 7
_TUNNEL_REQUEST: Final = 9
_TUNNEL_REPORT: Final = 10
_ADDRESS_REQUEST: Final = 11
_ADDRESS_REPORT: Final = 12
_ACCESS_REQUEST: Final = 13
_RULES_REQUEST: Final = 14
_RULES_REPORT: Final = 15
_REVOCATION_DIGESTS: Final = 16

_HEADER: Final = struct.Struct(">BH")
_INCARNATION: Final = struct.Struct(">I")
_KEY_RECORD: Final = struct.Struct(">IIB32s")
_HANDSHAKE: Final = struct.Struct(">IB")
_NO_HANDSHAKE: Final = 0xFFFF_FFFF
_TUNNEL: Final = struct.Struct(">IQQBB16sB")
_PORT_RANGE: Final = struct.Struct(">HH")
_UNFILTERED: Final = 0xFF  # in place of the number of port ranges
_TCP_RESULTS: Final = (False, True, None)
_ADDRESS_REPORT_BODY: Final = struct.Struct(">16sB")
_CALLBACK_REACHED: Final = 1
_CALLBACK_REFUSED: Final = 2
_RULES: Final = struct.Struct(">32sBB")
_OWNER_DIGEST: Final = struct.Struct(f"{OWNER_ID_SIZE}s{REVOCATION_DIGEST_SIZE}s")
_OWNER_BYTES: Final = 32
_SETTING_NAME: Final = re.compile(rb"[!-~]{1,64}")  # what the settings accept as a node's name, or a pattern
MAX_REFUSAL_BYTES: Final = 100  # bytes of the fault that explains why a member has no tunnel


@dataclass(frozen=True, slots=True)
class ForgetMessage:
    """An operator's request to all nodes to forget the member `node` (`wesher forget`). It applies as soon as the
    member is dead or has left, unless the member's incarnation is higher than `incarnation` (u32). The name has 1 to
    255 bytes. Bytes that are not UTF-8 are surrogates."""

    node: str
    incarnation: int


class KeyPhase(IntEnum):
    """The progress of a new cluster key in the mesh (`wesher key rotate`). It never goes back."""

    INSTALLED = 1  # nodes decrypt with this key; all should have it before any node encrypts with it
    USED = 2  # nodes encrypt with this key, unless there is a used key with a higher epoch


@dataclass(frozen=True, slots=True)
class KeyRecord:
    """A cluster key of 32 bytes, and its progress. Members pass these records on, so that all get a new key."""

    key: bytes = field(repr=False)  # a repr ends up in logs
    epoch: int  # when the key was made, in seconds since 2020 (u32)
    grace: int  # how long the keys that it replaces are kept, in seconds (u32)
    phase: KeyPhase


@dataclass(frozen=True, slots=True)
class SignedStatement:
    """A statement of 1 to 255 bytes (admission/statements.py), and an owner's signature of 64 bytes. Other sizes raise
    ValueError. Nothing here checks the signature."""

    statement: bytes
    signature: bytes

    def __post_init__(self) -> None:
        if len(self.signature) != SIGNATURE_SIZE or not 1 <= len(self.statement) <= 0xFF:
            raise ValueError("a signature has 64 bytes, and a statement has 1 to 255")

    @classmethod
    def from_bytes(cls, data: bytes) -> SignedStatement:
        """Decode what `__bytes__` returns. Raise ValueError if the size is wrong."""
        return cls(data[SIGNATURE_SIZE:], data[:SIGNATURE_SIZE])

    def __bytes__(self) -> bytes:
        """Return the signature followed by the statement."""
        return self.signature + self.statement


Chain = tuple[SignedStatement, ...]
"""A node's certificate, followed by the token that has signed it, if any."""


@dataclass(frozen=True, slots=True)
class StatementList:
    """Statements that members pass on."""

    statements: tuple[SignedStatement, ...]


@dataclass(frozen=True, slots=True)
class CertificateDigest:
    """A hash of DIGEST_SIZE bytes. A node whose own hash differs sends its certificates in the answer."""

    digest: bytes


@dataclass(frozen=True, slots=True)
class MemberDigest:
    """A hash of DIGEST_SIZE bytes, which marks a brief push/pull (streams/push_pull.py)."""

    digest: bytes


@dataclass(frozen=True, slots=True)
class OwnerDigest:
    """A hash of the revocations that one owner has signed."""

    owner_id: bytes  # the first OWNER_ID_SIZE bytes of the owner's public key
    digest: bytes  # REVOCATION_DIGEST_SIZE bytes


@dataclass(frozen=True, slots=True)
class RevocationDigests:
    """What a node sends in place of its revocations: a digest for each of its 1 to MAX_OWNERS owners."""

    owners: tuple[OwnerDigest, ...]

    @classmethod
    def from_bytes(cls, data: bytes) -> RevocationDigests:
        """Decode what `__bytes__` returns. Raise WireError if the size is wrong."""
        count, surplus = divmod(len(data), _OWNER_DIGEST.size)
        if surplus or not 1 <= count <= MAX_OWNERS:
            raise WireError(Reason.MALFORMED, f"revocation digests of {len(data)} bytes")
        return cls(tuple(OwnerDigest(owner_id, digest) for owner_id, digest in _OWNER_DIGEST.iter_unpack(data)))

    def __bytes__(self) -> bytes:
        return b"".join(_OWNER_DIGEST.pack(entry.owner_id, entry.digest) for entry in self.owners)


@dataclass(frozen=True, slots=True)
class HandshakeRequest:
    """A request for the last WireGuard handshake of each tunnel of the receiver (`wesher graph`)."""


@dataclass(frozen=True, slots=True)
class Handshake:
    """The last WireGuard handshake of the sender's tunnel to `peer`."""

    peer: str  # 1 to 255 bytes; those that are not UTF-8 are surrogates
    age: int | None  # seconds since the handshake, below 0xffffffff; None if there was no handshake yet


@dataclass(frozen=True, slots=True)
class HandshakeReport:
    """The handshakes of at most MAX_HANDSHAKES of the sender's tunnels; empty if it has none."""

    handshakes: tuple[Handshake, ...]


@dataclass(frozen=True, slots=True)
class TunnelRequest:
    """A request for a TunnelReport about the receiver's tunnel to the member `peer` (`wesher why`)."""

    peer: str  # 1 to 255 bytes; those that are not UTF-8 are surrogates
    destination: IPv4Address | IPv6Address | None = None  # what `open_ports` is about, if not the receiver itself


@dataclass(frozen=True, slots=True)
class TunnelReport:
    """How the sender reaches one member.

    handshake_age    seconds since the last handshake, or None
    rx_bytes         bytes that came through the tunnel, u64
    tx_bytes         bytes that were sent into the tunnel, u64
    missed_pings     pings in a row that the member has not answered over UDP, at most 255
    is_tcp_open      whether the member's gossip port has just accepted a connection; None if that is unknown
    source_ip        the address from which the tunnel's packets come, if that is not the advertised one; 127.0.0.1
                     if they come over TCP
    refusal          the reason why the member has no tunnel, as `Fault.encode` writes it, or an empty string
    open_ports       the ranges of TCP ports that the sender's --allow opens to the member; None if it may send all
    """

    handshake_age: int | None = None
    rx_bytes: int = 0
    tx_bytes: int = 0
    missed_pings: int = 0
    is_tcp_open: bool | None = None
    source_ip: IPv4Address | IPv6Address | None = None
    refusal: str = ""
    open_ports: tuple[tuple[int, int], ...] | None = None  # fewer than 255


@dataclass(frozen=True, slots=True)
class AddressRequest:
    """A request for an AddressReport. The sender `name` has reached the receiver at `dialled`. The receiver adds
    `source`, the address from which the request came."""

    dialled: IPv4Address | IPv6Address
    name: str  # 1 to 255 bytes; those that are not UTF-8 are surrogates
    source: IPv4Address | IPv6Address | None = None


@dataclass(frozen=True, slots=True)
class AddressReport:
    """The address from which a request came, and whether the sender of the report reaches the other node there.
    If not, `is_refused` tells a refused connection from an ignored one."""

    source: IPv4Address | IPv6Address
    is_reached: bool
    is_refused: bool = False


@dataclass(frozen=True, slots=True)
class RulesRequest:
    """A request for a RulesReport from the member `name`, and not from whoever has taken over its address."""

    name: str  # 1 to 255 bytes; those that are not UTF-8 are surrogates


@dataclass(frozen=True, slots=True)
class AcceptedRoute:
    """An entry of --accept-routes. Without `gateways`, any node may send from the `subnet`."""

    subnet: IPv4Network | IPv6Network
    gateways: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class RulesReport:
    """What the sender's helper enforces, for wesher-owner: its access rules, and all that decides who holds a right.

    digest           of the rules, and of the names and addresses of the guests that they admit (policy/digest.py)
    is_wide_open     whether every node reaches every port
    has_guests       whether --guests is set, even if the rules admit none of them
    owners           the keys that can approve a name
    unsigned         the names that need no approval, or just `all`
    accept_routes    the nodes that may send from each subnet, and so as the guests in it
    """

    digest: bytes
    is_wide_open: bool
    has_guests: bool
    owners: tuple[bytes, ...]
    unsigned: tuple[str, ...]
    accept_routes: tuple[AcceptedRoute, ...]


@dataclass(frozen=True, slots=True)
class UnknownExtension:
    """An extension message of a later version, with its kind (u8) and its body."""

    kind: int
    body: bytes = field(repr=False)  # may contain a cluster key


ExtensionMessage = (
    ForgetMessage
    | KeyRecord
    | StatementList
    | CertificateDigest
    | MemberDigest
    | RevocationDigests
    | HandshakeRequest
    | HandshakeReport
    | TunnelRequest
    | TunnelReport
    | AddressRequest
    | AddressReport
    | RulesRequest
    | RulesReport
    | UnknownExtension
)

_GossipMessage = ForgetMessage | KeyRecord | StatementList | CertificateDigest | MemberDigest | RevocationDigests
_Request = HandshakeRequest | TunnelRequest | AddressRequest | RulesRequest
_Report = HandshakeReport | TunnelReport | AddressReport | RulesReport


def is_extension_payload(data: bytes) -> bool:
    """Return whether `data` starts with wesher's magic bytes, rather than belonging to another application."""
    return data.startswith(MAGIC)


def encode_extensions(messages: Iterable[ExtensionMessage]) -> bytes:
    """Return the payload for `messages`, or b"" for none. Receivers refuse more than MAX_EXTENSION_MESSAGES."""
    parts = [_encode(message) for message in messages]
    if not parts:
        return b""
    return b"".join([MAGIC, bytes([_VERSION]), *parts])


def decode_extensions(data: bytes, max_count: int = MAX_EXTENSION_MESSAGES) -> tuple[ExtensionMessage, ...]:
    """Return the messages in a payload. Raise WireError if it is bad, or belongs to another application."""
    if not is_extension_payload(data):
        raise WireError(Reason.UNSUPPORTED_TYPE, "no extension message of wesher")
    version_end = len(MAGIC) + 1
    if data[len(MAGIC) : version_end] != bytes([_VERSION]):
        raise WireError(Reason.UNSUPPORTED_TYPE, "extension messages of another version")

    parts = _split(data[version_end:], _HEADER, max_count)
    messages = tuple(_decode(kind, body) for kind, body in parts)
    if not messages:
        raise WireError(Reason.EMPTY, "no extension message")
    return messages


def make_statement_lists(statements: Sequence[SignedStatement]) -> list[StatementList]:
    """Split `statements` into messages of at most MAX_STATEMENTS."""
    starts = range(0, len(statements), MAX_STATEMENTS)
    return [StatementList(tuple(statements[start : start + MAX_STATEMENTS])) for start in starts]


def encode_statements(statements: Iterable[SignedStatement]) -> bytes:
    """Return the statements in a row, each as its length, its signature and its bytes."""
    return b"".join(bytes([len(signed.statement)]) + bytes(signed) for signed in statements)


def _split(data: bytes, header: struct.Struct, max_parts: int) -> Iterator[tuple[int, bytes]]:
    """Yield (number, body) for each part of `data`. A part is a `header`, which holds a number and the body's length,
    and then that body. Raise WireError if a part is truncated, or there are more than `max_parts`."""
    offset = 0
    count = 0
    while offset < len(data):
        if count == max_parts:
            raise WireError(Reason.TOO_MANY, f"more than {max_parts} parts")

        body_start = offset + header.size
        if body_start > len(data):
            raise WireError(Reason.TRUNCATED, "a header ends early")
        number, body_size = header.unpack_from(data, offset)

        body_end = body_start + body_size
        if body_end > len(data):
            raise WireError(Reason.TRUNCATED, "a part ends early")
        yield number, data[body_start:body_end]

        offset = body_end
        count += 1


def _encode(message: ExtensionMessage) -> bytes:
    """Return one message with its header."""
    if isinstance(message, _GossipMessage):
        kind, body = _encode_gossip_message(message)
    elif isinstance(message, _Request):
        kind, body = _encode_request(message)
    elif isinstance(message, _Report):
        kind, body = _encode_report(message)
    else:
        kind = message.kind
        body = message.body
    return _HEADER.pack(kind, len(body)) + body


def _encode_gossip_message(message: _GossipMessage) -> tuple[int, bytes]:
    """Return the kind and the body of a message with which members keep each other up to date."""
    match message:
        case ForgetMessage(node, incarnation):
            return _FORGET, _INCARNATION.pack(incarnation) + _encode_name(node)
        case KeyRecord(key, epoch, grace, phase):
            return _KEY, _KEY_RECORD.pack(epoch, grace, phase, key)
        case StatementList(statements):
            return _STATEMENTS, encode_statements(statements)
        case CertificateDigest(digest):
            return _CERTIFICATE_DIGEST, digest
        case MemberDigest(digest):
            return _MEMBER_DIGEST, digest
        case RevocationDigests():
            return _REVOCATION_DIGESTS, bytes(message)


def _encode_request(request: _Request) -> tuple[int, bytes]:
    """Return the kind and the body of a request for a report."""
    match request:
        case HandshakeRequest():
            return _HANDSHAKE_REQUEST, b""
        case TunnelRequest(peer, destination):
            if destination is None:
                return _TUNNEL_REQUEST, _encode_name(peer)
            return _ACCESS_REQUEST, encode_ip(destination) + _encode_name(peer)
        case AddressRequest(dialled, name):
            return _ADDRESS_REQUEST, encode_ip(dialled) + _encode_name(name)
        case RulesRequest(name):
            return _RULES_REQUEST, _encode_name(name)


def _encode_report(report: _Report) -> tuple[int, bytes]:
    """Return the kind and the body of a report."""
    match report:
        case HandshakeReport(handshakes):
            return _HANDSHAKE_REPORT, b"".join(map(_encode_handshake, handshakes))
        case TunnelReport():
            return _TUNNEL_REPORT, _encode_tunnel_report(report)
        case AddressReport():
            return _ADDRESS_REPORT, _encode_address_report(report)
        case RulesReport():
            return _RULES_REPORT, _encode_rules_report(report)


def _encode_handshake(tunnel: Handshake) -> bytes:
    name = _encode_name(tunnel.peer)
    return _HANDSHAKE.pack(_encode_age(tunnel.age), len(name)) + name


def _encode_tunnel_report(report: TunnelReport) -> bytes:
    """Return the body of a tunnel report: the fields of fixed size, the open port ranges, and `refusal`, the text
    that says why the member has no tunnel."""
    source = b"" if report.source_ip is None else encode_ip(report.source_ip)  # `pack` pads b"" with zeros
    range_count = _UNFILTERED if report.open_ports is None else len(report.open_ports)
    fixed_fields = _TUNNEL.pack(
        _encode_age(report.handshake_age),
        report.rx_bytes,
        report.tx_bytes,
        min(report.missed_pings, 0xFF),  # one byte
        _TCP_RESULTS.index(report.is_tcp_open),  # False, True or None, as 0, 1 or 2
        source,
        range_count,
    )

    port_ranges = b"".join(_PORT_RANGE.pack(first, last) for first, last in report.open_ports or ())
    refusal = report.refusal.encode("ascii", "replace")[:MAX_REFUSAL_BYTES]
    return fixed_fields + port_ranges + refusal


def _encode_address_report(report: AddressReport) -> bytes:
    if report.is_refused:
        result = _CALLBACK_REFUSED
    elif report.is_reached:
        result = _CALLBACK_REACHED
    else:
        result = 0
    return _ADDRESS_REPORT_BODY.pack(encode_ip(report.source), result)


def _encode_rules_report(report: RulesReport) -> bytes:
    """Return the body of a rules report, which ends with one list of gateways for each subnet."""
    subnets = [route.subnet for route in report.accept_routes]
    parts = [
        _RULES.pack(report.digest, report.is_wide_open, report.has_guests),
        _encode_list(report.owners),
        _encode_names(report.unsigned),
        _encode_list([subnet.network_address.packed + bytes([subnet.prefixlen]) for subnet in subnets]),
    ]
    parts += [_encode_names(route.gateways) for route in report.accept_routes]
    return b"".join(parts)


def _encode_names(names: Sequence[str]) -> bytes:
    return _encode_list([name.encode("ascii") for name in names])


def _encode_list(items: Sequence[bytes]) -> bytes:
    return bytes([len(items)]) + b"".join(bytes([len(item)]) + item for item in items)


def _decode(kind: int, body: bytes) -> ExtensionMessage:
    """Return the message of this `kind`, or an UnknownExtension. Raise WireError if `body` is invalid for it."""
    decode_body = _DECODERS.get(kind)
    if decode_body is None:
        return UnknownExtension(kind, body)
    try:
        return decode_body(body)
    except struct.error:
        raise WireError(Reason.TRUNCATED, f"{len(body)} bytes in an extension message of kind {kind}") from None


def _decode_forget(body: bytes) -> ForgetMessage:
    (incarnation,) = _INCARNATION.unpack_from(body)
    return ForgetMessage(_decode_name(body[_INCARNATION.size :]), incarnation)


def _decode_key_record(body: bytes) -> KeyRecord:
    epoch, grace, phase, key = _KEY_RECORD.unpack(body)
    return KeyRecord(key, epoch, grace, _decode_phase(phase))


def _decode_handshake_request(body: bytes) -> HandshakeRequest:
    if body:
        raise WireError(Reason.MALFORMED, f"a handshake request with a body of {len(body)} bytes")
    return HandshakeRequest()


def _decode_handshake_report(body: bytes) -> HandshakeReport:
    tunnels = _split(body, _HANDSHAKE, MAX_HANDSHAKES)
    return HandshakeReport(tuple(Handshake(_decode_name(name), _decode_age(age)) for age, name in tunnels))


def _decode_digest(body: bytes) -> bytes:
    if len(body) != DIGEST_SIZE:
        raise WireError(Reason.MALFORMED, f"a digest of {len(body)} bytes")
    return body


def _decode_access_request(body: bytes) -> TunnelRequest:
    peer = _decode_name(body[16:])
    destination = decode_ip(body[:16])
    return TunnelRequest(peer, destination)


def _decode_address_request(body: bytes) -> AddressRequest:
    dialled = decode_ip(body[:16])
    name = _decode_name(body[16:])
    return AddressRequest(dialled, name)


def _decode_address_report(body: bytes) -> AddressReport:
    source, result = _ADDRESS_REPORT_BODY.unpack(body)
    if result > _CALLBACK_REFUSED:
        raise WireError(Reason.MALFORMED, "an address report with an invalid value")
    return AddressReport(
        decode_ip(source), is_reached=result == _CALLBACK_REACHED, is_refused=result == _CALLBACK_REFUSED
    )


def _decode_statement_list(body: bytes) -> StatementList:
    """Decode what `encode_statements` returns. Raise WireError for a bad statement, or more than MAX_STATEMENTS."""
    statements: list[SignedStatement] = []
    offset = 0
    while offset < len(body):
        if len(statements) == MAX_STATEMENTS:
            raise WireError(Reason.TOO_MANY, f"more than {MAX_STATEMENTS} statements")

        statement_size = body[offset]
        start = offset + 1
        offset = start + SIGNATURE_SIZE + statement_size
        if offset > len(body):
            raise WireError(Reason.TRUNCATED, "a statement ends early")
        statements.append(_decode_signed(body[start:offset]))
    return StatementList(tuple(statements))


def _decode_signed(data: bytes) -> SignedStatement:
    try:
        return SignedStatement.from_bytes(data)
    except ValueError as error:
        raise WireError(Reason.MALFORMED, str(error)) from None


def _decode_phase(phase: int) -> KeyPhase:
    try:
        return KeyPhase(phase)
    except ValueError:
        raise WireError(Reason.UNSUPPORTED_TYPE, f"a key's phase {phase}") from None


def _decode_tunnel_report(body: bytes) -> TunnelReport:
    """Decode a tunnel report: the fields of fixed size, the open port ranges, and the text that says why the member has
    no tunnel. Raise struct.error if it is truncated, and WireError for an invalid value."""
    age, received, sent, missed_pings, tcp_result, source, range_count = _TUNNEL.unpack_from(body)

    if range_count == _UNFILTERED:  # the member may send anything, so no ranges follow
        ranges_end = _TUNNEL.size
        open_ports = None
    else:
        ranges_end = _TUNNEL.size + range_count * _PORT_RANGE.size
        offsets = range(_TUNNEL.size, ranges_end, _PORT_RANGE.size)
        open_ports = tuple(_PORT_RANGE.unpack_from(body, offset) for offset in offsets)

    refusal = body[ranges_end:]  # must be printable ASCII
    is_refusal_valid = len(refusal) <= MAX_REFUSAL_BYTES and all(0x20 <= byte < 0x7F for byte in refusal)
    if not is_refusal_valid or tcp_result >= len(_TCP_RESULTS):
        raise WireError(Reason.MALFORMED, "a tunnel report with invalid values")

    return TunnelReport(
        handshake_age=_decode_age(age),
        rx_bytes=received,
        tx_bytes=sent,
        missed_pings=missed_pings,
        is_tcp_open=_TCP_RESULTS[tcp_result],
        source_ip=decode_ip(source) if any(source) else None,  # all zeros stand for None
        refusal=refusal.decode("ascii"),
        open_ports=open_ports,
    )


def _decode_rules_report(body: bytes) -> RulesReport:
    """Decode a rules report. Raise struct.error if its fields of fixed size are truncated, and WireError if anything
    else is wrong with it."""
    digest, is_wide_open, has_guests = _RULES.unpack_from(body)

    unread = iter(body[_RULES.size :])  # each read below consumes its bytes
    owners = _read_list(unread, MAX_OWNERS)
    unsigned_names = _read_names(unread, MAX_UNSIGNED)
    subnets = [_decode_subnet(item) for item in _read_list(unread, MAX_ACCEPTED_ROUTES)]
    # The body ends with one list of gateways for each subnet, in the same order.
    routes = tuple(AcceptedRoute(subnet, _read_names(unread, MAX_GATEWAYS)) for subnet in subnets)

    if bytes(unread):
        raise WireError(Reason.MALFORMED, "a rules report with surplus bytes")
    if is_wide_open > 1 or has_guests > 1 or any(len(key) != _OWNER_BYTES for key in owners):
        raise WireError(Reason.MALFORMED, "a rules report with invalid values")

    return RulesReport(
        digest=digest,
        is_wide_open=bool(is_wide_open),
        has_guests=bool(has_guests),
        owners=owners,
        unsigned=unsigned_names,
        accept_routes=routes,
    )


_DECODERS: Final[Mapping[int, Callable[[bytes], ExtensionMessage]]] = {
    _FORGET: _decode_forget,
    _KEY: _decode_key_record,
    _HANDSHAKE_REQUEST: _decode_handshake_request,
    _HANDSHAKE_REPORT: _decode_handshake_report,
    _STATEMENTS: _decode_statement_list,
    _CERTIFICATE_DIGEST: lambda body: CertificateDigest(_decode_digest(body)),
    _MEMBER_DIGEST: lambda body: MemberDigest(_decode_digest(body)),
    _TUNNEL_REQUEST: lambda body: TunnelRequest(_decode_name(body)),
    _TUNNEL_REPORT: _decode_tunnel_report,
    _ADDRESS_REQUEST: _decode_address_request,
    _ADDRESS_REPORT: _decode_address_report,
    _ACCESS_REQUEST: _decode_access_request,
    _RULES_REQUEST: lambda body: RulesRequest(_decode_name(body)),
    _RULES_REPORT: _decode_rules_report,
    _REVOCATION_DIGESTS: RevocationDigests.from_bytes,
}
"""The decoder of each kind's body. It raises WireError, or struct.error if the body doesn't fit its struct."""


def _read_list(source: Iterator[int], max_items: int) -> tuple[bytes, ...]:
    """Read the next list from `source`. Raise WireError if it is truncated, or has more than `max_items`."""
    (count,) = _read_exactly(source, 1)
    if count > max_items:
        raise WireError(Reason.TOO_MANY, f"a list of more than {max_items} items")
    items = []
    for _ in range(count):
        (size,) = _read_exactly(source, 1)
        items.append(_read_exactly(source, size))
    return tuple(items)


def _read_exactly(source: Iterator[int], size: int) -> bytes:
    data = bytes(islice(source, size))
    if len(data) < size:
        raise WireError(Reason.TRUNCATED, "a list ends early")
    return data


def _read_names(source: Iterator[int], max_names: int) -> tuple[str, ...]:
    names = _read_list(source, max_names)
    if not all(_SETTING_NAME.fullmatch(name) for name in names):
        raise WireError(Reason.BAD_NAME, "a name that no setting can have")
    return tuple(name.decode("ascii") for name in names)


def _decode_subnet(data: bytes) -> IPv4Network | IPv6Network:
    try:
        return ip_network((data[:-1], data[-1]))
    except (IndexError, ValueError):
        raise WireError(Reason.MALFORMED, "a rules report with an invalid subnet") from None


def encode_ip(ip: IPv4Address | IPv6Address) -> bytes:
    """Return the address as 16 bytes, with IPv4 in mapped form."""
    return ip.packed if ip.version == 6 else bytes(10) + b"\xff\xff" + ip.packed


def decode_ip(data: bytes) -> IPv4Address | IPv6Address:
    """Return the address that `encode_ip` has encoded. Raise WireError unless `data` has 16 bytes."""
    if len(data) != 16:
        raise WireError(Reason.TRUNCATED, f"an address of {len(data)} bytes")
    ip = IPv6Address(data)
    return ip.ipv4_mapped or ip


def _encode_age(age: int | None) -> int:
    """Return the age as a u32, capped below _NO_HANDSHAKE, which stands for None."""
    return _NO_HANDSHAKE if age is None else min(age, _NO_HANDSHAKE - 1)


def _decode_age(age: int) -> int | None:
    return None if age == _NO_HANDSHAKE else age


def _encode_name(name: str) -> bytes:
    return name.encode("utf-8", "surrogateescape")


def _decode_name(data: bytes) -> str:
    if not 1 <= len(data) <= MAX_NAME_BYTES:
        raise WireError(Reason.BAD_NAME, f"a name of {len(data)} bytes")
    return data.decode("utf-8", "surrogateescape")
