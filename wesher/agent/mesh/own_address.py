"""This node's own overlay address: its claim, rivals with a better one, and moving to another address.

A claim belongs to a node name. It survives restarts, because the older claim wins a conflict.

An attacker can claim every address that a node takes, and each move breaks the node's connections. So the first move is
almost immediate, and later ones back off."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import replace
from typing import TYPE_CHECKING, Final

from privhelper.addressing import MAX_ATTEMPT, Address, Network, derive, is_edge
from privhelper.rules import covers
from wesher.agent.mesh.address_claims import Claimant
from wesher.agent.mesh.peer_selection import Policy, make_peer
from wesher.agent.swim.member import Member
from wesher.common.metadata.node import PINNED_ATTEMPT, AddressClaim, read_overlay_addr
from wesher.common.state.saved_state import SavedState
from wesher.common.wire.timestamps import MIN_VALID_TIME_S, compute_max_valid_time, is_in_future

if TYPE_CHECKING:
    from random import Random

INITIAL_MOVE_DELAY_S: Final = 0.4
"""The delay before the first move. It gets +/-50 % jitter, since two nodes that move at once could collide again."""

MAX_MOVE_DELAY_S: Final = 600.0
"""The longest delay, before jitter. This is how often a node moves under a sustained attack."""

MOVE_DELAY_RESET_AFTER_S: Final = 3600.0
"""After this long without a move, the delay returns to INITIAL_MOVE_DELAY_S."""


def restore_address_claim(
    saved: SavedState, node_name: str, seconds_since_2020: int, *, pinned: bool = False
) -> AddressClaim:
    """Return the saved claim of `node_name`, or a new one if there is none or `--address` has since been added or
    removed. A new claim is for the first address derived from the name, or if `pinned`, for that of `--address`.

    A saved time from a wrong clock is replaced by the current time, or the claim would count as the newest forever."""
    own = saved.get_local_node(node_name)
    if own is None or (own.attempt == PINNED_ATTEMPT) is not pinned:
        return AddressClaim(PINNED_ATTEMPT if pinned else 0, seconds_since_2020)
    is_explained = not is_in_future(own.claim_time, seconds_since_2020)
    is_dated = own.claim_time >= MIN_VALID_TIME_S or seconds_since_2020 < MIN_VALID_TIME_S
    return AddressClaim(own.attempt, own.claim_time if is_explained and is_dated else seconds_since_2020)


def choose_first_incarnation(saved: SavedState, node_name: str, seconds_since_2020: int) -> int:
    """Return the incarnation to start with: higher than any this name has used, even if the clock was set back. A saved
    one that is too far ahead of the clock is disregarded, because members would ignore anything higher."""
    own = saved.get_local_node(node_name)
    if own is None or own.incarnation > compute_max_valid_time(seconds_since_2020):
        return max(seconds_since_2020, 1)
    return max(seconds_since_2020, own.incarnation + 1)


def find_better_claimant(members: Iterable[Member], policy: Policy, claim: AddressClaim) -> str | None:
    """Return the name of the live member with the best claim to this node's address, or None if our own `claim` wins.
    Only members that could be peers count, and working tunnels play no part (address_claims.py)."""
    without_own_address = replace(policy, own_address=None)
    rivals = [
        Claimant(member.name, found[1])
        for member in members
        if member.is_live
        and member.name != policy.pinned.node_name
        and read_overlay_addr(member.meta) == policy.own_address
        if isinstance(found := make_peer(member, without_own_address), tuple)
    ]
    ours = Claimant(policy.pinned.node_name, claim)
    best = min((ours, *rivals), key=Claimant.rank)
    return None if best is ours else best.name


def order_first_attempts(net: Network, name: str, current: int, own_subnets: Collection[Network]) -> list[int]:
    """Return the attempts (numbers of derived addresses) to try at startup, in order. `current` comes first, or last if
    its address lies in a subnet that this node advertises."""
    others = find_free_attempts(net, name, current, (), (), own_subnets)
    is_covered = covers(own_subnets, derive(net, name.encode("ascii"), current))
    return [*others, current] if is_covered else [current, *others]


def find_free_attempts(
    net: Network,
    name: str,
    current: int,
    taken: Collection[Address],
    absent: Collection[Address],
    own_subnets: Collection[Network],
) -> list[int]:
    """Return the attempts after `current`, wrapping around, whose addresses are free: not `taken`, not our current one,
    and not the net's first or last. `absent` addresses sort later, because their members may come back. Those in this
    node's own subnets sort last, because members that accept such a subnet refuse them."""
    order = [(current + step) % (MAX_ATTEMPT + 1) for step in range(1, MAX_ATTEMPT + 1)]
    addresses = {attempt: derive(net, name.encode("ascii"), attempt) for attempt in (current, *order)}
    own = addresses[current]
    free = [a for a in order if addresses[a] not in taken and addresses[a] != own and not is_edge(net, addresses[a])]
    return sorted(free, key=lambda a: (covers(own_subnets, addresses[a]), addresses[a] in absent))


class MoveBackoff:
    """The delay before this node moves to another address. Times are in seconds on the caller's monotonic clock."""

    def __init__(self, rng: Random) -> None:
        self._rng = rng
        self._delay = INITIAL_MOVE_DELAY_S
        self._moved_at: float | None = None

    def get_delay(self, now: float) -> float:
        """Return the jittered delay for a move that is needed `now`, first resetting the backoff after a quiet hour."""
        if self._moved_at is not None and now - self._moved_at > MOVE_DELAY_RESET_AFTER_S:
            self._delay = INITIAL_MOVE_DELAY_S
        return self._delay * self._rng.uniform(0.5, 1.5)

    def record_move(self, now: float) -> None:
        """Note that the node is moving now, and double the next delay."""
        self._moved_at = now
        self._delay = min(MAX_MOVE_DELAY_S, 2 * self._delay)
