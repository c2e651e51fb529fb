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
from typing import NamedTuple

from wesher.common.config.timing import MAX_DEFERRAL_S
from wesher.common.host.peer_status import PeerStatus
from wesher.warden.protocol import Peer


class _Deferral(NamedTuple):
    public_key: bytes
    deadline: float


class NewNames:
    """Defers the names that aren't among the `known` ones. All times are on the node's monotonic clock."""

    def __init__(self, known: Iterable[str]) -> None:
        self._known = set(known)
        self._deferred: dict[str, _Deferral] = {}

    def next_change(self) -> float | None:
        """Return when `defer` will stop waiting for a handshake, or None if no name is deferred."""
        return min((deferral.deadline for deferral in self._deferred.values()), default=None)

    def defer(self, peers: Mapping[str, Peer], is_remembered: Callable[[str], object], now: float) -> set[str]:
        """Return the names among `peers` to keep out of the hosts file for now: those that aren't known yet.

        A name becomes known with its first handshake (`observe`), or at its deadline. It stays known for as long as it
        has a peer or `is_remembered`."""
        for name, deferral in self._deferred.items():
            if now >= deferral.deadline:
                self._known.add(name)
        for name in self._known.difference(peers):
            if not is_remembered(name):
                self._known.remove(name)

        # Rounded, so that many nodes that have appeared together cost the helper only one more update.
        new_deadline = ceil(now + MAX_DEFERRAL_S)
        deferred = {}
        for name in peers.keys() - self._known:
            deadline = self._deferred[name].deadline if name in self._deferred else new_deadline
            deferred[name] = _Deferral(peers[name].public_key, deadline)
        self._deferred = deferred
        return set(deferred)

    def observe(self, statuses: Mapping[bytes, PeerStatus]) -> bool:
        """Stop deferring the names whose tunnels have had a handshake, and return whether there were any. `statuses` is
        keyed by public key."""
        ready_names = []
        for name, deferral in self._deferred.items():
            status = statuses.get(deferral.public_key)
            if status is not None and status.last_handshake:
                ready_names.append(name)

        for name in ready_names:
            self._known.add(name)
            del self._deferred[name]
        return bool(ready_names)
