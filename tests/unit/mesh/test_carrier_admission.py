"""Whose carriers a full relay closes."""

from __future__ import annotations

from dataclasses import dataclass
from ipaddress import ip_address

import pytest

from privhelper.addressing import Address
from wesher.mesh.carrier_admission import MAX_CARRIERS, Standing, find_surplus


@dataclass(eq=False)
class Carrier:
    remote: Address
    standing: Standing


def flood(carriers: list[Carrier], sources: str, standing: Standing) -> list[Carrier]:
    """Return what is left after a thousand more have come from `sources`, in which {} is a running number."""
    left = list(carriers)
    for number in range(1000):
        left.append(Carrier(ip_address(sources.format(number)), standing))
        if (surplus := find_surplus(left, standing)) is not None:
            left.remove(surplus)
    assert sum(one.standing is standing for one in left) == MAX_CARRIERS[standing]
    return left


@pytest.mark.parametrize("standing", Standing)
@pytest.mark.parametrize("sources", ["44.6.6.6", "2a01:666:6:{}::1"])
def test_one_network_displaces_only_its_own_carriers_and_keeps_nobody_out(standing: Standing, sources: str) -> None:
    early, late = (Carrier(ip_address(text), standing) for text in ("44.0.0.1", "2a01:4f8::1"))
    left = flood([early], sources, standing)
    assert early in left
    assert find_surplus([*left, late], standing) not in (early, late, None)


@pytest.mark.parametrize("sources", ["44.0.0.1", "2a01:{}::1"], ids=["the same address", "a botnet"])
@pytest.mark.parametrize(
    ("honest", "hostile"),
    [(Standing.ANSWERED, Standing.SILENT), *((Standing.CONFIRMED, standing) for standing in Standing)],
)
def test_no_flood_displaces_a_carrier_that_has_got_further(honest: Standing, hostile: Standing, sources: str) -> None:
    carrier = Carrier(ip_address("44.0.0.1"), honest)
    assert carrier in flood([carrier], sources, hostile)
