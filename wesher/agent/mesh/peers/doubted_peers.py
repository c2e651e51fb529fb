"""In a mesh with an owner, a tunnel that still works outlasts whatever gossip says about its node.

Gossip isn't signed, so any member can say that another has left, or have it forgotten. When retention.py is done with
such a peer, it is *doubted*: the agent keeps sending it packets that its kernel answers, and it stays until nothing has
arrived for MAX_SILENCE_S. A peer is removed immediately only if an owner has revoked it.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from typing import Final

from wesher.common.host.peer_status import PeerStatus
from wesher.warden.protocol import Peer

TEST_INTERVAL_S: Final = 0.5
MAX_SILENCE_S: Final = 2.0  # Linux sends one ICMP error per second to each address


@dataclass(slots=True)
class _Doubt:
    peer: Peer
    rx_bytes: int | None = None
    heard_at: float = 0.0
    is_silent: bool = False


class DoubtedPeers:
    """Watches the tunnels of the doubted peers. `get_lag` returns the extra seconds for a peer on a slow link, by name.
    All times are on the monotonic clock."""

    def __init__(self, get_lag: Callable[[str], float] = lambda _: 0.0) -> None:
        self._get_lag = get_lag
        self._by_name: dict[str, _Doubt] = {}

    @property
    def names(self) -> Collection[str]:
        """The names of all doubted peers, even if they have fallen silent."""
        return self._by_name.keys()

    @property
    def peers(self) -> list[Peer]:
        """The peers that are to keep their tunnel."""
        return [doubt.peer for doubt in self._by_name.values() if not doubt.is_silent]

    def update(self, given_up: Collection[Peer]) -> None:
        """Doubt exactly these peers, which are all the active ones that gossip no longer vouches for."""
        self._by_name = {peer.name: self._by_name.get(peer.name) or _Doubt(peer) for peer in given_up}

    def observe(self, statuses: Mapping[bytes, PeerStatus], now: float) -> bool:
        """Take WireGuard's counters, by public key, and return whether a peer has fallen silent."""
        former_count = len(self.peers)
        for doubt in self._by_name.values():
            status = statuses.get(doubt.peer.public_key)
            if status is None:
                doubt.is_silent = True
            elif status.rx_bytes != doubt.rx_bytes:
                doubt.rx_bytes = status.rx_bytes
                doubt.heard_at = now
            elif now >= doubt.heard_at + MAX_SILENCE_S + 2 * self._get_lag(doubt.peer.name):
                doubt.is_silent = True
        return len(self.peers) < former_count
