"""Run a program whose output a hostile host may control."""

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

cancelled: Final = threading.Event()
"""Stops the programs of all threads. A signal only interrupts the main one."""


class Unresponsive(Exception):
    """The program has taken too long, or printed too much."""


class Outcome(NamedTuple):
    status: int
    output: bytes
    errors: str

    @property
    def error_lines(self) -> list[str]:
        """Without the lines in which wesher has only said what it was waiting for."""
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
    """Like subprocess.run, but with a limit on the output, and without waiting for ssh's master to close the pipes that
    it has inherited. Unless the program `may_ask`, it has no terminal, or is only `in_background` on ours. Raises
    Unresponsive, or OSError. If it `shows_errors`, they go straight to the terminal."""
    if shows_errors:
        command = ["sh", "-c", 'exec "$@" 2>/dev/tty', "sh", *command]
    pipe, deadline = subprocess.PIPE, time.monotonic() + timeout_s
    child = subprocess.Popen(  # noqa: S603 - the mesh file names no programs
        command,
        0,
        stdin=pipe,
        stdout=pipe,
        stderr=pipe,
        env={**os.environ, **variables},
        start_new_session=not (may_ask or in_background),
        process_group=0 if in_background else None,
    )
    rest, output, errors = memoryview(data), bytearray(), bytearray()
    with ExitStack() as stack:
        stack.callback(_stop, child)
        selector = stack.enter_context(selectors.PollSelector())
        for stream, buffer in ((child.stdin, None), (child.stdout, output), (child.stderr, errors)):
            os.set_blocking(stack.enter_context(cast("IO[bytes]", stream)).fileno(), False)
            event = selectors.EVENT_WRITE if buffer is None else selectors.EVENT_READ
            selector.register(cast("IO[bytes]", stream), event, buffer)
        while True:
            has_exited = child.poll() is not None
            ready = selector.select(0 if has_exited else _POLL_INTERVAL_S if selector.get_map() else 0.005)
            if has_exited and not ready:
                return Outcome(child.returncode, bytes(output), errors.decode("latin-1"))
            for key, _ in ready:
                if key.data is None:
                    is_open = bool(rest := _write_some(key.fd, rest))
                else:
                    key.data.extend(chunk := os.read(key.fd, _CHUNK_BYTES))
                    is_open = bool(chunk)
                if not is_open:
                    selector.unregister(key.fd)
                    cast("IO[bytes]", key.fileobj).close()
            if len(output) + len(errors) > max_bytes:
                raise Unresponsive("it sends too much")
            if time.monotonic() > deadline or cancelled.is_set():
                raise Unresponsive(f"no answer within {timeout_s:.0f} s")


def _write_some(fd: int, data: memoryview) -> memoryview:
    """Return what is left."""
    try:
        return data[os.write(fd, data[:_CHUNK_BYTES]) :]
    except BlockingIOError:
        return data
    except BrokenPipeError:
        return data[:0]


def _stop(child: subprocess.Popen[bytes]) -> None:
    """A prompt restores the terminal's echo on SIGTERM. A local sudo belongs to root, and may outlive us."""
    for stop in (child.terminate, child.kill):
        with suppress(PermissionError, subprocess.TimeoutExpired):
            stop()
            child.wait(1)
            return


def run_on_terminal(command: Sequence[str]) -> Outcome:
    """Run a trusted program that may ask for a passphrase. Without a terminal on its input, ssh-keygen would look for a
    graphical prompt. Raises OSError."""
    with ExitStack() as stack:
        keyboard: IO[bytes] | int = subprocess.DEVNULL
        with suppress(OSError):
            keyboard = stack.enter_context(open("/dev/tty", "rb"))
        done = subprocess.run(command, stdin=keyboard, capture_output=True, check=False)  # noqa: S603
    return Outcome(done.returncode, done.stdout, done.stderr.decode("latin-1"))
