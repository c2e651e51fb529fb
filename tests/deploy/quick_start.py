"""Follow the README's quick start on a machine."""

from __future__ import annotations

from typing import Final

from tests.deploy.machine import Machine, Result
from tests.deploy.mesh import status
from tests.deploy.releases import NOW
from tests.lab import pages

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
"""Two networks and an IPv6 address of the provider. The second network is inside 10.0.0.0/8, which a new mesh must
therefore not take."""

SUDO: Final = '#!/bin/sh\nexec "$@"\n'


def read_quick_start(first_address: str = "192.168.77.11") -> tuple[str, str, str]:
    """Return the commands that install wesher, start the first node, and add another."""
    return (
        pages.README.find("sudo sh wesher-"),
        pages.README.find("sudo systemctl enable --now wesher"),
        pages.README.find("ssh db1 sudo wesher invite --installer").replace("db1.example.com", first_address),
    )


def has_members(machine: Machine, number: int) -> bool:
    return [peer["state"] for peer in status(machine)["peers"]] == ["alive"] * number


def pings(machine: Machine, name: str) -> bool:
    return machine.run("ping", "-n", "-c1", "-W1", name).status == 0


def run(machine: Machine, commands: str, typed: str = "") -> str:
    """Run a block in the directory of the release files, and return its output."""
    return machine.run_ok("sh", "-ec", f"cd /srv/{NOW}\n{commands}", stdin=typed)


def join(machine: Machine, token: str, *words: str) -> Result:
    """Run `wesher join`, and type the token."""
    return machine.run("wesher", "join", *words, stdin=f"{token}\n")
