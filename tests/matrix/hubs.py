"""The events that replace the node which serves the guests. No device is touched, unless the key has changed.

The owner works on the first node, which is also the usual hub. The cloud passes the guests' port on to whichever node
serves them, as it would a floating address.
"""

from __future__ import annotations

import re
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

import tomlkit

from tests.lab import Node, bound, pages, until
from tests.lab.guests import FILE, connect
from tests.lab.terminal import run_on_terminal
from tests.matrix.checks import HEAL_S, Checks
from tests.matrix.computer import Computer
from tests.matrix.guides import run_as_owner
from tests.matrix.logins import open_logins
from tests.matrix.sites import CloudRegion
from tests.matrix.world import World
from wesher.common.mesh_file.guests import DEFAULT_GUEST_PORT, SERVING_KEYS

_LOST_DEVICE: Final = "bob-lost"


def move_guests(world: World, computer: Computer, checks: Checks) -> float:
    """The guests move to this node, and back."""
    with _revoked_guest(world):
        _move(world, world.first, computer)
        checks.check_traffic_and_names("after the move", time.monotonic())
    _move(world, computer, world.first)
    return time.monotonic()


def rebuild_hub(world: World, computer: Computer, checks: Checks) -> float:
    """This node loses its disk while it serves the guests."""
    owner = world.first
    _move(world, owner, computer)
    with _revoked_guest(world):
        computer.cut_power()
        _rebuild(world, computer)
        checks.check_traffic_and_names("after the rebuild", time.monotonic())
    _move(world, computer, owner)
    return time.monotonic()


def replace_stolen_hub(world: World, computer: Computer, checks: Checks) -> float:
    """This node is broken into while it serves the guests. They only return once they have its new key."""
    owner = world.first
    _move(world, owner, computer)
    computer.cut_power()
    for command in pages.PHONES.find("wesher-owner revoke hub1").splitlines():
        run_as_owner(owner, command.replace("hub1", computer.name))
    _rebuild(world, computer)

    for name, device in world.guests.items():
        assert not _can_shake_hands(device)
        (line,) = re.findall(r"PublicKey = \S+", owner.run(f"cd ~/local; wesher-owner guest config {name}"))
        device.run("sed", "-i", f"s|PublicKey = .*|{line}|", "/etc/wireguard/office.conf")
        assert _can_shake_hands(device)
    checks.check_traffic_and_names("with the new key", time.monotonic())
    _move(world, computer, owner)
    return time.monotonic()


def _rebuild(world: World, computer: Computer) -> None:
    """Give a hub that is switched off a blank disk, and do what the guide says."""
    owner = world.first
    add, apply = pages.PHONES.find("wesher-owner add hub1").replace("hub1", computer.name).splitlines()
    computer.wipe()
    with world.expect_newcomer(computer):
        computer.boot()
        open_logins(world, owner)
        owner.run("rm ~/.ssh/known_hosts")
        _get_cloud(world).open_tcp_port(22)
        computer.run("sudo nft add rule inet filter input tcp dport 22 accept")
        owner.machine.write("/root/.ssh/config", f"Host {computer.name}\nHostName {world.get_contact(computer.name)}\n")

        adding = f"cd ~/local; TERM=dumb {add} --at {world.get_contact(owner.name)}"
        done = run_on_terminal(owner.machine.command("sh", "-c", adding), {r"\[y/N\] ": "y"}, 60)
        assert done.status == 0, done.screen

    run_as_owner(owner, apply)
    owner.run("rm ~/.ssh/config")  # later logins go through the mesh again


def _can_shake_hands(device: Node) -> bool:
    """Switch the device's tunnel off and on, and return whether its hub answers."""
    device.run("sh", "-ec", "wg-quick down office; wg-quick up office")
    time.sleep(bound(1))
    return device.run("wg", "show", "office", "latest-handshakes").stdout.split()[1] != "0"


def _move(world: World, old: Computer, new: Computer) -> None:
    """Do what the guide says, and check that the old node is left without the key."""
    owner = world.first
    for flow in world.traffic.forbidden:
        if flow.source == new.name and (flow.forged or flow.target in world.guests):  # a hub can do both
            world.traffic.excused.add(flow)

    file = tomlkit.parse(owner.run("cat ~/local/mesh.toml"))
    for key in SERVING_KEYS:
        file[new.name][key] = file[old.name].pop(key)
    text = file.as_string().replace(f'guest-of = "{old.name}"', f'guest-of = "{new.name}"')
    _check_out(owner, text)

    _get_cloud(world).forward_udp_port(owner.name, DEFAULT_GUEST_PORT, new.name)
    screen = owner.run("cd ~/local; wesher-owner apply --yes 2>&1")
    assert "must be edited" not in screen
    assert "overlaps" not in screen
    old.run(f"test ! -e {FILE}")
    world.traffic.excused = {flow for flow in world.traffic.excused if flow.source != old.name}


@contextmanager
def _revoked_guest(world: World) -> Iterator[None]:
    """Revoke a connected guest before the block, and check afterwards that not even its old section brings it back."""
    owner = world.first
    target = world.overlay_addresses["web1"]
    run_as_owner(owner, f"wesher-owner guest add {_LOST_DEVICE} --output ~/lost.conf")
    device = world.add_device()
    connect(device, owner.run("cat ~/lost.conf; rm ~/lost.conf"))
    until(lambda: device.ping(target), HEAL_S, "the guest is connected")
    section = tomlkit.parse(owner.run("cat ~/local/mesh.toml"))[_LOST_DEVICE]
    run_as_owner(owner, f"wesher-owner revoke {_LOST_DEVICE}")

    yield

    text = owner.run("cat ~/local/mesh.toml")
    stale_file = tomlkit.parse(text)
    section["guest-of"] = stale_file["bob-mac"]["guest-of"]
    stale_file[_LOST_DEVICE] = section
    _check_out(owner, stale_file.as_string())
    owner.run("cd ~/local; ! wesher-owner apply --yes")
    assert not _can_shake_hands(device)
    device.run("wg-quick", "down", "office")
    _check_out(owner, text)


def _get_cloud(world: World) -> CloudRegion:
    cloud = world.sites[world.first.name]
    assert isinstance(cloud, CloudRegion)
    return cloud


def _check_out(owner: Computer, text: str) -> None:
    owner.run("cat >~/local/mesh.toml", piped=text)
    run_as_owner(owner, "wesher-owner trust")
