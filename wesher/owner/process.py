"""Run a program, such as ssh, with limits on its time and output, because a hostile host may control both."""

from __future__ import annotations

import os
import selectors
import subprocess
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, suppress
from typing import IO, Final, NamedTuple, cast

from wesher.common.rpc.protocol import MAX_BYTES

_CHUNK_BYTES: Final = 1 << 16
_POLL_INTERVAL_S: Final = 0.1
_EXIT_POLL_INTERVAL_S: Final = 0.005  # once the program has closed its pipes, and is probably about to exit
_WITH_STDERR_ON_TERMINAL: Final = ("sh", "-c", 'exec "$@" 2>/dev/tty', "sh")  # runs the words that follow it

cancelled: Final = threading.Event()
"""Set this to stop the programs that any thread is running. A signal only interrupts the main thread."""


class Unresponsive(Exception):
    """The program has taken too long, or printed too much."""


class Outcome(NamedTuple):
    """A program's exit status, standard output and standard error."""

    status: int
    output: bytes
    errors: str

    @property
    def error_lines(self) -> list[str]:
        """The lines of `errors`, without wesher's prefix, and without those that only say what it was waiting for."""
        lines = (line.strip().removeprefix("wesher: error: ") for line in self.errors.split("\n"))
        return [line for line in lines if line and not line.endswith(" ...")]


class Deadline:
    """The moment `timeout_s` from now."""

    def __init__(self, timeout_s: float) -> None:
        self.timeout_s = timeout_s
        self._end = time.monotonic() + timeout_s

    @property
    def has_passed(self) -> bool:
        return time.monotonic() > self._end


def exchange(
    command: Sequence[str],
    data: bytes = b"",
    timeout_s: float = 30,
    *,
    variables: Mapping[str, str] = {},
    may_ask: bool = False,
    in_background: bool = False,
    shows_errors: bool = False,
    max_bytes: int = MAX_BYTES,
) -> Outcome:
    """Run a program with `data` as its input and with further environment `variables`, and return its outcome.

    Unlike subprocess.run, this limits the output, and returns even if the pipes stay open after the program has
    exited. That happens when ssh leaves a master connection running in the background.

    By default, the program is detached from our terminal. With `may_ask`, it can prompt the user there. With
    `in_background`, it keeps the terminal as a background job, which sudo needs to find its cached authentication. With
    `shows_errors`, its stderr goes straight to the terminal.

    Raises Unresponsive if it takes too long, prints too much or the event `cancelled` is set. Raises OSError if it
    can't be started.
    """
    if shows_errors:
        command = [*_WITH_STDERR_ON_TERMINAL, *command]
    deadline = Deadline(timeout_s)
    program = Program(command, variables=variables, may_ask=may_ask, in_background=in_background, max_bytes=max_bytes)
    program.send(data)
    program.end_input()
    program.wait(deadline)
    return program.outcome


class Program:
    """A running program, whose pipes never block us. `output` and `errors` collect what it prints during `wait`.

    The arguments are those of `exchange`. Raises OSError if the program can't be started.
    """

    def __init__(
        self,
        command: Sequence[str],
        *,
        variables: Mapping[str, str] = {},
        may_ask: bool = False,
        in_background: bool = False,
        max_bytes: int = MAX_BYTES,
    ) -> None:
        self.output = bytearray()
        self.errors = bytearray()
        self.is_input_ended = False
        self._unsent = memoryview(b"")
        self._max_bytes = max_bytes

        is_detached = not (may_ask or in_background)
        self._child = subprocess.Popen(  # noqa: S603 - the mesh file names no programs
            command,
            bufsize=0,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            env={**os.environ, **variables},
            start_new_session=is_detached,
            process_group=0 if in_background else None,  # 0 creates a new group
        )
        self._stdin = cast("IO[bytes]", self._child.stdin)
        self._stdout = cast("IO[bytes]", self._child.stdout)
        self._stderr = cast("IO[bytes]", self._child.stderr)
        for pipe in (self._stdin, self._stdout, self._stderr):
            os.set_blocking(pipe.fileno(), False)

    @property
    def outcome(self) -> Outcome:
        """The outcome of a program that has exited."""
        return Outcome(self._child.returncode, bytes(self.output), self.errors.decode(errors="replace"))

    def send(self, data: bytes) -> None:
        """Add `data` to the input that `wait` feeds to the program."""
        self._unsent = memoryview(bytes(self._unsent) + data)

    def end_input(self) -> None:
        """Have `wait` close the program's input once all of it has been sent."""
        self.is_input_ended = True

    def wait(self, deadline: Deadline, until: Callable[[], bool] = lambda: False) -> bool:
        """Move data through the pipes. Return True once `until()` holds, or False once the program has exited.

        Raises Unresponsive if the deadline passes, the program prints too much, or the event `cancelled` is set. Unless
        this returns True, it stops the program.
        """
        with ExitStack() as stack:
            stack.callback(self.stop)
            while not until():
                has_exited = self._child.poll() is not None
                was_any_ready = self._transfer(may_wait=not has_exited)
                if has_exited and not was_any_ready:  # we have read all that it wrote before it exited
                    return False
                if len(self.output) + len(self.errors) > self._max_bytes:
                    raise Unresponsive("it sends too much")
                if deadline.has_passed or cancelled.is_set():
                    raise Unresponsive(f"no answer within {deadline.timeout_s:.0f} s")
            stack.pop_all()
        return True

    def _transfer(self, *, may_wait: bool) -> bool:
        """Move one chunk through each pipe that is ready, close those that are done, and return whether any was ready.

        If this `may_wait`, it blocks briefly until one is, so that the caller's loop doesn't spin.
        """
        if self.is_input_ended and not self._unsent:
            self._stdin.close()

        with selectors.PollSelector() as selector:
            if self._unsent:
                selector.register(self._stdin, selectors.EVENT_WRITE)
            for pipe, buffer in ((self._stdout, self.output), (self._stderr, self.errors)):
                if not pipe.closed:
                    selector.register(pipe, selectors.EVENT_READ, buffer)

            if not may_wait:
                timeout_s = 0.0
            elif selector.get_map():
                timeout_s = _POLL_INTERVAL_S
            else:  # we only wait for the child to exit
                timeout_s = _EXIT_POLL_INTERVAL_S
            ready = selector.select(timeout_s)

        for key, _ in ready:
            if key.events == selectors.EVENT_WRITE:
                self._unsent = _write_some(key.fd, self._unsent)
            elif chunk := os.read(key.fd, _CHUNK_BYTES):
                key.data.extend(chunk)  # the buffer that was registered with this pipe
            else:
                cast("IO[bytes]", key.fileobj).close()
        return bool(ready)

    def stop(self) -> None:
        """Close the pipes, terminate the program, and kill it if that doesn't work within a second.

        SIGTERM comes first, because a prompt then restores the terminal's echo. A local sudo belongs to root, so we may
        be unable to stop it at all.
        """
        for pipe in (self._stdin, self._stdout, self._stderr):
            pipe.close()
        for send_signal in (self._child.terminate, self._child.kill):
            with suppress(PermissionError, subprocess.TimeoutExpired):
                send_signal()
                self._child.wait(1)
                return


def _write_some(fd: int, data: memoryview) -> memoryview:
    """Write up to one chunk without blocking, and return what is left, which is nothing once the reader has gone."""
    try:
        written_bytes = os.write(fd, data[:_CHUNK_BYTES])
    except BlockingIOError:
        return data
    except BrokenPipeError:
        return data[:0]
    return data[written_bytes:]


def run_on_terminal(command: Sequence[str]) -> Outcome:
    """Run a trusted program that may ask for a passphrase. Raises OSError if it can't be started.

    Its input is the terminal, if there is one, because ssh-keygen would otherwise look for a graphical prompt.
    """
    with ExitStack() as stack:
        keyboard: IO[bytes] | int = subprocess.DEVNULL
        with suppress(OSError):
            keyboard = stack.enter_context(open("/dev/tty", "rb"))
        done = subprocess.run(command, stdin=keyboard, capture_output=True, check=False)  # noqa: S603
    return Outcome(done.returncode, done.stdout, done.stderr.decode(errors="replace"))
