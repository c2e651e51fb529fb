"""Retained peers keep their tunnel without a live member, because a tunnel can still work when gossip fails.

    failed     The member died. Its peer stays active for `--retain-failed` (config/options.py)
    adopted    The peer is from an earlier run of this agent. It stays until gossip knows the member's state
    leaving    The member left, but may be moving to another address. Its peer stays for a second, because the leave may
               arrive before the new announcement. If the member is announced at another address, the peer and its
               connections stay until that is accepted, for at most 15 s

The member's state in gossip decides what happens to the peer:

                      failed                adopted                     leaving
    ALIVE, SUSPECT    released              released                    released
    DEAD              stays for its time    becomes failed if active    -
    LEFT              becomes leaving       becomes leaving             stays for its time
    unknown           stays for its time    see below                   released

An adopted peer that gossip doesn't know stays until 30 s after the first push/pull, or forever if there is none.

A live member gets what it claims (peer_selection.py), and a retained peer that has lost to it doesn't return when the
member leaves. A failed or leaving peer is released once it is no longer active, and an adopted one once another active
peer has its key, address or name. The limit on active peers therefore also bounds the memory used here."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from ipaddress import ip_address
from typing import Final

from wesher.agent.mesh.peers.peer_selection import build_peer, get_unique_attributes
from wesher.agent.swim.member import Member
from wesher.agent.swim.name_takeovers import TAKEOVER_TIMEOUT_S
from wesher.common.admission.statements import is_valid_peer_name
from wesher.common.metadata.node import decode_or_none
from wesher.common.state.saved_state import LastState, SavedNode
from wesher.common.wire.endpoint import make_endpoint
from wesher.common.wire.messages import NodeState
from wesher.warden.options import Pinned
from wesher.warden.protocol import Peer

CONFIRMATION_TIMEOUT_S: Final = 30.0
"""How long after the first push/pull gossip has to mention an adopted peer."""

LEFT_PEER_RETENTION_S: Final = 1.0
"""How long a member that has left has to reappear at another address. This allows for one lost packet."""


class RetainedPeers:
    """The peers that keep their tunnel without a live member. All times are on the node's monotonic clock.

    `retain_failed` is how long to keep failed members, in seconds. `is_takeover_pending` tells whether the name of a
    member that has left is being announced from another address."""

    def __init__(self, retain_failed: float, is_takeover_pending: Callable[[str], bool]) -> None:
        self._retain_failed = retain_failed
        self._is_pending = is_takeover_pending

        self._failed: dict[str, float] = {}  # when each peer expires, by name
        self._leaving: dict[str, float] = {}  # likewise
        self._adopted: dict[str, Peer] = {}
        self._forgotten: set[str] = set()
        self._confirm_until: float | None = None

    def adopt(self, peers: Iterable[Peer]) -> None:
        """Retain peers of an earlier run. A later peer replaces an earlier one of the same name."""
        self._adopted.update((peer.name, peer) for peer in peers)

    def on_push_pull(self, now: float) -> None:
        """Note a successful push/pull. The first one gives gossip 30 s to confirm the adopted peers."""
        if self._confirm_until is None:
            self._confirm_until = now + CONFIRMATION_TIMEOUT_S

    def forget(self, name: str) -> None:
        """Stop retaining the peer `name` at once, until its member has been alive again."""
        self._failed.pop(name, None)
        self._adopted.pop(name, None)
        self._leaving.pop(name, None)
        self._forgotten.add(name)

    def list_names(self) -> list[str]:
        return [*self._failed, *self._leaving, *self._adopted]

    def update(self, members: Iterable[Member], active_peers: Mapping[str, Peer], now: float) -> tuple[Peer, ...]:
        """Update the retained peers from gossip's `members`, and return them. A live member only has to be listed if
        it is in `list_names`. `active_peers` holds, by name, the peers that the helper last accepted, or at startup
        those that it already had."""
        known = {member.name: member for member in members}
        self._forgotten &= {name for name, member in known.items() if not member.is_live}

        self._update_failed(known, active_peers, now)
        self._update_adopted(known, active_peers, now)
        self._update_leaving(known, active_peers, now)

        failed_or_leaving = [active_peers[name] for name in (*self._failed, *self._leaving)]
        return (*failed_or_leaving, *self._adopted.values())

    def next_change(self) -> float | None:
        """Return when the next retained peer expires, or None if none will."""
        times = [*self._failed.values(), *self._leaving.values()]
        if self._adopted and self._confirm_until is not None:
            times.append(self._confirm_until)
        return min(times, default=None)

    def _update_failed(self, known: Mapping[str, Member], active_peers: Mapping[str, Peer], now: float) -> None:
        """Retain the active peers of the members that have died, until `--retain-failed` is over."""
        expiry_by_name = dict(self._failed)
        for name, member in known.items():
            if member.state is NodeState.DEAD:
                # Count from the death, or the timer could restart while the helper is slow to remove the peer.
                expiry_by_name[name] = member.state_changed_at + self._retain_failed

        self._failed = {}
        for name, expires_at in expiry_by_name.items():
            if name in known and known[name].state is not NodeState.DEAD:  # it is alive again, or has left
                continue
            if now < expires_at and name in active_peers and name not in self._forgotten:
                self._failed[name] = expires_at

    def _update_leaving(self, known: Mapping[str, Member], active_peers: Mapping[str, Peer], now: float) -> None:
        """Retain the active peers of the members that have only just left, and may reappear at another address."""
        self._leaving = {}
        for name, member in known.items():
            if member.state is not NodeState.LEFT or name not in active_peers or name in self._forgotten:
                continue
            retention_s = TAKEOVER_TIMEOUT_S if self._is_pending(name) else LEFT_PEER_RETENTION_S
            expires_at = member.state_changed_at + retention_s
            if now < expires_at:
                self._leaving[name] = expires_at

    def _update_adopted(self, known: Mapping[str, Member], active_peers: Mapping[str, Peer], now: float) -> None:
        """Stop retaining the adopted peers (from an earlier run of this agent) that gossip knows by now, or whose key,
        address or name another active peer has. Stop retaining all of them once `_confirm_until` has passed, by when
        gossip should have mentioned them."""
        if not self._adopted:
            return
        if self._confirm_until is not None and self._confirm_until <= now:
            self._adopted.clear()
            return

        holder_by_claim = {}
        for name, peer in active_peers.items():
            for claim in get_unique_attributes(peer):
                holder_by_claim[claim] = name

        for name, peer in list(self._adopted.items()):
            if name in known or _is_displaced(peer, holder_by_claim):
                del self._adopted[name]


def _is_displaced(peer: Peer, holder_by_claim: Mapping[object, str]) -> bool:
    """Return whether a peer with another name holds this one's key, address or lower-case name."""
    return any(holder_by_claim.get(claim, peer.name) != peer.name for claim in get_unique_attributes(peer))


def restore_saved_peers(nodes: Iterable[SavedNode], pinned: Pinned, *, alive_since: float) -> tuple[Peer, ...]:
    """Return the peers to adopt from the state file: those of `nodes` that were alive at the last save, or that failed
    after `alive_since` (in seconds since 2020)."""
    peers = []
    for node in nodes:
        was_alive_lately = node.last_alive_at is not None and node.last_alive_at > alive_since
        has_failed_lately = node.last_state is LastState.FAILED and was_alive_lately
        if node.last_state is LastState.ALIVE or has_failed_lately:
            peer = _restore_saved_peer(node, pinned)
            if peer is not None:
                peers.append(peer)
    return tuple(peers)


def _restore_saved_peer(node: SavedNode, pinned: Pinned) -> Peer | None:
    meta = decode_or_none(node.meta)
    if meta is None or not is_valid_peer_name(node.name):
        return None
    endpoint = make_endpoint(ip_address(node.gossip_addr).packed, 0).ip
    return build_peer(node.name, endpoint, meta, pinned)
