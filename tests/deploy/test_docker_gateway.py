"""A gateway with a real Docker, on which the printed fix is pasted."""

from __future__ import annotations

import re
from collections.abc import Callable
from pathlib import Path
from typing import Final

import pytest

from tests.deploy.machine import Machine, MachineFactory
from tests.deploy.packages import boot_with_packages
from tests.deploy.quick_start import SUDO
from tests.deploy.releases import RUN, Layers, Way

pytestmark = [pytest.mark.root, pytest.mark.timeout(1200)]

PRIVILEGED: Final = ("--capability=all",)

NETWORKS: Final = """
plug() { # INTERFACE NET: a machine behind that interface
  ip netns add $1
  ip link add $1 up type veth peer name eth0 netns $1
  ip address add $2.1/24 dev $1
  ip -n $1 address add $2.2/24 dev eth0
  ip -n $1 link set eth0 up
  ip -n $1 route add default via $2.1
}
systemctl stop 'wesher*'
[ ! -e /sys/class/net/wgoverlay ] || ip link del wgoverlay
plug office 192.168.7
plug wgoverlay 10.1.2
"""
"""The mesh is only an interface here."""

LATE_GATEWAY: Final = "wesher gateway --routes 192.168.7.0/24 --forward-from 192.168.7.0/24"


def forwards(machine: Machine) -> list[bool]:
    """Return whether the mesh reaches the office, and the office the mesh."""
    pings = (("wgoverlay", "192.168.7.2"), ("office", "10.1.2.2"))
    return [
        not machine.run("nsenter", f"--net=/run/netns/{name}", "ping", "-c1", "-W2", to).status for name, to in pings
    ]


def test_the_fix_for_dockers_firewall_outlasts_a_reboot(
    factory: MachineFactory, releases: Path, layers: Callable[[Way], Layers]
) -> None:
    """Docker only drops forwarded packets if it is the one that turns forwarding on, so it starts first here."""
    with boot_with_packages(factory, releases, layers(RUN), ["docker.io"], PRIVILEGED) as machine:
        machine.write("/usr/local/bin/sudo", SUDO, "755")
        machine.write("/etc/docker/daemon.json", '{"storage-driver": "vfs"}')
        machine.run_ok("sh", "-ec", "systemctl reset-failed; systemctl restart docker")
        machine.run_ok("sh", "-ec", NETWORKS)
        warning = machine.run("sh", "-c", LATE_GATEWAY).err
        assert forwards(machine) == [False, False]

        machine.run_ok("sh", "-ec", re.findall("run: (sudo .*)", warning)[0])
        assert forwards(machine) == [True, True]
        rules = machine.run_ok("iptables", "-S", "DOCKER-USER")
        machine.run_ok("systemctl", "restart", "docker")
        assert machine.run_ok("iptables", "-S", "DOCKER-USER") == rules
        # Docker can't rename its directories in a lower layer of the next machine.
        machine.run_ok("sh", "-ec", "systemctl stop docker docker.socket; rm -rf /var/lib/docker")
        disk = machine.layer()

    with factory.machine(releases, disk, PRIVILEGED) as machine:
        machine.run_ok("sh", "-ec", f"systemctl start docker\n{NETWORKS}")
        assert "-P FORWARD DROP" in machine.run_ok("iptables", "-S", "FORWARD")
        assert machine.run("sh", "-c", LATE_GATEWAY).err == ""
        assert forwards(machine) == [True, True]
