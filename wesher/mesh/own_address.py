"""This node's own overlay address: its claim, the members with a better claim, and the move to another address.

A claim belongs to a node name. It is kept over restarts, because its age decides between two nodes.

An attacker can claim each address that a node takes, and each move costs the node its connections. So the first move
comes almost at once, and the node waits longer before each further move."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import replace
from typing import TYPE_CHECKING, Final

from privhelper.addressing import MAX_ATTEMPT, Address, Network, derive, is_edge
from privhelper.policy import Policy, covers
from wesher.mesh.address_claims import Claimant
from wesher.mesh.metadata import PINNED_ATTEMPT, AddressClaim, read_overlay_addr
from wesher.mesh.peer_selection import make_peer
from wesher.mesh.saved_state import SavedState
from wesher.swim.member import Member
from wesher.swim.members import MIN_VALID_TIME_S, compute_max_valid_time

if TYPE_CHECKING:
    from random import Random

INITIAL_MOVE_DELAY_S: Final = 0.4
"""Seconds before the first move, varied by up to half. Two nodes that move at the same time could collide again."""

MAX_MOVE_DELAY_S: Final = 600.0
"""The longest delay before a move, in seconds, varied by up to half. Under a long attack, a node moves this often."""

MOVE_DELAY_RESET_AFTER_S: Final = 3600.0
"""Seconds without a move, after which the delay is INITIAL_MOVE_DELAY_S again."""


def restore_address_claim(
    saved: SavedState, node_name: str, seconds_since_2020: int, *, pinned: bool = False
) -> AddressClaim:
    """Return the saved claim of `node_name`. Return a new claim if there is none, or if `--address` was added or
    removed since. It is for the first address that follows from the name, or if `pinned` for the one of `--address`.

    A saved time that came from a wrong clock is replaced by the present one. Otherwise the node would have the youngest
    claim forever."""
    own = saved.get_local_node(node_name)
    if own is None or (own.attempt == PINNED_ATTEMPT) is not pinned:
        return AddressClaim(PINNED_ATTEMPT if pinned else 0, seconds_since_2020)
    is_explained = own.claim_time <= compute_max_valid_time(seconds_since_2020)
    is_dated = own.claim_time >= MIN_VALID_TIME_S or seconds_since_2020 < MIN_VALID_TIME_S
    return AddressClaim(own.attempt, own.claim_time if is_explained and is_dated else seconds_since_2020)


def choose_first_incarnation(saved: SavedState, node_name: str, seconds_since_2020: int) -> int:
    """Return the incarnation for this start. It is higher than all that this name has used, even if the clock was set
    back. If the saved one is too far ahead of the clock, it is ignored, because members would ignore higher ones."""
    own = saved.get_local_node(node_name)
    if own is None or own.incarnation > compute_max_valid_time(seconds_since_2020):
        return max(seconds_since_2020, 1)
    return max(seconds_since_2020, own.incarnation + 1)


def find_better_claimant(members: Iterable[Member], policy: Policy, claim: AddressClaim) -> str | None:
    """Return the name of the live member with the best claim to this node's address. Return None if this node's own
    `claim` is the best. Only members that could be peers count. Working tunnels do not count, see address_claims.py."""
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
    """Return the numbers (attempts) of the addresses that this node can have at its start. The present one is the
    first, unless it lies in a subnet that this node advertises."""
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
    """Return the numbers (attempts) of the free addresses that follow from `name`, in the order after `current`. The
    addresses `taken` by others are not free, nor are the net's first and last one. The `absent` addresses come later:
    they belong to members that may come back. Addresses in subnets that this node advertises come last, because members
    that accept such a subnet refuse them."""
    order = [(current + step) % (MAX_ATTEMPT + 1) for step in range(1, MAX_ATTEMPT + 1)]
    addresses = {attempt: derive(net, name.encode("ascii"), attempt) for attempt in (current, *order)}
    own = addresses[current]
    free = [a for a in order if addresses[a] not in taken and addresses[a] != own and not is_edge(net, addresses[a])]
    return sorted(free, key=lambda a: (covers(own_subnets, addresses[a]), addresses[a] in absent))


class MoveBackoff:
    """The delays before this node moves to another address. Times are in seconds on a monotonic clock of the caller."""

    def __init__(self, rng: Random) -> None:
        self._rng = rng
        self._delay = INITIAL_MOVE_DELAY_S
        self._moved_at: float | None = None

    def get_delay(self, now: float) -> float:
        """Return the delay before a move that becomes necessary `now`."""
        if self._moved_at is not None and now - self._moved_at > MOVE_DELAY_RESET_AFTER_S:
            self._delay = INITIAL_MOVE_DELAY_S
        return self._delay * self._rng.uniform(0.5, 1.5)

    def record_move(self, now: float) -> None:
        """Double the delay of the next move, because the node moves now."""
        self._moved_at = now
        self._delay = min(MAX_MOVE_DELAY_S, 2 * self._delay)
