"""Each check of the live matrix fails when its promise is broken on purpose."""

from __future__ import annotations

import time
from collections.abc import Iterator

import pytest

from tests.deploy.machine import MachineFactory
from tests.matrix.checks import Checks
from tests.matrix.guides import Guide, follow_quick_start
from tests.matrix.image import SUITE, make_image
from tests.matrix.runner import set_up
from tests.matrix.sites import DataCenter, Home
from tests.matrix.world import World

pytestmark = [pytest.mark.root, pytest.mark.timeout(1200)]

PAIR = Guide(follow_quick_start, {("server",): DataCenter, ("laptop",): Home})


@pytest.fixture
def world(makes_machines: None, monkeypatch: pytest.MonkeyPatch) -> Iterator[World]:
    """Return a mesh that has passed the checks. From then on, they don't wait long for what won't heal."""
    with MachineFactory(SUITE) as factory, set_up(make_image(factory), PAIR) as made:
        monkeypatch.setattr("tests.matrix.checks.HEAL_S", 2.0)
        yield made


def find_violations(world: World) -> list[str]:
    checks = Checks(world)
    checks.check_recovery(time.monotonic())
    assert not checks.has_healed
    return checks.violations


def replace_wesher(world: World, script: str) -> None:
    """Put a script in front of the `wesher` command on all machines."""
    for computer in world.computers.values():
        computer.machine.write("/usr/local/sbin/wesher", f"#!/bin/sh\n{script}\n", "755")


def test_a_mesh_that_stays_down_and_says_nothing_breaks_two_promises(world: World) -> None:
    replace_wesher(world, "exit 0")
    world.computers["server"].run("nft insert rule inet filter input udp dport 51820 drop")
    stays_down, says_nothing = find_violations(world)
    assert stays_down.startswith("does not heal within")
    assert stays_down.endswith("no answer on server>laptop, laptop>server")
    assert says_nothing == "hides an outage: `status --check` is silent about server>laptop, laptop>server"


def test_a_complaint_about_a_working_mesh_and_a_lost_name_are_noticed(world: World) -> None:
    replace_wesher(world, 'test "$(hostname)" = server || { echo all is lost; exit 4; }')
    world.computers["server"].run("sed -i 's/^hosts:.*/hosts: dns/' /etc/nsswitch.conf")
    assert find_violations(world) == [
        "raises a false alarm: laptop: all is lost",
        "does not heal: server resolves laptop to []",
    ]


@pytest.mark.parametrize(
    ("source", "target", "next_hop"), [("laptop", "server", "via 192.168.1.1"), ("server", "laptop", "dev eth0")]
)
def test_a_packet_that_bypasses_the_tunnel_is_noticed(world: World, source: str, target: str, next_hop: str) -> None:
    address = world.overlay_addresses[target]
    world.computers[source].run(f"ip route add {address} {next_hop} table local")
    assert any(
        violation.startswith(f"leaks: {source} sent") and f"to {address} " in violation
        for violation in find_violations(world)
    )
