"""The messages to a service manager, over both kinds of sockets that service managers use."""

from __future__ import annotations

import os
import socket
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from wesher.warden.service_manager import ServiceManager


@pytest.fixture(params=["path", "abstract"])
def listener(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[tuple[socket.socket, str]]:
    """Yield a socket that gets messages, and its name for NOTIFY_SOCKET."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as opened:
        if request.param == "path":
            opened.bind(str(tmp_path / "notify"))
            name = str(tmp_path / "notify")
        else:
            opened.bind("")
            name = "@" + opened.getsockname()[1:].decode()
        opened.setblocking(False)
        yield opened, name


@pytest.fixture
def notified(listener: tuple[socket.socket, str]) -> Iterator[tuple[ServiceManager, socket.socket]]:
    """Yield a ServiceManager with a watchdog of 3 s, and the socket that gets its messages."""
    notify = ServiceManager({"NOTIFY_SOCKET": listener[1], "WATCHDOG_USEC": "3000000"})
    yield notify, listener[0]
    notify._socket.close()


def test_each_message_is_one_datagram(notified: tuple[ServiceManager, socket.socket]) -> None:
    """sd_notify(3) defines the texts."""
    notify, listener = notified
    notify.ready("in the mesh")
    notify.send("STATUS=3 members")
    notify.alive()
    notify.send("STOPPING=1")
    messages = [listener.recv(4096) for _ in range(4)]
    assert [b"READY=1\nSTATUS=in the mesh", b"STATUS=3 members", b"WATCHDOG=1", b"STOPPING=1"] == messages


def test_a_reload_is_reported_by_two_messages_if_the_service_is_ready(
    notified: tuple[ServiceManager, socket.socket],
) -> None:
    """The first message has the time, which must be later than the signal. The second one reports readiness again."""
    notify, listener = notified
    notify.reloaded()
    notify.ready("in the mesh")
    began = time.clock_gettime_ns(time.CLOCK_MONOTONIC) // 1000
    notify.reloaded()
    ready, reloading, again = (listener.recv(4096) for _ in range(3))
    state, _, usec = reloading.partition(b"\nMONOTONIC_USEC=")
    assert (state, again) == (b"RELOADING=1", ready)
    assert began <= int(usec) <= time.clock_gettime_ns(time.CLOCK_MONOTONIC) // 1000


def test_the_program_never_waits_for_a_service_manager(notified: tuple[ServiceManager, socket.socket]) -> None:
    """First the queue of the socket is full, and then the socket is closed."""
    notify, listener = notified
    for _ in range(2000):
        notify.send("x" * 1000)
    received = 0
    while True:
        try:
            listener.recv(4096)
        except BlockingIOError:
            break
        received += 1
    assert 0 < received < 2000
    listener.close()
    notify.send("STATUS=this is lost")


def test_the_socket_is_connected_before_the_sandbox_is_entered(tmp_path: Path) -> None:
    """The sandbox allows no access to the path. Messages must arrive even if the path is gone."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as listener:
        listener.bind(str(tmp_path / "notify"))
        notify = ServiceManager({"NOTIFY_SOCKET": str(tmp_path / "notify")})
        (tmp_path / "notify").unlink()
        notify.send("STOPPING=1")
        assert b"STOPPING=1" == listener.recv(100)
        notify._socket.close()


def test_without_a_watchdog_no_message_is_sent_to_it(listener: tuple[socket.socket, str]) -> None:
    """The service manager did not ask for such messages."""
    notify = ServiceManager({"NOTIFY_SOCKET": listener[1]})
    notify.alive()
    notify._socket.close()
    with pytest.raises(BlockingIOError):
        listener[0].recv(100)


@pytest.mark.parametrize("environment", [{}, {"NOTIFY_SOCKET": ""}, {"NOTIFY_SOCKET": "run/notify"},
                                         {"NOTIFY_SOCKET": "/nowhere/notify"}, {"NOTIFY_SOCKET": "@nobody is there"},
                                         {"NOTIFY_SOCKET": "/" + "x" * 200}])  # fmt: skip
def test_without_a_service_manager_nothing_is_sent(environment: dict[str, str]) -> None:
    """There is no error either."""
    notify = ServiceManager(environment | {"WATCHDOG_USEC": "3000000"})
    notify.ready("x")
    notify.send("STOPPING=1")
    notify.alive()
    if notify._socket is not None:
        with pytest.raises(OSError, match="not connected"):
            notify._socket.getpeername()
        notify._socket.close()


@pytest.mark.parametrize(
    ("usec", "pid", "interval"),
    [
        pytest.param("3000000", str(os.getpid()), 3.0, id="this process"),
        ("3000000", None, 3.0),
        ("3000000", "1", 0),  # another process of the service is watched
        ("0", None, 0),
        ("", None, 0),
        ("-1", None, 0),
        ("soon", None, 0),
    ],
)
def test_the_watchdog_interval_comes_from_the_environment(
    listener: tuple[socket.socket, str], usec: str, pid: str | None, interval: float
) -> None:
    """The interval is in seconds. The result is 0 if this process is not watched."""
    environment = {"NOTIFY_SOCKET": listener[1], "WATCHDOG_USEC": usec} | ({} if pid is None else {"WATCHDOG_PID": pid})
    notify = ServiceManager(environment)
    assert interval == notify.interval
    notify._socket.close()
