"""Descriptors and credentials that an agent sends with a message. The helper must not keep any of them."""

from __future__ import annotations

import os
import socket
import struct
import tempfile
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager

import pytest

from tests.hostile.attack_case import Act, Answered, Case, Refused, run_case, table
from tests.hostile.helper_machine import HelperMachine
from tests.hostile.hostile_agent import READ_PEERS, HostileAgent, Reply
from tests.lab.kernel import can_refuse_descriptors

pytestmark = pytest.mark.root

MAX_DESCRIPTORS = 253  # SCM_MAX_FD


DESCRIPTORS_REFUSED = Refused("EPERM") if can_refuse_descriptors() else Answered()
"""The result for descriptors. The sender's kernel refuses the message, or the helper's kernel closes the
descriptors."""


def with_control(level: int, kind: int, data: bytes) -> Act:
    """Return an attack that sends an honest request with a control message."""

    def act(agent: HostileAgent) -> Reply:
        agent.socket.sendmsg([READ_PEERS], [(level, kind, data)])
        return agent.receive()

    return act


@contextmanager
def open_many(make: Callable[[ExitStack], int], number: int) -> Iterator[list[int]]:
    """Open so many descriptors."""
    with ExitStack() as stack:
        yield [make(stack) for _ in range(number)]


def open_null(stack: ExitStack) -> int:
    """Open /dev/null."""
    return stack.enter_context(open("/dev/null", "rb")).fileno()


def open_directory(stack: ExitStack) -> int:
    """Open a directory, from which other paths could be opened."""
    fd = os.open("/etc", os.O_RDONLY | os.O_DIRECTORY)
    stack.callback(os.close, fd)
    return fd


def open_pipe(stack: ExitStack) -> int:
    """Open a pipe that no process reads."""
    for fd in (ends := os.pipe()):
        stack.callback(os.close, fd)
    return ends[1]


def open_file(stack: ExitStack) -> int:
    """Open a file."""
    return stack.enter_context(tempfile.TemporaryFile()).fileno()


def open_lingering_socket(stack: ExitStack) -> int:
    """Open a TCP socket with full buffers, whose close would wait."""
    listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
    client = stack.enter_context(socket.create_connection(listener.getsockname()))
    stack.enter_context(listener.accept()[0])
    client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 30))
    client.setblocking(False)
    try:
        while True:
            client.send(bytes(65536))
    except BlockingIOError:
        return client.fileno()


def open_unix_socket(stack: ExitStack) -> int:
    """Open a socket of the same type as the helper's."""
    ends = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    for end in ends:
        stack.enter_context(end)
    return ends[0].fileno()


def with_descriptors(make: Callable[[ExitStack], int], number: int) -> Act:
    """Return an attack that sends an honest request with so many descriptors."""

    def act(agent: HostileAgent) -> Reply:
        with open_many(make, number) as fds:
            socket.send_fds(agent.socket, [READ_PEERS], fds)
        return agent.receive()

    return act


def send_own_connection(agent: HostileAgent) -> Reply:
    """Send the connection through itself."""
    socket.send_fds(agent.socket, [READ_PEERS], [agent.socket.fileno()])
    return agent.receive()


def send_repeatedly(agent: HostileAgent) -> Reply | None:
    """Send a hundred messages with the highest number of descriptors, whatever the reply is."""
    reply = None
    with open_many(open_null, MAX_DESCRIPTORS) as fds:
        for _ in range(100):
            try:
                socket.send_fds(agent.socket, [READ_PEERS], fds)
            except PermissionError:
                continue
            reply = agent.receive()
    return reply or agent.ask(READ_PEERS)


CREDENTIALS = struct.pack("3i", os.getpid(), 0, 0)


@pytest.mark.covers("T-20")
@table(
    *(
        Case(f"{number} of /dev/null", with_descriptors(open_null, number), DESCRIPTORS_REFUSED)
        for number in (1, 2, 16, 64, MAX_DESCRIPTORS)
    ),
    Case("a directory", with_descriptors(open_directory, 1), DESCRIPTORS_REFUSED),
    Case("pipes", with_descriptors(open_pipe, 8), DESCRIPTORS_REFUSED),
    Case("files", with_descriptors(open_file, 8), DESCRIPTORS_REFUSED),
    Case("a socket whose close waits", with_descriptors(open_lingering_socket, 1), DESCRIPTORS_REFUSED),
    Case(
        "a socket of the same type as the helper's",
        with_descriptors(open_unix_socket, 1),
        DESCRIPTORS_REFUSED,
    ),
    Case("the connection itself", send_own_connection, DESCRIPTORS_REFUSED),
    Case("25,300 of /dev/null", send_repeatedly, Answered()),
    Case(
        "credentials of root",
        with_control(socket.SOL_SOCKET, socket.SCM_CREDENTIALS, CREDENTIALS),
        Answered(),
    ),
    Case(
        "one descriptor more than a message holds",
        with_control(socket.SOL_SOCKET, socket.SCM_RIGHTS, struct.pack("i", 0) * (MAX_DESCRIPTORS + 1)),
        Refused("EINVAL"),
    ),
    Case(
        "an invalid descriptor",
        with_control(socket.SOL_SOCKET, socket.SCM_RIGHTS, struct.pack("i", 9999)),
        Refused("EBADF"),
    ),
    Case(
        "a control message of an unknown type",
        with_control(socket.SOL_SOCKET, 99, b"1234"),
        Refused("EINVAL"),
    ),
)
def test_the_helper_keeps_no_descriptor_that_comes_with_a_message(machine: HelperMachine, case: Case) -> None:
    """The helper has as many descriptors as before. It has answered the message, or never received it."""
    run_case(machine, case)
