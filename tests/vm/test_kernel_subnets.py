"""Accepted subnets with the kernel's WireGuard, on Debian 12's kernel. The tests are those of other tiers."""

from __future__ import annotations

import pytest

from tests.contract import subnet_scene, test_answers, test_translated_flows
from tests.e2e import test_overlapping_networks
from tests.lab import fixtures

pytestmark = [pytest.mark.vm, pytest.mark.nightly]

make_lab, scene = fixtures.make_lab, subnet_scene.scene

test_every_program_reaches_the_office_or_nobody = (
    test_answers.test_every_program_reaches_the_office_or_nobody_through_a_flush_and_a_stop
)
test_a_container_answers = test_answers.test_a_container_answers_on_each_of_the_hosts_networks
test_the_host_answers = test_answers.test_the_host_answers_on_each_of_its_networks
test_translated_tcp_stays_in_the_tunnel = (
    test_translated_flows.test_the_hosts_own_tcp_stays_in_the_tunnel_if_nat_sends_it_there
)
test_the_tunnel_runs_over_the_accepted_subnet = (
    test_overlapping_networks.test_at_home_the_tunnel_to_the_gateway_runs_over_the_accepted_subnet
)
