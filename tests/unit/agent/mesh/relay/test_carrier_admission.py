"""Whose carriers a full relay closes."""

from __future__ import annotations

import os
from dataclasses import dataclass, field
from ipaddress import ip_address

import pytest

from privhelper.bounds import Address
from wesher.agent.mesh.relay.carrier_admission import (
    HANDSHAKE_BURST,
    MAX_CARRIERS,
    HandshakeLimit,
    Standing,
    find_surplus,
)


@dataclass(eq=False)
class Carrier:
    remote: Address
    standing: Standing
    peer_key: bytes = field(default_factory=lambda: os.urandom(32))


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


INITIATION, WITH_COOKIE = b"\x01" + bytes(147), b"\x01" + b"c" * 147


@pytest.mark.parametrize("standing", Standing)
def test_a_flood_of_handshakes_leaves_wireguards_allowance_to_the_others(standing: Standing) -> None:
    limit, flooder = HandshakeLimit(), Carrier(ip_address("44.6.6.6"), standing)
    assert sum(limit.admit(WITH_COOKIE, flooder, tick / 1000) for tick in range(2500)) == 5
    assert limit.admit(WITH_COOKIE, Carrier(ip_address("44.0.0.1"), Standing.SILENT), 2.5)
    assert limit.admit(WITH_COOKIE, Carrier(flooder.remote, Standing.CONFIRMED), 2.5)
    assert all(limit.admit(packet, flooder, 2.5) for packet in (INITIATION, b"\x04" + b"d" * 147))


def test_a_botnet_cannot_keep_a_confirmed_carrier_from_renewing_its_session() -> None:
    limit = HandshakeLimit()
    bots = [Carrier(ip_address(f"2a01:{number}::1"), Standing.SILENT) for number in range(1000)]
    assert sum(limit.admit(WITH_COOKIE, bot, tick / 1000) for tick, bot in enumerate(bots)) < 12
    assert limit.admit(WITH_COOKIE, Carrier(ip_address("44.0.0.1"), Standing.CONFIRMED), 0.999)


def test_laptops_in_one_hotel_may_retry_at_the_same_moment() -> None:
    limit = HandshakeLimit()
    assert all(limit.admit(WITH_COOKIE, Carrier(ip_address("44.0.0.1"), Standing.SILENT), 7.0) for _ in range(3))


def test_a_member_gets_no_more_handshakes_by_opening_new_carriers() -> None:
    limit = HandshakeLimit()
    carriers = [Carrier(ip_address(f"44.6.6.{number}"), Standing.CONFIRMED, b"one key") for number in range(10)]
    assert sum(limit.admit(WITH_COOKIE, carrier, 0.0) for carrier in carriers) == HANDSHAKE_BURST
