"""The HTTP client for the control socket: one GET or POST per connection, answered with JSON.

The agent may be compromised, so this refuses to query it for a command that is still root, unless that has called
`keep_root` (host/reader.py). The client also checks the socket before connecting, applies one deadline to the whole
exchange, and limits an answer's bytes and tokens before parsing it. Callers only ever see the typed values of
answers.py. Requests are HTTP/1.0, so an answer ends when the connection closes.

An event stream can last forever, so its limits apply to each line.
"""

from __future__ import annotations

import errno
import json
import re
import socket
import time
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping
from contextlib import closing, contextmanager
from typing import Any, ClassVar, Final, Literal, Protocol, TypeVar

from wesher.admin.control.answers import Failure
from wesher.admin.control.public_answers import PublicView
from wesher.common.host.reader import delegate, needs_reader
from wesher.common.host.release import is_in_container
from wesher.common.host.root_calls import RootCall
from wesher.common.ipc.control_socket import connect_control_socket
from wesher.common.ipc.public_file import request_view
from wesher.common.output.messages import CommandError, UserError
from wesher.common.parsing.bounded_json import WrongForm, parse_json
from wesher.common.waiting import pause
from wesher.common.wording.advice import get_setup
from wesher.common.wording.faults import Fault

_REQUEST_TIMEOUT_S: Final = 10.0  # for a whole query: connection, request and answer

_COMMAND_TIMEOUT_S: Final = 75.0  # the daemon itself gives up after 60

_RETRY_INTERVAL_S: Final = 0.05
"""The pause before trying again when the backlog is full. A blocking connect(2) could wait forever."""

_MAX_ANSWER_BYTES: Final = 32 << 20
"""8000 members take 5 MiB, or 28 MiB with the longest names and every character escaped. Someone who has the cluster
key thus can't break `wesher status` with such names."""

_MAX_LINE_BYTES: Final = 64 << 10
"""The limit for a line of a stream. An event with the longest names takes 10 KiB."""

_STATUS_LINE: Final = re.compile(rb"HTTP/1\.[01] ([0-9]{3})\b")


class Answer(Protocol):
    """A class in answers.py or command_answers.py that is the whole answer to the request for PATH."""

    PATH: ClassVar[str]


_T = TypeVar("_T", bound=Answer)

_TimeoutScope = Literal["whole_response", "each_chunk", "first_chunk"]


class DaemonNotRunning(UserError):
    """Nothing is listening on the control socket, or the daemon exited while it was answering."""

    exit_status = 3


class ControlSocketError(UserError):
    """The control socket is unusable, or the answer is invalid."""


class AccessDenied(ControlSocketError):
    """This user may not connect to the control socket."""


def get_public_view(path: str) -> PublicView:
    """Return a fresh view from the public file at `path`. Raises like `get`."""
    _refuse_root()
    with _translate_errors(path, _REQUEST_TIMEOUT_S):
        body = request_view(path, _REQUEST_TIMEOUT_S, _MAX_ANSWER_BYTES)
        if body is None:
            raise ControlSocketError(str(Fault.STARTING()))
        return parse_json(body, PublicView)


def get(socket_path: str, kind: type[_T], timeout_s: float | None = None) -> _T:
    """GET `kind.PATH`, and return the answer as a `kind`. Raises DaemonNotRunning or ControlSocketError."""
    return _request(socket_path, _format_get_request(kind.PATH), kind, timeout_s or _REQUEST_TIMEOUT_S)


def stream(socket_path: str, kind: type[_T], subpath: str = "", *, is_endless: bool = True) -> Iterator[_T]:
    """Send a query, with `subpath` (such as /new) appended to its path, and yield each line of the answer as a `kind`.

    If `is_endless`, the timeout only applies to the start of the answer, and otherwise to every pause in it too. Raises
    DaemonNotRunning or ControlSocketError.
    """
    query = _format_get_request(kind.PATH + subpath)
    with _translate_errors(socket_path, _REQUEST_TIMEOUT_S):
        timeout_covers: _TimeoutScope = "first_chunk" if is_endless else "each_chunk"
        pieces = _exchange(socket_path, query, _REQUEST_TIMEOUT_S, timeout_covers=timeout_covers)
        with closing(pieces):
            lines = _split_lines(pieces)
            status = _parse_http_status(next(lines, b""))
            for header in lines:  # skip the headers, which end with a blank line
                if header == b"\r":
                    break

            for line in lines:
                yield _parse_answer(socket_path, status, line, kind)


def post(socket_path: str, kind: type[_T], arguments: Mapping[str, Any]) -> _T:
    """POST to `kind.PATH`, and return the answer. Raises like `get`, and CommandError if the daemon refuses."""
    body = json.dumps(arguments).encode("ascii")
    head = f"POST {kind.PATH} HTTP/1.0\r\nHost: localhost\r\nContent-Length: {len(body)}\r\n\r\n".encode("ascii")
    return _request(socket_path, head + body, kind, _COMMAND_TIMEOUT_S)


def delegate_connecting(socket_path: str) -> Callable[[], socket.socket]:
    """Return a function that connects to the agent. In a reader, root's process does that."""
    return delegate(RootCall.CONNECT_TO_AGENT, connect_control_socket, socket_path)


def _refuse_root() -> None:
    if needs_reader():
        raise RuntimeError("a command must call drop_root or keep_root before it queries the agent")


def _parse_answer(socket_path: str, status: int, body: bytes | bytearray, kind: type[_T]) -> _T:
    """Return the body of a successful response as a `kind`. Raises ValueError if it is malformed, CommandError if the
    daemon has refused the command, and ControlSocketError for any other HTTP status."""
    match status:
        case 200:
            return parse_json(body, kind)
        case 409:
            raise CommandError(str(parse_json(body, Failure).error))
        case 503:
            raise ControlSocketError(f"{socket_path} is not ready: {parse_json(body, Failure).error}")
        case 404 | 405:
            raise ControlSocketError(f"the daemon at {socket_path} does not support this command; restart it")
    raise ControlSocketError(f"unexpected answer from {socket_path} (HTTP status {status}); restart the daemon")


def _format_get_request(path: str) -> bytes:
    return f"GET {path} HTTP/1.0\r\nHost: localhost\r\n\r\n".encode("ascii")


def _request(socket_path: str, request: bytes, kind: type[_T], timeout_s: float) -> _T:
    """Send `request`, read the whole response up to _MAX_ANSWER_BYTES, and return its body as a `kind`."""
    with _translate_errors(socket_path, timeout_s):
        received = bytearray()
        with closing(_exchange(socket_path, request, timeout_s)) as pieces:
            for piece in pieces:
                received += piece
                if len(received) > _MAX_ANSWER_BYTES:
                    raise ValueError(f"more than {_MAX_ANSWER_BYTES >> 20} MiB")
        head, _, body = received.partition(b"\r\n\r\n")
        return _parse_answer(socket_path, _parse_http_status(head), body, kind)


@contextmanager
def _translate_errors(socket_path: str, timeout_s: float) -> Iterator[None]:
    """Turn the errors of an exchange into DaemonNotRunning or ControlSocketError, worded for the user."""
    try:
        yield
    except (FileNotFoundError, ConnectionRefusedError):
        fix = f"start it with: wesher{get_setup().interface_option}"
        if is_in_container():
            fix = "run this in the agent's container, or see that container's log"
        raise DaemonNotRunning(f"no daemon is listening on {socket_path}; {fix}") from None
    except PermissionError:
        fix = "run this as the container's own user" if is_in_container() else "use sudo, or join the socket's group"
        raise AccessDenied(f"permission denied for {socket_path}; {fix}") from None
    except (TimeoutError, BlockingIOError):
        raise ControlSocketError(
            f"no answer from {socket_path} within {timeout_s:g} s; check the daemon's log, or restart it"
        ) from None
    except (BrokenPipeError, ConnectionResetError):
        raise ControlSocketError(
            f"the daemon closed {socket_path} without answering, because it is busy or stopping; try again"
        ) from None
    except WrongForm:
        raise ControlSocketError("the daemon and this command are different versions; restart the daemon") from None
    except (OSError, ValueError) as error:
        if isinstance(error, OSError) and error.errno == errno.ENOTSOCK:
            raise ControlSocketError(f"{socket_path} is not a socket; remove it and restart the daemon") from None
        raise ControlSocketError(f"invalid answer from {socket_path}: {error}; check --runtime-dir") from None


def _exchange(
    socket_path: str, request: bytes, timeout_s: float, *, timeout_covers: _TimeoutScope = "whole_response"
) -> Generator[bytes, None, None]:
    """Send `request` and yield the response in chunks. Raises OSError if the connection fails or times out."""
    _refuse_root()
    deadline = time.monotonic() + timeout_s
    with _connect_before(delegate_connecting(socket_path), deadline) as connection:
        connection.settimeout(_remaining_seconds(deadline))
        connection.sendall(request)
        connection.settimeout(_remaining_seconds(deadline))
        piece = connection.recv(1 << 16)
        if not piece:  # the daemon has closed the connection without answering
            raise ConnectionResetError

        while piece:
            yield piece
            if timeout_covers == "first_chunk":
                connection.settimeout(None)
            elif timeout_covers == "each_chunk":
                # Start anew, so as not to count the time that the caller took, which may be writing to a pager.
                deadline = time.monotonic() + timeout_s
                connection.settimeout(_remaining_seconds(deadline))
            else:
                connection.settimeout(_remaining_seconds(deadline))
            piece = connection.recv(1 << 16)


def _split_lines(pieces: Iterable[bytes]) -> Iterator[bytes]:
    """Yield the complete lines in `pieces`. Raises ValueError if one is too long."""
    partial_line = b""
    for piece in pieces:
        *lines, partial_line = (partial_line + piece).split(b"\n")
        yield from lines
        if len(partial_line) > _MAX_LINE_BYTES:
            raise ValueError(f"a line of more than {_MAX_LINE_BYTES >> 10} KiB")


def _connect_before(connect: Callable[[], socket.socket], deadline: float) -> socket.socket:
    """Call `connect`, and retry while the daemon's backlog is full. Raises TimeoutError at the `deadline`."""
    while True:
        try:
            return connect()
        except BlockingIOError:
            pause(min(_RETRY_INTERVAL_S, _remaining_seconds(deadline)))


def _remaining_seconds(deadline: float) -> float:
    """Return the time left until `deadline`, which is always positive, or raise TimeoutError."""
    left = deadline - time.monotonic()
    if left <= 0:
        raise TimeoutError
    return left


def _parse_http_status(head: bytes | bytearray) -> int:
    match = _STATUS_LINE.match(head)
    if match is None:
        raise ValueError("not HTTP")
    return int(match[1])
