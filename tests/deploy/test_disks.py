"""Hosts whose disks and boots differ from ours: late and remote mounts, symbolic links, and images."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.deploy.disks import KNOWN_NODE, NEEDS_NETWORK, add_network, move_to_late_volume, prepare_node
from tests.deploy.machine import Machine, MachineFactory, differences
from tests.deploy.mesh import AGENT, connect, status
from tests.deploy.releases import DEB, LATER, NOW, ROOT, RUN, Way, on_each_debian
from tests.lab.owner import Owner

pytestmark = [pytest.mark.root, pytest.mark.timeout(1200)]

FIRST_BOOT = "uninitialized\n"
"""With this machine ID, systemd applies the presets. With an empty one, it doesn't."""

Reboot = Callable[[Machine], Machine]


@pytest.fixture
def reboot(factory: MachineFactory, releases: Path) -> Iterator[Reboot]:
    """Return a function that cuts a machine's power, and returns it after the next boot."""
    with ExitStack() as stack:
        yield lambda machine: stack.enter_context(factory.machine(releases, machine.layer()))


def assert_smooth_start(machine: Machine) -> None:
    """wesher runs, and neither it nor any mount had to try twice or time out."""
    assert status(machine)
    journal = machine.run_ok("journalctl", "--boot", "--output=cat")
    assert not re.findall(r".*ordering cycle.*|(?:wesher\S*|\S*mount): (?:Failed|.*timed out).*", journal)


def link_to_late_volume(machine: Machine, path: str) -> None:
    machine.run_ok("sh", "-ec", f"mkdir /data; mv {path} /data/moved; ln -sr /data/moved {path}")
    move_to_late_volume(machine, "/data")


LOCAL_LAYOUTS: dict[str, Callable[[Machine], None]] = {
    "opt": lambda machine: move_to_late_volume(machine, "/opt", "defaults"),
    "opt-nofail": lambda machine: move_to_late_volume(machine, "/opt"),
    "var-lib-nofail": lambda machine: move_to_late_volume(machine, "/var/lib"),
    "opt-link": lambda machine: link_to_late_volume(machine, "/opt"),
    "opt-wesher-link": lambda machine: link_to_late_volume(machine, ROOT),
    "var-lib-link": lambda machine: link_to_late_volume(machine, "/var/lib"),
}


@pytest.mark.parametrize(
    ("factory", "layout"),
    [*(("bookworm", layout) for layout in LOCAL_LAYOUTS), ("bullseye", "opt-link"), ("trixie", "opt-link")],
    indirect=["factory"],
)
def test_the_network_waits_for_blocking_however_late_a_local_disk_is(
    machine: Machine, reboot: Reboot, layout: str
) -> None:
    prepare_node(machine)
    LOCAL_LAYOUTS[layout](machine)
    machine = reboot(machine)
    assert KNOWN_NODE in machine.run_ok("cat", "/run/blocked")
    assert_smooth_start(machine)
    assert "blocking" not in machine.run("wesher", "status", "--check").out


def check_and_dismiss_complaint(machine: Machine, cause: str) -> None:
    """The complaint outlasts a restart, which runs the blocking unit again."""
    machine.run_ok("systemctl", "restart", AGENT)
    done = machine.run("wesher", "status", "--check")
    (complaint,) = [line for line in done.out.splitlines() if "blocking" in line]
    assert (done.status, cause in complaint) == (4, True), done
    machine.run_ok("sh", "-ec", complaint.rpartition("run: sudo ")[2])
    assert "blocking" not in machine.run("wesher", "status", "--check").out


@pytest.mark.cures("MOUNTED_TOO_LATE")
@pytest.mark.parametrize(
    ("directory", "options"), [("/opt", "_netdev"), ("/opt", "nofail"), ("/var/lib/wesher-priv", "_netdev")]
)
def test_a_mount_that_needs_the_network_does_not_hold_up_the_boot_and_is_reported(
    machine: Machine, reboot: Reboot, directory: str, options: str
) -> None:
    prepare_node(machine)
    move_to_late_volume(machine, directory, options, NEEDS_NETWORK)
    machine = reboot(machine)
    assert_smooth_start(machine)
    assert KNOWN_NODE in machine.run_ok("ip", "route", "show", "type", "unreachable")
    check_and_dismiss_complaint(machine, f" {directory} ")


@pytest.mark.cures("NOT_BLOCKED_AT_BOOT")
def test_any_other_failure_to_block_at_boot_is_reported(machine: Machine, reboot: Reboot) -> None:
    """The record has the wrong owner, as after restoring a backup. The helper's start corrects that."""
    prepare_node(machine)
    machine.run_ok("chown", "-R", "root:", "/var/lib/wesher-priv")
    check_and_dismiss_complaint(reboot(machine), "-u wesher-block")


def test_nodes_are_blocked_at_boot_even_if_the_overlay_net_is_in_a_drop_in(machine: Machine, reboot: Reboot) -> None:
    prepare_node(machine, "100.64.8.7")
    drop_in = "[Service]\nEnvironment=WESHER_OVERLAY_NET=100.64.0.0/16\n"
    machine.write("/etc/systemd/system/wesher-privhelper.service.d/net.conf", drop_in)
    machine = reboot(machine)
    assert "100.64.8.7" in machine.run_ok("cat", "/run/blocked")
    assert "WESHER_OVERLAY_NET=100.64.0.0/16 in /etc/default/wesher" in machine.run_ok("journalctl", "-u", AGENT)


@pytest.mark.parametrize(
    ("subnet", "is_blocked"),
    [("192.168.7.0/24", True), ("10.1.2.0/24", True), ("10.0.0.0/7", False)],
    ids=["outside the overlay net", "inside it", "around it"],
)
def test_each_valid_accepted_subnet_is_blocked_before_the_network_comes_up(
    machine: Machine, reboot: Reboot, subnet: str, is_blocked: bool
) -> None:
    prepare_node(machine)
    machine.write("/etc/default/wesher", f"WESHER_OVERLAY_NET=10.0.0.0/8\nWESHER_ACCEPT_ROUTES={subnet}\n")

    blocked = reboot(machine).run_ok("cat", "/run/blocked")

    assert KNOWN_NODE in blocked
    assert (subnet in blocked) == is_blocked


def build_image(machine: Machine, commands: str, machine_id: str = FIRST_BOOT) -> str:
    """Run commands in a chroot of the machine's own disk, which has no /proc and an empty /run, and return their
    output."""
    enter = "mount --bind / /mnt; mount --rbind /dev /mnt/dev; mount --bind /srv /mnt/srv; chroot /mnt sh -e"
    output = machine.run_ok("unshare", "--mount", "sh", "-ec", enter, stdin=commands)
    machine.write("/etc/machine-id", machine_id)
    return output


@pytest.mark.parametrize(("way", "machine_id"), [(RUN, ""), (DEB, FIRST_BOOT)], ids=["run", "deb"])
def test_an_image_with_the_service_enabled_starts_it_with_or_without_the_kernels_wireguard(
    fresh: Machine, reboot: Reboot, way: Way, machine_id: str
) -> None:
    add_network(fresh)
    settings = f"sandbox=available owner={Owner().option} allow=web1:22"
    build_image(fresh, f"{way.installer} {way.locate()}; wesher set {settings}; systemctl enable wesher", machine_id)
    assert_smooth_start(reboot(fresh))


@on_each_debian
def test_the_first_boot_of_an_image_does_not_enable_the_service(fresh: Machine, reboot: Reboot) -> None:
    """Every instance would begin a mesh of its own."""
    assert "wesher join" in build_image(fresh, f"sh {RUN.locate()}")
    fresh.write(
        "/etc/systemd/system/witness.service", "[Service]\nExecStart=true\n[Install]\nWantedBy=default.target\n"
    )
    machine = reboot(fresh)
    assert machine.run("systemctl", "is-enabled", "witness").out == "enabled\n", "this was a first boot"
    assert machine.run_ok("find", "/etc/systemd/system", "-name", "wesher*") == ""
    connect(machine)
    machine.run_ok("wesher", "check", "--unit", "wesher")  # as `wesher join` does


def test_installing_in_a_chroot_that_shares_run_leaves_the_builders_systemd_alone(fresh: Machine) -> None:
    mounts = "mount -t overlay -o lowerdir=/,upperdir=/tmp/u,workdir=/tmp/w image /mnt"
    shared = "for shared in dev proc run srv; do mount --rbind /$shared /mnt/$shared; done"
    script = f"mount -t tmpfs tmp /tmp; mkdir /tmp/u /tmp/w; {mounts}; {shared}; chroot /mnt sh -e"
    commands = f"sh {RUN.locate()}; wesher set mtu=1300; grep MTU=1300 /etc/default/wesher"
    done = fresh.run("unshare", "--mount", "sh", "-ec", script, stdin=commands)
    assert (done.status, done.err, "systemd isn't running" in done.out) == (0, "", True), done


def test_removing_the_package_keeps_an_opt_that_is_a_link(fresh: Machine) -> None:
    fresh.run_ok("sh", "-ec", "mkdir -p /data/opt/other; rmdir /opt; ln -s /data/opt /opt")
    before = fresh.snapshot()
    assert DEB.install(fresh).status == 0
    fresh.run_ok("dpkg", "--purge", "wesher")
    assert {} == differences(before, fresh.snapshot())


def test_an_upgrade_behind_a_link_keeps_a_version_that_is_still_running(fresh: Machine) -> None:
    fresh.run_ok("sh", "-ec", f"mkdir /data; rmdir /opt; ln -s /data /opt; sh {RUN.locate()}")
    fresh.run_ok(
        "systemd-run", "--service-type=exec", f"{ROOT}/current/bin/python", "-c", "import os; os.read(os.pipe()[0], 1)"
    )
    assert RUN.install(fresh, LATER).status == 0
    fresh.run_ok("test", "-d", f"{ROOT}/{NOW}-1")


def test_a_package_refuses_an_opt_that_is_mounted_noexec(fresh: Machine) -> None:
    fresh.run_ok("mount", "-t", "tmpfs", "-o", "noexec", "opt", "/opt")
    assert "/opt is mounted noexec" in DEB.install(fresh).err
    assert fresh.run_ok("ls", "-A", "/opt") == ""


@pytest.mark.parametrize(
    ("entry", "warning"),
    [("opt /opt tmpfs noexec 0 0", "mounts /opt noexec"), ("opt /opt tmpfs defaults 0 0", "mount /opt over")],
)
def test_the_installer_warns_if_the_next_boot_will_take_the_program_away(
    fresh: Machine, entry: str, warning: str
) -> None:
    fresh.write("/etc/fstab", f"{entry}\n")
    done = RUN.install(fresh)
    assert (done.status, warning in done.err) == (0, True), done
