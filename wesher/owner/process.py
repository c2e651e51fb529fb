"""Run a program, such as ssh, with limits on its time and output, because a hostile host may control both."""

from __future__ import annotations

import os
import selectors
import subprocess
import threading
import time
from collections.abc import Mapping, Sequence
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
    is_detached = not (may_ask or in_background)
    deadline = time.monotonic() + timeout_s
    child = subprocess.Popen(  # noqa: S603 - the mesh file names no programs
        command,
        bufsize=0,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        env={**os.environ, **variables},
        start_new_session=is_detached,
        process_group=0 if in_background else None,  # 0 creates a new group
    )

    with ExitStack() as stack:
        stack.callback(_stop, child)
        pipes = _Pipes(child, data, stack)
        while True:
            has_exited = child.poll() is not None
            was_any_ready = pipes.transfer(may_wait=not has_exited)
            if has_exited and not was_any_ready:  # we have read all that it wrote before it exited
                return Outcome(child.returncode, bytes(pipes.output), pipes.errors.decode(errors="replace"))
            if len(pipes.output) + len(pipes.errors) > max_bytes:
                raise Unresponsive("it sends too much")
            if time.monotonic() > deadline or cancelled.is_set():
                raise Unresponsive(f"no answer within {timeout_s:.0f} s")


class _Pipes:
    """Feeds `data` to a child, and collects its `output` and `errors`. The `stack` closes whatever is still open."""

    def __init__(self, child: subprocess.Popen[bytes], data: bytes, stack: ExitStack) -> None:
        self.output = bytearray()
        self.errors = bytearray()
        self._unsent = memoryview(data)

        self._selector = stack.enter_context(selectors.PollSelector())
        for stream, event, buffer in (
            (child.stdin, selectors.EVENT_WRITE, None),
            (child.stdout, selectors.EVENT_READ, self.output),
            (child.stderr, selectors.EVENT_READ, self.errors),
        ):
            pipe = stack.enter_context(cast("IO[bytes]", stream))
            os.set_blocking(pipe.fileno(), False)
            self._selector.register(pipe, event, buffer)

    def transfer(self, *, may_wait: bool) -> bool:
        """Move one chunk through each pipe that is ready, close those that are done, and return whether any was ready.

        If this `may_wait`, it blocks briefly until one is, so that the caller's loop doesn't spin.
        """
        if not may_wait:
            timeout_s = 0.0
        elif self._selector.get_map():  # some pipe is still open
            timeout_s = _POLL_INTERVAL_S
        else:  # all pipes are closed, so we only wait for the child to exit
            timeout_s = _EXIT_POLL_INTERVAL_S
        ready = self._selector.select(timeout_s)

        for key, _ in ready:
            if key.events == selectors.EVENT_WRITE:
                self._unsent = _write_some(key.fd, self._unsent)
                is_done = not self._unsent
            else:
                chunk = os.read(key.fd, _CHUNK_BYTES)
                key.data.extend(chunk)  # the buffer that was registered with this pipe
                is_done = not chunk
            if is_done:
                self._selector.unregister(key.fd)
                cast("IO[bytes]", key.fileobj).close()
        return bool(ready)


def _write_some(fd: int, data: memoryview) -> memoryview:
    """Write up to one chunk without blocking, and return what is left, which is nothing once the reader has gone."""
    try:
        written_bytes = os.write(fd, data[:_CHUNK_BYTES])
    except BlockingIOError:
        return data
    except BrokenPipeError:
        return data[:0]
    return data[written_bytes:]


def _stop(child: subprocess.Popen[bytes]) -> None:
    """Terminate the child, and kill it if that doesn't work within a second.

    SIGTERM comes first, because a prompt then restores the terminal's echo. A local sudo belongs to root, so we may be
    unable to stop it at all.
    """
    for stop in (child.terminate, child.kill):
        with suppress(PermissionError, subprocess.TimeoutExpired):
            stop()
            child.wait(1)
            return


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
