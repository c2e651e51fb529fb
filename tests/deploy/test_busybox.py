"""The .run file needs nothing from a host but its kernel, a shell, tar and gzip."""

from __future__ import annotations

import shlex
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.deploy.busybox import ADD_USERS, make_busybox_system
from tests.deploy.machine import MachineFactory, Result
from tests.deploy.releases import ARCHITECTURE, NOW, ROOT, RUN, assert_one_error
from tests.lab import Daemon, Lab, Node, until
from tests.lab.processes import find_helper

pytestmark = [pytest.mark.root, pytest.mark.timeout(1200)]

FILE = RUN.locate()
CHROOT = "/var/lib/root"

PREPARE = f"""
cp -a "$1" {CHROOT}
mount --bind {CHROOT} {CHROOT}
cd {CHROOT}
mkdir srv
mount --bind "$2" srv
mount -t proc proc proc
mount --rbind /dev dev
mount --rbind /sys sys
mount -t tmpfs -o mode=755 run run
mount -t tmpfs -o noexec tmp tmp
chroot . /bin/busybox --install -s /bin
"""


class Host:
    """A node of the lab whose commands run in a BusyBox system."""

    def __init__(self, node: Node, root: Path, srv: Path) -> None:
        self.node = node
        node.run("sh", "-ec", PREPARE, "sh", str(root), str(srv))

    def run(self, script: str) -> Result:
        done = self.node.run("chroot", CHROOT, "sh", "-c", script, check=False)
        return Result.of(done)

    def run_ok(self, script: str) -> str:
        done = self.run(script)
        assert done.status == 0, done
        return done.out

    def start(self, *command: str) -> Daemon:
        return self.node.start_program("chroot", CHROOT, *command)

    def can_ping(self, other: Host) -> bool:
        return self.run(f"ping -c1 -W1 {other.node.name}").status == 0

    def snapshot(self) -> set[str]:
        return set(self.run_ok("find / -xdev -type f -exec md5sum {} + -o -print").splitlines())


@pytest.fixture
def hosts(factory: MachineFactory, releases: Path) -> Iterator[list[Host]]:
    root = make_busybox_system(factory, ARCHITECTURE) / "root"
    with Lab(2) as lab:
        yield [Host(node, root, releases) for node in lab.nodes]


@pytest.fixture
def invited(hosts: list[Host]) -> Host:
    """Return the second host. The first has started a mesh, and its `invite --installer` is in /tmp/installer here."""
    first, second = hosts
    for host in hosts:
        host.run_ok(ADD_USERS)
    first.run_ok(f"sh {FILE}")
    first.start("wesher")
    until(lambda: first.run("wesher invite --installer >/tmp/installer").status == 0, 30, "the first node invites")
    second.node.write(f"{CHROOT}/tmp/installer", first.node.read(f"{CHROOT}/tmp/installer"))
    return second


def list_mapped_files(pid: int) -> set[str]:
    rows = (line.split(maxsplit=5) for line in Path(f"/proc/{pid}/maps").read_text().splitlines())
    return {row[5].removeprefix(CHROOT) for row in rows if row[5:] and row[5].startswith("/")}


def test_an_invited_host_joins_runs_only_the_releases_code_and_is_purged(hosts: list[Host], invited: Host) -> None:
    first, before = hosts[0], invited.snapshot()
    command = shlex.split(invited.run_ok("cat /tmp/installer | sh").splitlines()[-1])
    daemon = invited.start(*command)
    until(lambda: first.can_ping(invited) and invited.can_ping(first), 30, "they ping each other by name")
    until(lambda: invited.run("wesher status --check").status == 0, 30, "it has no complaints")

    for pid in (daemon.pid, find_helper(daemon.pid), daemon.agent_pid, daemon.wireguard_pid):
        assert {ROOT} == {path.partition(f"/{NOW}-1/")[0] for path in list_mapped_files(pid)}
        assert "Seccomp:\t2" in Path(f"/proc/{pid}/status").read_text()

    invited.run_ok("wesher uninstall --purge")
    assert daemon.wait(10) == 0
    assert "wgoverlay" not in invited.node.links()
    assert invited.snapshot() == before


def test_busyboxs_tar_notices_a_bad_stream_and_a_full_disk(invited: Host) -> None:
    """Its messages and exit statuses differ from GNU tar's."""
    damage = "cp installer bad && echo damage | dd of=bad bs=1 seek={} conv=notrunc 2>/dev/null && cat bad"
    size, before = int(invited.run_ok("wc -c </tmp/installer")), invited.snapshot()
    for stream in (
        *(f"head -c {length} installer" for length in (9000, size // 2, size - 4)),
        *(damage.format(offset) for offset in (size // 2, size - 8)),  # the second hits only gzip's checksum
    ):
        print(stream)
        assert_one_error(invited.run(f"cd /tmp && {stream} | sh"), "incomplete or damaged")
        assert invited.snapshot() == before

    invited.run_ok("mount -t tmpfs -o size=20m full /opt")
    assert_one_error(invited.run("cat /tmp/installer | sh"), "the disk is full")
    assert invited.run_ok("ls -A /opt") == ""


def test_a_host_that_cannot_create_users_is_told_which_to_add(hosts: list[Host]) -> None:
    host = hosts[0]
    before = host.snapshot()
    assert_one_error(host.run(f"sh {FILE}"), "add the local system users wesher and wesher-priv")
    assert host.snapshot() == before
