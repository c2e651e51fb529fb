"""When a node's name goes into the hosts file. A program that can resolve it should also be able to connect.

A tunnel that has only just been set up isn't ready for that. If the peer is hidden, it has no endpoint yet, and the
kernel's WireGuard fails a `connect` with "No route to host". Otherwise, the program's handshake can cross the peer's.
The name of a new node is therefore *deferred* until the tunnel has had a handshake.

A name that this host has known before is never deferred. Programs may be using it already, and without a line in the
hosts file they would get another address from the DNS, and talk to it unencrypted.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from math import ceil

from privhelper.protocol import Peer
from wesher.common.config.timing import MAX_DEFERRAL_S
from wesher.common.host.peer_status import PeerStatus


class NewNames:
    """Defers the names that aren't among the `known` ones. All times are on the node's monotonic clock."""

    def __init__(self, known: Iterable[str]) -> None:
        self._known = set(known)
        self._deferred: dict[str, tuple[bytes, float]] = {}  # each name's public key and deadline

    def next_change(self) -> float | None:
        """Return when `defer` will stop waiting for a handshake, or None if no name is deferred."""
        return min((deadline for _, deadline in self._deferred.values()), default=None)

    def defer(self, peers: Mapping[str, Peer], is_remembered: Callable[[str], object], now: float) -> set[str]:
        """Return the deferred names among `peers`. A name without a peer stays known while it `is_remembered`."""
        self._known |= {name for name, (_, deadline) in self._deferred.items() if now >= deadline}
        self._known -= {name for name in self._known.difference(peers) if not is_remembered(name)}
        before, self._deferred = self._deferred, {}
        for name in peers.keys() - self._known:
            # Rounded, so that many nodes that have appeared together cost the helper only one more set.
            _, deadline = before.get(name, (b"", ceil(now + MAX_DEFERRAL_S)))
            self._deferred[name] = peers[name].public_key, deadline
        return set(self._deferred)

    def observe(self, statuses: Mapping[bytes, PeerStatus]) -> bool:
        """Stop deferring the names whose tunnels have had a handshake, and return whether there were any. `statuses` is
        keyed by public key."""
        ready = {name for name, (key, _) in self._deferred.items() if key in statuses and statuses[key].last_handshake}
        self._known |= ready
        for name in ready:
            del self._deferred[name]
        return bool(ready)
