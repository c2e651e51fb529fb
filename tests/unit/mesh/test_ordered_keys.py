"""The cluster keys in a mesh with an owner: each row of the table in ordered_keys.py, and what evicted nodes get."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.lab.owner import Owner
from wesher.mesh.cluster_keys import MAX_HELD_KEYS, ClusterKeys, HeldKey, KeyRole, digest_key
from wesher.mesh.key_holders import KeyHolders
from wesher.mesh.ordered_keys import (
    CLOSE_DELAY_S,
    add_key,
    advance_time,
    choose_encryption_key,
    find_ordered_key,
    find_recipient,
    may_evicted_node_have_key,
)
from wesher.mesh.statements import KeyOrder, Statements, read_statement
from wesher.wire.extensions import KeyPhase, KeyRequest, SignedStatement

NOW = 220_000_000
DAY = 86_400
FIRST, SECOND, THIRD = (bytes([number]) * 32 for number in range(1, 4))
OWNER = Owner()
WEB = b"\x42" * 32  # the public key of a member


def make_order(key: bytes, epoch: int = NOW, revocation_count: int = 0) -> KeyOrder:
    """Return the order to use `key`."""
    order = read_statement(OWNER.order(epoch, digest_key(key), revocation_count))
    assert isinstance(order, KeyOrder)
    return order


def change_key(keys: ClusterKeys, key: bytes, epoch: int = NOW) -> ClusterKeys:
    """Return the ring of a node that has got `key` and its order."""
    return advance_time(add_key(keys, key, None, epoch), 0, make_order(key, epoch))


def make_holders(**keys: tuple[bytes, ...]) -> KeyHolders:
    """Return the other members, each with its keys."""
    names = {name: tuple(digest_key(key)[:4] for key in held) for name, held in keys.items()}
    return KeyHolders(names, (), ())


# --- the table


def test_a_key_without_an_order_is_not_used_and_dropped_after_a_day():
    """The command was interrupted before the owner has signed the order. No other node has the key."""
    keys = add_key(ClusterKeys.from_key(FIRST), SECOND, None, NOW)
    assert (keys.primary.key, keys.open_keys) == (FIRST, (FIRST, SECOND))
    assert advance_time(keys, 0, make_order(THIRD)) == keys
    assert advance_time(keys, DAY - 1, None).open_keys == (FIRST, SECOND)
    keys = advance_time(keys, DAY, None)
    assert (keys.raw_keys, keys.closed_keys) == ((FIRST,), ())


@pytest.mark.parametrize("phase", KeyPhase)
def test_a_planted_key_decrypts_nothing_soon_after_the_next_change(phase):
    """An attacker who controlled the agent may have left it in the state file, with the highest epoch. Otherwise the
    attacker could read gossip for another day."""
    planted = HeldKey(SECOND, 0xFFFF_FFFF, phase, seconds_left=0xFFFF_FFFF if phase is KeyPhase.INSTALLED else None)
    keys = change_key(ClusterKeys((HeldKey(FIRST), planted)), THIRD)
    assert keys.primary.key == THIRD
    assert advance_time(keys, CLOSE_DELAY_S, make_order(THIRD)).open_keys == (THIRD,)


def test_a_key_is_new_when_the_node_has_it_and_an_order_names_it():
    keys = change_key(ClusterKeys.from_key(FIRST), SECOND)
    assert (keys.primary.key, keys.open_keys) == (SECOND, (SECOND, FIRST))


def test_a_new_key_encrypts_when_all_members_have_it_or_after_a_time():
    """Until then, the newest key encrypts that all members have."""
    keys = change_key(change_key(ClusterKeys.from_key(FIRST), SECOND), THIRD, NOW + 1)
    ready, late = (THIRD, SECOND), (SECOND, FIRST)
    assert choose_encryption_key(keys, make_holders(), is_new=True) == THIRD
    assert choose_encryption_key(keys, make_holders(a=ready, b=ready), is_new=True) == THIRD
    assert choose_encryption_key(keys, make_holders(a=ready, b=late), is_new=True) == SECOND
    assert choose_encryption_key(keys, make_holders(a=ready, b=(FIRST,)), is_new=True) == THIRD
    assert choose_encryption_key(keys, make_holders(a=ready, b=late), is_new=False) == THIRD
    without_order = add_key(keys, b"\x07" * 32, None, NOW + 2)
    assert choose_encryption_key(without_order, make_holders(), is_new=True) == THIRD


def test_a_replaced_key_decrypts_gossip_for_a_time_and_is_then_closed():
    """A closed key has no time limit."""
    keys = change_key(ClusterKeys.from_key(FIRST), SECOND)
    order = make_order(SECOND)
    assert keys.seconds_until_next_drop == CLOSE_DELAY_S == 90
    keys = advance_time(keys, CLOSE_DELAY_S - 1, order)
    assert (keys.open_keys, keys.closed_keys) == ((SECOND, FIRST), ())
    keys = advance_time(keys, 1, order)
    assert (keys.open_keys, keys.closed_keys, keys.seconds_until_next_drop) == ((SECOND,), (FIRST,), None)
    assert advance_time(keys, 400 * DAY, order) is keys
    assert choose_encryption_key(keys, make_holders(a=(FIRST,)), is_new=True) == SECOND


def test_a_full_ring_drops_the_oldest_key():
    """Its fingerprint is remembered, because the options of the node may still have this key."""
    keys = ClusterKeys.from_key(FIRST)
    for number in range(MAX_HELD_KEYS + 1):
        keys = advance_time(change_key(keys, bytes([100 + number]) * 32, NOW + number), CLOSE_DELAY_S, None)
    assert len(keys.held) == MAX_HELD_KEYS
    assert keys.raw_keys == tuple(bytes([100 + number]) * 32 for number in reversed(range(1, MAX_HELD_KEYS + 1)))
    assert [gone.fingerprint for gone in keys.dropped] == [digest_key(key)[:4] for key in (FIRST, b"\x64" * 32)]


# --- orders


@pytest.mark.parametrize("epoch", [0, 1, NOW - DAY, NOW, 0xFFFF_FFFF])
@pytest.mark.parametrize(("before", "new"), [(SECOND, THIRD), (THIRD, SECOND)])
def test_the_ordered_key_is_used_whatever_the_clocks_showed(epoch, before, new):
    """The present key may be from a node with a wrong clock, or as old as the new one."""
    keys = add_key(change_key(ClusterKeys.from_key(FIRST), before), new, None, NOW)
    order = make_order(new, epoch)
    keys = advance_time(keys, 0, order)
    assert (keys.primary.key, keys.primary.epoch) == (new, max(epoch, 1))
    assert {keys.get_role(held) for held in keys.held if held.key != new} == {KeyRole.RETIRING}
    assert advance_time(keys, 0, order) == keys


@pytest.mark.parametrize(("order", "expected"), [(None, NOW), (NOW - 2, NOW), (NOW, NOW + 1), (NOW + 5, NOW + 6)])
def test_a_new_key_is_newer_than_the_highest_order(order, expected):
    """Otherwise the members would ignore its own order. This node may lack the key of the highest one."""
    highest = None if order is None else make_order(THIRD, order)
    assert add_key(ClusterKeys.from_key(FIRST), SECOND, highest, NOW).held[-1].epoch == expected


def test_an_order_for_a_key_that_the_node_lacks_changes_nothing():
    keys = ClusterKeys.from_key(FIRST)
    assert advance_time(keys, 0, make_order(SECOND)) is keys
    assert find_ordered_key(keys, make_order(SECOND)) is None
    assert find_ordered_key(keys, None) is None
    assert find_ordered_key(keys, make_order(FIRST)) == keys.primary


# --- the answer to a key request


def find(certificate: SignedStatement | None, *, epoch: int = 0, revoked: tuple[bytes, ...] = ()) -> bytes | None:
    """Return the public key for which a member seals the newest key."""
    revocations = {key: OWNER.revoke(key) for key in revoked}
    statements = Statements(revocations, make_order(SECOND))
    signed = {OWNER.approve("web", key) for key in (WEB, bytes(32))}
    return find_recipient(KeyRequest(epoch, certificate), statements, signed.__contains__)


def test_a_signed_node_gets_the_newest_key():
    assert find(OWNER.approve("web", WEB)) == WEB
    assert find(OWNER.approve("web", WEB), epoch=NOW - 1, revoked=(b"\x05" * 32,)) == WEB


@pytest.mark.parametrize(
    ("certificate", "epoch", "revoked"),
    [
        (None, 0, ()),
        (OWNER.approve("web", WEB), NOW, ()),
        (OWNER.approve("web", WEB), 0, (WEB,)),
        (replace(OWNER.approve("web", WEB), signature=bytes(64)), 0, ()),
        (OWNER.revoke(WEB), 0, ()),
        (OWNER.approve("web", bytes(32)), 0, ()),
    ],
    ids=["no certificate", "has the key", "evicted", "forged", "another statement", "weak key"],
)
def test_no_other_node_gets_the_newest_key(certificate, epoch, revoked):
    assert find(certificate, epoch=epoch, revoked=revoked) is None


@pytest.mark.guards("F-111")
@pytest.mark.parametrize(("known", "recipient"), [(0, None), (1, None), (2, WEB), (3, WEB)])
def test_a_node_that_has_missed_a_revocation_gives_the_key_to_nobody(known, recipient):
    """A revoked node can pass on the order and a sealed key to a node that was away, and withhold its revocation."""
    revocations = {key: OWNER.revoke(key) for key in (bytes([100 + number]) * 32 for number in range(known))}
    statements = Statements(revocations, make_order(SECOND, revocation_count=2))
    assert find_recipient(KeyRequest(0, OWNER.approve("web", WEB)), statements, lambda _: True) == recipient


def test_without_an_order_there_is_no_key_to_send():
    request = KeyRequest(0, OWNER.approve("web", WEB))
    assert find_recipient(request, Statements(), lambda _: True) is None


# --- the problem


@pytest.mark.parametrize(
    ("revocations", "count", "expected"),
    [(0, None, False), (1, None, True), (1, 1, False), (2, 1, True), (1, 2, False)],
)
def test_an_evicted_node_may_have_the_key_if_the_order_does_not_count_its_revocation(revocations, count, expected):
    """Two parts of a cut mesh may have evicted a node each, or the command was interrupted."""
    revoked = {bytes([number]) * 32: OWNER.revoke(bytes([number]) * 32) for number in range(revocations)}
    order = None if count is None else make_order(SECOND, NOW, count)
    assert may_evicted_node_have_key(Statements(revoked, order)) is expected
