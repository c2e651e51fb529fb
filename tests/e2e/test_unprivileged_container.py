"""A container whose root is an ordinary user of the machine, as with Proxmox, LXC, Incus and rootless podman."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from tests.lab import bound, until
from tests.lab.faults import assert_reports
from tests.lab.lab import wesher_command
from tests.lab.namespaces import ENV
from wesher.common.wording.faults import Fault

pytestmark = pytest.mark.root

SIZE = 1000
"""The number of uids in the container."""

ENTER = """
hostname ct101
mount --bind "$2" /dev/net/tun
for directory in /run /var/lib /tmp; do mount -t tmpfs -o mode=755 none $directory; done
cp /etc/hosts /run/hosts
mount --bind /run/hosts /etc/hosts
if [ "$3" = own ]; then ip link set lo up; fi
"$1" --user 61001:61002 --bind-addr 127.0.0.1
"$1" --user 901:902 --bind-addr 127.0.0.1 &
until "$1" status; do kill -0 $! || exit 1; sleep 0.2; done
kill $!
wait $!
"""


@pytest.fixture
def user_namespace(tmp_path: Path) -> Iterator[int]:
    """Return the pid of a process in a user namespace, in which root has no privilege on this machine."""
    holder = subprocess.Popen(["unshare", "--user", "cat"], stdin=subprocess.PIPE)
    own = Path("/proc/self/ns/user").readlink()
    until(lambda: Path(f"/proc/{holder.pid}/ns/user").readlink() != own, 5, "it has its user namespace")
    for kind in ("uid", "gid"):
        Path(f"/proc/{holder.pid}/{kind}_map").write_text(f"0 100000 {SIZE}")
    yield holder.pid
    holder.communicate()


@pytest.mark.cures("INTERFACE_REFUSED")
@pytest.mark.parametrize("network", ["own", "machine"])
def test_a_node_runs_in_an_unprivileged_container_with_its_own_network(
    user_namespace: int, tmp_path: Path, network: str
) -> None:
    """It needs a user that the container has. In the machine's network, this root has no privilege."""
    tun = Path(f"/var/tmp/wesher-tun-{user_namespace}")
    subprocess.run(["mknod", "-m", "666", tun, "c", "10", "200"], check=True)
    flags = ["--net"] if network == "own" else []
    enter = ["nsenter", "--user", f"--target={user_namespace}", "--setuid=0", "--setgid=0"]
    inside = ["unshare", *flags, "--uts", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"]
    try:
        done = subprocess.run(
            [*enter, *inside, "bash", "-uc", ENTER, "bash", wesher_command(), tun, network],
            env=ENV,
            cwd="/",
            capture_output=True,
            text=True,
            timeout=bound(30),
            check=False,
        )
    finally:
        with suppress(FileNotFoundError):
            tun.unlink()
    assert "this container has no uid 61001, 61002; use lower numbers" in done.stderr
    if network == "own":
        assert (done.returncode, "mesh of 1: 1 alive" in done.stdout) == (0, True), done.stderr
    else:
        assert_reports(done.stderr, Fault.INTERFACE_REFUSED)
