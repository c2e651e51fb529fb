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
    """Return the bitmap that lists these keys in the metadata. A key's first byte selects its bit."""
    bitmap = 0
    for key in public_keys:
        bit = key[0] % (8 * UNANSWERED_SIZE)
        bitmap |= 1 << bit
    return bitmap


class UnansweredPeers:
    """Tracks the live peers that have left this node's handshakes unanswered for long, in `public_keys`."""

    def __init__(self) -> None:
        self.public_keys: set[bytes] = set()
        self._waiting_since: dict[bytes, float] = {}
        self._last_live_at: dict[bytes, float] = {}  # when each peer without a handshake was last seen live

    def observe(self, statuses: Mapping[bytes, PeerStatus], is_live: Callable[[bytes], bool], now: float) -> None:
        """Update `public_keys`, the peers that don't answer, from WireGuard's `statuses` (keyed by public key).

        The wait for a peer starts when this node has sent to it without completing a handshake. It ends with a
        handshake, or once the peer hasn't been live for MAX_DEATH_S."""
        last_live_at = {}
        waiting_since = {}
        for key, status in statuses.items():
            if status.last_handshake:
                continue

            # `tx_bytes` returns to 0 when the tunnel tries another path, so a running wait also counts as a send.
            has_sent = status.tx_bytes or key in self._waiting_since
            if not has_sent:
                continue

            # Start the wait or carry it over, provided that the peer is live or was so within MAX_DEATH_S.
            last_live_at[key] = now if is_live(key) else self._last_live_at.get(key, -inf)
            if now < last_live_at[key] + MAX_DEATH_S:
                waiting_since[key] = self._waiting_since.get(key, now)
        self._last_live_at = last_live_at
        self._waiting_since = waiting_since

        # An overdue peer is added only while it is live. Once added, it stays until its wait ends.
        overdue = [key for key, since in waiting_since.items() if now >= since + UNANSWERED_AFTER_S]
        self.public_keys = {key for key in overdue if key in self.public_keys or is_live(key)}


class RequestedResets:
    """Decides when to reset the peers that list this node. `get_quiet_since` returns when a tunnel last received
    anything other than an initiation, or was set up or reset."""

    def __init__(self, get_quiet_since: Callable[[bytes], float]) -> None:
        self._get_quiet_since = get_quiet_since
        # By public key, the incarnation of the request for which a peer has had its reset.
        self._fulfilled_requests: dict[bytes, int] = {}

    def take_due(self, requests: Mapping[bytes, int], statuses: Mapping[bytes, PeerStatus], now: float) -> list[bytes]:
        """Return the public keys of the peers to reset now, so that WireGuard forgets their handshake timestamps.

        `requests` has the peers that report their handshakes to this node as unanswered. It maps each one's public key
        to the incarnation of its report."""
        # Remember a fulfilled request only while the peer still makes it, with the same incarnation. Another
        # incarnation counts as a new request.
        unchanged_requests = self._fulfilled_requests.items() & requests.items()
        self._fulfilled_requests = dict(unchanged_requests)

        due = []
        for key, incarnation in requests.items():
            status = statuses.get(key)
            if status is None or not status.rx_bytes:  # nothing has arrived, so there is no timestamp to forget
                continue
            # Skip a peer that has had its reset, and a handshake since. Without a handshake it is reset again, because
            # a replay may have brought the old timestamp back.
            if key in self._fulfilled_requests and status.last_handshake:
                continue
            if now >= self._get_quiet_since(key) + MIN_QUIET_S:
                due.append(key)
                self._fulfilled_requests[key] = incarnation
        return due
