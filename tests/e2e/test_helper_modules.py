"""The running helper has few modules, and few lines of code. The test counts them in the live process."""

from __future__ import annotations

import inspect
import os
import signal
import subprocess
from collections.abc import Callable

import pytest

from tests.lab import Lab, code_lines, until
from tests.lab.installation import find_python, patch_package
from tests.lab.layouts import Layout
from tests.lab.mesh import status

pytestmark = pytest.mark.root

MOST_MODULES = 129
"""Modules, without those of python-prctl."""
MOST_LINES = 40_000
"""Lines of code, with those of the standard library."""
NEVER = {"asyncio", "multiprocessing", "pickle", "socketserver", "ssl", "subprocess"}

TELL = """
import os, signal, sys

def tell(*_):
    found = [f"module {name} {getattr(module, '__file__', None) or '-'}" for name, module in list(sys.modules.items())]
    os.write(2, "\\n".join(["", *found, "that is all", ""]).encode())

if "privhelper" in sys.orig_argv:
    signal.signal(signal.SIGUSR1, tell)
"""
"""Makes the helper print the names of all its modules when it gets a signal."""


def count_lines(paths: set[str]) -> int:
    """Count with wesher's Python, because an older one can't parse its standard library."""
    script = f"{inspect.getsource(code_lines)}\nimport sys; print(sum(code_lines(Path(one)) for one in sys.argv[1:]))"
    paths = {path.replace("/bin/lib/", "/lib/") for path in paths}  # a release's frozen modules guess their path wrong
    return int(subprocess.check_output([find_python(), "-Ic", script, *paths]))


def parse_modules(log: str) -> dict[str, str]:
    """Return the path of each module that the helper has printed, by name."""
    lines = [line.split(" ") for line in log.splitlines() if line.startswith("module ")]
    return {name: path for _, name, path in lines if name != "_distutils_hack"}  # from a venv's setuptools


@pytest.mark.smoke
def test_the_running_helper_has_few_modules_and_none_that_starts_programs(
    make_lab: Callable[[int], Lab], layout: Layout
) -> None:
    """So a reader can check everything that the process with CAP_NET_ADMIN is able to do."""
    node = make_lab(1).nodes[0]
    patch_package(node, "privhelper", __init__=TELL)
    running = layout.start(node)
    until(lambda: status(node), 15, "the node is up")

    os.kill(running.pid, signal.SIGUSR1)
    until(lambda: "that is all" in running.stderr_text(), 10, "the helper has printed its modules")

    modules = parse_modules(running.stderr_text())
    assert {"wesher.warden.server", "privhelper.netlink", "socket"} <= modules.keys()  # the list is complete
    assert set() == {name for name in modules if name.partition(".")[0] in {*NEVER, "wesher"}}
    assert len(modules.keys() - {"prctl", "_prctl"}) <= MOST_MODULES
    assert count_lines({path for path in modules.values() if path.endswith(".py")}) <= MOST_LINES
