"""A laptop that loses its network, for the tests with either WireGuard. tests/sim/test_roaming.py checks the times."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial

from tests.lab import Node, until
from tests.lab.homes import Homes, keep_pinging
from tests.lab.mesh import latest_handshake, public_key, states
from tests.lab.owned_daemons import list_members


@contextmanager
def without_default_route(node: Node) -> Iterator[None]:
    route = node.run("ip", "route", "show", "default").stdout.strip()
    node.inside.ip("route delete default")
    yield
    node.inside.ip(f"route add {route}")


def check_flapping_route_keeps_session(homes: Homes) -> None:
    """Other routes lead to the relay and the desk's router meanwhile. The laptop's incarnation shows its reaction."""
    laptop = homes.laptop
    homes.start()
    homes.punch()
    endpoints = homes.relay.address, homes.read_endpoint()
    gateway = laptop.run("ip", "route", "show", "default").stdout.split()[2]
    laptop.inside.ip(*(f"route add {to} via {gateway}" for to in endpoints))
    pinging = homes.ping(0.2)

    def read_incarnation() -> object:
        return list_members(laptop, "incarnation")[laptop.name]

    def flap() -> bool:
        with without_default_route(laptop):
            time.sleep(1.5)
        return read_incarnation() != incarnation

    incarnation = read_incarnation()
    handshake = latest_handshake(laptop, public_key(homes.desk))
    until(flap, 10, "the laptop has noticed the route's return", 1.5)
    keep_pinging(pinging, 3)
    latest = latest_handshake(laptop, public_key(homes.desk))
    assert latest == handshake or latest >= handshake + 120  # when WireGuard renews a session anyway
    assert not pinging.losses()
    laptop.inside.ip(*(f"route delete {to}" for to in endpoints))


def check_laptop_returns_elsewhere(homes: Homes) -> None:
    laptop = homes.laptop
    with without_default_route(laptop):
        until(lambda: states(homes.relay)[laptop.name] == "failed", 40, "the laptop is missed")
        homes.routers[0].move()
    for other in (homes.desk, homes.relay):
        until(partial(laptop.ping, other.name), 10, f"the laptop reaches {other.name}")
