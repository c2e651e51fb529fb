"""Getting a peer to accept this node's handshakes again after its clock has gone back.

WireGuard drops a handshake whose timestamp is older than the last one from the same key, until that peer is reset.
Neither end can tell: the receiver's counters don't move, and a restored snapshot doesn't know that it is in the past.
So a node goes by the symptom. It lists the peers that don't answer its handshakes in its metadata, and a peer that
finds itself there resets its end.

Metadata spreads without the tunnel, and only counts with a higher incarnation, so it can't be replayed. A member can
forge it, though, and the list is a bitmap in which keys may collide. A tunnel that is in use is therefore never reset.

All times are on the node's monotonic clock.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from math import inf
from typing import Final

from wesher.common.host.peer_status import PeerStatus
from wesher.common.metadata.node import UNANSWERED_SIZE

UNANSWERED_AFTER_S: Final = 15.0
"""Long enough to try a second path, so that an ordinary move to a relay causes no gossip."""

MAX_DEATH_S: Final = 10.0
"""How long a peer may count as dead without starting the wait over. Where gossip needs the tunnel too, the peer
keeps failing and being dialled again, and only that exchange brings it the list."""

MIN_QUIET_S: Final = 30.0
"""How long nothing must have arrived before a reset. A hidden peer, whose endpoint is lost by one, sends every 25 s."""


def make_bitmap(public_keys: Iterable[bytes]) -> int:
    return sum({1 << key[0] % (8 * UNANSWERED_SIZE) for key in public_keys})


class UnansweredPeers:
    """`keys` are those of the live peers that this node has long been sending handshakes to in vain."""

    def __init__(self) -> None:
        self.keys: set[bytes] = set()
        self._since: dict[bytes, float] = {}
        self._live_at: dict[bytes, float] = {}

    def observe(self, statuses: Mapping[bytes, PeerStatus], is_live: Callable[[bytes], bool], now: float) -> None:
        """A silent tunnel is reset for each path that it tries, which clears its last handshake and its counters."""
        self._live_at = {
            key: now if is_live(key) else self._live_at.get(key, -inf)
            for key, status in statuses.items()
            if not status.last_handshake and (status.tx_bytes or key in self._since)
        }
        self._since = {key: self._since.get(key, now) for key, at in self._live_at.items() if now < at + MAX_DEATH_S}
        overdue = (key for key, since in self._since.items() if now >= since + UNANSWERED_AFTER_S)
        self.keys = {key for key in overdue if key in self.keys or is_live(key)}


class RequestedResets:
    """Decides when to reset the peers that list this node. `get_quiet_since` returns when a tunnel last received
    anything other than an initiation, or was set up or reset."""

    def __init__(self, get_quiet_since: Callable[[bytes], float]) -> None:
        self._get_quiet_since = get_quiet_since
        self._granted: dict[bytes, int] = {}

    def take_due(self, requests: Mapping[bytes, int], statuses: Mapping[bytes, PeerStatus], now: float) -> list[bytes]:
        """Return the public keys to reset. `requests` has the incarnation of each such peer. One reset for each is
        enough if a session follows. Otherwise a replayed handshake may have brought the old timestamp back."""
        self._granted = dict(self._granted.items() & requests.items())
        due = [
            key
            for key in requests
            if key in statuses and statuses[key].rx_bytes  # or else WireGuard has no timestamp
            if not (key in self._granted and statuses[key].last_handshake)
            if now >= self._get_quiet_since(key) + MIN_QUIET_S
        ]
        self._granted.update((key, requests[key]) for key in due)
        return due
