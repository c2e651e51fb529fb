"""The reader: a child without privileges, which reads what the agent has written so that root doesn't have to.

A command starts as root, gathers what only root can read, and then calls `start_reader`. That forks, and the command
carries on in the child, which becomes a user of its own (`leave_root` in users.py). The reader has neither a terminal
nor any of root's file descriptors. Root's process stays behind to print its output, forward Ctrl-C, and exit with its
status. A command that has neither started a reader nor called `keep_root` can't query the agent.

For the few steps that take root, the reader can make the calls in root_calls.py that it was started with. A
request is one packet, with the call's number and an optional record. Root replies with a socket on which the result
follows as a pickle, so the reader trusts root, while root only ever looks at the number and the record.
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
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from importlib import import_module
from stat import S_IROTH, S_IXOTH
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TextIO, TypeVar

from wesher.common.host.root_calls import FOR_EVERY_COMMAND, PRINTING, WITH_RECORD, RootCall
from wesher.common.host.signals import signal_when_pipe_closes
from wesher.common.output.messages import UserError, error
from wesher.common.output.screen import measure_width

if TYPE_CHECKING:
    from _typeshed import ReadableBuffer

_MAX_RECORD_BYTES: Final = 1 << 15

_MAX_THREADS: Final = 32  # `status --check` has at most twelve pings in flight

_CONTROL_CHARACTER: Final = re.compile(
    r"(\x1b\[(?:[01]|3[0-7])m|\r\x1b\[K|\x1b\[2J\x1b\[1;1H)|[\x00-\x08\x0b-\x1f\x7f-\x9f]"
)
"""The group matches what the commands use: bold, colours, and clearing the line or the screen. Other sequences could
make a terminal type an answer into root's shell, or change its clipboard."""

_T = TypeVar("_T")


class _Handler(NamedTuple):
    """What root runs for a call: `function(*arguments)`, with the reader's record last if the call takes one."""

    function: Callable[..., Any]
    arguments: tuple[object, ...] = ()


class _ForkResult(NamedTuple):
    is_child: bool
    child_exit_status: int = 0  # only the parent learns it


class _Channel:
    """The reader's connection to root, which serves the `offered` calls."""

    def __init__(self, connection: socket.socket, offered: Mapping[RootCall, _Handler]) -> None:
        self.offered = offered
        self._connection = connection
        self._lock = threading.Lock()

    def call(self, call: RootCall, record: bytes) -> Any:
        """Have root make the call, and return its result or raise its exception. Several threads can wait at once,
        because each result arrives on a socket of its own."""
        with self._lock:
            self._connection.send(bytes([call]) + record)
            _, reply_fds, _, _ = socket.recv_fds(self._connection, 1, 1)
        if not reply_fds:  # root's process has been killed
            os._exit(1)
        return _receive_result(reply_fds[0])


def _receive_result(reply_fd: int) -> Any:
    """Return the result that root's `_answer` sends on this socket, or raise it if it is an exception. Raises
    KeyboardInterrupt if root closes the socket without a result, which means that Ctrl-C has interrupted it."""
    with socket.socket(fileno=reply_fd) as reply, reply.makefile("rb") as stream:
        first_byte, result_fds, _, _ = socket.recv_fds(reply, 1, 1)
        if not first_byte:
            _ignore_forwarded_interrupt()
            raise KeyboardInterrupt
        result = pickle.loads(first_byte + stream.read())  # noqa: S301 - from root

    if isinstance(result, Exception):
        raise result
    if result_fds:  # the result is a socket
        return socket.socket(fileno=result_fds[0])
    return result


def _ignore_forwarded_interrupt() -> None:
    """Ignore SIGINT from now on. Root forwards Ctrl-C to the reader as that signal, which would interrupt the cleanup
    of a reader that has already raised KeyboardInterrupt."""
    if threading.current_thread() is threading.main_thread():  # no other thread may set a handler
        # SIG_IGN won't do, because Python then reports a signal that is already pending as an error.
        signal.signal(signal.SIGINT, lambda *_: None)


@dataclass(slots=True)
class _Process:
    needs_reader: bool = False  # whether this is root's process, and may not query the agent
    late_imports: Sequence[str] = ()
    channel: _Channel | None = None  # only in a reader


_process: Final = _Process()

_handlers: Final[dict[RootCall, _Handler]] = {}


def delegate(call: RootCall, function: Callable[..., _T], *arguments: object) -> Callable[..., _T]:
    """Return a stand-in for `function(*arguments)`, which root runs on the reader's behalf. The result must be a socket
    or fit in a pickle. If the call is one of WITH_RECORD, the stand-in takes bytes, and passes them on. **The function
    must treat those as an attacker's.**

    Delegate a call before you pass it to `start_reader`. If a reader wasn't started with the call and these arguments,
    it runs the function itself.
    """
    handler = _Handler(function, arguments)
    _handlers[call] = handler

    def stand_in(*record: bytes) -> _T:
        channel = _process.channel
        if channel is None or channel.offered.get(call) != handler:
            return function(*arguments, *record)
        result: _T = channel.call(call, b"".join(record))
        return result

    return stand_in


def delegated(call: RootCall) -> Callable[[Callable[..., _T]], Callable[..., _T]]:
    """Like `delegate`, as a decorator."""
    return lambda function: delegate(call, function)


@contextmanager
def read_without_root(late_imports: Sequence[str]) -> Iterator[None]:
    """Within the block, root needs a reader to query the agent. That reader exits at the end of the block.
    `late_imports` are the modules that it may load on demand."""
    _process.needs_reader = _is_root()
    _process.late_imports = late_imports
    try:
        with _exit_if_reader():
            yield
    finally:
        _process.needs_reader = False


def keep_root() -> None:
    """Let this command read the agent's answers as root. security/sandboxes.md has to say why."""
    _process.needs_reader = False


def needs_reader() -> bool:
    """Return whether this process is root, and has to start a reader before it queries the agent."""
    return _process.needs_reader


def start_reader(*calls: RootCall) -> None:
    """Fork, and return in the child, the reader, once that has dropped root. The parent serves FOR_EVERY_COMMAND and
    these `calls`, and raises SystemExit when the reader has finished.

    Raises UserError if the fork fails, and RuntimeError if one of the `calls` has not been delegated yet.
    """
    for call in calls:
        if call not in _handlers:
            raise RuntimeError(f"{call.name} must be delegated before root is dropped")

    fork = _fork(_process.late_imports, (*FOR_EVERY_COMMAND, *calls))
    if not fork.is_child:
        sys.exit(fork.child_exit_status)
    _drop_root()
    _process.needs_reader = False


def call_in_reader(function: Callable[[], bytes], *calls: RootCall) -> bytes:
    """Return the result of `function`, which runs in a forked reader if this process is root. Raises UserError if that
    reader fails.

    In a reader, `function` sees a copy of this process's memory, may be unable to import anything, and must return at
    most _MAX_RECORD_BYTES. Apart from printing, it can only make these `calls`.
    """
    if not _is_root():
        return function()

    # The reader calls `send_to_root`, which makes root's process append to its own copy of `results`.
    results: list[bytes] = []
    send_to_root = delegate(RootCall.RETURN_RESULT, results.append)
    with _exit_if_reader():
        fork = _fork(late_imports=(), calls=(*PRINTING, RootCall.RETURN_RESULT, *calls))
        if fork.is_child:
            _drop_root()
            send_to_root(function())

    # Only root's process gets here, and the reader has exited by now.
    if not results:
        raise UserError("the process that reads the agent's data has failed; please report this")
    return results[0]


def _is_root() -> bool:
    return 0 in os.getresuid()


def _is_reader() -> bool:
    return _process.channel is not None


def _fork(late_imports: Sequence[str], calls: Iterable[RootCall]) -> _ForkResult:
    """Fork a reader. The child returns at once, with root's privileges still intact. The parent serves the child's
    `calls`, and returns when the child has exited. Raises UserError if the fork fails."""
    _import_ahead(late_imports)
    offered = {call: _handlers[call] for call in calls if call in _handlers}
    try:
        roots_end, readers_end = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        interrupt_read_fd, interrupt_write_fd = os.pipe()
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # if it is ignored, there is no exit status to wait for
        pid = os.fork()
    except OSError as failure:
        raise UserError(f"cannot start a process without privileges: {failure.strerror}; try again") from None

    if pid == 0:
        _process.channel = _Channel(readers_end, offered)
        with _exit_on_failure():
            roots_end.close()
            _detach(readers_end.fileno(), interrupt_read_fd)
        return _ForkResult(is_child=True)

    readers_end.close()
    exit_status = _serve_until_exit(pid, roots_end, offered, interrupt_read_fd, interrupt_write_fd)
    return _ForkResult(is_child=False, child_exit_status=exit_status)


def _import_ahead(late_imports: Sequence[str]) -> None:
    """Import the modules that the reader needs, and its `late_imports` too if it couldn't read them without root."""
    names = ["array", "wesher.common.host.users"]
    if not _is_installation_public():
        names += late_imports
    for name in names:
        import_module(name)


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


def _detach(channel_fd: int, interrupt_fd: int) -> None:
    """Make the reader give up the terminal, and every inherited file descriptor but these two. A hijacked reader could
    use a descriptor of the terminal to catch a password, even from another session."""
    os.setsid()
    stdout = _TextOutput(sys.stdout, _print_output)
    stderr = _TextOutput(sys.stderr, _print_error)
    sys.stdout = stdout
    sys.stderr = stderr

    # Point the descriptors at /dev/null instead of closing them. The number of a closed one could be reused, and the
    # Python object that still holds that number would later close the wrong file.
    null_fd = os.open(os.devnull, os.O_RDWR)
    open_fds = {int(name) for name in os.listdir("/proc/self/fd")}
    for fd in open_fds - {channel_fd, interrupt_fd, null_fd}:
        os.dup2(null_fd, fd)

    # Root's process passes Ctrl-C on through a pipe, because sending the signal itself would take CAP_KILL.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    signal_when_pipe_closes(interrupt_fd, os.getpid(), signal.SIGINT)


def _drop_root() -> None:
    with _exit_on_failure():
        from wesher.common.host.users import leave_root  # noqa: PLC0415 - only root needs ctypes

        leave_root()


@contextmanager
def _exit_on_failure() -> Iterator[None]:
    """Exit the process at once if the block fails. An exception won't do, because a command could catch it and then
    read with its privileges intact."""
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
    """Make a reader that was forked within the block exit at the end of it, so that it can't run on into root's code.
    Root's process leaves the block as usual.

    The reader's exit status is 0 if the block ends normally, the number in a SystemExit, and 1 for any other exception.
    """
    exit_status = 1
    try:
        yield
        exit_status = 0
    except KeyboardInterrupt:  # needs no traceback
        raise
    except BaseException as failure:
        if isinstance(failure, SystemExit) and isinstance(failure.code, int):
            exit_status = failure.code
        elif _is_reader():
            traceback.print_exc()  # os._exit, below, ends the reader before Python can print the traceback
        raise
    finally:
        if _is_reader():
            os._exit(exit_status)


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
        """Send root as much of `data` as fits in a record, and return how many bytes that was. Long output is split
        between lines, so that root sees each character and escape sequence whole."""
        piece = bytes(memoryview(data)[:_MAX_RECORD_BYTES])
        if len(piece) == _MAX_RECORD_BYTES and b"\n" in piece:
            piece = piece[: piece.rindex(b"\n") + 1]
        self._send(piece)
        return len(piece)


class _TextOutput(io.TextIOWrapper):
    """Takes the place of the `former` stream. `columns` is for `measure_width`."""

    def __init__(self, former: TextIO, send: Callable[[bytes], None]) -> None:
        buffer = io.BufferedWriter(_Output(send, is_terminal=former.isatty()))
        super().__init__(buffer, "utf-8", "backslashreplace", line_buffering=True)
        self.columns = measure_width(former)


# --- Root's side


def _serve_until_exit(
    pid: int,
    connection: socket.socket,
    offered: Mapping[RootCall, _Handler],
    interrupt_read_fd: int,
    interrupt_write_fd: int,
) -> int:
    """Serve the reader `pid`, pass Ctrl-C on to it through the pipe, and return its exit status. This closes the
    connection and both ends of the pipe. Raises SystemExit if the reader was killed by a signal."""
    with connection, open(interrupt_read_fd, "rb"), open(interrupt_write_fd, "wb", buffering=0) as interrupt_pipe:
        try:
            _serve(connection, offered)
        except KeyboardInterrupt:  # the reader gets one chance to finish by itself
            interrupt_pipe.write(b"!")
            _serve(connection, offered)
        _, wait_status = os.waitpid(pid, 0)
        status = os.waitstatus_to_exitcode(wait_status)

    if status < 0:
        raise SystemExit(f"wesher: error: the process that reads the agent's data was killed by signal {-status}")
    return status


def _serve(connection: socket.socket, offered: Mapping[RootCall, _Handler]) -> None:
    """Answer the reader's requests until it exits, or makes a call that isn't `offered`."""
    with suppress(OSError, ValueError, KeyError):  # the reader is gone, or has sent such a number
        while request := connection.recv(1 + _MAX_RECORD_BYTES):
            call = RootCall(request[0])
            function, arguments = offered[call]
            if call in WITH_RECORD:
                arguments += (request[1:],)

            # Send the reader a new socket for the result. A file descriptor needs some data to carry it, hence the dot.
            reply, readers_end = socket.socketpair()
            with readers_end:
                socket.send_fds(connection, [b"."], [readers_end.fileno()])

            if call is RootCall.PING and threading.active_count() < _MAX_THREADS:  # it takes seconds
                threading.Thread(target=_answer, args=(function, arguments, reply), daemon=True).start()
            else:
                _answer(function, arguments, reply)
    connection.shutdown(socket.SHUT_RDWR)


def _answer(function: Callable[..., object], arguments: Sequence[object], reply: socket.socket) -> None:
    """Call `function`, and send its result or exception through `reply`. A result that is a socket is
    passed as a file descriptor."""
    with reply, suppress(OSError):  # the reader has been interrupted
        try:
            result = function(*arguments)
        except Exception as failure:
            result = failure

        if isinstance(result, socket.socket):
            with result:
                socket.send_fds(reply, [pickle.dumps(None)], [result.fileno()])
        else:
            reply.sendall(pickle.dumps(result))


def _print(stream: TextIO, data: bytes) -> None:
    """Print the reader's output, with `?` for each control character that it may not use."""
    text = _CONTROL_CHARACTER.sub(lambda match: match[1] or "?", data.decode("utf-8", "replace"))
    try:
        stream.buffer.write(text.encode())
        stream.buffer.flush()
    except OSError:
        os.dup2(os.open(os.devnull, os.O_WRONLY), stream.fileno())  # or Python would try to flush again on exit
        raise


_print_output: Final = delegate(RootCall.PRINT_OUTPUT, lambda data: _print(sys.stdout, data))
_print_error: Final = delegate(RootCall.PRINT_ERROR, lambda data: _print(sys.stderr, data))
