"""Which carriers a relay keeps (agent/relay/carriers.py), and which of their handshakes it passes on.

A *carrier* is a TCP connection that brings a hidden node's WireGuard packets to the relay. It takes the cluster key to
open one, but revoked nodes have that too, and only WireGuard knows who is at the other end. So each carrier has a
*standing*, which says how far WireGuard has vouched for it. Each standing has its own limit, and a carrier only ever
displaces another of the same standing.

Without a peer's key, no carrier gets beyond SILENT, which an honest one leaves as soon as its first packet has arrived.
A member has only one CONFIRMED carrier for each of its keys. When there is no room, the network with the most carriers
gives way, so whoever opens many connections only displaces their own.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection
from enum import Enum, auto
from typing import Final, Protocol, TypeVar

from privhelper.bounds import Address


class Standing(Enum):
    SILENT = auto()  # nothing has shown that it is a peer's
    ANSWERED = auto()  # WireGuard has sent it a packet that only peers get
    CONFIRMED = auto()  # WireGuard lists it as a peer's endpoint


MAX_CARRIERS: Final = {Standing.SILENT: 32, Standing.ANSWERED: 32, Standing.CONFIRMED: 256}
"""Each carrier takes two of the agent's 1,024 file descriptors, and gossip's streams take up to 256."""

GRACE_S: Final = 6.0
"""How long a carrier may stay unconfirmed. WireGuard repeats a handshake after 5 s."""

MAX_NONCES: Final = 4096
"""How many preambles a relay remembers. An eavesdropper can reuse one only after this many others have been valid."""

SENDER_INTERVAL_S: Final = 1.0
UNCONFIRMED_INTERVAL_S: Final = 0.125
"""The average time between two handshakes: of each sender, and of all unconfirmed carriers (`HandshakeLimit`)."""

HANDSHAKE_BURST: Final = 3  # neighbours that lose their sessions together also retry together

_HANDSHAKE_TYPES: Final = (1, 2)
_NO_MAC2: Final = bytes(16)  # the end of a handshake that answers no cookie
_ALL_UNCONFIRMED: Final = None  # the key of the bucket that all unconfirmed carriers share

_NETWORK_BYTES: Final = {4: 4, 6: 6}  # an IPv4 address, or the /48 that one customer may have


class Candidate(Protocol):
    remote: Address
    standing: Standing
    peer_key: bytes  # of the peer whose endpoint it is, once it is CONFIRMED


_Carrier = TypeVar("_Carrier", bound=Candidate)


def find_surplus(carriers: Collection[_Carrier], standing: Standing) -> _Carrier | None:
    """Return the carrier to close if too many have this `standing`. `carriers` is ordered oldest first.

    It comes from the network with the most of them. That is the newest if they are confirmed, because a tunnel that
    works is left alone, and otherwise the oldest, because a carrier that has waited long is hopeless."""
    rivals = [carrier for carrier in carriers if carrier.standing is standing]
    if len(rivals) <= MAX_CARRIERS[standing]:
        return None

    if standing is Standing.CONFIRMED:
        rivals.reverse()  # `max` returns the first among equals
    count_by_network = Counter(_get_network(carrier) for carrier in rivals)
    return max(rivals, key=lambda carrier: count_by_network[_get_network(carrier)])


class HandshakeLimit:
    """Limits the rate of each sender's handshakes while WireGuard is under load.

    WireGuard then takes only 20 handshakes per second from each address, and all carriers share 127.0.0.1, so one
    sender could use them all up. Like WireGuard, this counts only handshakes that answer a cookie, so it has no effect
    at other times."""

    def __init__(self) -> None:
        self._empty_at: dict[object, float] = {}  # leaky buckets, each as the time at which it has drained

    def admit(self, packet: bytes, carrier: Candidate, now: float) -> bool:
        """Return whether to pass `packet` on, and if so count it against its sender's rate limit.

        The sender is the carrier's peer if WireGuard has confirmed that, and otherwise the network that the carrier
        comes from. All unconfirmed carriers also share one limit.
        """
        # WireGuard only demands cookies while it is under load, so only the handshakes that carry one are limited.
        is_handshake_with_cookie = packet[0] in _HANDSHAKE_TYPES and not packet.endswith(_NO_MAC2)
        if not is_handshake_with_cookie:
            return True

        interval_by_bucket: dict[object, float]
        if carrier.standing is Standing.CONFIRMED:
            interval_by_bucket = {carrier.peer_key: SENDER_INTERVAL_S}
        else:
            interval_by_bucket = {_get_network(carrier): SENDER_INTERVAL_S, _ALL_UNCONFIRMED: UNCONFIRMED_INTERVAL_S}

        # Each limit is a leaky bucket that holds HANDSHAKE_BURST handshakes, and drains one per interval. The handshake
        # must fit into each of its buckets before it is added to any. A bucket's level is stored as the time at which
        # it will be empty, so adding a handshake moves that time one interval ahead.
        new_empty_at = {}
        for bucket, interval_s in interval_by_bucket.items():
            empty_at = max(now, self._empty_at.get(bucket, now))
            new_empty_at[bucket] = empty_at + interval_s
            capacity_s = HANDSHAKE_BURST * interval_s
            if new_empty_at[bucket] > now + capacity_s:
                return False

        self._empty_at = {bucket: empty_at for bucket, empty_at in self._empty_at.items() if empty_at > now}
        self._empty_at.update(new_empty_at)
        return True


def _get_network(carrier: Candidate) -> bytes:
    return carrier.remote.packed[: _NETWORK_BYTES[carrier.remote.version]]
