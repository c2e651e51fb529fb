"""The everyday events. To add one, write a function and give it a row in `EVENTS`.

An event returns when its fault is over. From then on, the mesh has 30 s to heal.
"""

from __future__ import annotations

import re
import time
from collections.abc import Callable
from typing import Final

from tests.deploy.disks import free_disk, keep_disk_full, move_to_late_volume
from tests.deploy.releases import LATER
from tests.lab import pages, until
from tests.matrix.checks import Checks
from tests.matrix.computer import Computer
from tests.matrix.guides import issue_token, redirect_guests, run_as_owner
from tests.matrix.hotels import visit_network_with_only_443, visit_network_without_udp
from tests.matrix.hubs import move_guests, rebuild_hub, replace_stolen_hub
from tests.matrix.mesh_files import apply_lockout, apply_with_node_off, interrupt_apply
from tests.matrix.renames import interrupt_rename, readdress, rename, rename_unseen, set_name
from tests.matrix.sites import DYNAMIC_NAME
from tests.matrix.upgrades import interrupt_upgrade, upgrade_to_lockout, upgrade_without
from tests.matrix.world import World

LINK_DELAY_S: Final = 15.0
"""Long enough for wesher to have started, and to have failed to reach anybody."""

Event = Callable[[World, Computer, Checks], float]
"""Returns when the fault ended, by the monotonic clock."""


def reboot(world: World, computer: Computer, checks: Checks) -> float:
    computer.shut_down()
    checks.check_held_names()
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
    checks.check_held_names()
    computer.boot(LINK_DELAY_S)
    return computer.linked_at


def boot_with_late_opt(world: World, computer: Computer, checks: Checks) -> float:
    """/opt moves to a volume that nothing else waits for, and stays there for the following rows."""
    move_to_late_volume(computer.machine, "/opt")
    ended_at = reboot(world, computer, checks)
    computer.run("mountpoint /opt; ! journalctl --boot --unit='wesher*' --unit='wg-quick*' | grep 'Failed with result'")
    return ended_at


def reboot_on_full_disk(world: World, computer: Computer, checks: Checks) -> float:
    """Traffic and names must come back while the disk is still full, and the complaints must end once it has space.
    The machine keeps the disk for the following rows."""
    disk = computer.move_to_small_disk()
    checks.check_traffic("on the new disk")
    keep_disk_full(computer.machine)
    linked_at = reboot(world, computer, checks)
    checks.check_traffic_and_names("on the full disk", linked_at)
    assert disk.is_full()
    free_disk(computer.machine)
    return time.monotonic()


def upgrade(world: World, computer: Computer, checks: Checks) -> float:
    computer.run(f"cd /srv/{LATER}\n{pages.GET_STARTED.find('sudo sh wesher-')}")
    ended_at = time.monotonic()
    assert LATER in computer.run("wesher --version")
    return ended_at


def reload_firewall(world: World, computer: Computer, checks: Checks) -> float:
    """nftables.conf starts with `flush ruleset`, as Debian's does, and systemd hears nothing of it."""
    computer.run(computer.firewall_reload)
    return time.monotonic()


def close_ufw_to_the_mesh(world: World, computer: Computer, checks: Checks) -> float:
    """Somebody deletes the rule for the interface. Only this node may be blamed, and its fix must outlast a reboot."""
    computer.run("ufw delete allow in on wgoverlay")
    results = world.on_each(lambda one: one.machine.run("wesher", "status", "--check"))
    assert [name for name, done in results.items() if done.status] == [computer.name], results
    computer.run(results[computer.name].out.rpartition("run: ")[2])
    return reboot(world, computer, checks)


def reload_sysctls(world: World, computer: Computer, checks: Checks) -> float:
    computer.run("sysctl --system")
    return time.monotonic()


def change_address(world: World, computer: Computer, checks: Checks) -> float:
    """Nobody can find the only public node at a new address, unless a DNS name follows it. In that case the mesh must
    report the outage, and heal once the old address is back. Guests never find their node at a new address by
    themselves, so their owner steps in.

    The machine sends no probes meanwhile, because WireGuard would learn the new address from them, without wesher.
    """
    site = world.sites[computer.name]
    contacts = {name: contact for name in world.computers if (contact := world.get_contact(name))}
    with world.traffic.mute(computer.name):
        site.move(computer)
        if contacts.keys() == {computer.name} and DYNAMIC_NAME not in contacts.values():
            checks.check_outage(computer.name)
            site.move(computer, -1)
        elif world.guests and computer is world.first:
            redirect_guests(world)
            checks.check_while_muted(computer.name)
            # No member outside the cloud can tell it its new address, and the next row moves the other public node.
            site.move(computer, -1)
            redirect_guests(world)
        checks.check_while_muted(computer.name)
    return time.monotonic()


def revoke(world: World, computer: Computer, checks: Checks) -> float:
    """The machine is found again later, and gets back in with a new key."""
    run_as_owner(world.first, f"wesher-owner revoke {computer.name}")
    checks.check_revocation(computer.name)
    return _readmit(world, computer)


def miss_revocation(world: World, computer: Computer, checks: Checks) -> float:
    """Another machine is revoked while this one is off."""
    stolen = next(other for other in world.computers.values() if other not in (world.first, computer))
    computer.cut_power()
    run_as_owner(world.first, f"wesher-owner revoke {stolen.name}")
    checks.check_revocation(stolen.name)
    computer.boot()
    checks.check_revocation(stolen.name)
    return _readmit(world, stolen)


def _readmit(world: World, computer: Computer) -> float:
    """Follow the fixes that a revoked node prints."""

    def find_fix(pattern: str) -> str:
        return str(re.findall(pattern, computer.machine.run("wesher", "status").out)[0])

    computer.run(f"{find_fix('sudo rm [^`]+')} && systemctl restart wesher")
    until(lambda: find_fix(": (wesher-owner approve .+)"), 30, f"{computer.name} has a new key")
    run_as_owner(world.first, find_fix(": (wesher-owner approve .+)"))
    return time.monotonic()


def replace_instance(world: World, computer: Computer, checks: Checks) -> float:
    """A new machine with the same name joins with the same token."""
    computer.cut_power()
    computer.wipe()
    with world.expect_newcomer(computer):
        computer.boot()
        computer.run("wesher join", piped=world.token)
        return time.monotonic()


def revoke_token(world: World, computer: Computer, checks: Checks) -> float:
    """The instances then get a new token."""
    run_as_owner(computer, pages.FLEETS.find("wesher-owner revoke"))
    checks.check_revocation(*(instance.name for instance in world.instances))
    issue_token(world)
    for instance in world.instances:
        instance.run("wesher join", piped=world.token)
    return time.monotonic()


def rename_host(world: World, computer: Computer, checks: Checks) -> float:
    """An unrelated setting restarts the node under one new host name, and it then reboots under another."""
    computer.rename_host(f"{computer.name}.example.com")
    computer.run("wesher set log-level=warn")
    checks.check_recovery(time.monotonic())
    computer.run("wesher set log-level=")
    computer.rename_host("from-dhcp")
    ended_at = reboot(world, computer, checks)
    computer.rename_host(computer.name)  # a later row may give it a new key, which takes the host name
    return ended_at


def crash_helper(world: World, computer: Computer, checks: Checks) -> float:
    """The firewall is reloaded before systemd has started the next helper."""
    computer.run("systemctl kill --signal=KILL wesher-privhelper; sleep 0.5; nft -f /etc/nftables.conf")
    return time.monotonic()


def save_ruleset(world: World, computer: Computer, checks: Checks) -> float:
    """The saved file has wesher's table in it, and must load both while wesher runs and at boot."""
    computer.run(pages.NETWORKING.find("nft list ruleset >"))
    computer.run("grep 'table inet wesher-' /etc/nftables.conf; systemctl restart nftables")
    checks.check_recovery(time.monotonic())
    ended_at = reboot(world, computer, checks)
    computer.run("systemctl is-active nftables; nft list table inet filter")
    return ended_at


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
    "full-disk": reboot_on_full_disk,
}
"""Each of these happens to each machine in turn."""

GUIDE_EVENTS: Final[dict[str, Event]] = {
    "rename": rename,
    "rename-offline": rename_unseen,
    "rename-interrupted": interrupt_rename,
    "fixed-address": readdress,
    "set-name": set_name,
    "blocked-udp": visit_network_without_udp,
    "port-443": visit_network_with_only_443,
    "late-opt": boot_with_late_opt,
    "revocation": revoke,
    "missed-revocation": miss_revocation,
    "replacement": replace_instance,
    "token-revocation": revoke_token,
    "new-host-name": rename_host,
    "helper-crash": crash_helper,
    "closed-ufw": close_ufw_to_the_mesh,
    "saved-ruleset": save_ruleset,
    "apply-offline": apply_with_node_off,
    "apply-interrupted": interrupt_apply,
    "apply-lockout": apply_lockout,
    "moved-guests": move_guests,
    "rebuilt-hub": rebuild_hub,
    "stolen-hub": replace_stolen_hub,
    "upgrade-offline": upgrade_without,
    "upgrade-interrupted": interrupt_upgrade,
    "upgrade-lockout": upgrade_to_lockout,
}
"""These happen only where a guide lists them. Most need an owner."""

MESH_EVENTS: Final[dict[str, Callable[[World], float]]] = {"reboot": reboot_all}
"""These happen to all machines at once, after the others."""
