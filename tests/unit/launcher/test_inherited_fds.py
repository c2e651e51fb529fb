"""Descriptors from a service manager. Each test starts a real process with them."""

from __future__ import annotations

import fcntl
import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

LISTEN = """
import json, os, sys
from wesher.launcher.sockets import take_listen_fds
if sys.argv[1] != "-":
    os.environ["LISTEN_PID"] = {"own": str(os.getpid()), "other": "1"}[sys.argv[1]]
found = take_listen_fds(os.environ, os.getpid())
file = lambda fd: os.path.basename(os.readlink(f"/proc/self/fd/{fd}"))
print(json.dumps([[name, fd, os.get_inheritable(fd), file(fd)] for name, fd in found]))
"""

HOSTS = """
import json, os, sys
from wesher.launcher.sockets import take_hosts_file_from_stdin
fd = take_hosts_file_from_stdin(sys.argv[1])
places = [os.readlink(f"/proc/self/fd/{n}") for n in (0, 1, 2)]
answer = {"fd": fd, "places": places}
if fd is not None:
    answer["inheritable"] = os.get_inheritable(fd)
    answer["read"] = os.pread(fd, 100, 0).decode()
    os.pwrite(fd, b"#", 0)
os.write(int(sys.argv[2]), json.dumps(answer).encode())
print("a line on standard output", flush=True)
print("a line on standard error", file=sys.stderr, flush=True)
"""


def listen(files: list[Path], whose: str, **environment: str) -> list[list[Any]]:
    """Start a process with `files` as descriptors from 3 on, and return what `take_listen_fds` finds there. `whose` is
    the process that LISTEN_PID names."""
    opened = [os.open(path, os.O_RDWR) for path in files]

    def place() -> None:
        moved = [fcntl.fcntl(fd, fcntl.F_DUPFD_CLOEXEC, 3 + len(opened)) for fd in opened]
        for i, fd in enumerate(moved):
            os.dup2(fd, 3 + i)

    try:
        done = subprocess.run(
            [sys.executable, "-c", LISTEN, whose],
            env={"PATH": "/usr/bin", **environment},
            cwd=os.getcwd(),
            close_fds=False,
            preexec_fn=place,
            capture_output=True,
            text=True,
            timeout=30,
            check=True,
        )
    finally:
        for fd in opened:
            os.close(fd)
    answer: list[list[Any]] = json.loads(done.stdout)
    return answer


@pytest.fixture
def files(tmp_path: Path) -> list[Path]:
    """Make two files in place of a socket and the hosts file."""
    found = [tmp_path / name for name in ("one", "two")]
    for path in found:
        path.touch()
    return found


def test_descriptors_are_found_with_their_names(files: list[Path]) -> None:
    """They are in order, from 3 on. Programs that are started later do not get them."""
    expected = [["wesher.socket", 3, False, "one"], ["hosts", 4, False, "two"]]
    assert expected == listen(files, "own", LISTEN_FDS="2", LISTEN_FDNAMES="wesher.socket:hosts")


def test_descriptors_need_no_names(files: list[Path]) -> None:
    """There may also be fewer names than descriptors."""
    assert [["", 3, False, "one"], ["", 4, False, "two"]] == listen(files, "own", LISTEN_FDS="2")
    found = listen(files, "own", LISTEN_FDS="2", LISTEN_FDNAMES="a")
    assert ["a", ""] == [name for name, *_ in found]


@pytest.mark.parametrize("whose", ["other", "-"])
def test_descriptors_for_another_process_are_not_taken(files: list[Path], whose: str) -> None:
    """The variables may be inherited from a parent process, for which they were set."""
    assert [] == listen(files, whose, LISTEN_FDS="2")


@pytest.mark.parametrize("count", ["", "x", "-1", "0"])
def test_without_a_valid_number_there_are_no_descriptors(files: list[Path], count: str) -> None:
    assert [] == listen(files, "own", LISTEN_FDS=count)
    assert [] == listen(files, "own")


# --- standard input ----------------------------------------------------------------------------------------------


def take_hosts_file(hosts: Path, expected_path: Path, stdin: int, stdout: int, stderr: int) -> dict[str, Any]:
    """Start a process with these standard descriptors, and return what `take_hosts_file_from_stdin` does there."""
    reader, writer = os.pipe()
    try:
        subprocess.run(
            [sys.executable, "-c", HOSTS, str(expected_path), str(writer)],
            stdin=stdin,
            stdout=stdout,
            stderr=stderr,
            pass_fds=[writer],
            timeout=30,
            check=True,
        )
        answer: dict[str, Any] = json.loads(os.read(reader, 65536))
    finally:
        os.close(reader)
        os.close(writer)
    return answer


@pytest.fixture
def hosts(tmp_path: Path) -> Path:
    """Make a hosts file."""
    path = tmp_path / "hosts"
    path.write_text("127.0.0.1 localhost\n")
    return path


def test_a_hosts_file_as_standard_input_and_output_gets_another_descriptor(hosts: Path, tmp_path: Path) -> None:
    """systemd 252 opens a file once, for reading and writing, if StandardInput= and StandardOutput= have the same
    path."""
    fd = os.open(hosts, os.O_RDWR)
    with (tmp_path / "log").open("w") as log:
        found = take_hosts_file(hosts, hosts, fd, fd, log.fileno())
    os.close(fd)
    assert found["fd"] > 2
    assert not found["inheritable"]
    assert ["/dev/null", "/dev/null", str(tmp_path / "log")] == found["places"]
    assert "127.0.0.1 localhost\n" == found["read"]
    assert "#27.0.0.1 localhost\n" == hosts.read_text()
    assert "a line on standard error\n" == (tmp_path / "log").read_text()


def test_a_hosts_file_as_standard_error_gets_no_log_lines(hosts: Path) -> None:
    """Without StandardError=, systemd uses the file of the standard output."""
    fd = os.open(hosts, os.O_RDWR)
    found = take_hosts_file(hosts, hosts, fd, fd, fd)
    os.close(fd)
    assert ["/dev/null"] * 3 == found["places"]
    assert "#27.0.0.1 localhost\n" == hosts.read_text()


@pytest.mark.parametrize("flags", [os.O_RDONLY, os.O_WRONLY])
def test_a_hosts_file_that_is_not_open_for_reading_and_writing_is_not_taken(hosts: Path, flags: int) -> None:
    """With StandardOutput=append:, systemd opens descriptor 0 only for reading."""
    fd, null = os.open(hosts, flags), os.open(os.devnull, os.O_RDWR)
    found = take_hosts_file(hosts, hosts, fd, null, null)
    os.close(fd)
    os.close(null)
    assert found["fd"] is None
    assert str(hosts) == found["places"][0]


def test_another_file_as_standard_input_is_not_taken(hosts: Path, tmp_path: Path) -> None:
    """/dev/null is not taken either, and no file is taken if the hosts file does not exist."""
    other = tmp_path / "other"
    other.write_text("x")
    for path in (str(other), os.devnull):
        fd = os.open(path, os.O_RDWR)
        found = take_hosts_file(hosts, hosts, fd, fd, fd)
        os.close(fd)
        assert found["fd"] is None
    fd = os.open(hosts, os.O_RDWR)
    assert take_hosts_file(hosts, tmp_path / "nowhere", fd, fd, fd)["fd"] is None
    os.close(fd)
