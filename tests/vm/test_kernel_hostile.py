"""A hostile agent on a host whose kernel has WireGuard.

The tests take those rows from the tables of tests/hostile in which the kernel plays a part. The CI runs one of each
kind, because the guest is slow. The guest's kernel has fewer sandbox features than newer ones: no MDWE, and no landlock
for truncate(2) and TCP. It also accepts descriptors that are sent with a message.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import pytest

from tests.hostile import (
    test_descriptors,
    test_disconnects,
    test_hosts_names,
    test_message_header,
    test_new_networks,
    test_owned_mesh,
    test_peer_sets,
    test_peers,
)
from tests.hostile.attack_case import Case, run_case
from tests.hostile.helper_machine import HelperMachine
from tests.hostile.peer_verdicts import Row, check_verdict

pytestmark = pytest.mark.vm


def rows(test: Callable[..., None], *names: str, marks: Any = ()) -> list[Any]:
    """Return rows of a test's table."""
    (table,) = (mark.args[1] for mark in test.pytestmark if mark.name == "parametrize")  # type: ignore[attr-defined]
    found = {row.name: row for row in table}
    return [pytest.param(found[name], id=name, marks=marks) for name in names]


def nightly(test: Callable[..., None], *names: str) -> list[Any]:
    """Return rows of a test's table that only the nightly run uses."""
    return rows(test, *names, marks=pytest.mark.nightly)


CASES = (
    *rows(test_message_header.test_a_message_must_have_its_exact_length, "one byte"),
    *rows(test_descriptors.test_the_helper_keeps_no_descriptor_that_comes_with_a_message, "253 of /dev/null"),
    *nightly(test_message_header.test_a_message_must_have_its_exact_length, "the longest packet of a socket"),
    *nightly(test_message_header.test_a_message_must_have_its_exact_length, "the empty packet ends the connection"),
    *nightly(test_message_header.test_a_message_must_have_its_exact_length, "one peer too many"),
    *nightly(
        test_disconnects.test_each_end_of_a_connection_has_the_right_effect,
        "close when configured",
        "answers cannot be delivered",
    ),
    *nightly(test_descriptors.test_the_helper_keeps_no_descriptor_that_comes_with_a_message, "a directory"),
)
POLICY = (
    *rows(test_peers.test_only_the_free_address_of_the_name_is_accepted, "this node's own address"),
    *nightly(
        test_peers.test_an_address_outside_the_overlay_net_is_refused,
        "127.0.0.1 as overlay address",
        "fd77::1 as overlay address",
    ),
    *nightly(
        test_peers.test_only_the_free_address_of_the_name_is_accepted,
        "the address of another name",
        "the operator's gateway",
    ),
    *nightly(
        test_peers.test_only_the_free_address_of_the_name_is_accepted,
        "behind the operator's gateway",
        "another instance's peer",
    ),
    *nightly(
        test_peers.test_an_endpoint_must_be_another_host_outside_the_overlay,
        "endpoint 127.0.0.1",
        "endpoint 192.168.77.1",
        "endpoint 192.168.77.255",
    ),
    *nightly(
        test_peers.test_an_endpoint_must_be_another_host_outside_the_overlay, "two that are each other's endpoint"
    ),
    *rows(test_peers.test_only_a_public_peer_with_a_tunnel_is_a_relay, "a relay"),
    *nightly(test_peers.test_only_a_public_peer_with_a_tunnel_is_a_relay, "a relay that is refused"),
    *nightly(test_peers.test_a_weak_key_is_refused, "of low order, 0000"),
    *nightly(test_hosts_names.test_a_reserved_or_used_name_gets_no_hosts_line, "'db.internal'"),
)
CHANGES = (
    *rows(test_new_networks.test_a_new_network_ends_the_tunnels_that_it_covers, "an address with its network"),
    *nightly(test_new_networks.test_a_new_network_ends_the_tunnels_that_it_covers, "a gateway"),
)


@pytest.fixture(scope="module")
def shared_machine() -> Iterator[HelperMachine]:
    """Return one machine for all tests."""
    with HelperMachine(kernel=True) as made:
        yield made


@pytest.fixture
def machine(shared_machine: HelperMachine) -> Iterator[HelperMachine]:
    """Return the machine. No agent is connected to its helper."""
    yield shared_machine
    shared_machine.disconnect_agents()


def test_one_log_line_names_all_missing_sandbox_features(machine: HelperMachine) -> None:
    """Only the newest features are missing, and the older ones still work."""
    machine.ensure_helper()
    (line,) = [line for line in machine.read_log() if "sandbox" in line]
    assert line == (
        "WARNING helper: sandbox without MDWE (Linux 6.3), landlock for truncate(2) (Linux 6.2), "
        "landlock for TCP (Linux 6.7)"
    )


@pytest.mark.parametrize("case", CASES)
def test_an_attack_has_the_right_result(machine: HelperMachine, case: Case) -> None:
    """It is the same as with wireguard-go."""
    run_case(machine, case)


@pytest.mark.parametrize("row", POLICY)
def test_a_peer_gets_the_right_verdicts(machine: HelperMachine, row: Row) -> None:
    """They are the same as with wireguard-go."""
    check_verdict(machine, row)


@pytest.mark.parametrize("change", CHANGES)
def test_a_new_network_has_the_right_effect(machine: HelperMachine, change: test_new_networks.Change) -> None:
    """It is the same as with wireguard-go."""
    test_new_networks.test_a_new_network_ends_the_tunnels_that_it_covers(machine, change)


@pytest.mark.nightly
@pytest.mark.parametrize("kind", ["one key", "one address", "each other's endpoint"])
def test_only_one_of_two_rivals_has_a_tunnel(machine: HelperMachine, kind: str) -> None:
    """It is the same as with wireguard-go."""
    test_peer_sets.test_only_one_of_two_rivals_has_a_tunnel(machine, test_peer_sets.RIVALS[kind])


def test_active_peers_keep_their_places_in_a_flood(machine: HelperMachine) -> None:
    """It is the same as with wireguard-go."""
    test_peer_sets.test_active_peers_keep_their_places_in_a_flood_of_fakes(machine)


def test_an_evicted_node_stays_out(machine: HelperMachine) -> None:
    """It is the same as with wireguard-go."""
    test_owned_mesh.test_an_evicted_node_stays_out_although_its_agent_hides_the_revocation(machine)


@pytest.mark.nightly
def test_a_killed_helper_leaves_the_operators_settings_unchanged(machine: HelperMachine) -> None:
    """The link stays with its key and peers, unlike with wireguard-go. The next helper makes a new one."""
    test_disconnects.test_a_killed_helper_leaves_the_operators_settings_unchanged(machine)
