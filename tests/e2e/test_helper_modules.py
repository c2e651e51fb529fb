"""The running helper and warden have few modules, and few lines of code. The test counts them in the live processes."""

from __future__ import annotations

import inspect
import os
import signal
import subprocess
from collections.abc import Callable

import pytest

from tests.lab import Lab, Node, code_lines, until
from tests.lab.backends import KERNEL
from tests.lab.installation import find_python, patch_package
from tests.lab.layouts import Layout
from tests.lab.mesh import status
from tests.lab.processes import find_helper

pytestmark = pytest.mark.root

HELPERS_OWN = "access bounds commands hosts keeper netlink protocol routing rtnetlink sandbox".split()
"""What it loads from privhelper/ besides `__init__`, `__main__` and a device. It is the keeper here, which takes
`access` and `keeper`."""
MOST_MODULES = {"helper": 110, "warden": 144}
"""Modules, without those of python-prctl."""
MOST_LINES = {"helper": 28_000, "warden": 40_000}
"""Lines of code, with those of the standard library."""
NEVER = {"asyncio", "multiprocessing", "pickle", "socketserver", "ssl", "subprocess"}

TELL = """
import os, signal, sys

def tell(*_):
    found = [f"module {name} {getattr(module, '__file__', None) or '-'}" for name, module in list(sys.modules.items())]
    os.write(told, "\\n".join([*found, "that is all"]).encode())

for role, module in (("helper", "privhelper"), ("warden", "wesher.warden")):
    if module in sys.orig_argv:
        told = os.open(f"/tmp/modules-of-{role}", os.O_WRONLY | os.O_CREAT)
        signal.signal(signal.SIGUSR1, tell)
"""
"""Makes both processes write the names of all their modules to a file when they get a signal."""


def count_lines(paths: set[str]) -> int:
    """Count with wesher's Python, because an older one can't parse its standard library."""
    script = f"{inspect.getsource(code_lines)}\nimport sys; print(sum(code_lines(Path(one)) for one in sys.argv[1:]))"
    paths = {path.replace("/bin/lib/", "/lib/") for path in paths}  # a release's frozen modules guess their path wrong
    return int(subprocess.check_output([find_python(), "-Ic", script, *paths]))


def read_modules(node: Node, role: str, pid: int) -> dict[str, str]:
    """Return the path of each module that the process has, by name."""
    os.kill(pid, signal.SIGUSR1)
    told = f"/tmp/modules-of-{role}"
    until(lambda: node.read(told).endswith(b"that is all"), 10, f"the {role} has listed its modules")
    lines = [line.split(" ") for line in node.read(told).decode().splitlines() if line.startswith("module ")]
    return {name: path for _, name, path in lines if name != "_distutils_hack"}  # from a venv's setuptools


@pytest.mark.smoke
def test_the_running_helper_and_warden_have_few_modules_and_none_that_starts_programs(
    make_lab: Callable[[int], Lab], layout: Layout
) -> None:
    """So a reader can check everything that the process with CAP_NET_ADMIN is able to do."""
    node = make_lab(1).nodes[0]
    patch_package(node, "privhelper", __init__=TELL)
    running = layout.start(node)
    until(lambda: status(node), 15, "the node is up")

    helpers = read_modules(node, "helper", find_helper(running.pid))
    wardens = read_modules(node, "warden", running.pid)

    device = "wireguard_kernel" if node.backend == KERNEL else "wireguard_go"
    ours = {name for name in helpers if name.partition(".")[0] in ("privhelper", "wesher")}
    assert ours == {"privhelper", *(f"privhelper.{name}" for name in (*HELPERS_OWN, device))}
    assert helpers["__main__"].endswith("/privhelper/__main__.py")

    assert {"wesher.warden.server", "privhelper.netlink", "socket"} <= wardens.keys()  # the list is complete
    others = {name for name in wardens if name.startswith("wesher.") and not name.startswith("wesher.warden")}
    assert others == {"wesher.common", "wesher.common.host", "wesher.common.host.release"}  # from wesher/__init__.py

    for role, modules in (("helper", helpers), ("warden", wardens)):
        assert set() == {name for name in modules if name.partition(".")[0] in NEVER}, role
        assert len(modules.keys() - {"prctl", "_prctl"}) <= MOST_MODULES[role], role
        assert count_lines({path for path in modules.values() if path.endswith(".py")}) <= MOST_LINES[role], role
