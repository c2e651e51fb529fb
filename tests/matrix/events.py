"""The everyday events. To add one, write a function and give it a row in `EVENTS`.

An event returns when its fault is over. From then on, the mesh has 30 s to heal.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Final

from tests.deploy.releases import LATER
from tests.matrix.checks import Checks
from tests.matrix.computer import Computer
from tests.matrix.pages import find_commands
from tests.matrix.sites import DYNAMIC_NAME
from tests.matrix.world import World

LINK_DELAY_S: Final = 15.0
"""Long enough for wesher to have started, and to have failed to reach anybody."""

Event = Callable[[World, Computer, Checks], float]
"""Returns when the fault ended, by the monotonic clock."""


def reboot(world: World, computer: Computer, checks: Checks) -> float:
    computer.shut_down()
    computer.boot()
    return computer.linked_at


def cut_power(world: World, computer: Computer, checks: Checks) -> float:
    """The power stays off until the others have failed over and noticed."""
    computer.cut_power()
    checks.check_outage(computer.name)
    computer.boot()
    return computer.linked_at


def boot_with_late_link(world: World, computer: Computer, checks: Checks) -> float:
    computer.shut_down()
    computer.boot(LINK_DELAY_S)
    return computer.linked_at


def upgrade(world: World, computer: Computer, checks: Checks) -> float:
    computer.run(f"cd /srv/{LATER}\n{find_commands('docs/install.md', 'sudo sh wesher-')}")
    ended_at = time.monotonic()
    assert LATER in computer.run("wesher --version")
    return ended_at


def reload_firewall(world: World, computer: Computer, checks: Checks) -> float:
    """The file starts with `flush ruleset`, as Debian's does, and systemd hears nothing of it."""
    computer.run("nft -f /etc/nftables.conf")
    return time.monotonic()


def reload_sysctls(world: World, computer: Computer, checks: Checks) -> float:
    computer.run("sysctl --system")
    return time.monotonic()


def change_address(world: World, computer: Computer, checks: Checks) -> float:
    """Nobody can find the only public node at a new address, unless a DNS name follows it. In that case the mesh must
    report the outage, and heal once the old address is back.

    The machine sends no probes meanwhile, because WireGuard would learn the new address from them, without wesher.
    """
    site = world.sites[computer.name]
    contacts = {name: contact for name in world.computers if (contact := world.get_contact(name))}
    with world.traffic.mute(computer.name):
        site.move(computer)
        if contacts.keys() == {computer.name} and DYNAMIC_NAME not in contacts.values():
            checks.check_outage(computer.name)
            site.move(computer, -1)
        checks.check_while_muted(computer.name)
    return time.monotonic()


def reboot_all(world: World) -> float:
    world.on_each(Computer.shut_down)
    world.on_each(Computer.boot)
    return max(computer.linked_at for computer in world.computers.values())


EVENTS: Final[dict[str, Event]] = {
    "reboot": reboot,
    "power-cut": cut_power,
    "late-link": boot_with_late_link,
    "upgrade": upgrade,
    "firewall-reload": reload_firewall,
    "sysctl": reload_sysctls,
    "new-address": change_address,
}
"""Each of these happens to each machine in turn."""

MESH_EVENTS: Final[dict[str, Callable[[World], float]]] = {"reboot": reboot_all}
"""These happen to all machines at once, after the others."""
