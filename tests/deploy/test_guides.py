"""One mesh goes through the guides for getting started, phones and access rules, word for word."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial
from itertools import permutations
from pathlib import Path
from typing import Any

import pytest

from tests.deploy.lan import Port
from tests.deploy.machine import Machine, MachineFactory
from tests.deploy.mesh import status
from tests.deploy.quick_start import SUDO, pings, run
from tests.deploy.releases import LATER
from tests.lab import Lab, Router, make_public, pages, until
from tests.lab.guests import connect, look_up
from tests.lab.terminal import SIGN, run_on_terminal

pytestmark = [pytest.mark.root, pytest.mark.timeout(1200)]


@pytest.fixture
def lab() -> Iterator[Lab]:
    with Lab(2) as made:
        for device in made.nodes:
            make_public(device)
        yield made


@pytest.fixture
def machines(lab: Lab, factory: MachineFactory, releases: Path) -> Iterator[dict[str, Machine]]:
    """db1 is public, and the others are behind a router each. All have wesher, and db1 has started the mesh."""
    with ExitStack() as stack:
        made = {name: stack.enter_context(factory.machine(releases)) for name in ("db1", "web1", "ci")}
        ports: list[Any] = [Port(lab, one, name, at) for at, (name, one) in enumerate(made.items(), 11)]
        lab.lan.ip(f"link set {ports[0].port} master lan")
        ports[0].ip("address add 45.33.11.10/24 dev eth0", "route add default dev eth0")
        for port in ports[1:]:
            Router(lab, [port])
        for machine in made.values():
            machine.write("/usr/local/bin/sudo", SUDO, "755")
            run(machine, pages.GET_STARTED.find("sudo sh wesher-"))
        yield made


def join_all(machines: dict[str, Machine]) -> list[str]:
    """Return the last line that each `wesher join` has printed."""
    first, *others = machines.values()
    token = run(first, pages.GET_STARTED.find("sudo wesher invite"))
    return [run(machine, pages.GET_STARTED.find("sudo wesher join"), token).splitlines()[-1] for machine in others]


def await_mesh(machines: dict[str, Machine]) -> None:
    for one, other in permutations(machines, 2):
        until(partial(pings, machines[one], other), 30, f"{one} reaches {other}")


def test_a_mesh_is_started_upgraded_and_left(machines: dict[str, Machine]) -> None:
    db1, web1, ci = machines.values()
    run(db1, pages.GET_STARTED.find("sudo systemctl enable"))
    assert all(" is in the mesh: 10." in line for line in join_all(machines))
    await_mesh(machines)
    assert "mesh of 3: 3 alive" in run(ci, pages.GET_STARTED.find("wesher status\n"))
    assert "BROKEN" not in run(ci, pages.GET_STARTED.find("sudo wesher why"))
    assert run(db1, pages.GET_STARTED.find("sudo wesher status --check")) == ""

    db1.run_ok("sh", "-ec", f"cd /srv/{LATER}\n{pages.GET_STARTED.find('sudo sh wesher-')}")
    assert status(db1)["version"] == f"{LATER}-1"
    await_mesh(machines)

    run(web1, pages.GET_STARTED.find("sudo wesher uninstall"))
    assert web1.run("sh", "-c", "ls -d /opt/wesher /var/lib/wesher /etc/default/wesher").out == ""
    until(lambda: "web1" not in db1.run_ok("cat", "/etc/hosts"), 15, "db1 has dropped the name")


def test_guests_reach_what_the_guide_gives_them(lab: Lab, machines: dict[str, Machine]) -> None:
    db1, (phone, tablet) = machines["db1"], lab.nodes
    run(db1, pages.GET_STARTED.find("sudo systemctl enable"))
    join_all(machines)
    web1, ci = (status(machines[name])["node"]["overlay_addr"] for name in ("web1", "ci"))

    connect(phone, run(db1, pages.GUESTS.find("sudo wesher guest add phone")))
    until(lambda: look_up(phone, "web1.mesh") == web1 and phone.ping(web1), 30, "the phone reaches web1 by name")
    connect(tablet, run(db1, pages.GUESTS.find("sudo wesher guest add tablet").replace("10.70.82.47", ci)))
    until(lambda: tablet.ping(ci), 30, "the tablet reaches ci")
    assert not tablet.ping(web1)

    run(db1, pages.GUESTS.find("sudo wesher guest remove"))
    assert not phone.ping(web1)


def test_access_rules_are_set_extended_and_removed(machines: dict[str, Machine]) -> None:
    """Nothing listens on db1, so `why` finds a closed port wherever the rules let it through."""
    db1, web1, ci = machines.values()

    def type_as_owner(commands: str) -> None:
        session = run_on_terminal(
            db1.command("sh", "-ec", f"cd; {commands}"), {SIGN: "y", "Enter .*passphrase.*: ": ""}, 60
        )
        assert session.status == 0, session.screen

    def is_blocked(machine: Machine, port: int = 5432) -> bool:
        why = pages.ACCESS_RULES.find("sudo wesher why").replace("5432", str(port))
        return "allow+=" in machine.run("sh", "-c", why).out

    run(db1, pages.GET_STARTED.find("sudo systemctl enable"))
    run(db1, pages.GUESTS.find("sudo wesher guest add phone"))  # which only works before the mesh has an owner
    type_as_owner(pages.KEYS.find("wesher-owner init local"))
    for approval in join_all(machines):
        type_as_owner(approval)
    await_mesh(machines)

    first_rules = db1.run("sh", "-ec", pages.ACCESS_RULES.find("sudo wesher set allow='"))
    assert first_rules.status == 0, first_rules.err
    assert "no rule names the guest phone" in first_rules.err
    assert "chain access_0" in db1.run("nft", "list", "table", "ip", "wesher").out
    assert [is_blocked(web1), is_blocked(ci), is_blocked(ci, 443)] == [False, True, True]
    run(db1, pages.ACCESS_RULES.find("sudo wesher set allow+="))
    assert [is_blocked(web1), is_blocked(ci), is_blocked(ci, 443)] == [False, True, False]
    run(db1, pages.ACCESS_RULES.find("sudo wesher set allow=\n"))
    assert not is_blocked(ci)
