"""This node's ring of cluster keys. The primary key encrypts, and all of them decrypt.

A rotation has two steps: all members install the new key, and then they all switch to it. They keep decrypting with the
old key for the new key's grace period.

Members exchange a record for each key, with its epoch (when it was made), phase and grace period. A node keeps the
highest value it has seen of each, so members converge on the same keys whatever order the records arrive in. The
primary key is the used key with the highest rank, which is (epoch, fingerprint).

    phase in record    unknown key                     held key            dropped key
    INSTALLED          hold it if there is room, or    take the higher     ignore the record
                       instead of a lower key that     epoch and grace
                       is not used yet
    USED               hold it if there is room        it is used from     ignore the record, unless the key
                                                       now on              was never used, or is the highest now

    role        rank                       encrypts    is dropped
    PRIMARY     the highest used key       yes         never
    PENDING     higher than the primary    no          a day after it was received, unless it is used by then
    RETIRING    lower than the primary     no          after the grace of the key that replaced it, unless it is needed

These timers run only while the node does, so being switched off for a month costs it no key.

**A key is needed** if a remembered member used it for its last answer to a ping, since that member may have no newer
one.

Anyone with the cluster key can send records, even different ones to each member, and such keys must not displace the
last one that the members share. The ring is therefore ordered by need: first the keys that members need, by the
members' seniority, and then the rest in order of arrival. When the ring is full, a key that outranks the primary
replaces the last one. A lower key is refused, and never gets the last free slot either.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Sequence
from dataclasses import dataclass, field, replace
from enum import Enum
from hashlib import sha256
from typing import Final

from wesher.common.metadata.node import FINGERPRINT_SIZE
from wesher.common.wire.extensions import KeyPhase, KeyRecord
from wesher.common.wire.limits import CLUSTER_KEY_SIZE
from wesher.common.wire.timestamps import is_ahead_of_clock

MIN_GRACE_S: Final = 60
"""A member may not get a new key until its next push/pull, and must still understand the others in the meantime."""

MAX_GRACE_S: Final = 366 * 86_400
"""A longer grace period in a record is capped at this."""

UNUSED_KEY_LIFETIME_S: Final = 86_400.0
"""How long a key that was installed but never used is kept."""

MAX_HELD_KEYS: Final = 12
"""The size of the ring. A mesh that is split into three partitions, each of which rotates three times, has ten keys."""

MAX_DROPPED_KEYS: Final = 32
"""How many of the most recently dropped keys are remembered, so that a late record can't bring one back."""

_U32_MAX: Final = 0xFFFF_FFFF


class KeyRole(Enum):
    """Whether a key encrypts, is not in use yet, or has been replaced. `wesher key list --json` shows the values."""

    PRIMARY = "in_use"
    PENDING = "pending"
    RETIRING = "replaced"


@dataclass(frozen=True, slots=True)
class HeldKey:
    """A cluster key that this node holds. Values out of range raise ValueError.

    key             32 bytes
    epoch           when the key was made, in seconds since 2020, u32; 0 for the mesh's first key
    grace           seconds for which the keys that it replaces are kept, u32
    seconds_left    seconds until it is dropped; None for the primary key
    """

    key: bytes = field(repr=False)
    epoch: int = 0
    phase: KeyPhase = KeyPhase.USED
    grace: int = MIN_GRACE_S
    seconds_left: float | None = None

    def __post_init__(self) -> None:
        if len(self.key) != CLUSTER_KEY_SIZE:
            raise ValueError("a cluster key is 32 bytes")
        if not (0 <= self.epoch <= _U32_MAX and MIN_GRACE_S <= self.grace <= _U32_MAX):
            raise ValueError("epoch and grace are u32, and a grace not too short")
        if self.seconds_left is not None and not 0 <= self.seconds_left <= _U32_MAX:
            raise ValueError("what is left is a u32 of seconds")

    @property
    def fingerprint(self) -> bytes:
        """The 4-byte hash that identifies this key in commands, logs and gossip."""
        return fingerprint(self.key)

    @property
    def rank(self) -> tuple[int, bytes]:
        """The sort key. The used key with the highest rank is the primary key."""
        return self.epoch, self.fingerprint


@dataclass(frozen=True, slots=True)
class DroppedKey:
    """A key that was in the ring: its fingerprint (4 bytes), and the phase that it had reached."""

    fingerprint: bytes
    phase: KeyPhase


@dataclass(frozen=True, slots=True)
class ClusterKeys:
    """The keys that this node holds (its ring, ordered by need) and those that it has dropped.

    Raises ValueError if no held key is in use, if one appears twice, or if there are more than MAX_HELD_KEYS."""

    held: tuple[HeldKey, ...]
    dropped: tuple[DroppedKey, ...] = ()

    def __post_init__(self) -> None:
        if not any(key.phase is KeyPhase.USED for key in self.held):
            raise ValueError("no key to encrypt with")
        if len(self.held) > MAX_HELD_KEYS or len({key.key for key in self.held}) != len(self.held):
            raise ValueError("too many keys, or a duplicate")

    @classmethod
    def from_key(cls, key: bytes) -> ClusterKeys:
        """Return the ring of a mesh that has never rotated its key."""
        return cls((HeldKey(key),))

    @property
    def primary(self) -> HeldKey:
        """The key that encrypts: the highest-ranking one in the phase USED."""
        used_keys = (key for key in self.held if key.phase is KeyPhase.USED)
        return max(used_keys, key=lambda key: key.rank)

    def get_role(self, key: HeldKey) -> KeyRole:
        return _get_role(key, self.primary)

    @property
    def raw_keys(self) -> tuple[bytes, ...]:
        """The held keys as bytes, in the order in which decryption tries them: the primary, then newest first."""
        secondary_keys = [key for key in self.held if key != self.primary]
        secondary_keys.sort(key=lambda key: key.rank, reverse=True)
        return tuple(key.key for key in (self.primary, *secondary_keys))

    @property
    def fingerprints(self) -> tuple[bytes, ...]:
        """The fingerprints of `raw_keys`, for this node's metadata."""
        return tuple(map(fingerprint, self.raw_keys))

    @property
    def records(self) -> tuple[KeyRecord, ...]:
        """The records to send to members. The mesh's first key is left out, because they have it already."""
        return tuple(KeyRecord(key.key, key.epoch, key.grace, key.phase) for key in self.held if key.epoch > 0)

    @property
    def pending_key(self) -> HeldKey | None:
        """The highest-ranking key that is installed but not in use yet, or None."""
        pending = [key for key in self.held if self.get_role(key) is KeyRole.PENDING]
        return max(pending, key=lambda key: key.rank, default=None)

    @property
    def seconds_until_next_drop(self) -> float | None:
        """The seconds until the next key is dropped, or None if no key is due to be."""
        return min((key.seconds_left for key in self.held if key.seconds_left), default=None)


def fingerprint(key: bytes) -> bytes:
    """Return the 4 bytes that identify the key to users and members. They reveal nothing about a random key."""
    return sha256(b"wesher cluster key" + key).digest()[:FINGERPRINT_SIZE]


def _get_role(key: HeldKey, primary: HeldKey) -> KeyRole:
    if key.key == primary.key:
        return KeyRole.PRIMARY
    return KeyRole.PENDING if key.rank > primary.rank else KeyRole.RETIRING


def merge_record(keys: ClusterKeys, record: KeyRecord, seconds_since_2020: int) -> ClusterKeys:
    """Return the ring with a member's `record` merged in, or the same object if nothing changes. A record is ignored if
    its epoch is too far in the future, or if its key has been dropped and would not become the primary."""
    if is_ahead_of_clock(record.epoch, seconds_since_2020):
        return keys
    grace = min(max(record.grace, MIN_GRACE_S), MAX_GRACE_S)
    received = HeldKey(record.key, record.epoch, record.phase, grace)

    # A key that we have dropped is accepted again if it would now be the primary. That can happen as follows: another
    # member still holds the key, and receives a record that raises the key's epoch. The key then outranks our primary,
    # so that member encrypts with it, and sends us the new record.
    would_be_primary = received.phase is KeyPhase.USED and received.rank > keys.primary.rank
    if not would_be_primary and any(dropped.fingerprint == received.fingerprint for dropped in keys.dropped):
        return keys

    for known in keys.held:
        if known.key == received.key:
            return _update_key(keys, known, received)
    return _add_key(keys, received)


def _update_key(keys: ClusterKeys, known: HeldKey, received: HeldKey) -> ClusterKeys:
    """Return the ring with the epoch, phase and grace of the `known` key raised to those that were `received`, or the
    same object if none of them is higher."""
    updated = replace(
        known,
        epoch=max(known.epoch, received.epoch),
        phase=max(known.phase, received.phase),
        grace=max(known.grace, received.grace),
    )
    if updated == known:
        return keys
    return _replace_held_keys(keys, tuple(updated if key is known else key for key in keys.held))


def install_key(keys: ClusterKeys, key: bytes, seconds_since_2020: int, grace: int) -> ClusterKeys:
    """Return the ring with an operator's new `key` installed, but not yet in use. Once it is used, the previous key is
    kept for `grace` seconds. If the ring is full, an unused key or else the least needed one is dropped at once."""
    new = HeldKey(key, _next_epoch(keys, seconds_since_2020), KeyPhase.INSTALLED, max(grace, MIN_GRACE_S))
    return _add_key(keys, new)


def use_key(keys: ClusterKeys, key_fingerprint: bytes) -> ClusterKeys:
    """Return the ring with this key marked as used, which makes it the primary unless a used key outranks it."""
    held = []
    for key in keys.held:
        if key.fingerprint == key_fingerprint:
            held.append(replace(key, phase=KeyPhase.USED))
        else:
            held.append(key)
    return _replace_held_keys(keys, tuple(held))


def replace_all_keys(keys: ClusterKeys, key: bytes, seconds_since_2020: int) -> ClusterKeys:
    """Return a ring that holds only `key` and lists the others as dropped, for when they have been compromised."""
    gone = [DroppedKey(other.fingerprint, KeyPhase.USED) for other in keys.held if other.key != key]
    new = HeldKey(key, _next_epoch(keys, seconds_since_2020))
    return ClusterKeys((new,), _trim_dropped_keys((*keys.dropped, *gone), {new.fingerprint}))


def apply_configured_key(keys: ClusterKeys, key: bytes) -> tuple[ClusterKeys, str | None]:
    """Return the ring for a node started with `--cluster-key`, and, if that key is passed over, the reason to log.

    A retiring or dropped `key` has been rotated out since it was configured, so the ring stays as it is. A pending one
    was copied from another node by the operator, and is used from now on. An unknown key replaces the whole ring."""
    key_fingerprint = fingerprint(key)
    if key == keys.primary.key:
        return keys, None
    if any(held.key == key and keys.get_role(held) is KeyRole.PENDING for held in keys.held):
        return use_key(keys, key_fingerprint), None
    if any(held.key == key for held in keys.held):
        return keys, "is being replaced by a rotation, so wesher uses the newer one"
    if any(gone.fingerprint == key_fingerprint and gone.phase is KeyPhase.USED for gone in keys.dropped):
        return keys, "was replaced by a rotation, so wesher uses the newer one"
    return ClusterKeys.from_key(key), None


def advance_time(keys: ClusterKeys, seconds: float, needed: Sequence[bytes] = ()) -> ClusterKeys:
    """Return the ring as it is `seconds` later, without the expired keys, or the same object if no key has a timer.

    A member that missed a rotation still depends on an old key. `needed` lists the fingerprints of the keys with which
    members last answered, most important first. Those keys are protected in two ways:

    - They move to the front of the ring, in that order, because a full ring evicts from the back.
    - If they are in the phase USED, they don't expire: their timers stay at MIN_GRACE_S or more.
    """
    if all(key.seconds_left is None for key in keys.held):
        return keys

    needed_positions = {key_fingerprint: position for position, key_fingerprint in enumerate(needed)}

    def get_position(key: HeldKey) -> int:
        """Return the key's position in `needed`. All other keys share the position after the last."""
        return needed_positions.get(key.fingerprint, len(needed_positions))

    held = []
    dropped = list(keys.dropped)
    for key in sorted(keys.held, key=get_position):
        seconds_left = _count_down(key, seconds, is_needed=key.fingerprint in needed_positions)
        if seconds_left == 0:
            dropped.append(DroppedKey(key.fingerprint, key.phase))
        else:
            held.append(replace(key, seconds_left=seconds_left))
    return ClusterKeys(tuple(held), _trim_dropped_keys(dropped))


def _count_down(key: HeldKey, seconds: float, *, is_needed: bool) -> float | None:
    """Return how long the key has left `seconds` later, or None if it never expires."""
    if key.seconds_left is None:
        return None
    minimum_s = MIN_GRACE_S if key.phase is KeyPhase.USED and is_needed else 0.0
    return max(minimum_s, key.seconds_left - seconds)


def _replace_held_keys(keys: ClusterKeys, held: tuple[HeldKey, ...]) -> ClusterKeys:
    """Return the ring with the keys `held`, restarting the timer of each key whose role has changed.

    The timer of every retiring key is also capped at the primary key's grace period. An attacker could rotate with a
    very long grace period, to keep the old keys valid. The cap lets the operator's next rotation cut that short.
    """
    former_primary = keys.primary
    # A timer is looked up by key and role, so a key that is new or has changed its role finds none.
    running_timers = {(key.key, _get_role(key, former_primary)): key.seconds_left for key in keys.held}

    held_fingerprints = {key.fingerprint for key in held}
    ring = ClusterKeys(held, _trim_dropped_keys(keys.dropped, held_fingerprints))
    primary = ring.primary

    timed_keys = []
    for key in ring.held:
        role = _get_role(key, primary)
        seconds_left = running_timers.get((key.key, role))
        if role is KeyRole.PENDING:
            seconds_left = _start_or_cap_timer(seconds_left, UNUSED_KEY_LIFETIME_S)
        elif role is KeyRole.RETIRING:
            seconds_left = _start_or_cap_timer(seconds_left, float(primary.grace))
        timed_keys.append(replace(key, seconds_left=seconds_left))  # the primary has no timer, so it gets None
    return replace(ring, held=tuple(timed_keys))


def _start_or_cap_timer(seconds_left: float | None, lifetime_s: float) -> float:
    """Return `lifetime_s` for a timer that isn't running yet (None), and otherwise the shorter of the two."""
    if seconds_left is None:
        return lifetime_s
    return min(seconds_left, lifetime_s)


def _add_key(keys: ClusterKeys, new: HeldKey) -> ClusterKeys:
    """Return the ring with `new` added, or the same object if there is no room for it.

    The last free slot is reserved for a key that outranks the primary. In a full ring, such a key replaces the least
    valuable key, unless it would be the least valuable one itself."""
    free_slots = MAX_HELD_KEYS - len(keys.held)
    if new.rank < keys.primary.rank and free_slots <= 1:
        return keys
    if free_slots > 0:
        return _replace_held_keys(keys, (*keys.held, new))

    least_valuable = _find_least_valuable_key(keys)
    are_both_unused = new.phase is KeyPhase.INSTALLED and least_valuable.phase is KeyPhase.INSTALLED
    if are_both_unused and new.rank < least_valuable.rank:
        return keys  # of two unused keys, the one with the lower rank is less valuable

    remaining_keys = [key for key in keys.held if key is not least_valuable]
    return _replace_held_keys(keys, (*remaining_keys, new))


def _find_least_valuable_key(keys: ClusterKeys) -> HeldKey:
    """Return the lowest-ranking unused key, since nothing was ever encrypted with it. If all keys have been used,
    return the one that members need least, but never the primary key."""
    unused_keys = [key for key in keys.held if key.phase is KeyPhase.INSTALLED]
    if unused_keys:
        return min(unused_keys, key=lambda key: key.rank)

    secondary_keys = [key for key in keys.held if key != keys.primary]
    return secondary_keys[-1]  # `advance_time` sorts the most needed keys to the front


def _next_epoch(keys: ClusterKeys, seconds_since_2020: int) -> int:
    """Return the epoch for a new key: the current time, raised if necessary to exceed that of every held key."""
    highest_epoch = max(key.epoch for key in keys.held)
    return min(max(seconds_since_2020, highest_epoch + 1), _U32_MAX)


def _trim_dropped_keys(dropped: Iterable[DroppedKey], held: Container[bytes] = ()) -> tuple[DroppedKey, ...]:
    """Return the last MAX_DROPPED_KEYS of `dropped`, leaving out those whose fingerprint is in `held`."""
    return tuple(gone for gone in dropped if gone.fingerprint not in held)[-MAX_DROPPED_KEYS:]
