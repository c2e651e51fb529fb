"""The agent's picture of the helper's peers, and the requests that turn them into the wanted ones.

The helper takes one peer at a time, and leaves all work that needs no privileges to the agent: detecting what has
changed, deciding whether an endpoint that WireGuard has learned should stay, and noticing missing, foreign and looping
peers.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace

from privhelper.bounds import Address
from wesher.common.host.peer_status import AllowedIps, PeerStatus
from wesher.warden.options import Pinned
from wesher.warden.protocol import LEARNED, Peer
from wesher.warden.rules import can_relay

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
        labels = []
        if self.foreign or self.damaged:
            labels.append("peers")
        if self.looping:
            labels.append("tunnel loop")
        return labels


class InstalledPeers:
    """Tracks the helper's peers, and which of them must be set again.

    `active` are the peers that the helper has, and `on_device` the keys that WireGuard has. Keys that only WireGuard
    has were left by the previous helper, and their peers keep their endpoints when they are set for the first time."""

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
        """Return the public keys to drop. The caller drops them before it sets any peer, because that makes room."""
        installed_keys = self.active.keys() | self._unconfirmed
        wanted_keys = {peer.public_key for peer in wanted}
        return sorted(installed_keys - wanted_keys)

    def list_changed(self, wanted: Sequence[Peer]) -> list[Peer]:
        """Return the peers to set, in the order in which to set them."""
        changed = [
            peer
            for peer in wanted
            if peer.is_reset or peer.public_key in self._in_doubt or _differs(self.active.get(peer.public_key), peer)
        ]
        if len(changed) <= 1:
            return changed

        held_addresses = {peer.overlay_addr for peer in self.active.values()}
        return sorted(changed, key=lambda peer: self._rank_change(peer, held_addresses))

    def _rank_change(self, peer: Peer, held_addresses: Collection[Address]) -> tuple[bool, bool, bool]:
        """Return a sort key that is lower for the peer to set first.

        Peers that move to a free overlay address come first, or the next holder of the old one would cost them their
        session. Possible relays are next, since a relay has to be there before its clients. Relayed peers follow, so
        that they leave a former relay before that stops being one."""
        active_peer = self.active.get(peer.public_key)
        is_renumbered = active_peer is not None and active_peer.overlay_addr != peer.overlay_addr
        can_move_at_once = False
        if is_renumbered and peer.overlay_addr not in held_addresses:
            can_move_at_once = not peer.relay_port or peer.endpoint in held_addresses  # its relay must be there
        return not can_move_at_once, not can_relay(peer), not peer.relay_port

    def needs_statuses(self, wanted: Sequence[Peer]) -> bool:
        """Return whether the requests for `wanted` depend on the endpoints that WireGuard has now."""
        if self._unconfirmed or self._in_doubt or self.list_unwanted(wanted):
            return True
        return any(map(self._moves_to_direct_address, wanted))

    def review_endpoints(self, wanted: Sequence[Peer], statuses: Statuses) -> None:
        """Count a peer among the changed if WireGuard has no endpoint for it, or uses a relay that is about to go."""
        leaving_addresses = set()
        for key in statuses.keys() & self.list_unwanted(wanted):
            for address, _ in statuses[key].allowed_ips:
                leaving_addresses.add(address)
        leaving_addresses -= {peer.overlay_addr for peer in wanted}

        for peer in wanted:
            key = peer.public_key
            is_installed = key in self.active or key in self._unconfirmed
            if is_installed and _is_astray(peer, statuses.get(key), leaving_addresses):
                self._in_doubt.add(key)
                self._without_endpoint.add(key)

    def prepare(self, peer: Peer, statuses: Statuses) -> Peer:
        """Return `peer` as it is to be sent to the helper: with `is_reset` or `keeps_endpoint` set if it needs that."""
        if peer.public_key in self._to_reset:
            return replace(peer, is_reset=True)
        if self._should_keep_endpoint(peer, statuses):
            return replace(peer, keeps_endpoint=True)
        return peer

    def _should_keep_endpoint(self, peer: Peer, statuses: Statuses) -> bool:
        """Return whether setting `peer` should leave the endpoint that WireGuard has for it alone."""
        key = peer.public_key
        if self._moves_to_direct_address(peer):
            # If WireGuard uses the new address already, only it knows which port the peer's router has chosen.
            return key in statuses and statuses[key].endpoint == peer.endpoint
        if key in self._without_endpoint:
            return False

        active_peer = self.active.get(key)
        if active_peer is None:
            return key in self._unconfirmed
        return (active_peer.endpoint, active_peer.port) == (peer.endpoint, peer.port)

    def on_set(self, peer: Peer) -> None:
        """Record that the helper has set `peer`, and remember any endpoint or overlay address that it has left."""
        key = peer.public_key
        former_peer = self.active.get(key)
        if former_peer is not None:
            if (former_peer.endpoint, former_peer.port) != (peer.endpoint, peer.port):
                self._former_endpoints.pop(key, None)
                # A late packet from the former endpoint would make WireGuard roam back there. Record that endpoint, so
                # that `audit` can undo this. A peer that moves behind a relay or a NAT gets no such record, because
                # WireGuard may then roam to any path that works.
                if self._moves_to_direct_address(peer):
                    self._former_endpoints[key] = former_peer.endpoint
            if former_peer.overlay_addr != peer.overlay_addr:
                self._lost_addresses.add(former_peer.overlay_addr)

        self.active[key] = replace(peer, is_reset=False) if peer.is_reset else peer
        self._clear_doubts(key)

    def on_dropped(self, key: bytes) -> None:
        peer = self.active.pop(key, None)
        if peer is not None:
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
        """Compare WireGuard's peers with ours, mark ours for repair where they differ, and return the differences.

        `list_changed` returns a marked peer until it has been set again. Foreign peers, which another program has
        added, are only reported: the caller must drop them.
        """
        key_by_address = {peer.overlay_addr: key for key, peer in self.active.items()}
        audit = Audit(
            foreign=statuses.keys() - self.active.keys() - self._unconfirmed,
            looping=_find_looping(statuses, key_by_address),
        )

        # Take the overlay addresses that peers have given up since the last audit, unless they are in use again.
        lost_addresses = self._lost_addresses - key_by_address.keys()
        self._lost_addresses = set()

        self._audit_active_peers(statuses, lost_addresses, audit)
        audit.damaged -= self._in_doubt  # don't report the peers that were already waiting to be set again

        # Mark the repairs. All three kinds must be set again, and the astray ones must also be given their endpoint.
        self._in_doubt |= audit.damaged | audit.astray | audit.looping
        self._without_endpoint |= audit.astray
        # A looping peer's endpoint leads back into its own tunnel. It takes a reset, which removes the peer, to make
        # WireGuard forget that endpoint and discard the session keys of the packets that are caught in the loop.
        self._to_reset |= audit.looping
        return audit

    def _audit_active_peers(self, statuses: Statuses, lost_addresses: set[Address], audit: Audit) -> None:
        """Record in `audit` which active peers are damaged (missing or changed) or astray (without a usable endpoint).

        Some damaged peers are also marked for a reset. `lost_addresses` are the overlay addresses that no peer has any
        more. A peer whose endpoint is one of them is still using a relay that has gone.
        """
        for key, peer in self.active.items():
            status = statuses.get(key)
            allowed_ips = self._list_allowed_ips(peer)
            if status is None or status.allowed_ips != allowed_ips or status.keepalive_s != self._pinned.keepalive:
                audit.damaged.add(key)
            if status is not None and status.allowed_ips - allowed_ips:
                # WireGuard has surplus allowed IPs. Without a reset, the helper only removes those that it knows of.
                self._to_reset.add(key)

            dead_endpoints = lost_addresses
            if key in self._former_endpoints:
                dead_endpoints = lost_addresses | {self._former_endpoints[key]}
            if _is_astray(peer, status, dead_endpoints):
                audit.astray.add(key)

    def _moves_to_direct_address(self, peer: Peer) -> bool:
        """Return whether the peer is to be reached directly, at another address than the one it was last given."""
        active_peer = self.active.get(peer.public_key)
        if active_peer is None or peer.port:
            return False
        return peer.endpoint not in (active_peer.endpoint, LEARNED)

    def _clear_doubts(self, key: bytes) -> None:
        for keys in (self._unconfirmed, self._in_doubt, self._without_endpoint, self._to_reset):
            keys.discard(key)

    def _list_allowed_ips(self, peer: Peer) -> AllowedIps:
        """Return the allowed IPs that WireGuard should have for `peer`: its address, and the subnets that it serves."""
        allowed_ips: list[tuple[Address, int]] = [(peer.overlay_addr, peer.overlay_addr.max_prefixlen)]
        for bit, subnet in enumerate(self._pinned.accepted_subnets):
            if peer.subnets & (1 << bit):
                allowed_ips.append((subnet.network_address, subnet.prefixlen))
        return frozenset(allowed_ips)


def _differs(before: Peer | None, peer: Peer) -> bool:
    return before is not peer and before != peer  # an unchanged peer is usually the same object


def _is_astray(peer: Peer, status: PeerStatus | None, dead_endpoints: Collection[Address]) -> bool:
    """Return whether we know an endpoint for `peer`, while WireGuard has none or one of the `dead_endpoints`."""
    lacks_endpoint = status is None or status.endpoint is None or status.endpoint in dead_endpoints
    return lacks_endpoint and peer.endpoint != LEARNED


def _find_looping(statuses: Statuses, key_by_address: Mapping[Address, bytes]) -> set[bytes]:
    """Return the peers whose endpoint routes back into their own tunnel, directly or through other tunnels. That can
    happen because WireGuard roams to the source of any authentic packet, even one that came through a tunnel."""
    next_hops = {}
    for key, status in statuses.items():
        if status.endpoint is not None and status.endpoint in key_by_address:
            next_hops[key] = key_by_address[status.endpoint]
    return _find_cycles(next_hops)


def _find_cycles(successors: Mapping[bytes, bytes]) -> set[bytes]:
    """Return the keys that lie on a cycle, by dropping those that no remaining key points to until none is left."""
    keys = set(successors)
    while True:
        pointed_to = keys & {successors[key] for key in keys}
        if pointed_to == keys:
            return keys
        keys = pointed_to
