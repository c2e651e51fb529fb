"""This node's own overlay address: its claim, rivals with a better one, and moving to another address.

A name hashes to a series of addresses, and an *attempt* is the number of one of them. A *claim* says which attempt a
node uses, and since when. It belongs to the name, and survives restarts, because the older claim wins a conflict.

An attacker can claim every address that a node takes, and each move breaks the node's connections. So the first move is
almost immediate, and later ones back off."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import replace
from typing import TYPE_CHECKING, Final

from privhelper.bounds import Address, Network
from wesher.agent.mesh.peers.address_claims import Claimant
from wesher.agent.mesh.peers.peer_selection import PeerCandidate, Policy, make_peer
from wesher.agent.swim.member import Member
from wesher.common.metadata.node import PINNED_ATTEMPT, AddressClaim, read_overlay_addr
from wesher.common.state.saved_state import SavedState
from wesher.common.wire.timestamps import MIN_VALID_TIME_S, compute_max_valid_time, is_in_future
from wesher.warden.addressing import MAX_ATTEMPT, derive, is_edge
from wesher.warden.rules import covers

if TYPE_CHECKING:
    from random import Random

INITIAL_MOVE_DELAY_S: Final = 0.4
"""The delay before the first move. It gets +/-50 % jitter, since two nodes that move at once could collide again."""

MAX_MOVE_DELAY_S: Final = 600.0
"""The longest delay, before jitter. This is how often a node moves under a sustained attack."""

MOVE_DELAY_RESET_AFTER_S: Final = 3600.0
"""After this long without a move, the delay returns to INITIAL_MOVE_DELAY_S."""


def restore_address_claim(
    saved: SavedState, node_name: str, seconds_since_2020: int, *, is_fixed: bool = False
) -> AddressClaim:
    """Return the claim to an overlay address that was saved for `node_name`, or else a new claim.

    `is_fixed` says that `--address` is set. Adding or removing that option invalidates the saved claim.
    """
    saved_node = saved.get_local_node(node_name)
    was_fixed = saved_node is not None and saved_node.attempt == PINNED_ATTEMPT
    if saved_node is None or was_fixed != is_fixed:
        # PINNED_ATTEMPT stands for the address in `--address`, and 0 for the first address derived from the name.
        attempt = PINNED_ATTEMPT if is_fixed else 0
        return AddressClaim(attempt, seconds_since_2020)

    # Replace a time that came from a wrong clock. One in the future would make the claim count as the newest forever.
    claim_time = saved_node.claim_time
    is_clock_set = seconds_since_2020 >= MIN_VALID_TIME_S
    is_from_before_clock_was_set = is_clock_set and claim_time < MIN_VALID_TIME_S
    if is_in_future(claim_time, seconds_since_2020) or is_from_before_clock_was_set:
        claim_time = seconds_since_2020
    return AddressClaim(saved_node.attempt, claim_time)


def choose_first_incarnation(saved: SavedState, node_name: str, seconds_since_2020: int) -> int:
    """Return the incarnation to start with: higher than any this name has used, even if the clock was set back. A saved
    one that is too far ahead of the clock is disregarded, because members would ignore anything higher."""
    saved_node = saved.get_local_node(node_name)
    if saved_node is None or saved_node.incarnation > compute_max_valid_time(seconds_since_2020):
        return max(seconds_since_2020, 1)
    return max(seconds_since_2020, saved_node.incarnation + 1)


def find_better_claimant(members: Iterable[Member], policy: Policy, claim: AddressClaim) -> str | None:
    """Return the name of the live member with the best claim to this node's address, or None if our own `claim` wins.
    Only members that could be peers count, and working tunnels play no part (address_claims.py)."""
    rival_policy = replace(policy, own_address=None)  # or every rival would be refused for having our address
    rivals = []
    for member in members:
        if not member.is_live or member.name == policy.pinned.node_name:
            continue
        if read_overlay_addr(member.meta) == policy.own_address:
            candidate = make_peer(member, rival_policy)
            if isinstance(candidate, PeerCandidate):
                rivals.append(Claimant(member.name, candidate.claim))

    this_node = Claimant(policy.pinned.node_name, claim)
    best = min((this_node, *rivals), key=Claimant.rank)
    return None if best is this_node else best.name


def order_first_attempts(net: Network, name: str, current: int, own_subnets: Collection[Network]) -> list[int]:
    """Return the attempts (numbers of derived addresses) to try at startup, in order. `current` comes first, or last if
    its address lies in a subnet that this node advertises."""
    other_attempts = find_free_attempts(net, name, current, taken=(), absent=(), own_subnets=own_subnets)
    current_address = derive(net, name.encode("ascii"), current)
    if covers(own_subnets, current_address):
        return [*other_attempts, current]
    return [current, *other_attempts]


def find_free_attempts(
    net: Network,
    name: str,
    current: int,
    taken: Collection[Address],
    absent: Collection[Address],
    own_subnets: Collection[Network],
) -> list[int]:
    """Return the attempts (numbers of the addresses derived from `name`) that this node could move to, best first.

    Three kinds of address are left out: those that other nodes have `taken`, the current one, and the net's first and
    last. The order starts after the `current` attempt and wraps around, with two exceptions:

    absent         the addresses of absent members come later, because those members may come back
    own_subnets    addresses in this node's own subnets come last, because members that accept the subnet refuse them
    """
    encoded_name = name.encode("ascii")
    current_address = derive(net, encoded_name, current)

    free_addresses = {}
    for step in range(1, MAX_ATTEMPT + 1):
        attempt = (current + step) % (MAX_ATTEMPT + 1)
        address = derive(net, encoded_name, attempt)
        if address not in taken and address != current_address and not is_edge(net, address):
            free_addresses[attempt] = address

    def rank_attempt(attempt: int) -> tuple[bool, bool]:
        address = free_addresses[attempt]
        return covers(own_subnets, address), address in absent

    return sorted(free_addresses, key=rank_attempt)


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
