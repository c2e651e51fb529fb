"""Nodes whose disk is full or has turned read-only. The matrix's `full-disk` event adds real traffic."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import ExitStack
from typing import Final

import pytest

from tests.deploy.disks import KNOWN_NODE, free_disk, keep_disk_full, prepare_node
from tests.deploy.machine import SUITES, Machine, MachineFactory
from tests.deploy.mesh import AGENT, EVERY_FEATURE, HELPER, main_pid, status
from tests.deploy.releases import on_each_debian
from tests.lab import until
from tests.lab.faults import assert_reports, expect_cause
from tests.lab.owner import Owner
from wesher.common.wording.faults import Fault

pytestmark = [pytest.mark.root, pytest.mark.timeout(1200)]

WHOLE_DISK: Final = ("/etc", "/var", "/tmp")
SLOW_START: Final = """
[Service]
ExecStartPre=
ExecStartPre=+sleep 3
ExecStartPre=+/usr/bin/wesher service refresh %n
"""


class Host:
    """A node that holds the name db1 for KNOWN_NODE, followed from one boot to the next."""

    def __init__(self, factory: MachineFactory, machine: Machine, stack: ExitStack) -> None:
        self._factory, self.machine, self._stack = factory, machine, stack
        record = f"{KNOWN_NODE} db1 approved {'11' * 32}"
        machine.write("/var/lib/wesher-priv/wgoverlay.names", f"{record:255}\n", "600")
        prepare_node(machine)
        machine.run_ok("systemctl", "start", "network")

    def use_every_feature(self) -> None:
        self.machine.run_ok("sh", "-ec", EVERY_FEATURE, Owner().option)

    def move_to_small_disk(self, directories: tuple[str, ...] = WHOLE_DISK, mode: str = "rw") -> None:
        self.machine.run_ok("systemctl", "start", AGENT)
        self.disk = self._factory.copy_to_small_disk(self.machine, directories)
        self.disk.remount(mode)
        self.cut_power_and_boot()

    def cut_power_and_boot(self) -> None:
        """Raises AssertionError if the boot doesn't finish."""
        booted = self._factory.machine(self.machine.srv, self.machine.layer(), disk=self.disk)
        self.machine = self._stack.enter_context(booted)

    def assert_fails_closed(self) -> None:
        assert KNOWN_NODE in self.machine.run_ok("cat", "/run/blocked"), "before the network came up"
        assert KNOWN_NODE in self.machine.run_ok("ip", "route", "show", "type", "unreachable")
        assert self.machine.run_ok("getent", "hosts", "db1").split() == [KNOWN_NODE, "db1"]

    def list_active_units(self) -> set[str]:
        listed = self.machine.run_ok("systemctl", "list-units", "--state=active", "wesher*", "wg-quick*")
        return set(re.findall(r"\S+\.service", listed))

    def list_tables(self) -> list[str]:
        """Return the nftables tables, without the number of the socket that ends the name of an owned guard."""
        listed = self.machine.run_ok("nft", "list", "tables")
        return sorted(re.sub(r"(?m)\.\d+ $", "", listed).splitlines())

    def list_failures(self) -> list[str]:
        journal = self.machine.run_ok("journalctl", "--boot", "--output=cat")
        return re.findall(r"(?m)^(?:wesher|wg-quick)\S*: Failed (?:with|at|to run|to spawn).*", journal)

    def check(self) -> str:
        return self.machine.run("wesher", "status", "--check").out


@pytest.fixture
def host(factory: MachineFactory, machine: Machine) -> Iterator[Host]:
    with ExitStack() as stack:
        yield Host(factory, machine, stack)


@pytest.mark.parametrize(
    ("factory", "resource"), [*((suite, "blocks") for suite in SUITES), ("bookworm", "inodes")], indirect=["factory"]
)
def test_every_unit_starts_on_a_full_disk(host: Host, resource: str) -> None:
    host.use_every_feature()
    host.move_to_small_disk()
    units = host.list_active_units()
    tables = host.list_tables()
    keep_disk_full(host.machine, resource)
    host.cut_power_and_boot()

    assert host.disk.is_full()
    assert (host.list_failures(), host.list_active_units()) == ([], units)
    assert host.list_tables() == tables
    host.assert_fails_closed()
    complaint = expect_cause(Fault.STATE_NOT_WRITTEN)
    until(lambda: complaint.is_in(host.check()), 10, "the status names the full disk")
    free_disk(host.machine)
    until(lambda: not complaint.is_in(host.check()), 30, "the state is saved")


def test_a_gateway_starts_with_one_inode_left(host: Host) -> None:
    """PrivateTmp= copes with a full disk, but not with room for only the first of its directories."""
    host.machine.run_ok("wesher", "set", "routes=192.168.77.0/24")
    host.move_to_small_disk()
    host.machine.run_ok("systemctl", "stop", HELPER)
    keep_disk_full(host.machine, "inodes")
    host.machine.run_ok("rm", "/var/filler/1")
    host.machine.run_ok("systemctl", "start", "wesher-gateway")


@on_each_debian
def test_a_boot_on_a_read_only_disk_finishes_fails_closed_and_names_the_cause(host: Host) -> None:
    """This host is so slow that the agent's start takes longer than the pause between the helper's attempts."""
    host.use_every_feature()
    host.machine.write(f"/etc/systemd/system/{AGENT}.d/slow.conf", SLOW_START)
    host.move_to_small_disk(mode="ro")

    host.assert_fails_closed()
    assert "timed out" not in host.machine.run_ok("journalctl", "--boot", "--unit=wesher*")
    for command in ("status", "status --check", "status --interface lab"):
        done = host.machine.run("wesher", *command.split())
        assert done.status != 0
        assert_reports(done.out + done.err, Fault.DISK_READ_ONLY)

    host.disk.remount("rw")
    host.machine.run_ok("sh", "-ec", 'for one; do mount -o remount,bind,rw "$one"; done', "sh", *WHOLE_DISK)
    until(lambda: host.machine.run("wesher", "status").status == 0, 30, "the node has started by itself")


@pytest.mark.cures("DISK_READ_ONLY")
def test_a_helper_that_cannot_write_its_records_still_holds_their_names_and_addresses(host: Host) -> None:
    """Without an owner, a node starts as long as its hosts file is writable."""
    host.move_to_small_disk(("/var",), "ro")
    assert status(host.machine)
    host.assert_fails_closed()
    # A start by hand has no wesher-block.service before it.
    host.machine.run_ok("sh", "-ec", f"systemctl stop {HELPER}; ip route flush type unreachable")
    host.machine.run_ok("systemctl", "start", AGENT)
    host.assert_fails_closed()
    assert_reports(host.check(), Fault.DISK_READ_ONLY, directory="/var")

    host.disk.remount("rw")
    host.cut_power_and_boot()
    assert not expect_cause(Fault.DISK_READ_ONLY).is_in(host.check())


def test_a_node_keeps_running_and_says_so_when_its_disk_turns_read_only(host: Host) -> None:
    host.machine.run_ok("wesher", "set", f"owner={Owner().option}", "allow=web1:22")
    host.move_to_small_disk()
    helper = main_pid(host.machine, HELPER)
    monitor = host.machine.run("systemd-run", "--pipe", "-pProtectSystem=strict", "wesher", "status", "--check")
    assert monitor.status == 4, "nobody has approved the node"
    assert not expect_cause(Fault.DISK_READ_ONLY).is_in(monitor.out), "the caller's sandbox is not the disk"

    host.disk.fail()
    assert_reports(host.check(), Fault.DISK_READ_ONLY)
    host.machine.run_ok("systemctl", "restart", AGENT)
    assert main_pid(host.machine, HELPER) == helper
    host.assert_fails_closed()

    assert host.machine.run("systemctl", "restart", HELPER).status != 0
    assert_reports(host.machine.run("wesher", "status").err, Fault.DISK_READ_ONLY)
    host.assert_fails_closed()

    # systemd can't run the helper's ExecStopPost= either, yet no tunnel may outlive the access rules.
    assert "wgoverlay" in host.machine.run_ok("ip", "link", "show", "up")
    host.machine.run_ok("systemctl", "stop", HELPER)
    assert "wgoverlay" not in host.machine.run_ok("ip", "link", "show", "up")


def test_a_node_that_could_not_save_a_revocation_stays_out_and_says_why(host: Host) -> None:
    host.machine.run_ok("wesher", "set", f"owner={Owner().option}")
    host.move_to_small_disk(("/var",), "ro")
    host.assert_fails_closed()
    assert_reports(host.machine.run("wesher", "status").err, Fault.DISK_READ_ONLY, directory="/var")
    assert_reports(host.machine.run("wesher", "check", "--unit", "wesher").out, Fault.DISK_READ_ONLY, directory="/var")
