"""Which carriers a relay keeps (agent/relay/carriers.py), and which of their handshakes it passes on.

It takes the cluster key to open one, but revoked nodes have that too, and only WireGuard knows who is at the other end.
So each standing has its own room, and a carrier only ever displaces another of the same standing. Without a peer's key,
none gets beyond SILENT, which an honest carrier leaves as soon as its first packet has arrived. A member has only one
CONFIRMED carrier for each of its keys. When there is no room, the network with the most carriers gives way, so whoever
opens many connections only displaces their own.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection
from enum import Enum, auto
from typing import Final, Protocol, TypeVar

from privhelper.addressing import Address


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
_NO_MAC2: Final = bytes(16)

_NETWORK_BYTES: Final = {4: 4, 6: 6}  # an IPv4 address, or the /48 that one customer may have


class Candidate(Protocol):
    remote: Address
    standing: Standing
    peer_key: bytes  # of the peer whose endpoint it is, once it is CONFIRMED


_Carrier = TypeVar("_Carrier", bound=Candidate)


def find_surplus(carriers: Collection[_Carrier], standing: Standing) -> _Carrier | None:
    """Return the carrier to close if too many have this `standing`. `carriers` is ordered oldest first."""
    rivals = [one for one in carriers if one.standing is standing]
    if len(rivals) <= MAX_CARRIERS[standing]:
        return None
    if standing is Standing.CONFIRMED:
        rivals.reverse()  # a tunnel that works is left alone, whereas a carrier that has waited long is hopeless
    sizes = Counter(map(_get_network, rivals))
    return max(rivals, key=lambda one: sizes[_get_network(one)])


class HandshakeLimit:
    """Under load, WireGuard takes only 20 handshakes per second from each address, and all carriers share 127.0.0.1.
    This keeps one sender from using those up. It counts only handshakes that answer a cookie, as WireGuard does, so it
    has no effect at other times."""

    def __init__(self) -> None:
        self._empty_at: dict[object, float] = {}  # leaky buckets, each as the time at which it has drained

    def admit(self, packet: bytes, carrier: Candidate, now: float) -> bool:
        """Return whether to pass `packet` on. A sender is a confirmed carrier's peer, or else a network."""
        if packet[0] not in _HANDSHAKE_TYPES or packet.endswith(_NO_MAC2):
            return True
        buckets: dict[object, float] = {carrier.peer_key: SENDER_INTERVAL_S}
        if carrier.standing is not Standing.CONFIRMED:
            buckets = {_get_network(carrier): SENDER_INTERVAL_S, None: UNCONFIRMED_INTERVAL_S}
        filled = {key: max(now, self._empty_at.get(key, now)) + interval_s for key, interval_s in buckets.items()}
        if any(filled[key] > now + HANDSHAKE_BURST * interval_s for key, interval_s in buckets.items()):
            return False
        self._empty_at = {key: at for key, at in self._empty_at.items() if at > now} | filled
        return True


def _get_network(carrier: Candidate) -> bytes:
    return carrier.remote.packed[: _NETWORK_BYTES[carrier.remote.version]]
