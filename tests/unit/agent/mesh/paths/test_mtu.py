"""The test for narrow paths. tests/sim/test_narrow_paths.py shows what tunnels do with its verdicts."""

from __future__ import annotations

from collections.abc import Callable
from ipaddress import ip_address
from random import Random

import pytest

from wesher.agent.mesh.paths.mtu import MAX_PEER_MTU_BYTES, WIDE, Measurement, NarrowPaths

DIRECT, RELAY = ip_address("44.0.1.2"), ip_address("10.0.0.1")


def measure(passes: Callable[[int], bool], mtu: int = 1420, peer_mtu: int = 1420) -> tuple[float | None, list[int]]:
    """Return the result of a test, and the sizes that it has sent."""
    measurement, sent = Measurement(mtu), list[int]()
    while sizes := measurement.begin_round():
        sent += sizes
        for size in filter(passes, sizes):
            measurement.on_echo(size, peer_mtu)
    return measurement.width, sent


@pytest.mark.parametrize("mtu", [1280, 1420, 8920])
def test_every_width_is_found_to_within_wireguards_padding(mtu: int) -> None:
    for limit in range(576, mtu, 7):
        assert measure(limit.__ge__, mtu, mtu)[0] == limit - limit % 16


def test_a_wide_path_takes_one_large_packet() -> None:
    assert measure(lambda _: True) == (WIDE, [1420, 64])


@pytest.mark.parametrize("loss", [0.1, 0.36, 0.6, 0.9])
def test_random_loss_is_not_taken_for_a_narrow_path(loss: float) -> None:
    rng = Random(loss)
    assert {measure(lambda _: rng.random() >= loss)[0] for _ in range(2000)} <= {WIDE, None}


@pytest.mark.parametrize("limit", [0, 512])
def test_silence_or_a_limit_that_no_network_has_is_no_evidence(limit: int) -> None:
    assert measure(limit.__ge__)[0] is None


def test_a_peer_cannot_ask_for_huge_probes() -> None:
    assert max(measure((1408).__ge__, peer_mtu=65535)[1]) == MAX_PEER_MTU_BYTES


def test_a_tunnel_without_a_wide_path_tries_a_silent_one_ever_more_rarely() -> None:
    paths, tried_at = NarrowPaths(), []
    for now in range(0, 3000, 10):
        paths.expire(now)
        paths.on_measured(DIRECT, 1344, now, 0)
        if paths.choose(DIRECT, [DIRECT, RELAY], now) == RELAY:
            tried_at.append(now)
    assert tried_at == [0, 60, 180, 420, 900, 1800, 2700]
