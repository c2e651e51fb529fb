"""The open streams, with limits on their number, size and duration.

Only a complete message proves that its sender has the cluster key, so everything that waits here is bounded.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum, auto
from ipaddress import IPv4Address, IPv6Address
from math import inf
from typing import Final

from wesher.agent.swim.config import SwimConfig
from wesher.agent.swim.io import StreamAccepted
from wesher.agent.swim.member import Member
from wesher.agent.swim.probing.probe import Probe
from wesher.common.wire.endpoint import Endpoint
from wesher.common.wire.extensions import Chain
from wesher.common.wire.keyring import Keyring
from wesher.common.wire.messages import PushPull
from wesher.common.wire.stream import StreamReader
from wesher.common.wire.view_query import ReportRequest

MAX_STREAMS: Final = 128
"""Accepted streams that may be open at once; as many again may be dialled. memberlist serves 127 push/pulls."""

BASE_STREAM_BYTES: Final = 256 * 1024
"""Bytes that any stream may carry, so that a node that allows few peers can still join a mesh of 1000 members."""
STREAM_BYTES_PER_MEMBER: Final = 1024
"""Further bytes for each of `max_members`. The longest possible entry has 900 bytes, an honest one 250."""

MAX_BUFFERED_BYTES: Final = 64 * 1024 * 1024
"""Bytes that accepted streams may buffer. Dialled ones have their own budget, so an attacker cannot block a join."""


class StreamPurpose(Enum):
    """The purpose of a stream."""

    SERVE = auto()  # to answer a request of another node
    JOIN = auto()  # a push/pull that the agent has requested, to find members
    PUSH_PULL = auto()  # a regular push/pull with a random member
    VIEW_QUERY = auto()  # see wire/view_query.py
    PING = auto()  # a part of a probe
    ADDRESS_CHECK = auto()  # a ping for a node that asks whether others reach it (wire/view_query.py)
    KNOCK = auto()  # to get the owners' statements from a node's door (swim/door.py)


@dataclass(slots=True)
class ActiveStream:
    """An open stream. This node has dialled it, or has accepted it (`StreamPurpose.SERVE`)."""

    purpose: StreamPurpose
    reader: StreamReader
    deadline: float
    endpoint: Endpoint | None = None  # the node that was dialled
    probe: Probe | None = None  # the probe to which a ping belongs
    key: bytes | None = None  # the key for the request; None means the primary key
    is_request_sent: bool = False
    report_request: ReportRequest | None = None  # the report that one of the two nodes asks for
    source: IPv4Address | IPv6Address | None = None  # the address from which an accepted stream came
    local_ip: IPv4Address | IPv6Address | None = None  # the address of this host at which an accepted stream arrived
    deferred_request: PushPull | None = None  # a push/pull that is merged already, and not answered yet
    dead_requester: Member | None = None  # for the answer: see `Membership.recall_requester`
    dialled: Endpoint | None = None  # the address at which `endpoint` is reached
    is_brief: bool = False  # the push/pull only compares digests (push_pull.py)
    member_name: str = ""  # the member that a view query is for, unless it is for whoever is at `endpoint`
    # The other fields are for a mesh with an owner.
    gossip_key: bytes | None = None  # the other node's, if the request and its answer travel in envelopes
    request_nonce: bytes = b""  # that of the request's envelope
    chain: Chain = ()  # the certificate on the answer's envelope
    sends_revocations: bool = False  # the push/pull has the revocations themselves, instead of their digests
    is_knock: bool = False  # a knock is sent instead of the request
    is_repeated: bool = False  # this is the second attempt, after the first one got the door's answer


class StreamTable:
    """The open streams by number. `extra_bytes` raises the limit for each, to make room for the owners' statements."""

    def __init__(self, config: SwimConfig, keyring: Keyring, extra_bytes: int = 0) -> None:
        self._extra_bytes = extra_bytes
        self._config = config
        self._keyring = keyring
        self._by_stream: dict[int, ActiveStream] = {}
        self._last_dialled = 0

    def __len__(self) -> int:
        return len(self._by_stream)

    def __contains__(self, stream: int) -> bool:
        return stream in self._by_stream

    def __getitem__(self, stream: int) -> ActiveStream:
        return self._by_stream[stream]

    @property
    def deadline(self) -> float:
        """The time at which the next stream times out, or infinity if none is open."""
        return min((exchange.deadline for exchange in self._by_stream.values()), default=inf)

    def dial(
        self,
        purpose: StreamPurpose,
        to: Endpoint,
        now: float,
        probe: Probe | None = None,
        key: bytes | None = None,
        report_request: ReportRequest | None = None,
    ) -> int | None:
        """Register an outgoing stream and return its number, or None if there are too many. The caller opens the
        connection. A ping's stream expires with its probe.

        The limit doesn't apply to knocks, which are rare. This node knocks to learn of revocations, so a stolen node
        could otherwise hide that it has been revoked, just by keeping all of this node's streams busy."""
        if purpose is not StreamPurpose.KNOCK:
            dialled_count = len(self._by_stream) - len(self._list_accepted())
            if dialled_count >= MAX_STREAMS:
                return None

        self._last_dialled += 2  # accepted streams have the odd numbers
        deadline = now + self._config.stream_timeout if probe is None else probe.deadline
        self._by_stream[self._last_dialled] = ActiveStream(
            purpose, self._make_reader(), deadline, endpoint=to, probe=probe, key=key, report_request=report_request
        )
        return self._last_dialled

    def accept(self, accepted: StreamAccepted, now: float) -> int | None:
        """Register an accepted stream. If there are now too many, return the oldest for the caller to close: a member's
        request takes milliseconds, so that one probably isn't a member's."""
        served = self._list_accepted()
        until = now + self._config.stream_timeout
        reader = self._make_reader()
        exchange = ActiveStream(StreamPurpose.SERVE, reader, until, source=accepted.source, local_ip=accepted.local_ip)
        self._by_stream[accepted.stream] = exchange
        return served[0] if len(served) >= MAX_STREAMS else None

    def find_overfull(self) -> int | None:
        """Return the fullest of the accepted or the dialled streams if that group buffers too much, or else None."""
        accepted = self._list_accepted()
        dialled = self._by_stream.keys() - set(accepted)
        for streams in (accepted, dialled):
            buffered = {stream: self._by_stream[stream].reader.buffered_bytes for stream in streams}
            if sum(buffered.values()) > MAX_BUFFERED_BYTES:
                return max(buffered, key=lambda stream: buffered[stream])
        return None

    def pop(self, stream: int) -> ActiveStream:
        return self._by_stream.pop(stream)

    def find_expired(self, now: float) -> list[int]:
        return [stream for stream, exchange in self._by_stream.items() if now >= exchange.deadline]

    def find_awaiting_report(self, request: ReportRequest) -> list[int]:
        """Return the accepted streams whose answer waits for the report that `request` names."""
        return [stream for stream in self._list_accepted() if self._by_stream[stream].report_request == request]

    def list_address_check_targets(self) -> list[Endpoint | None]:
        exchanges = self._by_stream.values()
        return [exchange.endpoint for exchange in exchanges if exchange.purpose is StreamPurpose.ADDRESS_CHECK]

    def find_deferred(self) -> list[int]:
        """Return the streams whose push/pull is merged, but not answered yet."""
        return [stream for stream, exchange in self._by_stream.items() if exchange.deferred_request is not None]

    def _list_accepted(self) -> list[int]:
        """Return the accepted streams, the oldest first."""
        return [stream for stream, exchange in self._by_stream.items() if exchange.purpose is StreamPurpose.SERVE]

    def _make_reader(self) -> StreamReader:
        """Return a reader for up to `max_members` entries. A larger push/pull would only delay the answers to pings."""
        limit = BASE_STREAM_BYTES + STREAM_BYTES_PER_MEMBER * self._config.max_members
        return StreamReader(self._keyring, limit=limit + self._extra_bytes)
