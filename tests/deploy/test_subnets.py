"""Subnets without a mesh file, from docs/reference/forwarding.md, word for word, on installed machines with systemd."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Final

import pytest

from tests.deploy.machine import Machine, MachineFactory
from tests.deploy.quick_start import SUDO, has_members, pings, run
from tests.deploy.releases import RUN, Layers, Way
from tests.lab import Lab, Router, pages, until

pytestmark = [pytest.mark.root, pytest.mark.timeout(1200)]

WHY: Final = pages.FORWARDING.find("sudo wesher why")
STOP_ACCEPTING: Final = pages.FORWARDING.find("sudo wesher set accept-routes=\n")
STOP_ADVERTISING: Final = pages.FORWARDING.find("sudo wesher set routes=\n")

NAS: Final = "192.168.1.20"
DESK: Final = "192.168.7.20"
NETWORK: Final = """
hostname {name}
ip link set host0 up
ip address add {address} dev host0
ip route add default {way}
"""


@pytest.fixture
def make_mesh(
    factory: MachineFactory, releases: Path, layers: Callable[[Way], Layers]
) -> Iterator[Callable[..., list[Machine]]]:
    """Return a function that makes a public server and machines behind routers, and lets them join one mesh. Each of
    them is given as its name, the bridge of its router, and its address."""
    with ExitStack() as stack:

        def make(lab: Lab, *hidden: tuple[str, str, str]) -> list[Machine]:
            made: list[Machine] = []
            for name, bridge, address in (("server", "lan", "45.33.9.10/32"), *hidden):
                machine = stack.enter_context(factory.machine(releases, layers(RUN)))
                lab.lan.ip(
                    f"link add name {name} type veth peer name host0 netns {machine.pid}",
                    f"link set {name} master {bridge} up",
                )
                way = f"via {address.rpartition('.')[0]}.1" if made else "dev host0"
                machine.run_ok("sh", "-ec", NETWORK.format(name=name, address=address, way=way))
                machine.write("/usr/local/bin/sudo", SUDO, "755")
                made.append(machine)
            made[0].run_ok("systemctl", "enable", "--now", "wesher")
            token = made[0].run_ok("wesher", "invite").splitlines()[-1]
            for machine in made[1:]:
                machine.run_ok("wesher", "join", stdin=f"{token}\n")
            until(partial(has_members, made[-1], len(hidden)), 30, "all are members")
            return made

        yield make


def test_a_laptop_reaches_a_nas_until_the_route_is_withdrawn(make_mesh: Callable[..., list[Machine]]) -> None:
    with Lab(1) as lab:
        (nas,) = lab.nodes
        home, away = Router(lab), Router(lab)
        home.plug_in(nas, NAS, 24)
        away.router.ip("address replace 192.168.2.1/24 dev inside")
        _, gateway, laptop = make_mesh(
            lab, ("gateway", "net1", "192.168.1.10/24"), ("laptop", "net2", "192.168.2.10/24")
        )
        assert not reaches(laptop, NAS)

        run(gateway, pages.FORWARDING.find("sudo wesher set routes=192.168.1."))
        run(laptop, pages.FORWARDING.find("sudo wesher set accept-routes+=192.168.1."))
        until(partial(reaches, laptop, NAS), 30, "the laptop reaches the NAS")
        assert "No step is broken" in run(laptop, WHY.replace(DESK, NAS))
        gateway.run_ok("sh", "-ec", "nft flush ruleset; echo 0 >/proc/sys/net/ipv4/ip_forward")
        until(partial(reaches, laptop, NAS), 30, "the gateway has restored its rules")

        run(laptop, STOP_ACCEPTING)
        run(gateway, STOP_ADVERTISING)
        until(partial(has_members, laptop, 2), 30, "all are members again")
        assert not reaches(laptop, NAS)
        assert NAS not in laptop.run_ok("ip", "route", "show", "table", "all")
        assert NAS not in gateway.run_ok("wesher", "gateway")


def test_a_laptop_reaches_an_office_through_either_of_two_gateways(
    make_mesh: Callable[..., list[Machine]],
) -> None:
    """The laptop has a tunnel to the second gateway, and not through the first one. Then the first one is unplugged."""
    advertise = pages.FORWARDING.find("sudo wesher set routes=192.168.7.")
    (table,) = pages.SUBNETS.list_blocks("text")
    with Lab(1) as lab:
        (desk,) = lab.nodes
        office, away = Router(lab), Router(lab)
        office.plug_in(desk, DESK, 24)
        away.router.ip("address replace 192.168.1.1/24 dev inside")
        _, first, second, laptop = make_mesh(
            lab,
            ("gw1", "net1", "192.168.7.10/24"),
            ("gw2", "net1", "192.168.7.11/24"),
            ("laptop", "net2", "192.168.1.10/24"),
        )
        assert "nodes on wgoverlay may reach 192.168.7.0/24" in run(first, advertise)
        run(laptop, pages.FORWARDING.find("sudo wesher set accept-routes+=192.168.7."))
        until(partial(reaches, laptop, DESK), 30, "the laptop reaches the office")
        assert "No step is broken" in run(laptop, WHY)
        run(second, advertise)
        until(lambda: "gw1      gw2\n" in laptop.run_ok("wesher", "status"), 30, "there are two gateways")
        until(partial(pings, laptop, "gw2"), 30, "the laptop reaches the second one")
        assert "routed through the overlay" not in laptop.run_ok("journalctl", "--unit=wesher", "--no-pager")

        lab.lan.ip("link set gw1 nomaster")
        until(partial(reaches, laptop, DESK), 30, "the laptop reaches the office again")
        heading, row = table.splitlines()
        assert heading in (shown := laptop.run_ok("wesher", "status"))
        assert row.partition("gw1")[0] in shown

        run(laptop, STOP_ACCEPTING)
        run(second, STOP_ADVERTISING)
        assert not reaches(laptop, DESK)
        assert "nothing" in second.run_ok("wesher", "gateway")


def reaches(machine: Machine, address: str) -> bool:
    return machine.run("ping", "-n", "-c1", "-W1", address).status == 0
