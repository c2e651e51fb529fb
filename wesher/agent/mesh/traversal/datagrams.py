"""The datagrams of NAT traversal (mesh/traversal/) in the order in which they are sent, and of paths/mtu.py.

    kind                from, to      body
    1 Locate            end, relay    empty
    2 Located           relay, end    endpoint
    3 Offer             end, end      flags u8 | IPv4 endpoint | IPv6 endpoint | round trip, ms u16 | setup, ms u16
                                      | failures u8 | wait, s u16
    4 Ready             end, relay    the other end's overlay address | pause, ms u16
    5 Go                relay, end    the other end's overlay address
    6 Probe             end, end      1 for a request, 0 for its answer
    7 SizeProbe         end, end      flags u8 | token u32 | the sender's MTU u16 | padding

Each starts with the byte f7 and its kind. An address is 16 bytes, with IPv4 in mapped form. An endpoint is an address
and a port (u16), which is 0 if there is none. Integers are big-endian, and a later version may append fields.

They travel between gossip ports, but only inside tunnels. WireGuard has therefore encrypted them and authenticated
their source address, so they need neither the cluster key nor an envelope. No packet of memberlist or WireGuard starts
with f7.
"""

from __future__ import annotations

import struct
from dataclasses import dataclass
from ipaddress import IPv4Address, IPv6Address
from typing import Final, TypeAlias

from wesher.common.wire.errors import Reason, WireError
from wesher.common.wire.extensions import decode_ip, encode_ip

MAGIC: Final = b"\xf7"

_Address: TypeAlias = IPv4Address | IPv6Address
_Endpoint: TypeAlias = tuple[_Address, int]

_ENDPOINT: Final = struct.Struct(">16sH")
_OFFER: Final = struct.Struct(">B18s18sHHBH")
_READY: Final = struct.Struct(">16sH")
_SIZE_PROBE: Final = struct.Struct(">BIH")

_HEADER_BYTES: Final = 2

_WANTS_ANSWER: Final = 1  # the flags of an offer
_DECLINES: Final = 2
_SENDS_FIRST: Final = 4
_IS_OVER_TCP: Final = 8

_IS_ECHO: Final = 1  # the flags of a size probe
_IS_IN_DOUBT: Final = 2


@dataclass(frozen=True, slots=True)
class Locate:
    """Asks a relay where the sender's WireGuard packets come from."""


@dataclass(frozen=True, slots=True)
class Located:
    endpoint: _Endpoint


@dataclass(frozen=True, slots=True, kw_only=True)
class Offer:
    """What one end brings to an attempt.

    ipv4, ipv6      the public endpoints of its WireGuard
    round_trip_ms   between it and the relay
    setup_ms        how long its helper takes to change an endpoint
    failures        how many attempts in a row it has seen fail
    wait_s          how long it wants to wait before the next one
    sends_first     its router may remember a packet that arrives too early
    declines        it has --no-direct, or `is_over_tcp`
    is_over_tcp     it reaches the relay over TCP, so it has no UDP endpoint to offer
    wants_answer    it hasn't received the other end's offer yet
    """

    ipv4: _Endpoint | None = None
    ipv6: _Endpoint | None = None
    round_trip_ms: int = 0
    setup_ms: int = 0
    failures: int = 0
    wait_s: int = 0
    sends_first: bool = False
    declines: bool = False
    is_over_tcp: bool = False
    wants_answer: bool = False


@dataclass(frozen=True, slots=True)
class Ready:
    """Asks a relay to stop forwarding between the sender and `peer` for `pause_ms`, as soon as `peer` asks too."""

    peer: _Address
    pause_ms: int


@dataclass(frozen=True, slots=True)
class Go:
    """Says that the relay has stopped forwarding between the receiver and `peer`."""

    peer: _Address


@dataclass(frozen=True, slots=True)
class Probe:
    """Opens the routers on a direct path, and tests it."""

    wants_answer: bool


@dataclass(frozen=True, slots=True)
class SizeProbe:
    """A datagram of `length` bytes, which the receiver echoes with the same length and `token`. `is_in_doubt` says that
    the sender is missing the echo of a full-sized one."""

    length: int
    token: int
    mtu: int
    is_echo: bool = False
    is_in_doubt: bool = False


TraversalMessage: TypeAlias = Locate | Located | Offer | Ready | Go | Probe | SizeProbe


def encode_traversal(message: TraversalMessage) -> bytes:
    """Return the datagram for `message`, as laid out in this module's docstring."""
    match message:
        case Locate():
            return _add_header(1, b"")
        case Located(endpoint):
            return _add_header(2, _encode_endpoint(endpoint))
        case Offer():
            return _add_header(3, _encode_offer(message))
        case Ready(peer, pause_ms):
            return _add_header(4, _READY.pack(encode_ip(peer), pause_ms))
        case Go(peer):
            return _add_header(5, encode_ip(peer))
        case Probe(wants_answer):
            return _add_header(6, bytes([wants_answer]))
        case SizeProbe():
            return _add_header(7, _encode_size_probe(message))


def decode_traversal(data: bytes) -> TraversalMessage:
    """Decode a datagram that starts with MAGIC. This module's docstring lists the kinds by number.

    Raises WireError if the datagram is truncated, of an unknown kind, or a Located without an endpoint."""
    kind = int.from_bytes(data[1:2])
    body = data[_HEADER_BYTES:]

    try:
        match kind:
            case 1:
                return Locate()
            case 2:
                endpoint = _decode_endpoint(body)
                if endpoint is not None:
                    return Located(endpoint)
                # Without an endpoint, it is refused at the end, like an unknown kind.
            case 3:
                return _decode_offer(body)
            case 4:
                peer, pause_ms = _READY.unpack_from(body)
                return Ready(decode_ip(peer), pause_ms)
            case 5:
                return Go(decode_ip(body[:16]))
            case 6:
                (wants_answer,) = struct.unpack_from("?", body)
                return Probe(wants_answer)
            case 7:
                return _decode_size_probe(body, length=len(data))
    except struct.error:
        raise WireError(Reason.TRUNCATED, f"{len(body)} bytes in a traversal message of kind {kind}") from None
    raise WireError(Reason.UNSUPPORTED_TYPE, f"a traversal message of kind {kind}")


def _add_header(kind: int, body: bytes) -> bytes:
    return MAGIC + bytes([kind]) + body


def _encode_size_probe(probe: SizeProbe) -> bytes:
    flags = 0
    if probe.is_echo:
        flags |= _IS_ECHO
    if probe.is_in_doubt:
        flags |= _IS_IN_DOUBT

    body = _SIZE_PROBE.pack(flags, probe.token, probe.mtu)
    return body.ljust(probe.length - _HEADER_BYTES, b"\0")


def _decode_size_probe(body: bytes, length: int) -> SizeProbe:
    flags, token, mtu = _SIZE_PROBE.unpack_from(body)
    return SizeProbe(length, token, mtu, is_echo=bool(flags & _IS_ECHO), is_in_doubt=bool(flags & _IS_IN_DOUBT))


def _encode_offer(offer: Offer) -> bytes:
    flags = 0
    if offer.wants_answer:
        flags |= _WANTS_ANSWER
    if offer.declines:
        flags |= _DECLINES
    if offer.sends_first:
        flags |= _SENDS_FIRST
    if offer.is_over_tcp:
        flags |= _IS_OVER_TCP

    ipv4 = _encode_endpoint(offer.ipv4)
    ipv6 = _encode_endpoint(offer.ipv6)
    return _OFFER.pack(flags, ipv4, ipv6, offer.round_trip_ms, offer.setup_ms, offer.failures, offer.wait_s)


def _decode_offer(body: bytes) -> Offer:
    flags, ipv4, ipv6, round_trip_ms, setup_ms, failures, wait_s = _OFFER.unpack_from(body)
    return Offer(
        ipv4=_decode_endpoint(ipv4),
        ipv6=_decode_endpoint(ipv6),
        round_trip_ms=round_trip_ms,
        setup_ms=setup_ms,
        failures=failures,
        wait_s=wait_s,
        sends_first=bool(flags & _SENDS_FIRST),
        declines=bool(flags & _DECLINES),
        is_over_tcp=bool(flags & _IS_OVER_TCP),
        wants_answer=bool(flags & _WANTS_ANSWER),
    )


def _encode_endpoint(endpoint: _Endpoint | None) -> bytes:
    if endpoint is None:
        return bytes(_ENDPOINT.size)
    ip, port = endpoint
    return _ENDPOINT.pack(encode_ip(ip), port)


def _decode_endpoint(data: bytes) -> _Endpoint | None:
    ip, port = _ENDPOINT.unpack_from(data)
    return (decode_ip(ip), port) if port else None
