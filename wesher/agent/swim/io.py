"""The network actions that `Node` (node.py) returns to the agent, and the events that it reports back.

Streams are numbered: `Node` gives even numbers to those it dials, and the agent odd ones to those it accepts.
"""

from __future__ import annotations

from dataclasses import dataclass
from ipaddress import IPv4Address, IPv6Address
from typing import Final, NamedTuple

from wesher.common.wire.endpoint import Endpoint

ALL_ON_LINK: Final[dict[int, IPv4Address | IPv6Address]] = {
    4: IPv4Address("255.255.255.255"),
    6: IPv6Address("ff02::1"),
}
"""The addresses of all hosts on a link, for both IP versions. No router forwards packets for them."""


class Correspondent(NamedTuple):
    """Where a message goes or came from, and the gossip key of its envelope if it has one (door.py)."""

    endpoint: Endpoint
    gossip_key: bytes | None = None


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
