"""The agent's picture of the helper's peers, and the requests that turn them into the wanted ones.

The helper takes one peer at a time, and leaves everything that is merely useful to us: finding out what has changed,
deciding whether an endpoint that WireGuard has learned should stay, and noticing missing, foreign and looping peers.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace

from privhelper.addressing import Address
from privhelper.options import Pinned
from privhelper.protocol import LEARNED, Peer
from privhelper.rules import can_relay
from wesher.common.host.peer_status import AllowedIps, PeerStatus

Statuses = Mapping[bytes, PeerStatus]
"""What WireGuard reports, by public key."""


@dataclass(slots=True)
class Audit:
    """The public keys of the peers that WireGuard doesn't have as it should."""

    foreign: set[bytes] = field(default_factory=set)  # another program has added them
    looping: set[bytes] = field(default_factory=set)  # their endpoint routes back into their own tunnel
    damaged: set[bytes] = field(default_factory=set)  # another program has removed or changed them
    astray: set[bytes] = field(default_factory=set)  # WireGuard has no endpoint for them, or one that no longer works

    @property
    def labels(self) -> list[str]:
        """What was wrong, for the log. Roaming is routine."""
        return ["peers"] * bool(self.foreign or self.damaged) + ["tunnel loop"] * bool(self.looping)


class InstalledPeers:
    """`active` are the peers that the helper has, and `on_device` the keys that WireGuard has. Any others among those
    were left by the previous helper, and keep their endpoints when they are set for the first time."""

    def __init__(self, pinned: Pinned, active: Iterable[Peer], on_device: Iterable[bytes]) -> None:
        self.active = {peer.public_key: peer for peer in active}
        self._pinned = pinned
        self._unconfirmed = set(on_device) - self.active.keys()  # later also new peers whose SET_PEER has failed
        self._in_doubt: set[bytes] = set(self.active)  # to be set again even if they haven't changed
        self._without_endpoint: set[bytes] = set()  # to be given their endpoint even if it hasn't changed
        self._to_reset: set[bytes] = set()
        self._former_endpoints: dict[bytes, Address] = {}  # a late packet from there makes WireGuard roam back
        self._lost_addresses: set[Address] = set()  # of the peers that have gone since the last audit, such as relays

    def list_unwanted(self, wanted: Sequence[Peer]) -> list[bytes]:
        """Return the public keys to drop, which comes first because it makes room."""
        return sorted((self.active.keys() | self._unconfirmed) - {peer.public_key for peer in wanted})

    def list_changed(self, wanted: Sequence[Peer]) -> list[Peer]:
        """Return the peers to set. Those that change their overlay address come first, or the next holder of the old
        one would cost them their session. A relay has to be there before its clients, and should outlast them."""
        changed = [
            peer
            for peer in wanted
            if peer.is_reset or peer.public_key in self._in_doubt or _differs(self.active.get(peer.public_key), peer)
        ]
        held = {peer.overlay_addr for peer in self.active.values()} if len(changed) > 1 else set()

        def makes_way(peer: Peer) -> bool:
            is_renumbered = self.active.get(peer.public_key, peer).overlay_addr != peer.overlay_addr
            return is_renumbered and peer.overlay_addr not in held and (not peer.relay_port or peer.endpoint in held)

        return sorted(changed, key=lambda peer: (not makes_way(peer), not can_relay(peer), not peer.relay_port))

    def needs_statuses(self, wanted: Sequence[Peer]) -> bool:
        """Return whether the requests for `wanted` depend on the endpoints that WireGuard has now."""
        is_unsure = bool(self._unconfirmed or self._in_doubt)
        return is_unsure or bool(self.list_unwanted(wanted)) or any(map(self._has_moved, wanted))

    def review_endpoints(self, wanted: Sequence[Peer], statuses: Statuses) -> None:
        """Count a peer among the changed if WireGuard has no endpoint for it, or uses a relay that is about to go."""
        unwanted = statuses.keys() & self.list_unwanted(wanted)
        leaving = {address for key in unwanted for address, _ in statuses[key].allowed_ips}
        leaving -= {peer.overlay_addr for peer in wanted}
        stranded = {peer.public_key for peer in wanted if _is_stranded(peer, statuses.get(peer.public_key), leaving)}
        stranded &= self.active.keys() | self._unconfirmed
        self._in_doubt |= stranded
        self._without_endpoint |= stranded

    def prepare(self, peer: Peer, statuses: Statuses) -> Peer:
        """Return `peer` with its one-off commands decided. If it has moved, and WireGuard uses the new address already,
        the endpoint stays: only WireGuard knows which port the peer's router has chosen."""
        key, before = peer.public_key, self.active.get(peer.public_key)
        if key in self._to_reset:
            return replace(peer, is_reset=True)
        if self._has_moved(peer):
            keeps = key in statuses and statuses[key].endpoint == peer.endpoint
        elif key in self._without_endpoint:
            keeps = False
        elif before is None:
            keeps = key in self._unconfirmed
        else:
            keeps = (before.endpoint, before.port) == (peer.endpoint, peer.port)
        return replace(peer, keeps_endpoint=True) if keeps else peer

    def on_set(self, peer: Peer) -> None:
        key, before = peer.public_key, self.active.get(peer.public_key)
        if before is not None and (before.endpoint, before.port) != (peer.endpoint, peer.port):
            self._former_endpoints.pop(key, None)
            if self._has_moved(peer):  # behind a relay or a NAT, WireGuard may roam to any path that works
                self._former_endpoints[key] = before.endpoint
        if before is not None and before.overlay_addr != peer.overlay_addr:
            self._lost_addresses.add(before.overlay_addr)
        self.active[key] = replace(peer, is_reset=False) if peer.is_reset else peer
        self._clear_doubts(key)

    def on_dropped(self, key: bytes) -> None:
        if (peer := self.active.pop(key, None)) is not None:
            self._lost_addresses.add(peer.overlay_addr)
        self._former_endpoints.pop(key, None)
        self._clear_doubts(key)

    def on_failed(self, key: bytes) -> None:
        """Note that a request about the peer has been carried out in part at most."""
        self._in_doubt.add(key)
        self._without_endpoint.add(key)
        if key not in self.active:
            self._unconfirmed.add(key)

    def keep_only(self, keys: Collection[bytes]) -> bool:
        """Forget the peers that the helper has dropped by itself, and return whether there were any."""
        dropped = self.active.keys() - keys
        for key in dropped:
            self.on_dropped(key)
        return bool(dropped)

    def audit(self, statuses: Statuses) -> Audit:
        """Compare WireGuard's peers with ours. The caller drops the foreign ones, and the others are then among the
        changed."""
        found = Audit(foreign=statuses.keys() - self.active.keys() - self._unconfirmed)
        # WireGuard roams to the source of any authentic packet, even one that came through a tunnel. Only removing a
        # peer makes it forget the endpoint, and discards the keys of the packets that are circling.
        key_at = {peer.overlay_addr: key for key, peer in self.active.items()}
        found.looping = _find_cycles({key: key_at[s.endpoint] for key, s in statuses.items() if s.endpoint in key_at})

        lost, self._lost_addresses = self._lost_addresses - key_at.keys(), set()
        for key, peer in self.active.items():
            status = statuses.get(key)
            allowed_ips = self._list_allowed_ips(peer)
            if status is None or (status.allowed_ips, status.keepalive_s) != (allowed_ips, self._pinned.keepalive):
                found.damaged.add(key)
            if status is not None and status.allowed_ips - allowed_ips:
                self._to_reset.add(key)  # otherwise the helper only removes the allowed IPs that it knows of
            former = self._former_endpoints.get(key)
            if _is_stranded(peer, status, lost if former is None else {former, *lost}):
                found.astray.add(key)
        found.damaged -= self._in_doubt
        self._in_doubt |= found.damaged | found.astray | found.looping
        self._without_endpoint |= found.astray
        self._to_reset |= found.looping
        return found

    def _has_moved(self, peer: Peer) -> bool:
        """Return whether the peer is to be reached directly, at another address than the one it was last given."""
        before = self.active.get(peer.public_key)
        return before is not None and not peer.port and peer.endpoint not in (before.endpoint, LEARNED)

    def _clear_doubts(self, key: bytes) -> None:
        for keys in (self._unconfirmed, self._in_doubt, self._without_endpoint, self._to_reset):
            keys.discard(key)

    def _list_allowed_ips(self, peer: Peer) -> AllowedIps:
        subnets = [subnet for bit, subnet in enumerate(self._pinned.accepted_subnets) if peer.subnets & (1 << bit)]
        own = peer.overlay_addr, peer.overlay_addr.max_prefixlen
        return frozenset([own, *((net.network_address, net.prefixlen) for net in subnets)])


def _differs(before: Peer | None, peer: Peer) -> bool:
    return before is not peer and before != peer  # an unchanged peer is usually the same object


def _is_stranded(peer: Peer, status: PeerStatus | None, lost: Collection[Address]) -> bool:
    """Return whether we know an endpoint for `peer`, while WireGuard has none or one of the `lost` addresses."""
    return (status is None or status.endpoint is None or status.endpoint in lost) and peer.endpoint != LEARNED


def _find_cycles(successors: Mapping[bytes, bytes]) -> set[bytes]:
    """Return the keys that lie on a cycle, by dropping those that no remaining key points to until none is left."""
    keys = set(successors)
    while True:
        pointed_to = keys & {successors[key] for key in keys}
        if pointed_to == keys:
            return keys
        keys = pointed_to
