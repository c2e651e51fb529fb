"""The control socket: one GET or POST, and one JSON answer or a stream. No client can block the server or stop it."""

from __future__ import annotations

import asyncio
import itertools
import json
import os
import socket
import stat
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, ClassVar

import pytest

from tests.lab import bound
from wesher.admin.control import client
from wesher.admin.control.client import ControlSocketError, DaemonNotRunning, get, post
from wesher.agent.api import server as control
from wesher.agent.api.server import CommandHandler, ControlServer
from wesher.common.parsing.fields import MemberName
from wesher.common.wording.faults import CommandRefused, Fault
from wesher.common.wording.text import Name

ANSWER = {"name": "node-\udcff\n", "size": 3}


@dataclass(frozen=True)
class Answer:
    """The answer as a client gets it."""

    PATH: ClassVar = "/status"

    name: MemberName
    size: int = 0


READ = Answer(Name("node-\udcff\n"), 3)


@dataclass(frozen=True)
class Done:
    """The answer to a command."""

    PATH: ClassVar = "/command"

    done: bool


async def _status() -> object:
    return ANSWER


def serve(
    directory: Path,
    scenario: Callable[[str], Awaitable[None]],
    commands: Mapping[str, CommandHandler] | None = None,
    **routes: Callable[[], Awaitable[object]],
) -> None:
    """Run `scenario` with the path of a running server. An exception inside the server fails the test."""

    async def run() -> None:
        path = str(directory / "wgoverlay.sock")
        server = ControlServer(
            path, {"/status": _status} | {f"/{name}": route for name, route in routes.items()}, commands
        )
        errors: list[dict] = []
        asyncio.get_running_loop().set_exception_handler(lambda _, context: errors.append(context))
        await server.start(server.listen())
        async with asyncio.timeout(bound(20)):
            await scenario(path)
        server.stop()
        assert not os.path.lexists(path)
        assert errors == []

    asyncio.run(run())


async def answer(path: str, request: bytes) -> tuple[bytes, bytes]:
    """Send `request`, and return the head and the body of the answer."""
    reader, writer = await asyncio.open_unix_connection(path)
    writer.write(request)
    data = await reader.read()
    writer.close()
    head, _, body = data.partition(b"\r\n\r\n")
    return head, body


def request(method: str = "GET", path: str = "/status", headers: str = "") -> bytes:
    """Return an HTTP request. `headers` are complete lines."""
    return f"{method} {path} HTTP/1.1\r\nHost: localhost\r\n{headers}\r\n".encode()


@pytest.mark.parametrize("path", ["/status", "/status?watch=1"])
def test_a_get_is_answered_in_json(tmp_path, path):
    """The answer is ASCII, even if a name has other bytes. It has its length, and then the server closes the
    connection."""

    async def scenario(at: str) -> None:
        head, body = await answer(at, request(path=path))
        assert head.startswith(b"HTTP/1.1 200 ")
        assert b"content-type: application/json" in head.lower()
        assert f"content-length: {len(body)}".encode() in head.lower()
        assert json.loads(body.decode("ascii")) == ANSWER

    serve(tmp_path, scenario)


@pytest.mark.parametrize(
    ("sent", "status", "reply"),
    [
        (request(path="/nothing"), b"404", {"error": "no such path"}),
        (request(path="/"), b"404", {"error": "no such path"}),
        (request(path="//status"), b"404", {"error": "no such path"}),
        (request("POST"), b"405", {"error": "this path only accepts GET"}),
        (request("POST", headers="Content-Length: 3\r\n") + b"abc", b"405", {"error": "this path only accepts GET"}),
        (request("DELETE"), b"405", {"error": "this path only accepts GET"}),
    ],
)
def test_an_unknown_path_or_method_is_refused_in_json(tmp_path, sent, status, reply):
    """The HTTP status shows the reason."""

    async def scenario(at: str) -> None:
        head, body = await answer(at, sent)
        assert head.split()[1] == status
        assert json.loads(body) == reply

    serve(tmp_path, scenario)


def test_a_head_request_is_answered_without_a_body(tmp_path):
    """`curl -I` sends such a request."""

    async def scenario(at: str) -> None:
        head, body = await answer(at, request("HEAD"))
        assert (head.split()[1], body) == (b"405", b"")

    serve(tmp_path, scenario)


@pytest.mark.parametrize(
    "sent",
    [
        b"\0\1\2\3\r\n\r\n",
        b"GET\r\n\r\n",
        b"GET /status HTTP/1.1\r\n\r\n",  # no host
        request(headers="X: " + "x" * 40000 + "\r\n"),
        b"GET /" + b"x" * 40000,
        request(headers="Content-Length: x\r\n"),
    ],
)
def test_after_garbage_the_connection_is_closed_without_an_answer(tmp_path, sent):
    """The next client gets its answer."""

    async def scenario(at: str) -> None:
        with suppress(ConnectionResetError):  # the server has closed before it has read everything
            assert await answer(at, sent) == (b"", b"")
        head, _ = await answer(at, request())
        assert head.startswith(b"HTTP/1.1 200 ")

    serve(tmp_path, scenario)


@pytest.mark.parametrize("sent", [b"", b"GET /sta", b"GET /status HTTP/1.1\r\nHost: x\r\n"])
def test_a_connection_with_an_incomplete_request_is_closed_after_a_while(tmp_path, sent, monkeypatch):
    """The limit is five seconds, and less in this test."""
    monkeypatch.setattr(control, "_REQUEST_TIMEOUT_S", 0.05)

    async def scenario(at: str) -> None:
        assert await answer(at, sent) == (b"", b"")

    serve(tmp_path, scenario)


@pytest.mark.parametrize("sent", [b"", b"GET /sta"])
def test_a_client_that_disconnects_does_not_block_the_server(tmp_path, sent):
    """It may disconnect before its request, or in the middle of it."""

    async def scenario(at: str) -> None:
        for _ in range(control.MAX_CONNECTIONS + 5):
            _, writer = await asyncio.open_unix_connection(at)
            writer.write(sent)
            writer.close()
            await writer.wait_closed()
        head, _ = await answer(at, request())
        assert head.startswith(b"HTTP/1.1 200 ")

    serve(tmp_path, scenario)


@pytest.mark.parametrize("sent", [request(path="/busy"), request("POST", "/command")], ids=["query", "command"])
def test_a_daemon_may_take_longer_to_answer_than_a_client_to_ask(tmp_path, sent, monkeypatch):
    """Leaving the mesh takes seconds. So does a status on an overloaded host, which is when it matters."""
    monkeypatch.setattr(control, "_REQUEST_TIMEOUT_S", 0.5)

    async def busy(*_: object) -> object:
        await asyncio.sleep(0.6)
        return {}

    async def scenario(at: str) -> None:
        assert (await answer(at, sent))[1] == b"{}\n"

    serve(tmp_path, scenario, {"/command": busy}, busy=busy)


def test_a_slow_handler_is_cancelled(tmp_path, monkeypatch):
    """Its client gets no answer, but does not wait forever."""
    monkeypatch.setattr(control, "_HANDLER_TIMEOUT_S", 0.05)

    async def slow() -> object:
        await asyncio.Event().wait()
        return {}

    async def scenario(at: str) -> None:
        assert await answer(at, request(path="/slow")) == (b"", b"")

    serve(tmp_path, scenario, slow=slow)


@pytest.mark.covers("T-57")
@pytest.mark.parametrize("sent", [b"", b"GET /sta", request(path="/long")], ids=["silent", "slow", "never reads"])
def test_clients_that_keep_their_connections_do_not_keep_others_out(tmp_path, sent, monkeypatch):
    """A stranger can open any number of connections to `--metrics`. The one that has waited longest is closed."""
    monkeypatch.setattr(control, "_REQUEST_TIMEOUT_S", 30)

    async def long() -> object:
        return "x" * 1_000_000  # more than the socket's and the client's buffers hold

    async def scenario(at: str) -> None:
        kept = []
        for _ in range(2 * control.MAX_CONNECTIONS):
            reader, writer = await asyncio.open_unix_connection(at, limit=1000)
            writer.write(sent)
            kept.append((reader, writer))
            head, _ = await answer(at, request())
            assert head.startswith(b"HTTP/1.1 200 ")
        for reader, _ in kept[: control.MAX_CONNECTIONS]:
            with suppress(ConnectionError):
                await reader.read()  # returns, because the server has closed this connection
        for _, writer in kept:
            writer.close()

    serve(tmp_path, scenario, long=long)


def test_a_running_request_is_not_closed_for_another_one(tmp_path, monkeypatch):
    """The number of connections is limited all the same."""

    async def scenario(at: str) -> None:
        running = [asyncio.create_task(answer(at, request(path="/slow"))) for _ in range(control.MAX_CONNECTIONS)]
        while begun < control.MAX_CONNECTIONS:
            await asyncio.sleep(0)
        with suppress(ConnectionError):  # the server has closed before it has read the request
            assert await answer(at, request()) == (b"", b"")
        may_end.set()
        assert all(head.startswith(b"HTTP/1.1 200 ") for head, _ in await asyncio.gather(*running))

    begun, may_end = 0, asyncio.Event()

    async def slow() -> object:
        nonlocal begun
        begun += 1
        await may_end.wait()
        return {}

    serve(tmp_path, scenario, slow=slow)


def test_only_owner_and_group_can_use_the_socket(tmp_path):
    """Everybody who can use it can read the cluster key. An old file of the same name is replaced."""
    path = tmp_path / "wgoverlay.sock"
    path.write_text("stale")

    async def scenario(at: str) -> None:
        info = os.lstat(at)
        assert stat.S_ISSOCK(info.st_mode)
        assert stat.S_IMODE(info.st_mode) == 0o660

    serve(tmp_path, scenario)


# --- the client


def test_the_client_gets_the_result_of_the_handler(tmp_path):
    """The real client asks the real server."""

    async def scenario(at: str) -> None:
        assert await asyncio.to_thread(get, at, Answer) == READ

    serve(tmp_path, scenario)


def test_without_a_socket_or_a_listener_no_daemon_runs(tmp_path):
    """A killed daemon leaves its socket behind."""
    path = str(tmp_path / "wgoverlay.sock")
    with pytest.raises(DaemonNotRunning, match=r"no daemon is listening on .*; start it with: wesher"):
        get(path, Answer)
    with socket.socket(socket.AF_UNIX) as dead:
        dead.bind(path)
    with pytest.raises(DaemonNotRunning):
        get(path, Answer)


@pytest.mark.parametrize("reply", [b"", b"garbage\r\n\r\n", b"HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\nnope"])
def test_an_invalid_answer_is_an_error(tmp_path, reply):
    """The socket may belong to another program."""

    async def run() -> None:
        async def send_invalid_answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            await reader.readuntil(b"\r\n\r\n")
            writer.write(reply)
            writer.close()

        path = str(tmp_path / "wgoverlay.sock")
        server = await asyncio.start_unix_server(send_invalid_answer, path)
        async with asyncio.timeout(bound(20)):
            with pytest.raises(ControlSocketError, match=r"invalid answer|without answering"):
                await asyncio.to_thread(get, path, Answer)
        server.close()

    asyncio.run(run())


def test_a_client_that_does_not_read_its_answer_is_disconnected(tmp_path, monkeypatch):
    """The server has room for one client here. So the second client gets an answer only after the server has
    disconnected the first."""
    monkeypatch.setattr(control, "_REQUEST_TIMEOUT_S", 0.1)
    monkeypatch.setattr(control, "MAX_CONNECTIONS", 1)

    async def large() -> object:
        return "x" * 4_000_000

    async def scenario(at: str) -> None:
        with socket.socket(socket.AF_UNIX) as lazy:
            lazy.connect(at)
            lazy.sendall(request(path="/large"))
            head = b""
            while not head.startswith(b"HTTP/1.1 200 "):
                with suppress(ConnectionError):
                    head, _ = await answer(at, request())

    serve(tmp_path, scenario, large=large)


def test_a_daemon_that_is_starting_answers_that_it_is_not_ready(tmp_path):
    """It may have to wait for its helper. Its clients do not have to wait, too."""

    async def run() -> None:
        path = str(tmp_path / "wgoverlay.sock")
        server = ControlServer(path, {})
        await server.start(server.listen())
        with pytest.raises(ControlSocketError, match="is not ready: wesher is still starting"):
            await asyncio.to_thread(get, path, Answer)
        server.add_handlers({"/status": _status}, {})
        assert await asyncio.to_thread(get, path, Answer) == READ
        server.stop()

    asyncio.run(run())


# --- commands


class RecordingCommand:
    """A command that notes its arguments. If it has a reason `why`, it refuses."""

    def __init__(self, why: str = "") -> None:
        self.calls: list[Mapping[str, Any]] = []
        self._why = why

    async def __call__(self, arguments: Mapping[str, Any]) -> object:
        self.calls.append(arguments)
        if self._why:
            raise CommandRefused(self._why)
        return {"done": True}


def command_request(body: bytes, method: str = "POST", path: str = "/command") -> bytes:
    """Return a request with a body."""
    return request(method, path, f"Content-Length: {len(body)}\r\n") + body


@pytest.mark.parametrize("method", ["GET", "HEAD", "PUT", "DELETE"])
def test_only_a_post_runs_a_command(tmp_path, method):
    """A GET never changes anything."""
    command = RecordingCommand()

    async def scenario(at: str) -> None:
        head, body = await answer(at, request(method, "/command"))
        assert head.split()[1] == b"405"
        assert method == "HEAD" or json.loads(body) == {"error": "this path only accepts POST"}

    serve(tmp_path, scenario, {"/command": command})
    assert command.calls == []


def test_a_command_is_answered_when_it_is_carried_out(tmp_path):
    """Its arguments may have a name with any bytes. Without a body, there are no arguments."""
    command = RecordingCommand()

    async def scenario(at: str) -> None:
        assert await asyncio.to_thread(post, at, Done, {"name": "x\udcff"}) == Done(done=True)
        head, body = await answer(at, request("POST", "/command"))
        assert (head.split()[1], json.loads(body)) == (b"200", {"done": True})

    serve(tmp_path, scenario, {"/command": command})
    assert command.calls == [{"name": "x\udcff"}, {}]


@pytest.mark.parametrize(
    "body", [b"[]", b"{", b"nan", b"\xff", b"[" * 4000, b'{"name": "' + b"x" * 4096 + b'"}', b"{}" * 5000]
)
def test_a_command_with_an_invalid_body_is_refused(tmp_path, body):
    """The server reads only a limited number of bytes."""
    command = RecordingCommand()

    async def scenario(at: str) -> None:
        with suppress(ConnectionResetError):  # the server has answered and closed before it has read everything
            head, reply = await answer(at, command_request(body))
            assert (head.split()[1], json.loads(reply)["error"]) == (
                b"400",
                "the request body must be a short JSON object",
            )

    serve(tmp_path, scenario, {"/command": command})
    assert command.calls == []


@pytest.mark.parametrize(
    "sent", [command_request(b"")[:-4], command_request(b"{}")[:-1], command_request(b"{}", "/command")[:9]]
)
def test_an_incomplete_command_is_not_run(tmp_path, sent):
    """The client disconnects in the middle of its request."""
    command = RecordingCommand()

    async def scenario(at: str) -> None:
        _, writer = await asyncio.open_unix_connection(at)
        writer.write(sent)
        writer.close()
        await writer.wait_closed()
        head, _ = await answer(at, request())
        assert head.startswith(b"HTTP/1.1 200 ")

    serve(tmp_path, scenario, {"/command": command})
    assert command.calls == []


def test_the_client_gets_the_reason_if_a_command_is_refused(tmp_path):
    """The client has its own exception for this."""

    async def scenario(at: str) -> None:
        with pytest.raises(client.CommandError, match=f"^{Fault.CLOCK_NOT_SET()}$"):
            await asyncio.to_thread(post, at, Done, {})

    serve(tmp_path, scenario, {"/command": RecordingCommand(Fault.CLOCK_NOT_SET.encode())})


def test_the_agent_ends_after_the_answer_to_its_last_command(tmp_path):
    """The process exits directly after `finish_commands`. Data that are not sent by then are lost."""

    async def run() -> None:
        path = str(tmp_path / "wgoverlay.sock")
        ended = asyncio.Event()

        async def end(_: Mapping[str, Any]) -> object:
            ended.set()
            await asyncio.sleep(0)
            return {"done": True}

        server = ControlServer(path, {"/status": _status}, {"/end": end})
        await server.start(server.listen())
        last_answer = asyncio.create_task(answer(path, request("POST", "/end")))
        await ended.wait()
        assert not last_answer.done()
        await server.finish_commands()
        server.stop()
        assert (await last_answer)[0].startswith(b"HTTP/1.1 200 ")
        assert server._running_commands == set()

    asyncio.run(run())


@pytest.mark.parametrize("kind", [Done, Answer])
def test_a_command_that_the_daemon_does_not_know_is_an_error(tmp_path, kind):
    """The daemon was started from another version."""

    async def scenario(at: str) -> None:
        with pytest.raises(ControlSocketError, match="does not support this command"):
            await asyncio.to_thread(post, at, kind, {})

    serve(tmp_path, scenario)


# --- streams


async def begin_stream(at: str) -> tuple[int, asyncio.StreamWriter]:
    """Ask for a stream that has no items. Return the HTTP status and the connection."""
    reader, writer = await asyncio.open_unix_connection(at)
    writer.write(request(path="/quiet"))
    head = await reader.readuntil(b"\r\n\r\n")
    return int(head.split()[1]), writer


async def _quiet() -> object:
    return itertools.repeat(None)


def test_a_stream_sends_each_item_as_soon_as_it_is_there(tmp_path, monkeypatch):
    """The real client reads it. The names in the items can have any bytes."""
    monkeypatch.setattr(control, "_STREAM_INTERVAL_S", 0.01)
    items: list[object] = [ANSWER]

    async def get_items() -> object:
        return (items.pop(0) if items else None for _ in itertools.count())

    async def scenario(at: str) -> None:
        stream = client.stream(at, Answer, "/items")
        assert await asyncio.to_thread(next, stream) == READ
        items.append({"name": "second"})
        assert await asyncio.to_thread(next, stream) == Answer(Name("second"))
        stream.close()

    serve(tmp_path, scenario, **{"status/items": get_items})


def test_a_client_that_never_reads_costs_little_memory(tmp_path):
    """The stream waits for it, and the other clients get their answers."""
    taken = 0

    async def get_many() -> object:
        def make_items() -> Iterator[object]:
            nonlocal taken
            for taken in range(20_000):  # noqa: B007 - the test reads it
                yield "x" * 1000

        return make_items()

    async def scenario(at: str) -> None:
        with socket.socket(socket.AF_UNIX) as lazy:
            lazy.connect(at)
            lazy.sendall(request(path="/many"))
            while not taken:
                await asyncio.sleep(0)
            head, _ = await answer(at, request())
            assert head.startswith(b"HTTP/1.1 200 ")
            assert taken < 2000

    serve(tmp_path, scenario, many=get_many)


def test_streams_leave_room_for_other_requests(tmp_path, monkeypatch):
    """One more stream is refused. When a client disconnects, there is room again, although nothing was sent to it."""
    monkeypatch.setattr(control, "_STREAM_INTERVAL_S", 0.01)

    async def scenario(at: str) -> None:
        streams = [await begin_stream(at) for _ in range(control.MAX_STREAMS)]
        assert {status for status, _ in streams} == {200}
        head, body = await answer(at, request(path="/quiet"))
        assert (head.split()[1], json.loads(body)) == (
            b"503",
            {"error": "TOO_MANY_READERS"},
        )
        assert (await answer(at, request()))[0].startswith(b"HTTP/1.1 200 ")
        streams.pop()[1].close()
        status = 503
        while status == 503:
            status, writer = await begin_stream(at)
            streams.append((status, writer))
        for _, writer in streams:
            writer.close()

    serve(tmp_path, scenario, quiet=_quiet)
