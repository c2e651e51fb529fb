"""The mesh file's guests on the kernel's WireGuard, and their table on a kernel that is older than the host's."""

from __future__ import annotations

import pytest

from tests.contract import test_access_guests
from tests.contract.test_access_table import Bench, bench
from tests.e2e import test_admitted_guests, test_guest_expiry, test_guest_probes
from tests.e2e.test_served_guests import served
from tests.lab import fixtures

__all__ = ["bench", "served"]

pytestmark = [pytest.mark.vm, pytest.mark.nightly]

make_lab = fixtures.make_lab

test_every_guest_target_and_port_follows_the_file_and_forged_addresses_fail = (
    test_admitted_guests.test_every_guest_target_and_port_follows_the_file_and_forged_addresses_fail
)
test_open_connections_stop_by_themselves_and_stay_stopped_until_access_is_extended = (
    test_guest_expiry.test_open_connections_stop_by_themselves_and_stay_stopped_until_access_is_extended
)

test_only_the_interface_that_has_admitted_a_probe_answers_it = (
    test_guest_probes.test_only_the_interface_that_has_admitted_a_probe_answers_it
)
test_a_probe_disturbs_neither_the_guests_nor_another_probe = (
    test_guest_probes.test_a_probe_disturbs_neither_the_guests_nor_another_probe
)


@pytest.mark.parametrize("bench", ["10.9.0.0/24"], indirect=True)
def test_the_largest_table_with_guests_replaces_another(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    test_access_guests.test_the_largest_table_with_guests_replaces_another(bench, monkeypatch)
