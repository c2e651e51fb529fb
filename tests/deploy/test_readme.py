"""The quick start of the README, word for word, on three new machines like those that people have."""

from __future__ import annotations

import json
import re
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Final

import pytest

from tests.deploy.conftest import on_each_debian
from tests.deploy.machine import Machine, MachineFactory
from tests.deploy.mesh import status
from tests.deploy.releases import NOW, WHEELS, copy_sources
from tests.deploy.test_boot import BRIDGE
from tests.lab import Lab, until

pytestmark = [pytest.mark.root, pytest.mark.timeout(1200)]

README: Final = Path(__file__).parent.parent.parent / "README.md"
NETWORKS: Final = """
hostname {name}
ip address add 192.168.77.{number}/24 dev host0
ip -6 address add 2001:db8:77::{number}/64 dev host0 nodad
ip link set host0 up
ip link add office type veth peer name cable
ip link set cable up
ip address add 10.20.30.{number}/24 dev office
ip link set office up
"""
"""Two networks and an IPv6 address of the provider. The second network is inside the default overlay net, so the server
needs the README's step for that."""

SUDO: Final = '#!/bin/sh\nexec "$@"\n'


def read_quick_start() -> list[str]:
    """Return the blocks of commands, in order."""
    section = README.read_text().partition("\n## Quick start\n")[2].partition("\n## ")[0]
    return re.findall(r"^```\n(.*?)^```$", section, re.MULTILINE | re.DOTALL)


@on_each_debian
def test_the_quick_start_of_the_readme_makes_a_mesh(factory: MachineFactory) -> None:
    """The machines also have docker's bridge. Where the kernel has no WireGuard, the script starts wireguard-go."""
    install, choose_net, start, join = read_quick_start()
    sources = factory.directory("sources")
    copy_sources(factory, sources)
    with Lab(1) as lan, ExitStack() as stack:
        machines = [stack.enter_context(factory.machine(sources)) for _ in range(3)]
        names = [f"server{number}" for number in range(11, 11 + len(machines))]
        for number, machine in enumerate(machines, start=11):
            lan.lan.ip(
                f"link add name m{number} type veth peer name host0 netns {machine.pid}",
                f"link set m{number} master lan up",
            )
            machine.run_ok("sh", "-ec", NETWORKS.format(name=f"server{number}", number=number) + BRIDGE)
            machine.write("/usr/local/bin/sudo", SUDO, "755")
            run(machine, install)
        first, *others = machines
        run(first, choose_net)
        token = run(first, start).splitlines()[-1]
        for name, machine in zip(names[1:], others, strict=True):
            assert f"{name} is in the mesh: 10.70." in run(machine, join, typed=f"{token}\n")

        for own, machine in zip(names, machines, strict=True):
            until(partial(has_members, machine, len(others)), 30, "all are members")
            for name in set(names) - {own}:
                until(partial(pings, machine, name), 15, f"{name} answers")
            assert machine.run("wesher", "status", "--check").out == ""
            for peer in json.loads(machine.run_ok("wesher", "status", "--json"))["peers"]:
                assert peer["gossip_addr"].startswith("192.168.77.")


def has_members(machine: Machine, number: int) -> bool:
    return [peer["state"] for peer in status(machine)["peers"]] == ["alive"] * number


def pings(machine: Machine, name: str) -> bool:
    return machine.run("ping", "-n", "-c1", "-W1", name).status == 0


def run(machine: Machine, commands: str, typed: str = "") -> str:
    """Run a block in the directory of the sources, and return its output."""
    return machine.run_ok("sh", "-ec", f"cd /srv/{NOW}\n{commands}", stdin=typed, environment=WHEELS)
