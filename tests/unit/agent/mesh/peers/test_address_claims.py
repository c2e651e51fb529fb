"""The rules that decide which member has the better claim to an address. Of two members, exactly one has the better
claim."""

from __future__ import annotations

from itertools import combinations

import pytest
from hypothesis import assume, given
from hypothesis import strategies as st

from wesher.agent.mesh.peers.address_claims import Claimant
from wesher.common.metadata.node import PINNED_ATTEMPT, AddressClaim
from wesher.common.wire.timestamps import MAX_VALID_TIME_S, MIN_VALID_TIME_S

TODAY = 200_000_000

IN_ORDER = (
    Claimant("z", AddressClaim(0, MAX_VALID_TIME_S + 9), has_working_tunnel=True),
    Claimant("y", None),
    Claimant("z", None),
    Claimant("x", AddressClaim(PINNED_ATTEMPT, TODAY)),
    Claimant("a", AddressClaim(PINNED_ATTEMPT, TODAY + 1)),
    Claimant("w", AddressClaim(15, MIN_VALID_TIME_S)),
    Claimant("w", AddressClaim(0, MIN_VALID_TIME_S + 1)),
    Claimant("v", AddressClaim(3, TODAY)),
    Claimant("w", AddressClaim(0, TODAY)),
    Claimant("u", AddressClaim(0, MAX_VALID_TIME_S)),
    Claimant("b", AddressClaim(0, 0)),
    Claimant("a", AddressClaim(0, MIN_VALID_TIME_S - 1)),
    Claimant("a", AddressClaim(0, MAX_VALID_TIME_S + 1)),
)
"""Each claimant has a better claim than all that follow."""


@pytest.mark.parametrize(("better", "worse"), list(combinations(IN_ORDER, 2)))
def test_the_first_difference_in_the_table_decides(better, worse):
    """The rows are: working tunnel, Go node, pinned address, older claim, lower name. An impossible time counts as the
    youngest."""
    assert better.rank() < worse.rank()


claimants = st.builds(
    Claimant,
    st.sampled_from("abc"),
    st.none()
    | st.builds(
        AddressClaim, st.sampled_from([0, 7, PINNED_ATTEMPT]), st.sampled_from([0, TODAY, TODAY + 1, 2**32 - 1])
    ),
)


@given(claimants, claimants)
def test_two_members_never_have_equal_claims(one, other):
    """Otherwise each of two nodes could wait for the other one to move."""
    assume(one.name != other.name)
    assert one.rank() != other.rank()
