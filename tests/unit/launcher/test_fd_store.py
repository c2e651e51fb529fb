"""The agent's sockets and a service manager that keeps them, as in sd_notify(3) and sd_listen_fds(3).

tests/vm/test_units.py uses the real systemd."""

from __future__ import annotations

import fcntl
import os
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from tests.unit.ports import find_free_port
from wesher.launcher import sockets
from wesher.warden.service_manager import ServiceManager

START = """
import os, sys
from ipaddress import ip_address
from wesher.launcher import sockets as fd_store
from wesher.warden.service_manager import ServiceManager
from wesher.launcher.sockets import bind
os.environ["LISTEN_PID"] = str(os.getpid())
notify = ServiceManager(os.environ)
left = fd_store.restore_sockets(os.environ, notify)
inodes = [os.fstat(opened.fileno()).st_ino for opened in left]
sockets = bind(ip_address(sys.argv[1]), int(sys.argv[2]), left)
fd_store.store_sockets(sockets, notify)
assert fd_store.wait_for_barrier(notify)  # systemd reads a service's messages before it starts that again
print(len(left), [os.fstat(opened.fileno()).st_ino for opened in sockets] == inodes)
"""


class FakeServiceManager:
    """Keeps the descriptors that it gets, until a message says to remove them. Like systemd, it then closes them in
    the background."""

    def __init__(self, path: Path, room: int = 8) -> None:
        self.path = str(path)
        self.room = room
        self.store: list[int] = []
        self._closing: list[threading.Timer] = []
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self._socket.bind(self.path)
        self._thread = threading.Thread(target=self._listen)
        self._thread.start()

    def _listen(self) -> None:
        while True:
            data, descriptors, _, _ = socket.recv_fds(self._socket, 4096, 8)
            if not data:
                return
            for fd in descriptors:
                os.set_inheritable(fd, False)
            if data.startswith(b"FDSTORE=1\n"):
                free = self.room - len(self.store)
                self.store += descriptors[:free]
                self._close(descriptors[free:])
            else:
                self._close(descriptors)
            if data.startswith(b"FDSTOREREMOVE=1\n"):
                self._closing.append(threading.Timer(0.2, self._close, [self.store]))
                self._closing[-1].start()
                self.store = []

    def _close(self, descriptors: list[int]) -> None:
        for fd in descriptors:
            os.close(fd)

    def start(self, address: str, port: int) -> str:
        """Start the service once, and wait until it has ended. Return its output."""
        passed = {"LISTEN_FDS": str(len(self.store)), "LISTEN_FDNAMES": ":".join("gossip" for _ in self.store)}
        stored = list(self.store)

        def place() -> None:
            # A stored descriptor can already have one of the numbers from 3 on.
            copies = [fcntl.fcntl(fd, fcntl.F_DUPFD_CLOEXEC, 3 + len(stored)) for fd in stored]
            for i, fd in enumerate(copies):
                os.dup2(fd, 3 + i)

        done = subprocess.run(
            [sys.executable, "-c", START, address, str(port)],
            env={"PATH": "/usr/bin", "NOTIFY_SOCKET": self.path, **(passed if stored else {})},
            cwd=os.getcwd(),
            close_fds=False,
            preexec_fn=place,
            capture_output=True,
            text=True,
            timeout=30,
            check=False,
        )
        assert done.returncode == 0, done.stderr
        for timer in self._closing:
            timer.join()
        return done.stdout.strip()

    def close(self) -> None:
        """Stop, and close all descriptors."""
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as last:
            last.sendto(b"", self.path)
        self._thread.join()
        self._socket.close()
        self._close(self.store)


@pytest.fixture
def manager(tmp_path: Path) -> Iterator[FakeServiceManager]:
    """Return a service manager that listens."""
    made = FakeServiceManager(tmp_path / "notify")
    yield made
    made.close()


def is_free(port: int) -> bool:
    """Return whether another user could bind the port."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        try:
            probe.bind(("127.0.0.1", port))
        except OSError:
            return False
    return True


def test_the_next_start_has_the_same_sockets_and_the_port_is_never_free(manager: FakeServiceManager) -> None:
    """Each start stores the sockets again, but they are never there twice."""
    port = find_free_port()
    for expected in ("0 False", "2 True", "2 True"):
        assert manager.start("127.0.0.1", port) == expected
        assert not is_free(port)
        assert len(manager.store) == 2


@pytest.mark.parametrize(("address", "port_difference"), [("127.0.0.2", 0), ("0.0.0.0", 0), ("127.0.0.1", 1)])
def test_stored_sockets_with_another_address_or_port_are_closed(
    manager: FakeServiceManager, address: str, port_difference: int
) -> None:
    """The service manager must close them, too. Otherwise the new ones could not be bound."""
    port = find_free_port()
    manager.start("127.0.0.1", port)
    assert manager.start(address, port + port_difference) == "2 False"
    assert len(manager.store) == 2
    assert is_free(port) == (address != "0.0.0.0")


def test_descriptors_for_another_process_are_not_taken() -> None:
    """Without a service manager, there are no descriptors."""
    assert sockets.restore_sockets({}, ServiceManager({})) == []
    assert sockets.restore_sockets({"LISTEN_PID": "1", "LISTEN_FDS": "2"}, ServiceManager({})) == []


def store_socket(path: str) -> bool:
    manager = ServiceManager({"NOTIFY_SOCKET": path})
    assert manager._socket is not None
    with manager._socket, socket.socket(socket.AF_UNIX) as opened:
        return sockets.store_socket(manager, opened, "table")


@pytest.mark.parametrize(("room", "is_stored"), [(8, True), (0, False)])
def test_a_socket_only_counts_as_stored_if_the_manager_has_kept_it(tmp_path: Path, room: int, is_stored: bool) -> None:
    with closing(FakeServiceManager(tmp_path / "notify", room)) as manager:
        assert store_socket(manager.path) is is_stored


def test_a_manager_that_reads_nothing_has_stored_nothing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sockets, "_BARRIER_TIMEOUT_S", 0.01)
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as ear:
        ear.bind(str(tmp_path / "notify"))
        assert not store_socket(ear.getsockname())
