"""The installed services beside the real programs that share a host with them (docs/reference/neighbours.md)."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest

from tests.deploy.machine import MachineFactory
from tests.deploy.mesh import main_pid, start_pair
from tests.deploy.packages import boot_with_packages
from tests.deploy.releases import LATER, Layers, Way

pytestmark = [pytest.mark.root, pytest.mark.timeout(1200)]


def test_needrestart_leaves_wireguard_go_running_after_an_upgrade(
    factory: MachineFactory, releases: Path, layers: Callable[[Way], Layers], way: Way
) -> None:
    with boot_with_packages(factory, releases, layers(way), ["needrestart"]) as machine:
        start_pair(machine)
        before = main_pid(machine, "wesher-wireguard-go")
        assert way.install(machine, LATER).status == 0
        machine.run_ok("needrestart", "-l", "-r", "a")
        assert main_pid(machine, "wesher-wireguard-go") == before

        machine.run_ok("rm", "/etc/needrestart/conf.d/wesher.conf")
        machine.run_ok("needrestart", "-l", "-r", "a")
        assert main_pid(machine, "wesher-wireguard-go") != before, "it was the file that held needrestart back"
