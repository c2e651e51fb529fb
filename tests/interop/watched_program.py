"""Run a program and read its output line by line, on this machine or in a node of the lab. `LivePeers` are all live
peers of a test. The test fails if one of them complains about wesher."""

from __future__ import annotations

import os
import shlex
import signal
import subprocess
import threading
import time
from collections.abc import Callable, Sequence
from types import TracebackType
from typing import IO, Any, Generic, Protocol, Self, TypeVar

import pytest

from tests.interop.complaints import has_written
from tests.lab import Node
from tests.lab.namespaces import ENV, direct_children


class WatchedProgram:
    """A program, which runs after the constructor. `log` has the lines of its standard error.

    Each line of its standard output goes to `on_line`. Its standard input stays open until `close`. So a program that
    ends at the end of its input also ends with this process.
    """

    def __init__(self, argv: Sequence[str], node: Node | None, on_line: Callable[[str], None]) -> None:
        self.argv = tuple(argv)
        self.log: list[str] = []
        self._inside = node is not None
        pipe = subprocess.PIPE
        self._process = subprocess.Popen(
            argv if node is None else node.inside.enter(*argv),
            stdin=pipe,
            stdout=pipe,
            stderr=pipe,
            text=True,
            errors="replace",
            env=ENV,
            cwd="/",
            start_new_session=True,
        )
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        assert self._process.stderr is not None
        self._stdin: IO[str] = self._process.stdin
        self._streams = (self._process.stdout, self._process.stderr)
        self._readers = [
            threading.Thread(target=_read, args=(stream, to), daemon=True)
            for stream, to in zip(self._streams, (on_line, self.log.append), strict=True)
        ]
        for reader in self._readers:
            reader.start()

    def write_line(self, line: str) -> None:
        """Write a line to its standard input. Raise OSError if it has ended."""
        self._stdin.write(line + "\n")
        self._stdin.flush()

    def alive(self) -> bool:
        """Return whether it still runs."""
        return self._process.poll() is None

    def wait(self, timeout: float) -> int:
        """Wait for its end, and return its exit status. If a signal ended it, this is the negative number of the
        signal.

        Afterwards, all its output has been read.
        """
        status = self._process.wait(timeout)
        for reader in self._readers:
            reader.join(timeout)
        return status

    def signal(self, number: int) -> None:
        """Send a signal to the program itself, not to the `nsenter` around it."""
        os.kill(self._pid(), number)

    def kill(self) -> None:
        """Kill it with SIGKILL, and wait for its end."""
        if self.alive():
            self.signal(signal.SIGKILL)
        self.wait(10)

    def close(self) -> None:
        """End it if it still runs. Only `log` is left."""
        try:
            self.kill()
        except (ProcessLookupError, LookupError):
            self.wait(10)  # the program or its whole node has already ended
        for stream in (self._stdin, *self._streams):
            try:
                stream.close()
            except BrokenPipeError:  # a line that the program did not read
                continue

    def last_words(self, lines: int) -> str:
        """Return its state and the end of its log."""
        state = "running" if self.alive() else f"exit {self._process.returncode}"
        return f"{shlex.join(self.argv)} ({state}), end of its log:\n" + "\n".join(self.log[-lines:])

    def _pid(self) -> int:
        if not self._inside:
            return self._process.pid
        deadline = time.monotonic() + 5
        while self.alive() and time.monotonic() < deadline:  # nsenter forks to enter the PID namespace
            if found := direct_children(self._process.pid):
                return found[0]
            time.sleep(0.001)
        raise LookupError(f"{shlex.join(self.argv)} has ended")


class LivePeer(Protocol):
    """A program of other authors that gossips with wesher. It runs from the start, and `log` has the lines of its
    log."""

    name: str

    @property
    def log(self) -> list[str]: ...

    def complaints(self, *allowed: str) -> list[str]: ...

    def close(self) -> None: ...

    def last_words(self) -> str: ...


S = TypeVar("S", bound=LivePeer)


class LivePeers(Generic[S]):
    """All programs of one kind in a test. They end with the block, which raises an error if one has complained about
    wesher.

    A test that provokes complaints has to name them first. `expect` is for lines that must appear, and `allow` for
    lines that may.

    kind: the name for error messages. make: a function that starts one program.
    """

    def __init__(self, kind: str, make: Callable[..., S]) -> None:
        self.all: list[S] = []
        self._kind = kind
        self._make = make
        self._expected: list[str] = []
        self._allowed: list[str] = []

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()
        if kind is None:
            self.check()

    def close(self) -> None:
        """End all processes. Their events and logs stay."""
        for peer in self.all:
            peer.close()

    def start(self, name: str, address: str, *arguments: Any, **keywords: Any) -> S:
        """Start one more program with these arguments."""
        peer = self._make(name, address, *arguments, **keywords)
        self.all.append(peer)
        return peer

    def expect(self, pattern: str) -> None:
        """Expect a line in one of the logs. It does not count as a complaint.

        The pattern is a regular expression, in which `{name}` stands for the name of the writer.
        """
        self._expected.append(pattern)

    def allow(self, pattern: str) -> None:
        """Let lines with this pattern not count as complaints."""
        self._allowed.append(pattern)

    def check(self) -> None:
        """Check the logs of all programs. Raise AssertionError for a complaint that is neither expected nor allowed,
        or if an expected line is missing."""
        complaints = []
        for program in self.all:
            for line in program.complaints(*self._expected, *self._allowed):
                complaints.append(f"{program.name}: {line}")
        assert not complaints, f"{self._kind} complains:\n" + "\n".join(complaints)

        for pattern in self._expected:
            assert any(has_written(program.name, program.log, pattern) for program in self.all), (
                f"{self._kind} never wrote what was expected: {pattern}"
            )

    def report(self) -> str:
        """Return the ends of all logs."""
        return "\n".join(f"--- {program.name}: {program.last_words()}" for program in self.all)


def _read(stream: IO[str], to: Callable[[str], None]) -> None:
    for line in stream:
        to(line.rstrip("\n"))


PEERS = pytest.StashKey[list[LivePeers[Any]]]()
