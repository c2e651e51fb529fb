"""Shipped files that no other test gives to the program they are written for. dist/README.md has the whole list."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Final

import pytest

from tests.deploy.machine import CHECKOUT, Machine, MachineFactory
from tests.deploy.mesh import connect
from tests.deploy.packages import boot_with_packages
from tests.deploy.releases import RUN, Layers, Way
from tests.lab import pages

pytestmark = [pytest.mark.root, pytest.mark.timeout(1200)]

# zsh can run any shell in a terminal. This types a line, and waits for the completion to appear.
PRESS_TAB: Final = """
zmodload zsh/zpty
zpty -e shell $1
zpty -w shell "$2; echo REA''DY"
zpty -r shell output '*READY*'
zpty -wn shell "$3"$'\\t'
zpty -r shell output "*$4*"
"""


def test_each_shell_completes_the_commands_and_man_formats_their_pages(
    factory: MachineFactory, releases: Path, layers: Callable[[Way], Layers]
) -> None:
    shells = {"bash": ". /usr/share/bash-completion/bash_completion", "zsh -f": "autoload compinit; compinit"}
    with boot_with_packages(factory, releases, layers(RUN), ["bash-completion", "fish", "man-db", "zsh"]) as machine:
        for typed, rest in (("wesher mem", "bers"), ("wesher-owner upg", "rade")):
            assert rest in machine.run_ok("fish", "-c", f"complete --do-complete '{typed}'")
            for shell, setup in shells.items():
                machine.run_ok("timeout", "60", "zsh", "-ec", PRESS_TAB, "zsh", shell, setup, typed, rest)
        for page in machine.run_ok("sh", "-c", "basename -s .1.gz /usr/share/man/man1/wesher*").split():
            done = machine.run("man", "--warnings", page)
            assert (done.status, done.err, "SYNOPSIS" in done.out) == (0, "", True), page


def test_the_templates_confine_a_second_meshs_agent_and_block_its_subnets_at_boot(
    factory: MachineFactory, machine: Machine
) -> None:
    """wesher@.service only wants these units, so it would start even if they failed."""
    connect(machine)
    machine.run_ok("sh", "-ec", pages.SERVICES.find("sudo systemd-sysusers"))
    machine.run_ok(
        "wesher", "set", "--unit", "wesher@lab", "accept-routes=172.20.7.0/24", "split-dns=a.example=172.20.7.1"
    )
    machine.run_ok("systemctl", "start", "wesher@lab")
    assert "wesher-egress/wesher_lab.service" in machine.run_ok("nft", "list", "tables")
    with factory.machine(machine.srv, machine.layer()) as rebooted:
        assert rebooted.run("systemctl", "is-active", "wesher-privhelper@lab").status != 0
        assert "unreachable 172.20.7.0/24" in rebooted.run_ok("ip", "route", "show", "table", "all")
        assert rebooted.run_ok("systemctl", "is-active", "wesher-domains@lab").strip() == "active"


@pytest.mark.parametrize("factory", ["trixie"], indirect=True)
def test_podman_turns_the_unedited_quadlets_into_valid_units(factory: MachineFactory) -> None:
    """test_quadlets.py runs them, but only after moving the pod to the host's network."""
    with factory.machine(CHECKOUT / "dist/container/quadlet") as machine:
        generator = "/usr/lib/systemd/system-generators/podman-system-generator"
        machine.run_ok(generator, "/run/units", environment={"QUADLET_UNIT_DIRS": "/srv"})
        units = machine.run_ok("sh", "-c", "ls /run/units/*.service").split()
        assert len(units) == len([*machine.srv.iterdir()])
        done = machine.run("systemd-analyze", "verify", "--man=no", *units)
        assert (done.status, done.err) == (0, "")
