"""The cluster keys that this node holds: its ring. The primary key encrypts, and all keys decrypt.

To replace the primary key, all members first get a new key, and then all encrypt with it. They still decrypt with the
old key for some time: the grace of the new key.

Members send a record of each key: its epoch (when it was made), phase and grace. For each key, a node keeps the highest
epoch, phase and grace that it has received. So all members that have exchanged records hold the same keys, in whatever
order the records came. The primary key is the used key with the highest rank, which is (epoch, fingerprint).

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

These times count only while the node runs. So no key is dropped because the node was off for a month.

**A key is needed** if a remembered member last answered a ping under it, because this member may have no newer key.

Every node with the cluster key can send records, also other ones to each member. Such keys must not displace the last
key that the members have in common. So the ring is in the order of need: first the keys that members need, those of the
members known longest before others, then all other keys as they came. If the ring is full, a key that is higher than
the primary key replaces the last one. A lower key gets no place then, and never the last place.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field, replace
from enum import Enum
from hashlib import sha256
from typing import Final

from wesher.mesh.metadata import FINGERPRINT_SIZE
from wesher.swim.members import is_ahead_of_clock
from wesher.wire.extensions import KeyPhase, KeyRecord
from wesher.wire.limits import CLUSTER_KEY_SIZE

MIN_GRACE_S: Final = 60
"""A member may get a new key only with its next push/pull, and must understand the others until then."""

MAX_GRACE_S: Final = 366 * 86_400
"""A longer grace in a record is reduced to this one."""

UNUSED_KEY_LIFETIME_S: Final = 86_400.0
"""Seconds after which a key that was installed and never used is dropped."""

MAX_HELD_KEYS: Final = 12
"""The most keys in the ring. If a mesh is cut into three parts, and each changes its key three times, there are ten."""

MAX_DROPPED_KEYS: Final = 32
"""The number of dropped keys that are remembered, the latest ones. So a late record does not bring such a key back."""

_U32_MAX: Final = 0xFFFF_FFFF


class KeyRole(Enum):
    """Whether a key encrypts, is not used yet, or was replaced. `wesher key list --json` shows the values."""

    PRIMARY = "seals"
    PENDING = "coming"
    RETIRING = "going"


@dataclass(frozen=True, slots=True)
class HeldKey:
    """A cluster key that this node holds. Values out of range raise ValueError.

    key             32 bytes
    epoch           when the key was made, in seconds since 2020, u32; 0 for the cluster's first key
    grace           seconds for which the keys that it replaces are kept, u32
    seconds_left    seconds until it is dropped, or until it is closed in a mesh with an owner (ordered_keys.py). It is
                    0 for a closed key, and None for the primary key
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
        """4 bytes of a hash, by which commands, logs and other members name this key."""
        return fingerprint(self.key)

    @property
    def is_closed(self) -> bool:
        """Whether the key decrypts only key requests."""
        return self.seconds_left == 0

    @property
    def rank(self) -> tuple[int, bytes]:
        """The order of the keys. The used key with the highest rank is the primary key."""
        return self.epoch, self.fingerprint


@dataclass(frozen=True, slots=True)
class DroppedKey:
    """A key that was in the ring: its fingerprint (4 bytes), and the phase that it had reached."""

    fingerprint: bytes
    phase: KeyPhase


@dataclass(frozen=True, slots=True)
class ClusterKeys:
    """The keys that this node holds (its ring, in the order of need), and those that it has dropped. Each change makes
    a new object.

    ValueError is raised if no held key is used, if there are more than MAX_HELD_KEYS, or if one is there twice."""

    held: tuple[HeldKey, ...]
    dropped: tuple[DroppedKey, ...] = ()

    def __post_init__(self) -> None:
        if not any(key.phase is KeyPhase.USED for key in self.held):
            raise ValueError("no key to encrypt with")
        if len(self.held) > MAX_HELD_KEYS or len({key.key for key in self.held}) != len(self.held):
            raise ValueError("too many keys, or one twice")

    @classmethod
    def from_key(cls, key: bytes) -> ClusterKeys:
        """Return the ring of a cluster that never changed its key."""
        return cls((HeldKey(key),))

    @property
    def primary(self) -> HeldKey:
        """The primary key, which encrypts."""
        return max((key for key in self.held if key.phase is KeyPhase.USED), key=lambda key: key.rank)

    def get_role(self, key: HeldKey) -> KeyRole:
        """Return whether a held key encrypts, is not used yet, or was replaced."""
        return _get_role(key, self.primary)

    @property
    def raw_keys(self) -> tuple[bytes, ...]:
        """The held keys as bytes, in the order in which decryption tries them: the primary key, then the youngest."""
        others = sorted((key for key in self.held if key != self.primary), key=lambda key: key.rank, reverse=True)
        return tuple(key.key for key in (self.primary, *others))

    @property
    def open_keys(self) -> tuple[bytes, ...]:
        """Those of `raw_keys` that decrypt gossip."""
        closed = self.closed_keys
        return tuple(key for key in self.raw_keys if key not in closed)

    @property
    def closed_keys(self) -> tuple[bytes, ...]:
        """The keys that decrypt only key requests."""
        return tuple(key.key for key in self.held if key.is_closed)

    @property
    def fingerprints(self) -> tuple[bytes, ...]:
        """The fingerprints of `open_keys`, which the node announces."""
        return tuple(map(fingerprint, self.open_keys))

    @property
    def records(self) -> tuple[KeyRecord, ...]:
        """The records to send to members, for each held key except the cluster's first one, which members have
        already."""
        return tuple(KeyRecord(key.key, key.epoch, key.grace, key.phase) for key in self.held if key.epoch > 0)

    @property
    def pending_key(self) -> HeldKey | None:
        """The installed key that is not used yet, the highest if there are several; None if there is none."""
        pending = [key for key in self.held if self.get_role(key) is KeyRole.PENDING]
        return max(pending, key=lambda key: key.rank, default=None)

    @property
    def seconds_until_next_drop(self) -> float | None:
        """The seconds until the next key is dropped or closed; None if there is none."""
        return min((key.seconds_left for key in self.held if key.seconds_left), default=None)


def digest_key(key: bytes) -> bytes:
    """Return the hash by which an owner's order names the key. It reveals nothing about a random key."""
    return sha256(b"wesher cluster key" + key).digest()


def fingerprint(key: bytes) -> bytes:
    """Return the first 4 bytes of this hash. They name the key for users and members."""
    return digest_key(key)[:FINGERPRINT_SIZE]


def _get_role(key: HeldKey, primary: HeldKey) -> KeyRole:
    if key.key == primary.key:
        return KeyRole.PRIMARY
    return KeyRole.PENDING if key.rank > primary.rank else KeyRole.RETIRING


def merge_record(keys: ClusterKeys, record: KeyRecord, seconds_since_2020: int) -> ClusterKeys:
    """Return the ring after a member has sent `record`. If that changes nothing, return the same object."""
    if is_ahead_of_clock(record.epoch, seconds_since_2020):
        return keys
    known = next((key for key in keys.held if key.key == record.key), None)
    grace = min(max(record.grace, MIN_GRACE_S), MAX_GRACE_S)
    received = HeldKey(record.key, record.epoch, record.phase, grace)
    # A dropped key can become the highest again, because a member that still had it got a record with a new epoch.
    is_primary = received.phase is KeyPhase.USED and received.rank > keys.primary.rank
    if not is_primary and any(gone.fingerprint == received.fingerprint for gone in keys.dropped):
        return keys
    if known is None:
        return _add_key(keys, received)
    higher = replace(
        known,
        epoch=max(known.epoch, received.epoch),
        phase=max(known.phase, received.phase),
        grace=max(known.grace, received.grace),
    )
    if higher == known:
        return keys
    return replace_held_keys(keys, tuple(higher if key is known else key for key in keys.held))


def install_key(keys: ClusterKeys, key: bytes, seconds_since_2020: int, grace: int) -> ClusterKeys:
    """Return the ring with an operator's new `key`, which is not used yet. When it is used, the former key is kept for
    `grace` seconds. If the ring is full, the key that is needed least is dropped at once."""
    new = HeldKey(key, next_epoch(keys, seconds_since_2020), KeyPhase.INSTALLED, max(grace, MIN_GRACE_S))
    return _add_key(keys, new)


def use_key(keys: ClusterKeys, key_fingerprint: bytes) -> ClusterKeys:
    """Return the ring in which the key with this fingerprint encrypts, unless a higher one does already."""
    held = tuple(replace(key, phase=KeyPhase.USED) if key.fingerprint == key_fingerprint else key for key in keys.held)
    return replace_held_keys(keys, held)


def replace_all_keys(keys: ClusterKeys, key: bytes, seconds_since_2020: int) -> ClusterKeys:
    """Return a ring with `key` alone. This is for the case that an attacker has the other keys."""
    gone = [DroppedKey(other.fingerprint, KeyPhase.USED) for other in keys.held if other.key != key]
    new = HeldKey(key, next_epoch(keys, seconds_since_2020))
    return ClusterKeys((new,), _trim_dropped_keys((*keys.dropped, *gone), {new.fingerprint}))


def apply_configured_key(keys: ClusterKeys, key: bytes) -> tuple[ClusterKeys, str | None]:
    """Return the ring of a node that is started with `--cluster-key`. If that key is not used, also return the reason
    for the log, else None.

    If `key` is retiring or was dropped, it was replaced since it was written into the options. Then the ring stays the
    same. If `key` is pending, the operator has copied it from another node, and it is used from now on. An unknown key
    replaces the ring."""
    name = fingerprint(key)
    if key == keys.primary.key:
        return keys, None
    if any(held.key == key and keys.get_role(held) is KeyRole.PENDING for held in keys.held):
        return use_key(keys, name), None
    if any(held.key == key for held in keys.held):
        return keys, "is being replaced by a rotation, so wesher uses the newer one"
    if any(gone.fingerprint == name and gone.phase is KeyPhase.USED for gone in keys.dropped):
        return keys, "was replaced by a rotation, so wesher uses the newer one"
    return ClusterKeys.from_key(key), None


def advance_time(keys: ClusterKeys, seconds: float, needed: Sequence[bytes] = ()) -> ClusterKeys:
    """Return the ring `seconds` later, without the keys whose time is over; the same object if no key has a time.

    `needed` has the fingerprints of the keys that members need, the most important first. These keys have at least
    MIN_GRACE_S left."""
    if all(key.seconds_left is None for key in keys.held):
        return keys
    places = {name: place for place, name in enumerate(needed)}

    def get_time_left(key: HeldKey) -> float | None:
        if key.seconds_left is None:
            return None
        shortest = MIN_GRACE_S if key.phase is KeyPhase.USED and key.fingerprint in places else 0.0
        return max(shortest, key.seconds_left - seconds)

    in_order = sorted(keys.held, key=lambda key: places.get(key.fingerprint, len(places)))
    held = [replace(key, seconds_left=get_time_left(key)) for key in in_order]
    gone = [DroppedKey(key.fingerprint, key.phase) for key in held if key.seconds_left == 0]
    return ClusterKeys(
        tuple(key for key in held if key.seconds_left != 0), _trim_dropped_keys((*keys.dropped, *gone), set())
    )


def replace_held_keys(keys: ClusterKeys, held: tuple[HeldKey, ...]) -> ClusterKeys:
    """Return the ring with the keys `held`. The time until a key is dropped begins again if its role has changed. No
    replaced key stays longer than the grace of the primary key, whatever an attacker gave to earlier ones."""
    former_primary = keys.primary
    times_left = {(key.key, _get_role(key, former_primary)): key.seconds_left for key in keys.held}
    new = ClusterKeys(held, _trim_dropped_keys(keys.dropped, {key.fingerprint for key in held}))
    primary = new.primary
    limits = {KeyRole.PRIMARY: None, KeyRole.PENDING: UNUSED_KEY_LIFETIME_S, KeyRole.RETIRING: float(primary.grace)}

    def timed(key: HeldKey) -> HeldKey:
        role = _get_role(key, primary)
        times = (times_left.get((key.key, role)), limits[role])
        return replace(key, seconds_left=min((time for time in times if time is not None), default=None))

    return replace(new, held=tuple(map(timed, new.held)))


def _add_key(keys: ClusterKeys, new: HeldKey) -> ClusterKeys:
    """Return the ring with the key `new`; the same object if there is no room for it.

    In a full ring, `new` replaces the lowest key that was never used, because no message was ever encrypted with it. If
    there is none, `new` replaces the key that is needed least."""
    is_old = new.rank < keys.primary.rank
    if len(keys.held) < MAX_HELD_KEYS - is_old:
        return replace_held_keys(keys, (*keys.held, new))
    unused = sorted((key for key in keys.held if key.phase is KeyPhase.INSTALLED), key=lambda key: key.rank)
    if is_old or (new.phase is KeyPhase.INSTALLED and unused and new.rank < unused[0].rank):
        return keys
    removed = (*unused, *(key for key in reversed(keys.held) if key != keys.primary))[0]
    return replace_held_keys(keys, (*(key for key in keys.held if key is not removed), new))


def next_epoch(keys: ClusterKeys, seconds_since_2020: int) -> int:
    """Return the epoch of a new key: the present time, or more if a held key is as new."""
    return min(max(seconds_since_2020, *(key.epoch + 1 for key in keys.held)), _U32_MAX)


def _trim_dropped_keys(dropped: Iterable[DroppedKey], held: set[bytes]) -> tuple[DroppedKey, ...]:
    """Return the latest dropped keys, without those that are held."""
    return tuple(gone for gone in dropped if gone.fingerprint not in held)[-MAX_DROPPED_KEYS:]
