"""wesher on hosts whose basic programs are not Debian's: another shell, another cat, another ping or none."""

from __future__ import annotations

import re
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.lab import Lab, Node, until
from tests.lab.ci import needs
from tests.lab.mesh import start, start_mesh, status

pytestmark = pytest.mark.root

# dist/test.sh unpacks these two. Each acts as the program by whose name it is run.
BUSYBOX = "/var/cache/wesher/busybox/bin/busybox"
UUTILS = "/var/cache/wesher/rust-coreutils/usr/bin/coreutils"


def replace_programs(node: Node, program: str, *names: str) -> None:
    """Install `program` in the node, and make each of `names` run it."""
    needs(Path(program).exists(), f"{program}; run: sudo dist/test.sh tests/e2e/test_other_distributions.py")
    node.run("mount", "-t", "tmpfs", "-o", "mode=755", "tmpfs", "/usr/local/sbin")
    node.run("ln", "-s", program, "/usr/local/sbin")
    for name in names:
        node.run("mount", "--bind", program, f"/bin/{name}")


@pytest.mark.parametrize(
    ("program", "names"),
    [
        pytest.param(UUTILS, ("cat", "sleep"), id="Ubuntu"),
        pytest.param(BUSYBOX, ("sh", "cat", "sleep", "tr"), id="Alpine"),
        pytest.param("/bin/bash", ("sh",), id="RHEL"),
    ],
)
def test_the_log_process_works_in_its_sandbox(
    make_lab: Callable[[int], Lab], program: str, names: tuple[str, ...]
) -> None:
    """It passes each line on at once, defuses escape sequences, has no complaints, and exits with the daemon."""
    (node,) = make_lab(1).nodes
    replace_programs(node, program, *names)
    daemon = start(node)
    until(lambda: status(node), 10, "up")

    Path(f"/proc/{daemon.agent_pid}/fd/2").write_bytes(b"\x1b[2J\n")
    until(lambda: "[2J\n" in daemon.stderr_text(), 5, "the line arrives")
    family = daemon.children()
    node.wesher("leave")
    until(lambda: not any(Path(f"/proc/{pid}").exists() for pid in family), 10, "all processes have exited")
    assert not re.search(r"\x1b|^(/bin/sh|sh|cat|tr):", daemon.stderr_text(), re.MULTILINE)


@pytest.mark.parametrize("net", ["10.0.0.0/8", "fd00:1::/64"])
def test_why_tests_the_packet_size_without_the_hosts_ping(make_lab: Callable[[int], Lab], net: str) -> None:
    """BusyBox's ping lacks options, and a minimal host has none. Whether ping sockets are allowed varies too."""
    first, second = nodes = make_lab(2).nodes
    start_mesh(nodes, "--overlay-net", net, "--mtu", "1301")
    replace_programs(first, "/bin/false", "ping")
    for groups in ("1 0", "0 0"):
        first.run("sysctl", f"net.ipv4.ping_group_range={groups}")
        assert "full-size packets get through" in first.wesher("why", second.name).stdout
