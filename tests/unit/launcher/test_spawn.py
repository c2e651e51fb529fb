"""A new process has the descriptors, the environment and the identity that it is given, and nothing else."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from wesher.common.host.programs import run_program

# Each script runs in a child process, because it forks and changes descriptors.
PRELUDE = """
import json, os, sys
from wesher.common.host.programs import BASE_ENVIRONMENT
from wesher.launcher.spawn import *
from wesher.launcher import spawn as module
from wesher.common.output.messages import fill_standard_descriptors
def shown():
    return {int(fd): os.readlink(f"/proc/self/fd/{fd}") for fd in os.listdir("/proc/self/fd")
            if os.path.lexists(f"/proc/self/fd/{fd}")}
"""
CHILD = (
    "import json, os; fds = {fd: os.readlink(f'/proc/self/fd/{fd}') for fd in os.listdir('/proc/self/fd') "
    "if os.path.lexists(f'/proc/self/fd/{fd}')}; "
    "umask = os.umask(0); "
    "os.write(1, json.dumps([fds, dict(os.environ), umask, os.getcwd()]).encode())"
)


def run(script: str, *arguments: str, **options: Any) -> subprocess.CompletedProcess[str]:
    """Run `script` after PRELUDE, which imports everything from the module."""
    command = [sys.executable, "-c", PRELUDE + script, *arguments]
    return subprocess.run(command, capture_output=True, text=True, timeout=30, check=False, cwd=os.getcwd(), **options)


SPAWN = """
secret = os.open("/proc/self/status", os.O_RDONLY)
os.set_inheritable(secret, True)
os.environ["SECRET"] = "x"
first, second = (os.open(path, os.O_RDWR) for path in sys.argv[2:4])
fds = [open_dev_null(), os.dup(1), open_dev_null(), second, first]
environment = BASE_ENVIRONMENT | {"EXTRA": "1"}
pid = spawn([sys.executable, "-I", "-S", "-c", sys.argv[1]], environment, fds, lambda: os.chdir("/"))
assert os.waitpid(pid, 0)[1] == 0
"""


def test_a_child_has_only_the_descriptors_and_variables_that_it_is_given(tmp_path: Path) -> None:
    """The descriptors are in the given order, although their old numbers were not. Other ones are closed, even if they
    are inheritable."""
    files = [tmp_path / "first", tmp_path / "second"]
    for path in files:
        path.touch()
    done = run(SPAWN, CHILD, *map(str, files))
    assert "" == done.stderr
    fds, environment, umask, directory = json.loads(done.stdout)
    assert {"0": "/dev/null", "2": "/dev/null", "3": str(files[1]), "4": str(files[0])} == {
        fd: path for fd, path in fds.items() if fd != "1"
    }
    assert fds["1"].startswith("pipe:")
    assert {"PATH", "LANG", "EXTRA"} == set(environment) - {"LC_CTYPE"}  # which Python itself may set
    assert (0o077, "/") == (umask, directory)


FAILING = """
pid = spawn(["/nowhere/program"], {}, [open_dev_null(), open_dev_null(), os.dup(2)], %s)
status = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
print("parent", status, flush=True)
"""


def test_a_program_that_cannot_be_started_is_an_error_of_one_line() -> None:
    """The child then ends. It must never continue to run the code of its parent."""
    for before, reason in (("lambda: None", "No such file or directory"), ("lambda: 1 / 0", "division by zero")):
        done = run(FAILING % before)
        assert "parent 1\n" == done.stdout
        assert 1 == done.stderr.count("\n")
        assert done.stderr.startswith("wesher: error: /nowhere/program cannot be started: ")
        assert reason in done.stderr


FILL = """
for number in map(int, sys.argv[1]):
    os.close(number)
fill_standard_descriptors()
next_one = os.open("/proc/self/status", os.O_RDONLY)
found = {n: (os.readlink(f"/proc/self/fd/{n}"), os.get_inheritable(n)) for n in (0, 1, 2)}
with open(sys.argv[2], "w") as file:
    json.dump([next_one, found], file)
"""


def test_closed_standard_descriptors_become_dev_null(tmp_path: Path) -> None:
    """Otherwise the next file would get such a number. If it is the hosts file, log lines could end up in it."""
    for closed in ("0", "1", "2", "012", "02", ""):
        run(FILL, closed, str(tmp_path / "found"), stdin=subprocess.DEVNULL)
        next_fd, found = json.loads((tmp_path / "found").read_text())
        assert next_fd > 2
        assert {"/dev/null"} >= {found[number][0] for number in closed}
        assert [True] * 3 == [inheritable for _, inheritable in found.values()]


REOPEN = """
for _ in range(2):
    fd = reopen_for_append(1, os.O_NONBLOCK)
    os.write(fd, b"word\\n")
    assert fd != 1
    assert not os.get_blocking(fd)
    assert not os.get_inheritable(fd)
assert os.get_blocking(1)
"""


def test_a_reopened_file_is_only_appended_to(tmp_path: Path) -> None:
    """So several writers do not overwrite each other. One of them may block without effect on the others."""
    path = tmp_path / "log"
    path.write_text("before\n")
    with path.open("r+") as log:
        done = subprocess.run([sys.executable, "-c", PRELUDE + REOPEN], stdout=log, timeout=30, check=False)
    assert 0 == done.returncode
    assert "before\nword\nword\n" == path.read_text()


def test_a_descriptor_that_cannot_be_reopened_stays_the_same() -> None:
    """For example, the socket of the journal has no path."""
    done = run(
        """
import socket
ours, theirs = socket.socketpair()
assert reopen_for_append(ours.fileno()) == ours.fileno()
"""
    )
    assert (0, "") == (done.returncode, done.stderr)


def test_a_program_that_hangs_is_killed() -> None:
    with pytest.raises(TimeoutError, match=r"sleep did not finish within 0\.1 s"):
        run_program("sleep", "infinity", timeout_s=0.1)
