"""The quick start of the README, word for word, on three new machines like those that people have."""

from __future__ import annotations

import json
from contextlib import ExitStack
from functools import partial

import pytest

from tests.deploy.lan import BRIDGE
from tests.deploy.machine import MachineFactory
from tests.deploy.quick_start import NETWORKS, SUDO, has_members, pings, read_quick_start, run
from tests.deploy.releases import copy_sources, on_each_debian
from tests.lab import Lab, until

pytestmark = [pytest.mark.root, pytest.mark.timeout(1200)]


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
