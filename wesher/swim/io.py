"""Endpoints, the network actions that `Node` (node.py) returns to the agent, and the events that it reports back.

Streams are numbered: `Node` gives even numbers to those it dials, and the agent odd ones to those it accepts.
"""

from __future__ import annotations

from dataclasses import dataclass
from ipaddress import IPv4Address, IPv4Network, IPv6Address, ip_address
from typing import Final, NamedTuple

from wesher.caches import cache_per_node
from wesher.swim.endpoint import Endpoint as Endpoint  # noqa: PLC0414 - part of this module's interface

ALL_ON_LINK: Final[dict[int, IPv4Address | IPv6Address]] = {
    4: IPv4Address("255.255.255.255"),
    6: IPv6Address("ff02::1"),
}
"""The addresses of all hosts on a link, for both IP versions. No router forwards packets for them."""

_CGNAT_NETWORK: Final = IPv4Network("100.64.0.0/10")
"""Carrier-grade NAT (RFC 6890). To Python it is neither private nor global; to the Go wesher it is not public."""


class Correspondent(NamedTuple):
    """Where a message goes or came from, and the gossip key of its envelope if it has one (door.py)."""

    endpoint: Endpoint
    gossip_key: bytes | None = None


def make_endpoint(addr: bytes, port: int) -> Endpoint:
    """Return the endpoint for a 4- or 16-byte address. Both forms of an IPv4 address yield the same endpoint, but Go
    nodes treat them as different addresses, so compare members by `addr`."""
    return Endpoint(_read_address(addr), port)


@cache_per_node  # without the port, or every accepted connection would add an entry
def _read_address(addr: bytes) -> IPv4Address | IPv6Address:
    ip = ip_address(addr)
    mapped = ip.ipv4_mapped if isinstance(ip, IPv6Address) else None
    return mapped or ip


def is_private(address: IPv4Address | IPv6Address) -> bool:
    """Return whether only hosts of the same network can reach the address."""
    return address.is_private or (address.version == 4 and address in _CGNAT_NETWORK)


def is_same_link(one: IPv4Address | IPv6Address, other: IPv4Address | IPv6Address) -> bool:
    """Return whether both addresses are in one /24 (IPv4) or /64 (IPv6), and so probably on one link."""
    bits = 24 if one.version == 4 else 64
    return one.version == other.version and (int(one) ^ int(other)) >> (one.max_prefixlen - bits) == 0


@dataclass(frozen=True, slots=True)
class SendDatagram:
    """Send a datagram to `to`. Use the listening socket, because old Go nodes reply to the source port."""

    to: Endpoint
    data: bytes


@dataclass(frozen=True, slots=True)
class Connect:
    """Open a TCP connection to `to`, then report StreamConnected or StreamEnded."""

    stream: int
    to: Endpoint


@dataclass(frozen=True, slots=True)
class SendStream:
    """Data to send on an open stream."""

    stream: int
    data: bytes


@dataclass(frozen=True, slots=True)
class CloseStream:
    """Flush and close the stream, and report nothing more about it."""

    stream: int


Action = SendDatagram | Connect | SendStream | CloseStream


@dataclass(frozen=True, slots=True)
class StreamAccepted:
    """Another node has connected, from `source` to the address `local_ip` of this host. Unknown addresses are None."""

    stream: int
    source: IPv4Address | IPv6Address | None = None
    local_ip: IPv4Address | IPv6Address | None = None


@dataclass(frozen=True, slots=True)
class StreamConnected:
    """A dialled stream is open."""

    stream: int


@dataclass(frozen=True, slots=True)
class StreamData:
    """Data has arrived on a stream."""

    stream: int
    data: bytes


CONNECTION_REFUSED: Final = "Connection refused"  # a reason for StreamEnded


@dataclass(frozen=True, slots=True)
class StreamEnded:
    """The other side has closed the stream, or the stream has failed. `reason` has the error, or is empty."""

    stream: int
    reason: str


StreamInput = StreamAccepted | StreamConnected | StreamData | StreamEnded
