"""`wesher guest` on an installed machine, where systemd keeps the guests' link."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.deploy.lan import ADDRESS, await_mesh, plug_in
from tests.deploy.machine import Machine, MachineFactory
from tests.deploy.mesh import start_pair
from tests.deploy.releases import ROOT, RUN, Layers
from tests.lab import Lab, until
from tests.lab.guests import FILE, LINK, connect
from tests.lab.mesh import CLUSTER_KEY_TEXT, overlay_addresses, start

pytestmark = [pytest.mark.root, pytest.mark.timeout(1200)]

SERVICE = f"wg-quick@{LINK}"
ADD = ("wesher", "guest", "add", "--endpoint", ADDRESS)


def has_file(machine: Machine) -> bool:
    return machine.run("test", "-e", FILE).status == 0


def test_guests_have_access_after_each_boot(
    factory: MachineFactory, releases: Path, layers: Callable[..., Layers]
) -> None:
    """Until the last one is removed, systemd starts their link."""
    with Lab(2) as lan:
        laptop, member = lan.nodes
        with factory.machine(releases, layers(RUN)) as machine:
            plug_in(machine, lan, "port100")
            machine.write("/etc/credstore/wesher.cluster-key", CLUSTER_KEY_TEXT, "600")
            machine.run_ok("systemctl", "enable", "--now", "wesher-wireguard-go", "wesher")
            start(member, "--join", ADDRESS)
            await_mesh(machine, member, "the member has joined")

            machine.run_ok("systemctl", "mask", SERVICE)
            refused = machine.run(*ADD, "laptop")
            assert (refused.status, refused.out, has_file(machine)) == (1, "", False), refused
            machine.run_ok("systemctl", "unmask", SERVICE)

            connect(laptop, machine.run_ok(*ADD, "laptop"))
            machine.run_ok(*ADD, "phone")
            (target,) = overlay_addresses(member)
            until(lambda: laptop.ping(target), 10, "the laptop reaches the other member")
            assert "PreUp" not in machine.run_ok("cat", FILE), "AppArmor may keep wg-quick from running wesher"
            machine.run_ok("systemctl", "stop", "wesher-gateway-watch", SERVICE)
            machine.run_ok("nft", "flush", "ruleset")
            machine.run_ok("systemctl", "start", SERVICE)
            assert LINK in machine.run_ok("nft", "list", "ruleset"), "the link never comes up without its rules"
            machine.run_ok("systemctl", "restart", "wesher-privhelper", "wesher")
            until(lambda: laptop.ping(target), 30, "also after a restart of wesher")
            there = machine.layer()

        with factory.machine(releases, there) as machine:
            plug_in(machine, lan, "port101")
            until(lambda: laptop.ping(target), 60, "also after a boot")
            found = json.loads(machine.run_ok("wesher", "guest", "list", "--json"))["guests"]
            assert [one["name"] for one in found] == ["laptop", "phone"]

            machine.run_ok("wesher", "guest", "remove", "laptop")
            assert not laptop.ping(target)
            assert machine.run("systemctl", "is-enabled", SERVICE).out == "enabled\n"
            machine.run_ok("wesher", "guest", "remove", "phone")
            assert machine.run("systemctl", "is-enabled", SERVICE).out == "disabled\n"
            assert machine.run("systemctl", "is-active", SERVICE).out == "inactive\n"
            assert not has_file(machine)
            assert "wesher gateway" not in machine.run_ok("systemctl", "cat", SERVICE)


def test_a_wireguard_go_that_serves_guests_as_root_is_reported(machine: Machine) -> None:
    def is_served_by_root() -> bool:
        sockets = machine.run_ok("ss", "-lunpe", "sport = 51821")
        assert ":51821" in sockets
        return "pid=" in sockets and "uid:" not in sockets  # ss leaves out uid 0

    start_pair(machine)
    machine.run_ok(*ADD, "laptop")
    unconfined = f"s|IMPLEMENTATION=.*|IMPLEMENTATION={ROOT}/current/bin/wireguard-go|"
    machine.run_ok("sed", "-i", unconfined, f"/etc/systemd/system/{SERVICE}.service.d/wesher.conf")
    machine.run_ok("sh", "-ec", f"systemctl daemon-reload; systemctl restart {SERVICE}")
    assert is_served_by_root() or LINK in machine.run_ok("ip", "link", "show", "type", "wireguard")
    assert ("runs as root" in machine.run("wesher", "status", "--check").out) == is_served_by_root()
