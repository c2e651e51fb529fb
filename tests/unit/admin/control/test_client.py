"""The client of the control socket. The client may be root, and an attacker may control the server."""

from __future__ import annotations

import os
import re
import select
import socket
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import ClassVar

import pytest

from tests.unit.admin.control.listeners import full_queue, listening
from wesher.admin.control import client
from wesher.admin.control.client import ControlSocketError, DaemonNotRunning, connect_control_socket, get, stream
from wesher.common.wording.faults import Fault

OK = b"HTTP/1.1 200 OK\r\n\r\n"
Answer = Callable[[socket.socket], None]


@dataclass(frozen=True)
class Reply:
    """An answer of the daemon."""

    PATH: ClassVar = "/status"

    n: int = 0


@pytest.fixture
def path(tmp_path: Path) -> str:
    """Return the path of the socket."""
    return str(tmp_path / "wgoverlay.sock")


@contextmanager
def answering(path: str, answer: Answer) -> Iterator[None]:
    """Answer one request with `answer`, in a thread."""
    with listening(path, 1) as listener:

        def serve() -> None:
            connection, _ = listener.accept()
            with connection, suppress(BrokenPipeError, ConnectionResetError):
                connection.recv(4096)
                answer(connection)

        thread = threading.Thread(target=serve)
        thread.start()
        try:
            yield
        finally:
            thread.join(20)
            assert not thread.is_alive()


def make_answer(head: bytes, body: bytes, times: int = 1) -> Answer:
    """Return a function that sends `head` once, and `body` a number of times."""

    def answer(connection: socket.socket) -> None:
        connection.sendall(head)
        for _ in range(times):
            connection.sendall(body)

    return answer


def is_closed(connection: socket.socket, within: float) -> bool:
    """Return whether the other end closes `connection` within this time in seconds."""
    return bool(select.select([connection], [], [], within)[0])


def make_slow_answer(byte: bytes) -> Answer:
    """Return a function that sends `byte` again and again until the client has gone."""

    def answer(connection: socket.socket) -> None:
        while not is_closed(connection, 0.01):
            connection.send(byte)

    return answer


# --- time


def test_a_server_that_accepts_no_connection_is_an_error_after_a_while(path, monkeypatch):
    """The connect() of a Unix socket has no time limit of its own."""
    monkeypatch.setattr(client, "_REQUEST_TIMEOUT_S", 0.2)
    with (
        full_queue(path),
        pytest.raises(ControlSocketError, match=r"within 0.2 s; check the daemon's log, or restart it$"),
    ):
        get(path, Reply)


@pytest.mark.parametrize(
    "answer",
    [
        lambda connection: is_closed(connection, 20),
        make_slow_answer(b"H"),
        lambda connection: (connection.sendall(OK), make_slow_answer(b" ")(connection)),
        make_slow_answer(b"HTTP/1.1 100 Continue\r\n\r\n"),
    ],
    ids=["silence", "slow head", "slow body", "100 Continue"],
)
def test_one_deadline_holds_for_the_whole_exchange(path, monkeypatch, answer):
    """A limit for each byte would not help, because there may be any number of bytes."""
    monkeypatch.setattr(client, "_REQUEST_TIMEOUT_S", 0.3)
    with answering(path, answer), pytest.raises(ControlSocketError, match=r"within 0.3 s"):
        get(path, Reply)


def test_the_client_waits_for_a_place_in_the_queue(path, monkeypatch):
    """A daemon may be busy for a moment."""
    was_full = threading.Event()

    def connect_and_note(path: str) -> socket.socket:
        try:
            return connect_control_socket(path)
        except BlockingIOError:
            was_full.set()
            raise

    monkeypatch.setattr(client, "connect_control_socket", connect_and_note)
    with full_queue(path) as listener:

        def serve() -> None:
            was_full.wait(20)
            listener.accept()[0].close()
            connection, _ = listener.accept()
            with connection:
                connection.recv(4096)
                connection.sendall(OK + b"{}")

        thread = threading.Thread(target=serve)
        thread.start()
        assert get(path, Reply) == Reply()
        thread.join(20)
    assert was_full.is_set()


# --- size


def test_the_client_reads_only_a_limited_answer(path, monkeypatch):
    """So a hostile answer cannot fill its memory."""
    monkeypatch.setattr(client, "_MAX_ANSWER_BYTES", 1 << 20)
    for head in (b"", OK, b"HTTP/1.1 100 Continue\r\n\r\n"):
        with (
            answering(path, make_answer(head, head or b"[" * 50_000, times=1_000_000)),
            pytest.raises(ControlSocketError, match=r"^invalid answer from .*: more than 1 MiB; check --runtime-dir$"),
        ):
            get(path, Reply)
        os.unlink(path)


def test_an_answer_with_very_many_brackets_is_not_parsed(path):
    """Once, 64 MiB of them took 1.7 GB of memory in the client."""
    with (
        answering(path, make_answer(OK + b"[", b"[]," * 20_000, times=500)),
        pytest.raises(ControlSocketError, match=r"^invalid answer from .*: more than"),
    ):
        get(path, Reply)


def test_an_answer_with_too_many_levels_is_an_error(path):
    """There is no traceback."""
    with (
        answering(path, make_answer(OK, b"[" * 100_000)),
        pytest.raises(ControlSocketError, match=r"^invalid answer from .*: nested too deeply; check --runtime-dir$"),
    ):
        get(path, Reply)


@pytest.mark.parametrize(
    ("answer", "reason"),
    [
        (b"", "without answering, because it is busy or stopping; try again$"),
        (OK, "^invalid answer from "),
        (b"{}", "^invalid answer from "),
        (b"SSH-2.0\r\n\r\n{}", "^invalid answer from .*: not HTTP;"),
        (b"HTTP/1.1 2000 OK\r\n\r\n{}", "^invalid answer from .*: not HTTP;"),
        (OK + b'{"peers": [', "^invalid answer from "),
        (OK + b'{"a": 1' + b"0" * 5000 + b"}", "^invalid answer from "),
        (OK + '{"a": "ü"}'.encode(), "^invalid answer from "),
        (OK + b"[]", "^the daemon and this command are different versions; restart the daemon$"),
        (b"HTTP/1.1 404 No\r\n\r\n{}", "does not support this command; restart it$"),
        (b"HTTP/1.1 500 No\r\n\r\n{}", r"\(HTTP status 500\); restart the daemon$"),
        (b'HTTP/1.1 503 No\r\n\r\n{"error": 7}', "are different versions; restart the daemon$"),
        (b'HTTP/1.1 503 No\r\n\r\n{"error": "' + b"no" * 9999 + b'"}', f"is not ready: {Fault.UNKNOWN()}$"),
    ],
)
def test_any_invalid_answer_is_an_error_of_one_short_line(path, answer, reason):
    """There is no traceback."""
    with answering(path, make_answer(b"", answer)), pytest.raises(ControlSocketError, match=reason) as caught:
        get(path, Reply)
    assert len(str(caught.value)) < len(path) + 300


# --- the check before the connection


def test_a_link_to_another_socket_is_not_followed(tmp_path, path):
    """The agent owns the directory, and the client may be root. Its request must not reach another daemon."""
    with listening(str(tmp_path / "roots.sock"), 5) as another:
        os.symlink(tmp_path / "roots.sock", path)
        with pytest.raises(ControlSocketError, match=r"is not a socket; remove it and restart the daemon$"):
            get(path, Reply)
        another.setblocking(False)
        with pytest.raises(BlockingIOError):
            another.accept()


@pytest.mark.parametrize("make", [Path.touch, Path.mkdir, os.mkfifo, lambda path: path.symlink_to("nowhere")])
def test_a_file_that_is_no_socket_gets_no_request(path, make):
    """A named pipe would block the client."""
    make(Path(path))
    with pytest.raises(ControlSocketError, match=r"is not a socket; remove it and restart the daemon$"):
        get(path, Reply)


@pytest.mark.covers("T-35")
def test_the_client_connects_to_the_socket_that_it_has_checked(tmp_path, path, monkeypatch):
    """An attacker can put another file in its place after the check."""
    real_fstat = os.fstat

    def replace_and_stat(fd: int) -> os.stat_result:
        os.rename(tmp_path / "other", path)
        return real_fstat(fd)

    with listening(path, 1) as ours, listening(str(tmp_path / "roots.sock"), 1) as another:
        os.symlink(tmp_path / "roots.sock", tmp_path / "other")
        with monkeypatch.context() as patched:
            patched.setattr(os, "fstat", replace_and_stat)
            connection = connect_control_socket(path)
        with connection:
            ours.accept()[0].close()
            another.setblocking(False)
            with pytest.raises(BlockingIOError):
                another.accept()


def test_failed_requests_leave_no_descriptor_open(path):
    """`wesher status --watch` may send requests for days."""
    before = os.listdir("/proc/self/fd")
    with pytest.raises(DaemonNotRunning):
        get(path, Reply)
    with full_queue(path):
        pass
    with pytest.raises(DaemonNotRunning, match=re.escape(path)):
        get(path, Reply)
    os.unlink(path)
    os.mkdir(path)
    with pytest.raises(ControlSocketError):
        get(path, Reply)
    assert len(os.listdir("/proc/self/fd")) == len(before)


# --- streams


@pytest.mark.parametrize(
    ("answer", "reason"),
    [
        (b"", "without answering, because it is busy or stopping; try again$"),
        (b"SSH-2.0\r\n", "^invalid answer from .*: not HTTP;"),
        (OK + b"x" * 200_000, "^invalid answer from .*: a line of more than 64 KiB;"),
        (OK + b"[" * 50_000 + b"\n", "^invalid answer from .*: nested too deeply;"),
        (OK + b"[]\n", "^the daemon and this command are different versions; restart the daemon$"),
        (b'HTTP/1.1 404 No\r\n\r\n{"error": "no such path"}\n', "does not support this command; restart it$"),
        (b'HTTP/1.1 503 No\r\n\r\n{"error": "too many"}\n', f"is not ready: {Fault.UNKNOWN()}$"),
    ],
)
def test_an_invalid_stream_is_an_error_of_one_short_line(path, answer, reason):
    """Each line has a limit, because the stream may have any number of them."""
    with answering(path, make_answer(b"", answer)), pytest.raises(ControlSocketError, match=reason):
        list(stream(path, Reply))


def test_a_stream_must_begin_in_time_and_may_be_silent_then(path, monkeypatch):
    """There may be no event for days."""
    monkeypatch.setattr(client, "_REQUEST_TIMEOUT_S", 0.2)
    silent = answering(path, lambda connection: is_closed(connection, 20))
    with silent, pytest.raises(ControlSocketError, match=r"within 0.2 s"):
        list(stream(path, Reply))
    os.unlink(path)

    def pause(connection: socket.socket) -> None:
        connection.sendall(OK + b'{"n": 1}\n{"n"')
        assert not is_closed(connection, 0.5)
        connection.sendall(b": 2}\n")

    with answering(path, pause):
        assert list(stream(path, Reply)) == [Reply(1), Reply(2)]


def test_an_answer_that_must_end_may_not_be_silent(path, monkeypatch):
    """A script of root may run `wesher events --no-follow`."""
    monkeypatch.setattr(client, "_REQUEST_TIMEOUT_S", 0.2)

    def pause(connection: socket.socket) -> None:
        connection.sendall(OK + b'{"n": 1}\n')
        is_closed(connection, 20)

    with answering(path, pause), pytest.raises(ControlSocketError, match=r"within 0.2 s"):
        list(stream(path, Reply, "/old", is_endless=False))
