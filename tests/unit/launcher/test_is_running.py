"""The test whether a daemon runs. Root asks a socket in the agent's directory, so the test must be quick, and must
reach no other program."""

from __future__ import annotations

import os
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.lab.ci import skip_but_in_ci
from tests.unit.admin.control.listeners import full_queue, listening
from wesher.launcher.plan import is_daemon_running


@pytest.fixture
def path(directory: Path) -> Iterator[str]:
    """Return the path of the socket."""
    return str(directory / "wgoverlay.sock")


def test_a_daemon_that_listens_is_running(path):
    """The test does not wait for an answer."""
    with listening(path, 5):
        assert is_daemon_running(path) is True


def test_a_daemon_that_accepts_no_connection_is_running(path):
    """It may only be stopped. Another start must neither wait forever nor take its interface."""
    with full_queue(path):
        assert is_daemon_running(path) is True


def test_without_a_socket_or_a_listener_no_daemon_is_running(path):
    """A killed daemon leaves its socket behind."""
    assert is_daemon_running(path) is False
    with socket.socket(socket.AF_UNIX) as dead:
        dead.bind(path)
    assert is_daemon_running(path) is False


def test_a_link_to_another_socket_is_no_running_daemon(directory, path):
    """The other program gets no connection, and the next agent removes the link."""
    with listening(str(directory / "roots.sock"), 5) as another:
        os.symlink(directory / "roots.sock", path)
        assert is_daemon_running(path) is False
        another.setblocking(False)
        with pytest.raises(BlockingIOError):
            another.accept()


def test_for_a_user_without_permission_the_result_is_unknown(path):
    """Only root and the agent's user may connect."""
    if os.geteuid() != 0:
        skip_but_in_ci("needs root")
    with listening(path, 5):
        os.chmod(path, 0o600)
        if (pid := os.fork()) == 0:
            try:
                os.setresuid(64009, 64009, 64009)
                os._exit(0 if is_daemon_running(path) is None else 1)
            finally:
                os._exit(2)
        assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == 0
