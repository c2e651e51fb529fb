"""The client side of the control socket, on which the daemon answers one GET or POST with JSON.

The client may be root, and an attacker may control the agent that answers. So the client checks the socket before it
connects, and one deadline holds for the whole exchange. Before an answer is parsed, its bytes and its values are
counted, and both have a limit. The caller gets only typed values (wesher/control/answers.py). Requests are HTTP/1.0, so
the answer ends when the connection closes.

A stream of events can last for ever. Its limits are for each line.
"""

from __future__ import annotations

import errno
import json
import re
import socket
import time
from collections.abc import Generator, Iterable, Iterator, Mapping
from contextlib import closing, contextmanager
from typing import Any, ClassVar, Final, Protocol, TypeVar

from wesher.bounded_json import WrongForm, parse_json
from wesher.control.answers import Failure
from wesher.control.socket import connect_control_socket
from wesher.faults import get_interface_option
from wesher.messages import CommandError, UserError

_REQUEST_TIMEOUT_S: Final = 10.0  # seconds for a whole query: connection, request and answer

_COMMAND_TIMEOUT_S: Final = 75.0  # seconds; the daemon itself gives up after 60

_RETRY_INTERVAL_S: Final = 0.05
"""Seconds until the next try if too many other connections wait. A blocking connect(2) could wait for ever."""

_MAX_ANSWER_BYTES: Final = 32 << 20
"""The most bytes of an answer. 8000 members take 5 MiB. With the longest names, and each character escaped, they take
28 MiB. So an attacker with the cluster key cannot make `wesher status` fail by such names."""

_MAX_LINE_BYTES: Final = 64 << 10
"""The most bytes of a line in a stream. An event with the longest names takes 10 KiB."""

_STATUS_LINE: Final = re.compile(rb"HTTP/1\.[01] ([0-9]{3})\b")


class Answer(Protocol):
    """A class of wesher/control/answers.py that belongs to a request."""

    PATH: ClassVar[str]


_T = TypeVar("_T", bound=Answer)


class DaemonNotRunning(UserError):
    """No daemon listens on the control socket, or the daemon has ended during the answer."""

    exit_status = 3


class ControlSocketError(UserError):
    """The control socket cannot be used, or the answer is invalid. The text gives the reason in one line."""


def get(socket_path: str, kind: type[_T], timeout_s: float | None = None) -> _T:
    """Send a query, and return its answer, which is a `kind`. Raises DaemonNotRunning, ControlSocketError."""
    return _request(socket_path, _format_query(kind.PATH), kind, timeout_s or _REQUEST_TIMEOUT_S)


def stream(socket_path: str, kind: type[_T], selection: str = "", *, is_endless: bool = True) -> Iterator[_T]:
    """Send a query, and yield each `kind` that the daemon sends, until the answer ends. `selection` is the end of the
    path, such as /new. Only the beginning of an endless answer has a deadline. Any other answer must not pause for as
    long. Raises DaemonNotRunning, ControlSocketError."""
    query = _format_query(kind.PATH + selection)
    with _reporting_errors(socket_path, _REQUEST_TIMEOUT_S):
        pieces = _exchange(socket_path, query, _REQUEST_TIMEOUT_S, is_stream=True, is_endless=is_endless)
        with closing(pieces):
            lines = _split_lines(pieces)
            status = _parse_status(next(lines, b""))
            for line in lines:
                if line == b"\r":  # the end of the head
                    break
            for line in lines:
                yield _read_answer(socket_path, status, line, kind)


def post(socket_path: str, kind: type[_T], arguments: Mapping[str, Any]) -> _T:
    """Send a command, and return its answer, which is a `kind`. Raises DaemonNotRunning, ControlSocketError, and
    CommandError if the daemon refuses the command."""
    body = json.dumps(arguments).encode("ascii")
    head = f"POST {kind.PATH} HTTP/1.0\r\nHost: localhost\r\nContent-Length: {len(body)}\r\n\r\n".encode("ascii")
    return _request(socket_path, head + body, kind, _COMMAND_TIMEOUT_S)


def _read_answer(socket_path: str, status: int, body: bytes | bytearray, kind: type[_T]) -> _T:
    """Return the answer of a successful request. Raises ControlSocketError and CommandError for others, and ValueError
    if the answer is invalid."""
    match status:
        case 200:
            return parse_json(body, kind)
        case 409:
            raise CommandError(str(parse_json(body, Failure).error))
        case 503:
            raise ControlSocketError(f"{socket_path} is not ready: {parse_json(body, Failure).error}")
        case 404 | 405:
            raise ControlSocketError(f"the daemon at {socket_path} does not know this command; restart it")
    raise ControlSocketError(f"unexpected answer from {socket_path} (HTTP status {status}); restart the daemon")


def _format_query(path: str) -> bytes:
    return f"GET {path} HTTP/1.0\r\nHost: localhost\r\n\r\n".encode("ascii")


def _request(socket_path: str, request: bytes, kind: type[_T], timeout_s: float) -> _T:
    with _reporting_errors(socket_path, timeout_s):
        received = bytearray()
        with closing(_exchange(socket_path, request, timeout_s)) as pieces:
            for piece in pieces:
                received += piece
                if len(received) > _MAX_ANSWER_BYTES:
                    raise ValueError(f"more than {_MAX_ANSWER_BYTES >> 20} MiB")
        head, _, body = received.partition(b"\r\n\r\n")
        return _read_answer(socket_path, _parse_status(head), body, kind)


@contextmanager
def _reporting_errors(socket_path: str, timeout_s: float) -> Iterator[None]:
    """Raise DaemonNotRunning or ControlSocketError, with a line for the user, in place of an exchange's errors."""
    try:
        yield
    except (FileNotFoundError, ConnectionRefusedError):
        raise DaemonNotRunning(
            f"no daemon answers on {socket_path}; start it with: wesher{get_interface_option()}"
        ) from None
    except PermissionError:
        raise ControlSocketError(f"{socket_path} may not be used by this user; use sudo, or join its group") from None
    except (TimeoutError, BlockingIOError):
        raise ControlSocketError(
            f"no answer from {socket_path} within {timeout_s:g} s; see the log of the daemon, or restart it"
        ) from None
    except (BrokenPipeError, ConnectionResetError):
        raise ControlSocketError(
            f"the daemon closed {socket_path} without an answer, because it ends or is busy; run the command again"
        ) from None
    except WrongForm:
        raise ControlSocketError("the daemon has another version than this command; restart the daemon") from None
    except (OSError, ValueError) as error:
        if isinstance(error, OSError) and error.errno == errno.ENOTSOCK:
            raise ControlSocketError(f"{socket_path} is not a socket; remove it, and restart the daemon") from None
        raise ControlSocketError(f"invalid answer from {socket_path}: {error}; check --runtime-dir") from None


def _exchange(
    socket_path: str, request: bytes, timeout_s: float, *, is_stream: bool = False, is_endless: bool = False
) -> Generator[bytes, None, None]:
    """Yield the pieces of the answer. The deadline is for all of them, or for each one if the answer is a stream. Only
    the first piece of an endless stream has a deadline. Raises OSError."""
    deadline = time.monotonic() + timeout_s
    with _connect_before(socket_path, deadline) as connection:
        connection.settimeout(_remaining_seconds(deadline))
        connection.sendall(request)
        connection.settimeout(_remaining_seconds(deadline))
        piece = connection.recv(1 << 16)
        if not piece:
            raise ConnectionResetError
        while piece:
            yield piece
            if is_stream:  # its reader may be slow, for example a pager
                deadline = time.monotonic() + timeout_s
            connection.settimeout(None if is_endless else _remaining_seconds(deadline))
            piece = connection.recv(1 << 16)


def _split_lines(pieces: Iterable[bytes]) -> Iterator[bytes]:
    """Yield the complete lines in `pieces`. Raises ValueError if one is too long."""
    rest = b""
    for piece in pieces:
        *lines, rest = (rest + piece).split(b"\n")
        yield from lines
        if len(rest) > _MAX_LINE_BYTES:
            raise ValueError(f"a line of more than {_MAX_LINE_BYTES >> 10} KiB")


def _connect_before(path: str, deadline: float) -> socket.socket:
    while True:
        try:
            return connect_control_socket(path)
        except BlockingIOError:
            time.sleep(min(_RETRY_INTERVAL_S, _remaining_seconds(deadline)))


def _remaining_seconds(deadline: float) -> float:
    """Return the seconds until `deadline`, always more than 0. Raises TimeoutError if the deadline has passed."""
    left = deadline - time.monotonic()
    if left <= 0:
        raise TimeoutError
    return left


def _parse_status(head: bytes | bytearray) -> int:
    match = _STATUS_LINE.match(head)
    if match is None:
        raise ValueError("not HTTP")
    return int(match[1])
