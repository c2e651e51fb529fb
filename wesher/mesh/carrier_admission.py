"""Which carriers a relay keeps (agent/relay/carriers.py). Anybody can open one, and only WireGuard knows who has.

Each standing has its own room, and a carrier only ever displaces another of the same standing. A stranger can't get
beyond SILENT, which an honest carrier leaves as soon as its first packet has arrived. A member has only one CONFIRMED
carrier for each of its keys. When there is no room, the network with the most carriers gives way, so whoever opens many
connections only displaces their own.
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

_NETWORK_BYTES: Final = {4: 4, 6: 6}  # an IPv4 address, or the /48 that one customer may have


class Candidate(Protocol):
    remote: Address
    standing: Standing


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


def _get_network(carrier: Candidate) -> bytes:
    return carrier.remote.packed[: _NETWORK_BYTES[carrier.remote.version]]
