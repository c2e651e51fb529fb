"""The running helper has few modules, and few lines of code. The test counts them in the live process."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from tests.e2e.layouts import Layout
from tests.e2e.mesh import status
from tests.lab import Lab, until
from tests.lab.code_lines import code_lines
from tests.lab.lab import wesher_command

pytestmark = pytest.mark.root

MOST_MODULES = 126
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
"""A module that Python imports at its start. When the helper gets a signal, this module prints the names of all
modules."""

SCRIPT = "#!{python} -I\nfrom {module} import main\n\nmain()\n"


@pytest.fixture(scope="module")
def telling() -> Iterator[str]:
    """Make a copy of the tested installation, whose helper can print its modules. Return the path of its `wesher`."""
    with TemporaryDirectory(dir="/var/tmp") as directory:
        os.chmod(directory, 0o755)
        home = Path(directory)
        subprocess.run([sys.executable, "-I", "-m", "venv", "--without-pip", directory], check=True)
        (packages,) = home.glob("lib/python3*/site-packages")
        installed = Path(wesher_command()).parents[1] / packages.relative_to(home)
        (packages / "told_modules.py").write_text(TELL)
        (packages / "told.pth").write_text(f"{installed}\nimport told_modules\n")
        for name, module in (("wesher", "wesher.cli.main"), ("wesher-privhelper", "wesher.launcher.helper_service")):
            (home / "bin" / name).write_text(SCRIPT.format(python=home / "bin/python", module=module))
            (home / "bin" / name).chmod(0o755)
        yield str(home / "bin/wesher")


@pytest.mark.smoke
def test_the_running_helper_has_few_modules_and_none_that_starts_programs(
    telling: str, make_lab: Callable[[int], Lab], layout: Layout, monkeypatch: pytest.MonkeyPatch
) -> None:
    """So a reader can check everything that the process with CAP_NET_ADMIN is able to do."""
    monkeypatch.setenv("WESHER_BIN", telling)
    node = make_lab(1).nodes[0]
    running = layout.start(node)
    until(lambda: status(node), 15, "the node is up")

    os.kill(running.pid, signal.SIGUSR1)
    until(lambda: "that is all" in running.stderr_text(), 10, "the helper has printed its modules")

    lines = [line.split(" ") for line in running.stderr_text().splitlines() if line.startswith("module ")]
    modules = {name: path for _, name, path in lines if name != "told_modules"}
    assert {"privhelper.server", "privhelper.netlink", "socket"} <= modules.keys()  # the list is complete
    assert set() == {name for name in modules if name.partition(".")[0] in {*NEVER, "wesher"}}
    assert len(modules.keys() - {"prctl", "_prctl"}) <= MOST_MODULES
    assert sum(code_lines(Path(path)) for path in set(modules.values()) if path.endswith(".py")) <= MOST_LINES
