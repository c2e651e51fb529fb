"""The privileges and descriptors that a process gives up. These tests need no root."""

import os
import resource
import subprocess
import sys

import pytest

from tests.unit.launcher.child_process import run_in_child
from wesher.common.host import users
from wesher.common.host.users import MAX_ID, Credentials

UNIT_PRELUDE = """
import pyseccomp
from privhelper import sandbox
for _ in range(2):  # root gives up its capabilities; a process without any changes nothing
    sandbox.drop_privileges()
filter = pyseccomp.SyscallFilter(pyseccomp.ALLOW)
filter.add_rule(pyseccomp.ERRNO(errno.EPERM), "capset")
filter.add_rule(pyseccomp.ERRNO(errno.EAFNOSUPPORT), "socket", pyseccomp.Arg(0, pyseccomp.EQ, socket.AF_INET))
filter.load()
"""
"""A process as a service manager starts it: without capabilities, and with a filter that forbids some system calls."""

LEAK = """
import os, resource
from wesher.common.host.users import close_fds_from
high = os.dup2(os.open("/dev/null", os.O_RDONLY), 300)
resource.setrlimit(resource.RLIMIT_NOFILE, (64, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))
close_fds_from(3)
print(sorted(int(fd) for fd in os.listdir("/proc/self/fd") if int(fd) >= 200))
"""


def test_descriptors_above_a_lowered_limit_are_closed_too() -> None:
    """The limit is only for new descriptors. Open ones may have higher numbers."""
    assert resource.getrlimit(resource.RLIMIT_NOFILE)[0] > 300
    done = subprocess.run([sys.executable, "-c", LEAK], capture_output=True, text=True, check=True, cwd=os.getcwd())
    assert "[]\n" == done.stdout


@pytest.mark.parametrize("number", [0, -1, MAX_ID + 1])
def test_an_identity_with_root_or_an_invalid_number_is_refused(number: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """For the kernel, the number after the highest one means that the uid does not change."""
    monkeypatch.setattr(users, "has_capability", lambda _: True)
    with pytest.raises(OSError, match="Invalid argument"):
        Credentials(number, 61001).assume()
    with pytest.raises(OSError, match="Invalid argument"):
        Credentials(61001, number).assume()


def test_a_process_without_capabilities_needs_no_capset() -> None:
    """The agent's unit gives it no capabilities, and forbids capset."""
    assert "done" == run_in_child(f"{UNIT_PRELUDE}\nsandbox.drop_privileges()\nprint('done')")


def test_a_capability_that_the_process_lacks_is_an_error() -> None:
    """The process tries to set it, and the kernel refuses."""
    code = "try:\n    sandbox.drop_privileges([sandbox.NET_ADMIN])\nexcept OSError as error:\n    print(error.strerror)"
    assert "Operation not permitted" == run_in_child(f"{UNIT_PRELUDE}\n{code}")


def test_a_port_that_cannot_be_tested_is_no_error() -> None:
    """The helper's unit allows no internet sockets. If the port is in use, WireGuard reports it later."""
    imports = "from wesher.launcher.wireguard.link import check_port"  # while root can still read a private checkout
    assert "None" == run_in_child(f"{imports}\n{UNIT_PRELUDE}\nprint(check_port(51820))")
