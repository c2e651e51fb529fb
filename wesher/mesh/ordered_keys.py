"""The cluster keys in a mesh with an owner. A new key counts only if an owner has ordered it by its digest.

Nodes neither send nor believe records of keys. An evicted node would read the new key in them. Each node gets the key
in a sealed box, and then decides alone:

    a key is    from                                               gossip                 push/pulls
    new         the node has it, and the highest order names it    decrypts               decrypts
    in use      all live members announce it, or 30 s later        encrypts, decrypts     encrypts, decrypts
    replaced    a newer key is new                                 decrypts, for 90 s     decrypts, for 90 s
    closed      90 s later                                         -                      decrypts only key requests

The ring holds closed keys without a time limit. So a member that was away can ask for the newest key, however many
changes it has missed. If the ring is full, the oldest key is dropped.

The key of the highest order is the primary key, whatever the epochs of other keys are. So no clock is compared. All
other keys count as replaced then, also one that no order has named. An attacker may have planted it in the state file.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Final

from privhelper.policy import is_low_order
from wesher.mesh.cluster_keys import (
    MAX_HELD_KEYS,
    ClusterKeys,
    DroppedKey,
    HeldKey,
    digest_key,
    next_epoch,
    replace_held_keys,
)
from wesher.mesh.key_holders import KeyHolders
from wesher.mesh.statements import Certificate, KeyOrder, Statements, read_statement
from wesher.wire.extensions import KeyPhase, KeyRequest, SignedStatement

CLOSE_DELAY_S: Final = 90
"""Seconds for which a replaced key decrypts gossip. A member that has the new key encrypts with it after 30 s."""


def add_key(keys: ClusterKeys, key: bytes, order: KeyOrder | None, seconds_since_2020: int) -> ClusterKeys:
    """Return the ring with the new `key`, which no order names yet. Its epoch is higher than that of `order`, which is
    the highest one. If the ring is full, the oldest other key is dropped."""
    epoch = next_epoch(keys, seconds_since_2020 if order is None else max(seconds_since_2020, order.epoch + 1))
    others = sorted((held for held in keys.held if held != keys.primary), key=lambda held: held.rank, reverse=True)
    new = HeldKey(key, epoch, KeyPhase.INSTALLED, CLOSE_DELAY_S)
    gone = (DroppedKey(held.fingerprint, held.phase) for held in others)  # those that stay are removed again
    return replace_held_keys(
        replace(keys, dropped=(*keys.dropped, *gone)), (keys.primary, *others[: MAX_HELD_KEYS - 2], new)
    )


def advance_time(keys: ClusterKeys, seconds: float, order: KeyOrder | None) -> ClusterKeys:
    """Return the ring `seconds` later, with the key that `order` names as its primary if this node has it. An expired
    key is closed, or dropped if it was never used, because then no other node has it."""
    if any(held.seconds_left for held in keys.held):
        later = tuple(_advance_key(held, seconds) for held in keys.held)
        kept = tuple(held for held in later if held.phase is KeyPhase.USED or not held.is_closed)
        keys = replace(keys, held=kept)
    ordered = find_ordered_key(keys, order)
    if order is None or ordered is None or ordered == keys.primary:
        return keys
    epoch = max(order.epoch, 1)

    used = replace(ordered, epoch=epoch, phase=KeyPhase.USED, grace=CLOSE_DELAY_S)
    return replace_held_keys(
        keys, tuple(used if held is ordered else replace(held, epoch=min(held.epoch, epoch - 1)) for held in keys.held)
    )


def _advance_key(held: HeldKey, seconds: float) -> HeldKey:
    return held if held.seconds_left is None else replace(held, seconds_left=max(0.0, held.seconds_left - seconds))


def find_ordered_key(keys: ClusterKeys, order: KeyOrder | None) -> HeldKey | None:
    """Return the key that `order` names, or None if this node does not have it."""
    return next((held for held in keys.held if order is not None and digest_key(held.key) == order.digest), None)


def choose_encryption_key(keys: ClusterKeys, holders: KeyHolders, *, is_new: bool) -> bytes:
    """While the primary key `is_new`, prefer the newest key that all other live members (`holders`) have. Otherwise
    return the primary key."""
    if is_new:
        used = [held for held in keys.held if held.phase is KeyPhase.USED and not held.is_closed]
        for held in sorted(used, key=lambda held: held.rank, reverse=True):
            if not holders.get_members_without(held.fingerprint):
                return held.key
    return keys.primary.key


def find_recipient(
    request: KeyRequest, statements: Statements, is_signed: Callable[[SignedStatement], bool]
) -> bytes | None:
    """Return the public key for which the newest cluster key must be sealed, or None if the sender gets no key. The
    sender needs a valid certificate whose key is not revoked, and must not have the key already."""
    if request.certificate is None or statements.order is None or request.epoch >= statements.order.epoch:
        return None
    if len(statements.revocations) < statements.order.revocation_count:
        return None  # this node has missed a revocation, which may be the sender's
    found = read_statement(request.certificate)
    if not isinstance(found, Certificate) or found.public_key in statements.revocations:
        return None
    # Everybody could open a box for a key of low order.
    return found.public_key if is_signed(request.certificate) and not is_low_order(found.public_key) else None


def may_evicted_node_have_key(statements: Statements) -> bool:
    """Return whether an owner has evicted a node after the last order, so that this node may have the key in use."""
    return len(statements.revocations) > (0 if statements.order is None else statements.order.revocation_count)
