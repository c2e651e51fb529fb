"""This node's own overlay address: its claim, the members with a better claim, the next address, and the first
incarnation."""

from __future__ import annotations

from dataclasses import replace
from ipaddress import ip_network
from itertools import count
from random import Random

import pytest

from tests.lab.policies import changed
from tests.unit.agent.mesh.members import NET, POLICY, TINY, key, member
from wesher.agent.mesh.address.own_address import (
    INITIAL_MOVE_DELAY_S,
    MAX_MOVE_DELAY_S,
    MOVE_DELAY_RESET_AFTER_S,
    MoveBackoff,
    choose_first_incarnation,
    find_better_claimant,
    find_free_attempts,
    order_first_attempts,
    restore_address_claim,
)
from wesher.common.metadata.node import AddressClaim
from wesher.common.state.saved_state import SavedLocalNode, SavedState
from wesher.common.wire.messages import NodeState
from wesher.common.wire.timestamps import MAX_CLOCK_SKEW_S, MIN_VALID_TIME_S
from wesher.warden.addressing import derive, is_edge

TODAY = 200_000_000


def saved(own: SavedLocalNode | None) -> SavedState:
    """Return the content of a state file with this claim."""
    return SavedState(cluster_key=None, nodes=(), local_node=own)


def test_a_new_node_claims_its_first_address_from_now_on():
    """Attempt 0 gives the address that the Go wesher uses."""
    assert restore_address_claim(saved(None), "node-a", TODAY) == AddressClaim(attempt=0, claim_time=TODAY)


def test_a_claim_keeps_its_age_after_a_restart():
    """The older of two claims wins."""
    own = SavedLocalNode("node-a", incarnation=5, attempt=3, claim_time=TODAY - 9_000_000)
    assert restore_address_claim(saved(own), "node-a", TODAY) == AddressClaim(attempt=3, claim_time=TODAY - 9_000_000)


@pytest.mark.parametrize("name", ["node-b", "NODE-A"])
def test_a_renamed_node_makes_a_new_claim(name):
    """The new name gives another address, so the age of the old claim does not matter."""
    own = SavedLocalNode("node-a", incarnation=TODAY + 500, attempt=3, claim_time=1234)
    assert restore_address_claim(saved(own), name, TODAY) == AddressClaim(attempt=0, claim_time=TODAY)
    assert choose_first_incarnation(saved(own), name, TODAY) == TODAY


@pytest.mark.parametrize(
    ("claimed", "today", "expected"),
    [
        (MIN_VALID_TIME_S, TODAY, MIN_VALID_TIME_S),
        (MIN_VALID_TIME_S - 1, TODAY, TODAY),  # the clock was not set then, but it is now
        (7, 99, 7),  # the clock is still not set
        (MIN_VALID_TIME_S - 1, MIN_VALID_TIME_S - 1, MIN_VALID_TIME_S - 1),
        (MIN_VALID_TIME_S - 1, MIN_VALID_TIME_S, MIN_VALID_TIME_S),
        (TODAY + 86_400, TODAY, TODAY + 86_400),
        (TODAY + 86_401, TODAY, TODAY),  # the clock was years ahead then
    ],
)
def test_an_impossible_time_of_a_saved_claim_is_replaced_by_today(claimed, today, expected):
    """Otherwise the node would have the youngest claim forever."""
    own = SavedLocalNode("node-a", 5, 3, claimed)
    assert restore_address_claim(saved(own), "node-a", today) == AddressClaim(3, expected)


@pytest.mark.parametrize(
    ("before", "pinned", "now"),
    [
        (3, True, AddressClaim(255, TODAY)),
        (255, False, AddressClaim(0, TODAY)),
        (255, True, AddressClaim(255, TODAY - 9)),
    ],
)
def test_a_claim_to_a_pinned_address_is_separate_from_other_claims(before, pinned, now):
    """The node makes a new claim when --address is added or removed. With the same option, the claim keeps its age."""
    assert (
        restore_address_claim(saved(SavedLocalNode("node-a", 5, before, TODAY - 9)), "node-a", TODAY, is_fixed=pinned)
        == now
    )


@pytest.mark.parametrize(
    ("used", "today", "first"),
    [
        (None, TODAY, TODAY),
        (None, 0, 1),  # a clock that is not set
        (TODAY - 9, TODAY, TODAY),
        (TODAY, TODAY, TODAY + 1),  # restarted within a second
        (TODAY + MAX_CLOCK_SKEW_S + 1, TODAY, TODAY),  # impossible: a member forced it on this node
        (TODAY + MAX_CLOCK_SKEW_S, TODAY, TODAY + MAX_CLOCK_SKEW_S + 1),
        (TODAY + 77, TODAY, TODAY + 78),  # the clock was set back, or the node has refuted often
    ],
)
def test_the_first_incarnation_is_higher_than_all_earlier_ones(used, today, first):
    """Otherwise the other members would believe their old records of this node."""
    own = None if used is None else SavedLocalNode("node-a", used, 0, 0)
    assert choose_first_incarnation(saved(own), "node-a", today) == first


# --- members with a better claim


RIVAL = next(name for number in count() if derive(TINY, (name := f"n{number}").encode(), 0) == derive(TINY, b"me", 0))
HOME = changed(POLICY, overlay_net=TINY, own_address=derive(TINY, b"me", 0))
OURS = AddressClaim(0, TODAY)


def rival(claim=AddressClaim(0, TODAY - 1), **changes):  # noqa: B008 - immutable
    """Return a member that claims the address of this node. By default its claim is older."""
    return member(RIVAL, net=TINY, claim=claim, **changes)


@pytest.mark.parametrize(
    ("found", "wins"),
    [
        (rival(), True),
        (rival(state=NodeState.SUSPECT), True),
        (rival(state=NodeState.DEAD), False),
        (rival(state=NodeState.LEFT), False),
        (rival(None), True),  # a Go node
        (rival(AddressClaim(0, TODAY + 1)), False),
        (rival(public_key=bytes(32)), False),  # no node accepts it as a peer
        (rival(public_key=key("other")), True),
        (replace(rival(), addr=b"\x7f\0\0\x01"), False),
        (replace(rival(), name="me"), False),  # the record of this node
        (member("elsewhere", net=TINY, claim=AddressClaim(0, TODAY - 1)), False),
        (member(RIVAL, address=derive(TINY, b"me", 1), claim=AddressClaim(0, TODAY - 1)), False),
    ],
)
def test_only_a_live_member_that_can_be_a_peer_has_a_better_claim(found, wins):
    """The member must claim exactly the address of this node."""
    assert find_better_claimant([member("me", net=TINY), found], HOME, OURS) == (RIVAL if wins else None)


def test_the_rival_with_the_best_claim_is_found():
    """This member will get the address."""
    second = next(n for i in count(1000) if derive(TINY, (n := f"n{i}").encode(), 0) == derive(TINY, b"me", 0))
    members = [rival(), member(second, net=TINY, claim=AddressClaim(0, TODAY - 2))]
    assert find_better_claimant(members, HOME, OURS) == second
    assert find_better_claimant(reversed(members), HOME, OURS) == second


def test_a_member_is_no_rival_if_the_address_does_not_follow_from_its_name():
    """Otherwise every member could take the address of every node."""
    stranger = next(n for i in count() if derive(NET, b"me", 0) != derive(NET, (n := f"x{i}").encode(), 0))
    assert (
        find_better_claimant([member(stranger, address=derive(NET, b"me", 0), claim=AddressClaim(0, 0))], POLICY, OURS)
        is None
    )


# --- the next address


SMALL = ip_network("10.9.8.0/24")
WAYS = [derive(SMALL, b"me", attempt) for attempt in range(16)]


def test_the_higher_attempts_come_first_and_then_the_lower_ones():
    """All fifteen are free if no other node uses them."""
    assert len(set(WAYS)) == 16
    assert find_free_attempts(SMALL, "me", 13, (), (), ()) == [14, 15, *range(13)]


def test_taken_addresses_are_left_out_and_those_of_absent_members_come_last():
    """An absent member may come back with a better claim."""
    assert find_free_attempts(SMALL, "me", 0, WAYS[:14], (), ()) == [14, 15]
    assert find_free_attempts(SMALL, "me", 0, WAYS[3:], {WAYS[1]}, ()) == [2, 1]
    assert find_free_attempts(SMALL, "me", 0, WAYS, (), ()) == []


@pytest.mark.parametrize("net", ["10.9.8.0/29", "10.9.8.0/30", "fd00::/125"])
def test_a_node_does_not_move_to_the_first_or_last_address_of_the_net(net):
    """The present address is also left out. It may follow from another attempt, too."""
    net = ip_network(net)
    for current in range(16):
        own = derive(net, b"me", current)
        found = [derive(net, b"me", attempt) for attempt in find_free_attempts(net, "me", current, (), (), ())]
        assert not any(is_edge(net, address) or address == own for address in found)


def test_addresses_in_a_network_behind_this_node_come_last():
    """Members that accept the network refuse them. If all addresses lie there, the node still starts."""
    behind = [ip_network(f"{WAYS[attempt]}/32") for attempt in (0, 2)]
    assert find_free_attempts(SMALL, "me", 1, WAYS[5:], (), behind) == [3, 4, 2, 0]
    assert order_first_attempts(SMALL, "me", 1, behind) == [1, *range(3, 16), 2, 0]
    assert order_first_attempts(SMALL, "me", 0, behind) == [1, *range(3, 16), 2, 0]
    assert order_first_attempts(SMALL, "me", 0, [SMALL]) == [*range(1, 16), 0]


# --- the delay before a move


def test_each_move_doubles_the_delay_up_to_the_limit():
    """The delay is random. So two nodes that lose their address at once do not choose the same new one."""
    moves = MoveBackoff(Random(1))
    for step in range(20):
        waits = [moves.get_delay(0.0) for _ in range(200)]
        base = min(MAX_MOVE_DELAY_S, INITIAL_MOVE_DELAY_S * 2**step)
        assert 0.5 * base <= min(waits) < 0.6 * base
        assert 1.4 * base < max(waits) <= 1.5 * base
        moves.record_move(0.0)


@pytest.mark.parametrize(("calm", "quick"), [(MOVE_DELAY_RESET_AFTER_S, False), (MOVE_DELAY_RESET_AFTER_S + 1, True)])
def test_after_an_hour_without_a_move_the_delay_is_short_again(calm, quick):
    """The hour begins with the last move."""
    moves = MoveBackoff(Random(1))
    for _ in range(10):
        moves.record_move(100.0)
    assert (moves.get_delay(100.0 + calm) <= 1.5 * INITIAL_MOVE_DELAY_S) is quick
