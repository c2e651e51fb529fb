"""The reader: a child without privileges, which reads what the agent has written so that root doesn't have to.

A command starts as root and opens whatever it needs. When it first connects to the agent, it forks, and the command
carries on in the child, which becomes a user of its own before it reads a byte (`leave_root` in users.py). The reader
has neither a terminal nor any of root's file descriptors. Root's process stays behind to print its output, forward
Ctrl-C, and exit with its status.

For the few steps that take root, the reader can call the functions that were passed to `delegate` before the fork. A
request is one packet, with the function's number and an optional record. Root replies with a socket on which the
result follows as a pickle, so the reader trusts root, while root only ever looks at the number and the record.
"""

from __future__ import annotations

import io
import os
import pickle
import re
import signal
import socket
import sys
import threading
import traceback
from collections.abc import Callable, Hashable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import cache
from importlib import import_module
from stat import S_IROTH, S_IXOTH
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TextIO, TypeVar

from wesher.common.host.signals import signal_when_pipe_closes
from wesher.common.output.messages import UserError, error
from wesher.common.output.screen import measure_width

if TYPE_CHECKING:
    from _typeshed import ReadableBuffer

_NUMBER_BYTES: Final = 4
_MAX_RECORD_BYTES: Final = 1 << 15

_MAX_THREADS: Final = 32  # `status --check` has at most twelve pings in flight

_CONTROL_CHARACTER: Final = re.compile(
    r"(\x1b\[(?:[01]|3[0-7])m|\r\x1b\[K|\x1b\[2J\x1b\[1;1H)|[\x00-\x08\x0b-\x1f\x7f-\x9f]"
)
"""The group matches what the commands use: bold, colours, and clearing the line or the screen. Other sequences could
make a terminal type an answer into root's shell, or change its clipboard."""

_T = TypeVar("_T")


class _Delegated(NamedTuple):
    function: Callable[[bytes], object]
    is_slow: bool


class _Channel:
    """The reader's connection to root, which offers the first `count` delegated functions."""

    def __init__(self, connection: socket.socket, count: int) -> None:
        self.count = count
        self._connection = connection
        self._lock = threading.Lock()

    def call(self, number: int, record: bytes) -> Any:
        """Return the function's result, or raise its exception. Several threads can wait at once."""
        with self._lock:
            self._connection.send(number.to_bytes(_NUMBER_BYTES) + record)
            fds = socket.recv_fds(self._connection, 1, 1)[1]
        if not fds:  # root's process has been killed
            os._exit(1)
        with socket.socket(fileno=fds[0]) as reply, reply.makefile("rb") as rest:
            first, fds, _, _ = socket.recv_fds(reply, 1, 1)
            if not first:  # Ctrl-C has interrupted root, whose signal would go on to interrupt our cleanup
                if threading.current_thread() is threading.main_thread():
                    signal.signal(signal.SIGINT, lambda *_: None)  # with SIG_IGN, one that is pending is an error
                raise KeyboardInterrupt
            result = pickle.loads(first + rest.read())  # noqa: S301 - from root
        if isinstance(result, Exception):
            raise result
        return socket.socket(fileno=fds[0]) if fds else result


@dataclass(slots=True)
class _Process:
    needs_reader: bool = False  # whether the next connection to the agent starts one
    is_opening: bool = False  # whether this is a reader that is about to drop root
    late_imports: Sequence[str] = ()
    channel: _Channel | None = None  # only in a reader


_process: Final = _Process()

_delegated: Final[list[_Delegated]] = []


@cache
def delegate(function: Callable[..., _T], *arguments: Hashable) -> Callable[[], _T]:
    """Return a stand-in for `function(*arguments)`, which root runs on the reader's behalf. The result must be a socket
    or fit in a pickle. This only works before the fork; afterwards, the reader makes the call itself."""
    call = delegate_with_record(lambda _: function(*arguments))
    return lambda: function(*arguments) if _process.is_opening else call(b"")


def delegate_with_record(function: Callable[[bytes], _T], *, is_slow: bool = False) -> Callable[[bytes], _T]:
    """Like `delegate`, for a function whose argument the reader chooses. **Treat that as an attacker's.** A slow
    function gets a thread."""
    number = len(_delegated)
    _delegated.append(_Delegated(function, is_slow))

    def call(record: bytes) -> _T:
        channel = _process.channel
        if channel is None or number >= channel.count:
            return function(record)
        result: _T = channel.call(number, record)
        return result

    return call


@contextmanager
def read_without_root(late_imports: Sequence[str]) -> Iterator[None]:
    """Within the block, root's first connection to the agent starts a reader, which exits at the end of the block.
    `late_imports` are the modules that it may load on demand."""
    _process.needs_reader, _process.late_imports = _is_root(), late_imports
    try:
        with _exit_if_reader():
            yield
    finally:
        _process.needs_reader = False


def keep_root() -> None:
    """Let this command read the agent's answers as root. security/sandboxes.md has to say why."""
    _process.needs_reader = False


@contextmanager
def drop_root_after_opening() -> Iterator[None]:
    """If this command still needs a reader, start it, and drop its privileges at the end of the block. Root's process
    never enters the block, and raises SystemExit once the reader has finished."""
    if not _process.needs_reader:
        yield
        return
    _process.needs_reader = False
    if (status := _fork(_process.late_imports)) is not None:
        sys.exit(status)
    _process.is_opening = True
    try:
        yield
    finally:
        _drop_root()
        _process.is_opening = False


def call_in_reader(function: Callable[[], bytes]) -> bytes:
    """Return the short result of `function`, which runs in a reader if this is root. It sees a copy of this process's
    memory, and can't count on importing anything. Raises UserError if it fails."""
    if not _is_root():
        return function()
    results: list[bytes] = []
    send = delegate_with_record(results.append)
    with _exit_if_reader():
        if _fork(()) is None:
            _drop_root()
            send(function())
    if not results:
        raise UserError("the process that reads the agent's data has failed; please report this")
    return results[0]


def _is_root() -> bool:
    return 0 in os.getresuid()


def _fork(late_imports: Sequence[str]) -> int | None:
    """Return None in the new reader, which is still root. In root's process, serve it and return its exit status."""
    for name in ("array", "wesher.common.host.users", *(() if _is_installation_public() else late_imports)):
        import_module(name)
    try:
        roots_end, readers_end = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        interrupted, interrupt = os.pipe()
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # if it is ignored, there is no exit status to wait for
        pid = os.fork()
    except OSError as failure:
        raise UserError(f"cannot start a process without privileges: {failure.strerror}; try again") from None
    if pid == 0:
        _process.channel = _Channel(readers_end, len(_delegated))
        with _exit_on_failure():
            roots_end.close()
            _detach(readers_end.fileno(), interrupted)
        return None
    readers_end.close()
    with roots_end, open(interrupted, "rb"), open(interrupt, "wb", buffering=0) as pipe:
        try:
            _serve(roots_end)
        except KeyboardInterrupt:  # the reader gets one chance to finish by itself
            pipe.write(b"!")
            _serve(roots_end)
        status = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    if status < 0:
        raise SystemExit(f"wesher: error: the process that reads the agent's data was killed by signal {-status}")
    return status


def _is_installation_public() -> bool:
    """Return whether every user can import wesher and the standard library."""
    for path in map(os.path.realpath, (__file__, threading.__file__)):  # os is frozen, and in a release it has no file
        if not os.stat(path).st_mode & S_IROTH:
            return False
        directory = path
        while directory != "/":
            directory = os.path.dirname(directory)
            if not os.stat(directory).st_mode & S_IXOTH:
                return False
    return True


# --- The reader's side


def _detach(channel: int, interrupted: int) -> None:
    """Give up the terminal and root's files. With a descriptor of the terminal, even in another session, the reader
    could catch a password. Root's process interrupts it through a pipe, because that takes no CAP_KILL."""
    os.setsid()
    sys.stdout, sys.stderr = _TextOutput(sys.stdout, _print_output), _TextOutput(sys.stderr, _print_error)
    nothing = os.open(os.devnull, os.O_RDWR)
    for fd in {*map(int, os.listdir("/proc/self/fd"))} - {channel, interrupted, nothing}:
        os.dup2(nothing, fd)  # the object that owns a closed descriptor would later close its successor
    signal.signal(signal.SIGINT, signal.default_int_handler)
    signal_when_pipe_closes(interrupted, os.getpid(), signal.SIGINT)


def _drop_root() -> None:
    with _exit_on_failure():
        from wesher.common.host.users import leave_root  # noqa: PLC0415 - only root needs ctypes

        leave_root()


@contextmanager
def _exit_on_failure() -> Iterator[None]:
    """An exception won't do, because a command could catch it and then read with its privileges intact."""
    try:
        yield
    except BaseException as failure:
        try:
            if not isinstance(failure, KeyboardInterrupt):
                error(f"cannot drop root's privileges: {failure}; run this as a member of the agent's group")
        finally:
            os._exit(1)


@contextmanager
def _exit_if_reader() -> Iterator[None]:
    """Keep a reader from running on past the block, into code that is root's."""
    status = 1
    try:
        yield
        status = 0
    except BaseException as failure:
        if isinstance(failure, SystemExit) and isinstance(failure.code, int):
            status = failure.code
        elif _process.channel is not None and not isinstance(failure, KeyboardInterrupt):
            traceback.print_exc()
        raise
    finally:
        if _process.channel is not None:
            os._exit(status)


class _Output(io.RawIOBase):
    """A stream that root prints."""

    def __init__(self, send: Callable[[bytes], None], *, is_terminal: bool) -> None:
        self._send = send
        self._is_terminal = is_terminal

    def writable(self) -> bool:
        return True

    def isatty(self) -> bool:
        return self._is_terminal

    def write(self, data: ReadableBuffer) -> int:
        """Split long output between lines, so that root sees each character and escape sequence whole."""
        piece = bytes(memoryview(data)[:_MAX_RECORD_BYTES])
        if len(piece) == _MAX_RECORD_BYTES:
            piece = piece[: piece.rfind(b"\n") + 1] or piece
        self._send(piece)
        return len(piece)


class _TextOutput(io.TextIOWrapper):
    """Takes the place of the `former` stream. `columns` is for `measure_width`."""

    def __init__(self, former: TextIO, send: Callable[[bytes], None]) -> None:
        buffer = io.BufferedWriter(_Output(send, is_terminal=former.isatty()))
        super().__init__(buffer, "utf-8", "backslashreplace", line_buffering=True)
        self.columns = measure_width(former)


# --- Root's side


def _serve(connection: socket.socket) -> None:
    """Run the reader's requests until it exits, or asks for a function that doesn't exist."""
    offered = [*_delegated]
    with suppress(OSError, IndexError):
        while request := connection.recv(_NUMBER_BYTES + _MAX_RECORD_BYTES):
            function, is_slow = offered[int.from_bytes(request[:_NUMBER_BYTES])]
            record = request[_NUMBER_BYTES:]
            reply, readers_end = socket.socketpair()
            with readers_end:
                socket.send_fds(connection, [b"."], [readers_end.fileno()])
            if is_slow and threading.active_count() < _MAX_THREADS:
                threading.Thread(target=_answer, args=(function, record, reply), daemon=True).start()
            else:
                _answer(function, record, reply)
    connection.shutdown(socket.SHUT_RDWR)


def _answer(function: Callable[[bytes], object], record: bytes, reply: socket.socket) -> None:
    with reply, suppress(OSError):  # the reader has been interrupted
        try:
            result = function(record)
        except Exception as failure:
            result = failure
        if isinstance(result, socket.socket):
            with result:
                socket.send_fds(reply, [pickle.dumps(None)], [result.fileno()])
        else:
            reply.sendall(pickle.dumps(result))


def _print(stream: TextIO, data: bytes) -> None:
    text = _CONTROL_CHARACTER.sub(lambda found: found[1] or "?", data.decode("utf-8", "replace"))
    try:
        stream.buffer.write(text.encode())
        stream.buffer.flush()
    except OSError:
        os.dup2(os.open(os.devnull, os.O_WRONLY), stream.fileno())  # or Python would try to flush again on exit
        raise


_print_output: Final = delegate_with_record(lambda data: _print(sys.stdout, data))
_print_error: Final = delegate_with_record(lambda data: _print(sys.stderr, data))
