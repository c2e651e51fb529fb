"""The cluster keys that a node holds. The tests cover each cell of the table in cluster_keys.py, and the effect of
time.

Nodes that have received the same records hold the same keys.
"""

from __future__ import annotations

from dataclasses import replace
from itertools import permutations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from wesher.common.state import cluster_keys as rotation
from wesher.common.state.cluster_keys import (
    MAX_DROPPED_KEYS,
    MAX_GRACE_S,
    MAX_HELD_KEYS,
    MIN_GRACE_S,
    UNUSED_KEY_LIFETIME_S,
    ClusterKeys,
    DroppedKey,
    HeldKey,
    KeyRole,
    advance_time,
    fingerprint,
    install_key,
    merge_record,
    replace_all_keys,
    use_key,
)
from wesher.common.wire.extensions import KeyPhase, KeyRecord
from wesher.common.wire.timestamps import MAX_CLOCK_SKEW_S

NOW = 216_000_000
DAY = 86_400
FIRST, SECOND, THIRD, FOURTH, FIFTH, SIXTH = (bytes([number]) * 32 for number in range(1, 7))
INSTALLED, USED = KeyPhase.INSTALLED, KeyPhase.USED


def record(key: bytes, epoch: int = NOW, phase: KeyPhase = INSTALLED, grace: int = DAY) -> KeyRecord:
    """Return the record of a key, as a member sends it."""
    return KeyRecord(key, epoch, grace, phase)


def get_roles(keys: ClusterKeys) -> dict[bytes, KeyRole]:
    """Return the role of each key."""
    return {key.key: keys.get_role(key) for key in keys.held}


def get_seconds_left(keys: ClusterKeys) -> dict[bytes, float | None]:
    """Return the seconds until each key is dropped."""
    return {key.key: key.seconds_left for key in keys.held}


def rotated() -> ClusterKeys:
    """Return a ring in which the second key has replaced the first."""
    return merge_record(ClusterKeys.from_key(FIRST), record(SECOND, phase=USED), NOW)


# --- records from members


def test_a_new_key_that_is_installed_decrypts_but_does_not_encrypt():
    """All members must have it first."""
    keys = merge_record(ClusterKeys.from_key(FIRST), record(SECOND), NOW)
    assert keys.raw_keys == (FIRST, SECOND)
    assert get_roles(keys) == {FIRST: KeyRole.PRIMARY, SECOND: KeyRole.PENDING}
    assert get_seconds_left(keys) == {FIRST: None, SECOND: DAY}
    assert keys.pending_key is not None
    assert keys.pending_key.key == SECOND


def test_a_new_key_that_is_already_used_encrypts_at_once():
    """The node was away when the key was installed. The old key still decrypts during the grace of the new one."""
    keys = rotated()
    assert keys.raw_keys == (SECOND, FIRST)
    assert get_seconds_left(keys) == {FIRST: DAY, SECOND: None}
    assert keys.pending_key is None


def test_an_installed_key_is_used_as_soon_as_a_member_uses_it():
    """The second record of a key has the phase USED."""
    keys = merge_record(merge_record(ClusterKeys.from_key(FIRST), record(SECOND), NOW), record(SECOND, phase=USED), NOW)
    assert keys == rotated()


def test_the_phase_of_a_key_never_goes_back():
    """A member that has only the first record still sends this one."""
    keys = rotated()
    assert merge_record(keys, record(SECOND, phase=INSTALLED), NOW) is keys


def test_a_known_record_changes_nothing():
    """Members send all their records with each push/pull."""
    keys = rotated()
    assert merge_record(keys, record(SECOND, phase=USED), NOW) is keys


def test_of_two_new_keys_the_higher_encrypts_and_both_decrypt():
    """Two halves of a mesh have each changed their key, and meet again."""
    for order in permutations((record(SECOND, NOW, USED), record(THIRD, NOW + 1, USED))):
        keys = ClusterKeys.from_key(FIRST)
        for one in order:
            keys = merge_record(keys, one, NOW + 1)
        assert keys.primary.key == THIRD
        assert set(keys.raw_keys) == {FIRST, SECOND, THIRD}


def test_of_two_keys_with_one_epoch_the_higher_fingerprint_encrypts():
    """All nodes must choose the same key."""
    both = [record(SECOND, NOW, USED), record(THIRD, NOW, USED)]
    highest = max((SECOND, THIRD), key=fingerprint)
    for order in permutations(both):
        keys = ClusterKeys.from_key(FIRST)
        for one in order:
            keys = merge_record(keys, one, NOW)
        assert keys.primary.key == highest


def test_a_younger_key_that_is_not_used_does_not_encrypt():
    """An operator has begun a change, and stopped."""
    keys = merge_record(rotated(), record(THIRD, NOW + 5), NOW + 5)
    assert keys.primary.key == SECOND
    assert get_roles(keys)[THIRD] is KeyRole.PENDING


@pytest.mark.covers("T-43")
@pytest.mark.parametrize(("ahead", "is_accepted"), [(MAX_CLOCK_SKEW_S, True), (MAX_CLOCK_SKEW_S + 1, False)])
def test_an_epoch_that_is_too_far_in_the_future_is_ignored(ahead, is_accepted):
    """Otherwise no operator could make a key with a higher epoch."""
    keys = ClusterKeys.from_key(FIRST)
    assert (merge_record(keys, record(SECOND, NOW + ahead, USED), NOW) is not keys) is is_accepted


@pytest.mark.covers("T-43")
@pytest.mark.parametrize(
    ("sent", "kept"),
    [
        (0, MIN_GRACE_S),
        (59, 60),
        (60, 60),
        (61, 61),
        (MAX_GRACE_S, MAX_GRACE_S),
        (MAX_GRACE_S + 1, MAX_GRACE_S),
        (0xFFFF_FFFF, 366 * DAY),
    ],
)
def test_a_grace_is_at_least_a_minute_and_at_most_a_year(sent, kept):
    """With a shorter one, a member could lock out all nodes that are away. With a longer one, it could fill the ring
    forever."""
    assert (
        get_seconds_left(merge_record(ClusterKeys.from_key(FIRST), record(SECOND, phase=USED, grace=sent), NOW))[FIRST]
        == kept
    )


def ring_of_four() -> ClusterKeys:
    """Return a ring with the primary key, two old keys, and a new key that is not used yet."""
    keys = merge_record(rotated(), record(THIRD, NOW + 1, USED), NOW + 1)
    return merge_record(keys, record(FOURTH, NOW + 2), NOW + 2)


OTHERS = [bytes([number]) * 32 for number in range(100, 100 + MAX_HELD_KEYS - 4)]
"""Old keys that were used. With them and three other used keys, the ring has one free place."""


def crowded() -> ClusterKeys:
    """Return a ring with one free place: the primary key, and old keys."""
    keys = merge_record(rotated(), record(THIRD, NOW + 1, USED), NOW + 1)
    for epoch, key in enumerate(OTHERS, 1):
        keys = merge_record(keys, record(key, epoch, USED), NOW)
    assert len(keys.held) == MAX_HELD_KEYS - 1
    return keys


def full() -> ClusterKeys:
    """Return a ring without a free place: the keys of `crowded`, and a new key that is not used yet."""
    return merge_record(crowded(), record(FOURTH, NOW + 2), NOW + 2)


def test_a_full_ring_takes_no_unused_key_that_is_lower():
    """No other key is dropped early for it."""
    keys = merge_record(crowded(), record(FOURTH, NOW + 5), NOW + 5)
    assert merge_record(keys, record(FIFTH, NOW + 4), NOW + 5) is keys


def test_in_a_full_ring_an_unused_key_replaces_a_lower_unused_key():
    """So the order of the records does not matter. All nodes hold the same keys, and an operator can use one of
    them."""
    keys = merge_record(full(), record(FIFTH, NOW + 3), NOW + 3)
    assert set(keys.raw_keys) == {FIRST, SECOND, THIRD, *OTHERS, FIFTH}


def test_in_a_full_ring_a_used_key_replaces_an_unused_key():
    """No message was encrypted with the unused key, but members encrypt with the other one."""
    keys = merge_record(full(), record(FIFTH, NOW + 3, USED), NOW + 3)
    assert keys.primary.key == FIFTH
    assert set(keys.raw_keys) == {FIRST, SECOND, THIRD, *OTHERS, FIFTH}
    keys = merge_record(crowded(), record(FOURTH, NOW + 9), NOW + 9)
    assert set(merge_record(keys, record(FIFTH, NOW + 3, USED), NOW + 9).raw_keys) == {*crowded().raw_keys, FIFTH}


@pytest.mark.covers("T-44")
def test_old_keys_leave_a_place_for_a_new_key():
    """Otherwise a member could invent old keys, and operators could not change the key any more."""
    assert merge_record(crowded(), record(FIFTH, 99, USED), NOW) is not None
    assert merge_record(crowded(), record(FIFTH, 99, USED), NOW).raw_keys == crowded().raw_keys
    assert FOURTH in full().raw_keys


def test_old_keys_do_not_replace_the_key_that_an_operator_installs():
    """Members that hold other old keys also send records of them during a change."""
    keys = full()
    assert merge_record(keys, record(FIFTH, 99, USED), NOW) is keys


@pytest.mark.covers("T-44")
@pytest.mark.parametrize("phase", [INSTALLED, USED])
def test_in_a_ring_full_of_used_keys_a_new_key_replaces_the_last_that_came(phase):
    """So each node takes the next key of an operator, and the highest key of the members. The oldest keys stay."""
    keys = merge_record(full(), record(FOURTH, NOW + 2, USED), NOW + 2)
    new = merge_record(keys, record(FIFTH, NOW + 3, phase), NOW + 3)
    assert set(new.raw_keys) == {FIRST, SECOND, THIRD, *OTHERS[:-1], FOURTH, FIFTH}


def test_a_full_ring_does_not_extend_the_time_of_its_oldest_key():
    """The key has only ten seconds left."""
    keys = advance_time(full(), DAY - 10)
    assert get_seconds_left(merge_record(keys, record(FOURTH, NOW + 2, USED), NOW + 2))[FIRST] == 10


def exchange_records(*parts: ClusterKeys) -> list[ClusterKeys]:
    """Return the rings after all parts of a mesh have exchanged their records."""
    rings = list(parts)
    for _ in range(2):
        for sender in list(rings):
            for sent_record in sender.records:
                rings = [merge_record(keys, sent_record, NOW) for keys in rings]
    return rings


def change_keys_apart(part: int, times: int) -> ClusterKeys:
    """Return the ring of a part of the mesh in which an operator has changed the key this many times."""
    keys = ClusterKeys.from_key(FIRST)
    for number in range(times):
        new = bytes([100 + part, number]) * 16
        keys = use_key(install_key(keys, new, NOW - part, DAY), fingerprint(new))
    return keys


def test_three_parts_of_a_mesh_agree_after_three_key_changes_in_each():
    """If a part had no room for the newest key of another, the two could not talk."""
    rings = exchange_records(*(change_keys_apart(part, 3) for part in range(3)))
    assert len({keys.raw_keys for keys in rings}) == 1
    assert len(rings[0].raw_keys) == 10


@pytest.mark.parametrize("times", [5, 10])
def test_parts_of_a_mesh_agree_on_the_primary_key_after_many_key_changes(times):
    """The parts may hold different old keys, but each gets the newest one."""
    rings = exchange_records(*(change_keys_apart(part, times) for part in range(3)))
    assert len({keys.primary for keys in rings}) == 1


def test_nodes_hold_the_same_keys_if_many_keys_are_installed_at_once():
    """For example, every machine may run the command at midnight. Otherwise no key could be used until all are
    dropped."""
    rings = exchange_records(
        *(install_key(ClusterKeys.from_key(FIRST), bytes([number]) * 32, NOW, DAY) for number in range(10, 40))
    )
    assert len({keys.raw_keys for keys in rings}) == 1


def test_the_younger_of_two_unused_keys_stays():
    """An operator will continue with this one."""
    keys = merge_record(merge_record(rotated(), record(THIRD, NOW + 1), NOW + 1), record(FOURTH, NOW + 2), NOW + 2)
    assert keys.pending_key is not None
    assert keys.pending_key.key == FOURTH
    assert keys.raw_keys == (SECOND, FOURTH, THIRD, FIRST)
    for key in OTHERS:
        keys = merge_record(keys, record(key, 1, USED), NOW)
    keys = merge_record(keys, record(FIFTH, NOW + 3, USED), NOW + 3)
    assert set(keys.raw_keys) == {FIRST, SECOND, THIRD, *OTHERS[:-1], FOURTH, FIFTH}
    keys = merge_record(keys, record(SIXTH, NOW + 4, USED), NOW + 4)
    assert set(keys.raw_keys) == {FIRST, SECOND, *OTHERS[:-1], FOURTH, FIFTH, SIXTH}


# --- the keys that members need


NEEDED = [fingerprint(SECOND), fingerprint(FIRST)]


@pytest.mark.parametrize("phase", KeyPhase)
def test_invented_keys_do_not_replace_the_keys_that_members_need(phase):
    """A member sends other keys to each node. Afterwards the nodes still have a key in common."""
    keys = crowded()
    for number in range(3 * MAX_HELD_KEYS):
        keys = merge_record(keys, record(bytes([200 + number]) * 32, NOW + 9 + number, phase, 0), NOW + number)
        keys = advance_time(keys, 60, NEEDED)
    assert {FIRST, SECOND} < set(keys.raw_keys)
    assert len(keys.held) <= MAX_HELD_KEYS


def test_the_keys_of_the_members_known_longest_are_the_last_to_go():
    """An attacker can invent members that answer under other keys, but these are known for a shorter time."""
    keys = advance_time(crowded(), 1, [fingerprint(OTHERS[-1]), fingerprint(FIRST), fingerprint(SIXTH)])
    assert [key.key for key in keys.held] == [OTHERS[-1], FIRST, SECOND, THIRD, *OTHERS[:-1]]


def test_a_key_that_a_member_needs_is_kept_for_another_minute():
    """The member may have no newer key. When it has one, or is forgotten, the others may still need the minute."""
    keys = advance_time(rotated(), 2 * DAY, NEEDED)
    assert get_seconds_left(keys) == {FIRST: MIN_GRACE_S, SECOND: None}
    assert advance_time(rotated(), 100, NEEDED).seconds_until_next_drop == DAY - 100
    assert get_seconds_left(advance_time(keys, 59)) == {FIRST: 1, SECOND: None}
    assert advance_time(keys, 60).raw_keys == (SECOND,)


def test_no_member_needs_a_key_that_was_never_used():
    """No ping was ever encrypted with it, so a member with this fingerprint has a forged one."""
    keys = merge_record(ClusterKeys.from_key(FIRST), record(SECOND), NOW)
    assert advance_time(keys, DAY, NEEDED).raw_keys == (FIRST,)


def test_a_dropped_key_comes_back_if_it_is_the_highest():
    """A member still had it, and got a record with a new epoch. This member encrypts with it from now on."""
    keys = advance_time(rotated(), DAY)
    assert merge_record(keys, record(THIRD, NOW - 1, USED), NOW) is not keys
    assert merge_record(keys, record(FIRST, NOW - 1, USED), NOW) is keys
    assert merge_record(keys, record(FIRST, NOW + 1, INSTALLED), NOW) is keys
    keys = merge_record(keys, record(FIRST, NOW + 1, USED), NOW)
    assert keys.raw_keys == (FIRST, SECOND)
    assert keys.dropped == ()


def test_a_held_key_gets_the_higher_epoch_and_grace():
    """An operator who sets a key by hand does this at another time on each node. But all nodes need the same order of
    keys."""
    keys = replace_all_keys(ClusterKeys.from_key(FIRST), SECOND, NOW)
    keys = merge_record(keys, record(THIRD, NOW + 5, USED, grace=100), NOW + 10)
    assert keys.primary.key == THIRD
    keys = merge_record(keys, record(SECOND, NOW + 10, USED, grace=200), NOW + 10)
    assert keys.primary.key == SECOND
    assert get_seconds_left(keys) == {SECOND: None, THIRD: 200}


# --- dropped keys


def test_a_replaced_key_is_dropped_after_its_grace():
    """The key still decrypts until then."""
    keys = advance_time(rotated(), DAY - 1)
    assert keys.raw_keys == (SECOND, FIRST)
    assert get_seconds_left(keys)[FIRST] == 1
    keys = advance_time(keys, 1)
    assert keys.raw_keys == (SECOND,)
    assert keys.dropped == (DroppedKey(fingerprint(FIRST), USED),)


def test_no_old_key_stays_longer_than_the_grace_of_the_latest_change():
    """An attacker may have given a grace of a year to an earlier key. A longer grace changes nothing."""
    keys = merge_record(advance_time(rotated(), 10), record(THIRD, NOW + 1, USED, grace=100), NOW + 1)
    assert get_seconds_left(keys) == {FIRST: 100, SECOND: 100, THIRD: None}
    keys = merge_record(advance_time(keys, 10), record(FOURTH, NOW + 2, USED), NOW + 2)
    assert get_seconds_left(keys) == {FIRST: 90, SECOND: 90, THIRD: DAY, FOURTH: None}


def test_a_dropped_key_does_not_come_back():
    """Members that drop it later still send its record."""
    keys = advance_time(merge_record(rotated(), record(THIRD, NOW + 1, USED), NOW + 1), DAY)
    assert keys.raw_keys == (THIRD,)
    assert merge_record(keys, record(SECOND, phase=USED), NOW + 1) is keys
    assert merge_record(keys, record(SECOND), NOW + 1) is keys


def test_a_new_key_that_is_not_used_for_a_day_is_dropped():
    """An operator has begun a change, and not continued."""
    keys = advance_time(merge_record(ClusterKeys.from_key(FIRST), record(SECOND), NOW), UNUSED_KEY_LIFETIME_S)
    assert keys.raw_keys == (FIRST,)
    assert merge_record(keys, record(SECOND), NOW) is keys


def test_a_key_that_was_dropped_unused_comes_back_when_it_is_used():
    """In another part of the mesh, an operator has used it just in time."""
    keys = advance_time(merge_record(ClusterKeys.from_key(FIRST), record(SECOND), NOW), UNUSED_KEY_LIFETIME_S)
    keys = merge_record(keys, record(SECOND, phase=USED), NOW)
    assert keys.raw_keys == (SECOND, FIRST)
    assert keys.dropped == ()
    assert get_seconds_left(keys) == {FIRST: DAY, SECOND: None}


def test_the_only_key_is_never_dropped():
    """The only key is the primary key, which has no time limit."""
    keys = ClusterKeys.from_key(FIRST)
    assert advance_time(keys, 1e9) is keys
    assert keys.seconds_until_next_drop is None


def test_the_next_drop_is_that_of_the_key_with_the_least_time_left():
    """The caller must advance the time again then."""
    keys = merge_record(advance_time(rotated(), 10), record(THIRD, NOW + 1, USED), NOW + 1)
    assert keys.seconds_until_next_drop == DAY - 10
    assert advance_time(keys, DAY - 10).seconds_until_next_drop == 10


def test_the_number_of_dropped_keys_that_are_remembered_is_limited():
    """The latest ones are remembered."""
    keys = ClusterKeys.from_key(FIRST)
    names = [number.to_bytes(32) for number in range(10, 10 + MAX_DROPPED_KEYS + 5)]
    for number, key in enumerate(names):
        keys = advance_time(merge_record(keys, record(key, NOW + number, USED), NOW + number), DAY)
    assert len(keys.dropped) == 32
    assert keys.dropped[-1] == DroppedKey(fingerprint(names[-2]), USED)
    assert DroppedKey(fingerprint(FIRST), USED) not in keys.dropped


# --- commands of an operator


def test_a_new_key_is_installed_and_used_and_then_the_old_one_is_dropped():
    """The new key is installed and then used, and the old one is dropped after the grace."""
    keys = install_key(ClusterKeys.from_key(FIRST), SECOND, NOW, 3600)
    assert keys.records == (record(SECOND, NOW, INSTALLED, 3600),)
    keys = use_key(keys, fingerprint(SECOND))
    assert keys.records == (record(SECOND, NOW, USED, 3600),)
    assert get_seconds_left(keys) == {FIRST: 3600, SECOND: None}
    assert advance_time(keys, 3600).raw_keys == (SECOND,)


def test_a_new_key_is_higher_than_all_held_keys():
    """This holds even if the clock was set back."""
    keys = install_key(rotated(), THIRD, NOW - 100, DAY)
    assert keys.pending_key is not None
    assert keys.pending_key.epoch == NOW + 1


@pytest.mark.covers("T-44")
def test_an_operator_can_always_install_a_new_key():
    """In a full ring, the key that came last is removed for it. The primary key stays."""
    keys = merge_record(full(), record(FOURTH, NOW + 2, USED), NOW + 2)
    new = install_key(keys, FIFTH, NOW + 3, DAY)
    assert set(new.raw_keys) == {FIRST, SECOND, THIRD, *OTHERS[:-1], FOURTH, FIFTH}
    assert new.primary.key == FOURTH
    assert get_seconds_left(new)[SECOND] == get_seconds_left(keys)[SECOND]
    assert set(install_key(crowded(), FIFTH, NOW + 3, DAY).raw_keys) == {*crowded().raw_keys, FIFTH}


def test_no_record_of_the_first_key_is_sent():
    """Every member that can read the message has this key. But a key with epoch 1 has a record."""
    assert ClusterKeys.from_key(FIRST).records == ()
    assert merge_record(ClusterKeys.from_key(FIRST), record(SECOND, 1), NOW).records == (record(SECOND, 1),)


def test_replacing_all_keys_leaves_only_the_new_key():
    """An attacker may have the old keys, so there is no grace."""
    keys = replace_all_keys(ring_of_four(), FIFTH, NOW)
    assert keys.raw_keys == (FIFTH,)
    assert {gone.fingerprint for gone in keys.dropped} == set(map(fingerprint, (FIRST, SECOND, THIRD, FOURTH)))
    for key in (FIRST, SECOND, THIRD, FOURTH):
        assert merge_record(keys, record(key, NOW, USED), NOW) is keys


def test_all_keys_can_be_replaced_by_the_primary_key():
    """This drops the old keys early. An operator can also bring back a dropped key."""
    keys = replace_all_keys(rotated(), SECOND, NOW + 5)
    assert keys.raw_keys == (SECOND,)
    assert keys.dropped == (DroppedKey(fingerprint(FIRST), USED),)
    back = replace_all_keys(keys, FIRST, NOW + 9)
    assert back.raw_keys == (FIRST,)
    assert back.dropped == (DroppedKey(fingerprint(SECOND), USED),)
    assert back.primary.epoch > keys.primary.epoch


# --- a key from the options


@pytest.mark.parametrize(
    ("keys", "key", "primary", "has_remark"),
    [
        (rotated(), SECOND, SECOND, False),
        (rotated(), FIRST, SECOND, True),
        (advance_time(rotated(), DAY), FIRST, SECOND, True),
        (rotated(), THIRD, THIRD, False),
        (advance_time(rotated(), DAY), THIRD, THIRD, False),
        (install_key(ClusterKeys.from_key(FIRST), SECOND, NOW, DAY), THIRD, THIRD, False),
        (install_key(ClusterKeys.from_key(FIRST), SECOND, NOW, DAY), FIRST, FIRST, False),
        (install_key(ClusterKeys.from_key(FIRST), SECOND, NOW, DAY), SECOND, SECOND, False),
        (
            advance_time(install_key(ClusterKeys.from_key(FIRST), SECOND, NOW, DAY), UNUSED_KEY_LIFETIME_S),
            SECOND,
            SECOND,
            False,
        ),
    ],
)
def test_a_configured_key_is_used_unless_it_was_replaced(keys, key, primary, has_remark):
    """If it was replaced, the options are older than the state file."""
    new, remark = rotation.apply_configured_key(keys, key)
    assert new.primary.key == primary
    assert (remark is not None) is has_remark


def test_an_unknown_configured_key_replaces_all_keys():
    """An unknown key belongs to another cluster. The Go wesher does the same."""
    assert rotation.apply_configured_key(rotated(), THIRD) == (ClusterKeys.from_key(THIRD), None)


# --- random histories

KEYS = st.sampled_from((SECOND, THIRD, FOURTH))
RECORDS = st.builds(
    KeyRecord, KEYS, st.integers(NOW, NOW + 3), st.sampled_from((60, 90, DAY)), st.sampled_from(tuple(KeyPhase))
)


@pytest.mark.full
@settings(max_examples=300)
@given(st.lists(RECORDS, max_size=8), st.randoms(use_true_random=False))
def test_the_order_of_the_records_does_not_matter(records, rng):
    """Nodes with the same records hold the same keys, have the same primary key, and send the same records."""
    shuffled = list(records)
    rng.shuffle(shuffled)
    results = []
    for order in (records, shuffled, [*shuffled, *records]):
        keys = ClusterKeys.from_key(FIRST)
        for one in order:
            keys = merge_record(keys, one, NOW)
        results.append((keys.primary.key, set(keys.raw_keys), frozenset(keys.records)))
    assert results[0] == results[1] == results[2]


@pytest.mark.covers("T-43")
@settings(max_examples=300)
@given(st.lists(RECORDS | st.integers(0, 100), max_size=12))
def test_no_used_key_is_dropped_before_the_shortest_grace_is_over(steps):
    """The grace begins when the key no longer encrypts. The primary key is never dropped."""
    keys, clock = ClusterKeys.from_key(FIRST), 0
    encrypted_at = {FIRST: 0}
    for step in steps:
        before = keys
        if isinstance(step, int):
            clock += step
            keys = advance_time(keys, step)
        else:
            keys = merge_record(keys, step, NOW)
            encrypted_at[before.primary.key] = clock
        encrypted_at[keys.primary.key] = clock
        assert 1 <= len(keys.held) <= MAX_HELD_KEYS
        assert keys.raw_keys[0] == keys.primary.key
        for gone in {key.key for key in before.held} - {key.key for key in keys.held}:
            if gone in encrypted_at:
                assert clock - encrypted_at[gone] >= MIN_GRACE_S


@pytest.mark.parametrize(
    "bad",
    [
        lambda: HeldKey(b"short"),
        lambda: HeldKey(FIRST, epoch=-1),
        lambda: HeldKey(FIRST, epoch=1 << 32),
        lambda: HeldKey(FIRST, grace=MIN_GRACE_S - 1),
        lambda: HeldKey(FIRST, grace=1 << 32),
        lambda: HeldKey(FIRST, seconds_left=-1),
        lambda: HeldKey(FIRST, seconds_left=(1 << 32) + 1),
        lambda: ClusterKeys(()),
        lambda: ClusterKeys((HeldKey(FIRST, phase=INSTALLED),)),
        lambda: ClusterKeys((HeldKey(FIRST), HeldKey(FIRST, epoch=1))),
        lambda: ClusterKeys(tuple(HeldKey(bytes([number]) * 32) for number in range(MAX_HELD_KEYS + 1))),
    ],
)
def test_keys_with_impossible_values_are_refused(bad):
    """Such keys may come from a damaged state file."""
    with pytest.raises(ValueError):  # noqa: PT011 - any sentence will do
        bad()


def test_the_highest_values_are_accepted():
    """Epoch, grace and time left are u32."""
    most = (1 << 32) - 1
    assert HeldKey(FIRST, most, USED, most, most).rank == (most, fingerprint(FIRST))


@pytest.mark.covers("T-45")
def test_a_repr_never_shows_a_key():
    """A repr may get into a log."""
    keys = rotated()
    shown = repr((keys, keys.records, replace(keys.primary)))
    assert repr(FIRST)[2:-1] not in shown
    assert repr(SECOND)[2:-1] not in shown


def test_keys_have_different_fingerprints():
    """The fingerprint of a key must be the same in all versions."""
    assert fingerprint(bytes(32)).hex() == "18a964df"
    assert len({fingerprint(key) for key in (FIRST, SECOND, THIRD, FOURTH, FIFTH)}) == 5
