"""NAT traversal on the kernel's WireGuard, which has its own roaming, timers and choice of source address."""

from __future__ import annotations

import pytest

from tests.lab import Kind, Lab, Pinging, fixtures
from tests.lab.homes import FALLBACK_S, SWITCH_S, assert_pauses_below, build_homes, keep_pinging
from tests.lab.mesh import count_relayed, status
from tests.lab.relayed_tcp import check_connection_follows_its_path
from tests.lab.roaming import check_flapping_route_keeps_session, check_laptop_returns_elsewhere

pytestmark = [pytest.mark.vm, pytest.mark.nightly]

make_lab, lab = fixtures.make_lab, fixtures.lab

FULL_SIZE = "-s", "1392"  # 1420 bytes with the headers, which only a direct path carries in one piece


@pytest.mark.parametrize(
    ("kinds", "has_ipv6"), [((Kind.KEEP, Kind.MOVED), False), ((Kind.RANDOM, Kind.RANDOM), True)], ids=["ipv4", "ipv6"]
)
def test_packets_of_full_size_switch_to_a_direct_path_and_back(
    lab: Lab, kinds: tuple[Kind, Kind], has_ipv6: bool
) -> None:
    with build_homes(lab, *kinds, has_ipv6=has_ipv6) as homes:
        homes.start()
        assert status(homes.laptop)["node"]["backend"] == "kernel"
        pinging = Pinging(lambda *argv: homes.laptop.start_program(*argv, *FULL_SIZE), homes.desk.name, 0.2)
        homes.await_direct(lambda: pinging.exchanges)
        homes.assert_relay_is_unused(pinging)
        assert_pauses_below(SWITCH_S, pinging)

        relayed = count_relayed(homes.relay)
        homes.cut()
        keep_pinging(pinging, 0.5)
        assert_pauses_below(FALLBACK_S, pinging)
        assert count_relayed(homes.relay) > relayed
        print(lab.report())  # a slow guest may need several attempts


def test_a_connection_that_falls_back_to_the_relay_is_not_fragmented(lab: Lab) -> None:
    with build_homes(lab) as homes:
        check_connection_follows_its_path(homes)
        assert status(homes.laptop)["node"]["backend"] == "kernel"


def test_a_laptop_keeps_its_session_while_a_route_flaps_and_returns_after_a_move(lab: Lab) -> None:
    with build_homes(lab) as homes:
        check_flapping_route_keeps_session(homes)
        check_laptop_returns_elsewhere(homes)
        assert status(homes.laptop)["node"]["backend"] == "kernel"
