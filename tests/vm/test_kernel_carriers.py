"""Tunnels over TCP with the kernel's WireGuard, which chooses its source address and interface for each endpoint."""

from __future__ import annotations

import pytest

from tests.lab import Lab, fixtures, until
from tests.lab.backends import KERNEL
from tests.lab.hotel import assert_transfer_arrives, build_hotel, read_path
from tests.lab.mesh import start, status

pytestmark = [pytest.mark.vm, pytest.mark.nightly]

make_lab, lab = fixtures.make_lab, fixtures.lab


def test_a_laptop_joins_over_tcp_and_moves_to_udp_when_that_works(lab: Lab) -> None:
    hotel = server, desk, laptop, router = build_hotel(lab)
    router.allow_only_tcp(7946)
    for node in lab.nodes:
        start(node, "--no-direct", *(() if node is server else ("--join", server.address)))
        until(lambda n=node: status(n)["node"]["backend"] == KERNEL, 10, f"{node.name} is up")
    hotel.await_pings("the laptop is in", 10)
    assert read_path(laptop, server) == read_path(server, laptop) == ("direct", "over_tcp")
    assert_transfer_arrives(laptop, desk, 200_000)

    router.allow_all()
    until(lambda: read_path(laptop, server) == read_path(server, laptop) == ("direct", "reachable"), 10, "over UDP")
    hotel.await_pings("it works", 5)
