"""The guard with the kernel's WireGuard, on Debian 12's kernel. The tests are those of other tiers."""

from __future__ import annotations

import pytest

from tests.contract import test_access_table, test_guard, test_guard_bridges
from tests.e2e import test_only_the_tunnel
from tests.lab import fixtures

pytestmark = [pytest.mark.vm, pytest.mark.nightly]

make_lab = fixtures.make_lab
bench = test_access_table.bench

test_a_bridge_is_judged_by_its_port = test_guard.test_a_bridge_is_judged_by_its_port_even_if_it_appears_later
test_a_neighbour_enters_neither = test_guard.test_a_neighbour_enters_neither_the_node_nor_the_mesh
test_nobody_sends_under_the_address_of_a_node = test_guard.test_nobody_sends_under_the_address_of_a_node
test_no_stack_of_vlan_tags = test_guard_bridges.test_no_stack_of_vlan_tags_takes_a_neighbour_into_the_mesh
test_no_stranger_gets_in_or_sees_anything = test_only_the_tunnel.test_no_stranger_gets_in_or_sees_anything
