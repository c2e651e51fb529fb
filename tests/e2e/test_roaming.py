"""A laptop behind NAT whose network comes and goes, with real routes and WireGuard."""

from __future__ import annotations

import pytest

from tests.lab import Lab
from tests.lab.homes import build_homes
from tests.lab.roaming import check_flapping_route_keeps_session, check_laptop_returns_elsewhere

pytestmark = [pytest.mark.root, pytest.mark.hosts("plain", because="it makes its own networks")]


def test_a_laptop_keeps_its_session_while_a_route_flaps_and_returns_after_a_move(lab: Lab) -> None:
    with build_homes(lab) as homes:
        check_flapping_route_keeps_session(homes)
        check_laptop_returns_elsewhere(homes)
