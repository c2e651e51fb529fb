"""A Server on real sockets in its own thread, with fakes below it. An agent talks to it, and a service manager gets its
messages."""

from __future__ import annotations

import os
import select
import signal
import socket
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from typing import Any, NamedTuple

from tests.lab.until import bound, until
from tests.unit.warden.helper_with_fakes import Helper
from wesher.agent.helper.client import encode_request
from wesher.warden.lifetime import NEVER, Lifetime, TunnelsLost
from wesher.warden.log import Log
from wesher.warden.protocol import CHUNK_BYTES, LAYOUTS, REPLY, Event, Op, Peer, Topic, Violation
from wesher.warden.server import SIGNALS, Server, catch_signals
from wesher.warden.service_manager import ServiceManager

SOON = 5.0
"""The seconds in which the server must have done what it does at once."""


class FakeChanges:
    """Changes of this host, which the test reports. While `gate` is clear, the server waits when it reads them."""

    def __init__(self) -> None:
        self._reader, self._writer = socket.socketpair()
        self._reader.setblocking(False)
        self.gate = threading.Event()
        self.gate.set()
        self._count = 0

    def fileno(self) -> int:
        """Return the descriptor that is readable when there is a change."""
        return self._reader.fileno()

    def report(self) -> None:
        """Report a change."""
        self._writer.send(b"!")

    def count(self) -> int:
        """Return how many changes other programs have made so far."""
        with suppress(BlockingIOError):
            self._count += len(self._reader.recv(4096))
        assert self.gate.wait(bound(SOON))
        return self._count

    def close(self) -> None:
        """Close both sockets."""
        self._reader.close()
        self._writer.close()


class Manager:
    """The socket of a service manager."""

    def __init__(self, watchdog_usec: int | None = None) -> None:
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self._socket.bind("")  # the kernel chooses an abstract name
        self._socket.setblocking(False)
        self.messages: list[str] = []
        self.environment = {"NOTIFY_SOCKET": "@" + self._socket.getsockname()[1:].decode()}
        if watchdog_usec is not None:
            self.environment |= {"WATCHDOG_USEC": str(watchdog_usec), "WATCHDOG_PID": str(os.getpid())}

    def read_messages(self) -> list[str]:
        """Return the first line of each message so far."""
        with suppress(BlockingIOError):
            while True:
                self.messages.append(self._socket.recv(4096).decode().partition("\n")[0])
        return self.messages

    def close(self) -> None:
        """Close the socket."""
        self._socket.close()


class Reply(NamedTuple):
    op: Op
    errno: int = 0
    result: bytes = b""


class Agent:
    """The agent's end of a connection to the helper."""

    def __init__(self, connection: socket.socket) -> None:
        self.socket = connection
        self.socket.settimeout(bound(SOON))

    def send(self, op: Op, *fields: object) -> None:
        """Send a request, and do not wait for its reply."""
        self.socket.send(encode_request(op, *fields))

    def read(self) -> Reply | Event | None:
        """Return the helper's next message, or None if the helper has disconnected."""
        data = self.socket.recv(REPLY.size + CHUNK_BYTES)
        if not data:
            return None
        _, subject, errno = REPLY.unpack_from(data)
        return Reply(Op(subject), errno, data[REPLY.size :]) if subject in LAYOUTS else Event(subject)

    def ask(self, op: Op, *fields: object) -> Reply:
        """Send a request and return its reply. Events that come before the reply are ignored."""
        self.send(op, *fields)
        while isinstance(message := self.read(), Event):
            pass
        assert message is not None, "the helper has disconnected"
        return message

    def count_peers(self) -> int:
        return len(self.ask(Op.READ, Topic.PEERS, 0).result) // LAYOUTS[Op.SET_PEER].size

    def configure(self, *peers: Peer) -> Agent:
        """Send SET_ADDR, a SET_PEER for each peer, and WRITE_HOSTS."""
        self.ask(Op.SET_ADDR, 0)
        for peer in peers:
            assert self.ask(Op.SET_PEER, peer) == Reply(Op.SET_PEER, result=b"\0")
        self.ask(Op.WRITE_HOSTS)
        return self

    def has_no_message(self) -> bool:
        """Return whether there is nothing to read, not even an EOF."""
        return not select.select([self.socket], [], [], 0)[0]

    def disconnect(self) -> None:
        """Close the connection."""
        self.socket.close()


class Serving:
    """A server that runs until it ends by itself, or until the test ends.

    With `linger` None, the helper serves only `agent`, as if the launcher had started both. Otherwise it listens for
    agents.
    """

    def __init__(
        self,
        linger: float | None = None,
        *,
        manager: Manager | None = None,
        agent_uid: int | None = None,
        with_device: bool = False,
        has_successor: bool = False,
        helper: Helper | None = None,
    ) -> None:
        self._restore = [(number, signal.getsignal(number)) for number in SIGNALS]
        self.helper = helper or Helper()
        self.changes = FakeChanges()
        self.helper.link.notifications = self.changes
        self.helper.link.count_changes = self.changes.count
        self._open: list[Any] = [self.changes]

        notify = ServiceManager(manager.environment if manager is not None else {})
        if notify._socket is not None:
            self._open.append(notify._socket)
        lifetime = Lifetime(time.monotonic(), linger, has_successor)
        self.server = Server(self.helper.mesh, lifetime, notify, catch_signals(), Log())
        if with_device:
            self.server.wireguard_go_lifeline, self.wireguard = self._pair(socket.SOCK_STREAM)

        if linger is None:
            self.server.agent, agent_end = self._pair(socket.SOCK_SEQPACKET)
            self.agent = Agent(agent_end)
        else:
            self.server.listener = listener = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
            self.server.agent_uid = os.getuid() if agent_uid is None else agent_uid
            listener.bind("")
            listener.listen(4)
            self.address = listener.getsockname()
            self._open.append(listener)

        self.status: int | None = None
        self.violation: str | None = None
        self.failure: BaseException | None = None
        self._thread = threading.Thread(target=self._run, daemon=True)

    def _pair(self, kind: int) -> tuple[socket.socket, socket.socket]:
        pair = socket.socketpair(socket.AF_UNIX, kind)
        self._open += pair
        return pair

    def start(self) -> Serving:
        """Start to serve."""
        self._thread.start()
        return self

    def _run(self) -> None:
        try:
            self.server.run()
            self.status = self.server.lifetime.status
        except (Violation, TunnelsLost) as error:
            self.violation = str(error)
        except BaseException as failure:  # `wait_for_end` raises it
            self.failure = failure

    def connect(self) -> Agent:
        """Connect another agent, or return the launcher's."""
        if self.server.listener is None:
            return self.agent
        connection = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._open.append(connection)
        connection.connect(self.address)
        return Agent(connection)

    def send_signal(self, number: int) -> None:
        """Send a signal to this process, in which the server waits for signals."""
        os.kill(os.getpid(), number)

    def wait_for_end(self) -> int | str:
        """Wait for the server to end. Return its exit status or the text of its Violation or TunnelsLost."""
        self._thread.join(bound(SOON))
        assert not self._thread.is_alive(), "the server has not ended"
        if self.failure is not None:
            raise self.failure
        ended = self.violation if self.status is None else self.status
        assert ended is not None
        return ended

    def is_waiting(self) -> bool:
        """Return whether the last agent has disconnected, and the server waits for the next one."""
        return not self.server.lifetime.has_agent and self.server.lifetime.end_at != NEVER

    def is_running(self) -> bool:
        """Return whether the server still runs."""
        return self._thread.is_alive()

    def wait_until(self, condition: Callable[[], object], what: str) -> None:
        """Wait until `condition` is true. `what` describes the condition."""
        until(condition, SOON, what)

    def close(self) -> None:
        """End the server in any state, and restore the signal handlers."""
        self.changes.gate.set()
        while self._thread.is_alive():
            self.server.lifetime = replace(self.server.lifetime, end_at=0.0)
            self.changes.report()
            self._thread.join(0.05)
        os.close(signal.set_wakeup_fd(-1))
        for number, handler in self._restore:
            signal.signal(number, handler)
        self._open += [self.server.signals]
        if self.server.agent is not None:
            self._open.append(self.server.agent)
        for source in self._open:
            source.close()


Start = Callable[..., Serving]
"""A function with the parameters of `Serving`. It returns a running server, which is closed after the test."""
