"""A release depends on no package, so the quick start must work with systemd alone."""

from __future__ import annotations

import pytest

from tests.deploy.lan import await_mesh, plug_in
from tests.deploy.machine import Machine
from tests.deploy.releases import on_each_debian
from tests.lab import Lab, until
from tests.lab.mesh import start, status

pytestmark = [pytest.mark.root, pytest.mark.timeout(1200)]

STRIP = """
systemctl mask --now dbus.socket dbus.service
for program in busctl ip iptables kill modprobe nft ping ssh-keygen wg wg-quick; do
  rm -f /bin/$program /sbin/$program /usr/bin/$program /usr/sbin/$program
done
"""


@on_each_debian
def test_the_quick_start_needs_nothing_but_systemd(machine: Machine) -> None:
    """Optional features say in one line which program they lack."""
    with Lab(2) as lan:
        member = lan.nodes[1]
        plug_in(machine, lan, "port100")
        machine.run_ok("sh", "-ec", STRIP)
        start(member)
        until(lambda: status(member), 10, "the first node is up")

        token = member.wesher("invite").stdout.splitlines()[-1]
        assert "node1 is in the mesh" in machine.run_ok("wesher", "join", stdin=token)
        assert "full-size packets get through" in machine.run_ok("wesher", "why", member.name)
        for command in ("invite", "status --check", f"ping {member.name}", "check --unit wesher"):
            machine.run_ok("wesher", *command.split())
        machine.run_ok("systemctl", "reload", "wesher-privhelper", "wesher")

        for command in ("gateway --routes 192.168.77.0/24", "guest add --endpoint vpn.example phone"):
            refused = machine.run("wesher", *command.split())
            assert (refused.status, refused.err.count("\n"), "is not installed" in refused.err) == (1, 1, True), refused


def test_other_users_ask_systemd_through_the_message_bus(machine: Machine) -> None:
    """Only root may talk to it directly."""
    missing = machine.run("setpriv", "--reuid=65534", "wesher", "check", "--unit", "none")
    assert "systemd has no service none to start (not-found)" in missing.err


@pytest.mark.parametrize(
    "change",
    [
        pytest.param("mv /run/systemd/system /run/systemd/hidden", id="no systemd"),
        pytest.param("echo '#!/bin/sh\necho systemd 239' | install /dev/stdin /usr/local/bin/systemctl", id="239"),
    ],
)
def test_where_the_units_cannot_run_join_prints_a_command_that_works(machine: Machine, change: str) -> None:
    with Lab(2) as lan:
        member = lan.nodes[1]
        plug_in(machine, lan, "port100")
        machine.run_ok("systemctl", "stop", "wesher-wireguard-go")
        machine.run_ok("sh", "-ec", change)
        start(member, "--overlay-net", "10.88.0.0/16")
        until(lambda: status(member), 10, "the first node is up")

        said = machine.run_ok("wesher", "join", stdin=member.wesher("invite").stdout)
        assert said.endswith("\n    sudo wesher service run\n")
        machine.run_ok("sh", "-c", f"{said.splitlines()[-1]} >/run/wesher.log 2>&1 &")
        await_mesh(machine, member, "by hand")
