"""A mesh with an owner on the kernel's WireGuard. The tests are those of tests/e2e."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from tests.e2e import test_clock_goes_back, test_owner, test_sleeping_laptop, test_stolen_node
from tests.lab import Lab, fixtures

pytestmark = [pytest.mark.vm, pytest.mark.nightly]

make_lab, lab = fixtures.make_lab, fixtures.lab

test_a_node_joins_after_its_approval_and_not_before = test_owner.test_a_node_joins_after_its_approval_and_not_before
test_a_node_behind_nat_gets_back_in_after_a_crash_has_set_its_clock_back = (
    test_clock_goes_back.test_a_node_behind_nat_gets_back_in_after_a_crash_has_set_its_clock_back
)
test_a_revoked_node_neither_reads_nor_forges_gossip_whatever_certificate_it_shows = (
    test_stolen_node.test_a_revoked_node_neither_reads_nor_forges_gossip_whatever_certificate_it_shows
)


def test_the_lie_about_addresses_does_not_keep_a_revocation_away(make_lab: Callable[[int], Lab]) -> None:
    test_sleeping_laptop.test_the_lie_about_addresses_does_not_keep_a_revocation_away(make_lab, "restarts")
