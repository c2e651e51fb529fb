"""Networks behind members, and guests, on the kernel's WireGuard. The tests are those of tests/e2e."""

from __future__ import annotations

import pytest

from tests.e2e import test_gateway, test_gateways, test_guest_exit, test_guests, test_served_guests
from tests.lab import Lab, Node, fixtures
from tests.lab.split_layout import BOTH, HELPERS, PREPARE, Split, only, start_agent, start_helper, without

pytestmark = [pytest.mark.vm, pytest.mark.nightly]

make_lab, lab = fixtures.make_lab, fixtures.lab
guests, scene = test_guests.guests, test_guest_exit.scene
served = test_served_guests.served

test_another_gateway_is_used_within_seconds_and_nothing_leaves_in_clear = (
    test_gateways.test_another_gateway_is_used_within_seconds_and_nothing_leaves_in_clear
)
test_a_laptop_reaches_members_and_networks_with_the_printed_text_alone = (
    test_guests.test_a_laptop_reaches_members_and_networks_with_the_printed_text_alone
)
test_an_exit_leads_only_to_the_internet_and_nowhere_without_its_rules = (
    test_guest_exit.test_an_exit_leads_only_to_the_internet_and_nowhere_without_its_rules
)
test_a_guest_has_its_own_address_which_nobody_else_can_use_or_connect_to = (
    test_served_guests.test_a_guest_has_its_own_address_which_nobody_else_can_use_or_connect_to
)
test_200_guests_come_and_go_without_interrupting_another = (
    test_served_guests.test_200_guests_come_and_go_without_interrupting_another
)


def start_two_services(node: Node, *arguments: str) -> Split:
    """Start helper and agent. There is no wireguard-go, so the helper stands in its place."""
    node.run("sh", "-c", PREPARE)
    helper = start_helper(node, *only(arguments, HELPERS))
    return Split(node, helper, helper, start_agent(node, *without(arguments, HELPERS - BOTH)))


def test_restarts_lose_no_packet_for_a_network_and_change_no_gateway(lab: Lab) -> None:
    test_gateways.check_restarts(lab, start_two_services)


# These tests are the last ones, because their machines run until the end of the file.
machines = test_gateway.machines
test_a_member_reaches_the_network_behind_the_gateway_and_no_other = (
    test_gateway.test_a_member_reaches_the_network_behind_the_gateway_and_no_other
)
test_a_container_on_the_gateway_and_members_reach_each_other = (
    test_gateway.test_a_container_on_the_gateway_and_members_reach_each_other
)
test_a_guest_reaches_what_its_reach_has_and_nothing_else = (
    test_gateway.test_a_guest_reaches_what_its_reach_has_and_nothing_else
)
