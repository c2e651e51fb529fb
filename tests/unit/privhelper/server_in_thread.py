"""A Server on real sockets in its own thread, with fakes below it. An agent talks to it, and a service manager gets its
messages."""

from __future__ import annotations

import os
import select
import signal
import socket
import threading
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from typing import Any

from privhelper.lifetime import NEVER, TunnelsLost
from privhelper.protocol import MAX_MESSAGE, Event, Peer, Violation
from privhelper.server import SIGNALS, Server, catch_signals
from privhelper.service_manager import ServiceManager
from privhelper.wireguard import UserspaceDevice
from tests.lab.helper_protocol import (
    Hello,
    Reply,
    Request,
    SetAddr,
    SetPeers,
    decode_reply,
    encode_request,
)
from tests.lab.until import bound, until
from tests.unit.privhelper.helper_with_fakes import PINNED, Helper
from wesher.agent.tunnels.helper_client import PinnedPolicy

SOON = 5.0
"""The seconds in which the server must have done what it does at once."""


class FakeChanges:
    """Changes of this host, which the test reports. While `gate` is clear, the server waits when it reads them."""

    def __init__(self) -> None:
        self._reader, self._writer = socket.socketpair()
        self._reader.setblocking(False)
        self.gate = threading.Event()
        self.gate.set()
        self.is_foreign = True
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
            self._count += self.is_foreign * len(self._reader.recv(4096))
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


class Agent:
    """The agent's end of a connection to the helper."""

    def __init__(self, connection: socket.socket) -> None:
        self.socket = connection
        self.socket.settimeout(bound(SOON))
        self._sequence = 0

    def send(self, request: Request) -> None:
        """Send a request, and do not wait for its reply."""
        self._sequence += 1
        self.socket.send(encode_request(self._sequence, request))

    def read(self) -> Reply | Event | None:
        """Return the helper's next message, or None if the helper has disconnected."""
        data = self.socket.recv(MAX_MESSAGE + 1)
        return decode_reply(data)[1] if data else None

    def ask(self, request: Request) -> Reply:
        """Send a request and return its reply. Events that come before the reply are ignored."""
        self.send(request)
        while isinstance(message := self.read(), Event):
            pass
        assert message is not None, "the helper has disconnected"
        return message

    def greet(self) -> PinnedPolicy:
        """Send HELLO and return the policy."""
        policy = self.ask(Hello("test"))
        assert isinstance(policy, PinnedPolicy)
        return policy

    def configure(self, *peers: Peer) -> Agent:
        """Send HELLO, SET_ADDR and SET_PEERS."""
        self.greet()
        self.ask(SetAddr(0))
        self.ask(SetPeers(peers))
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
    ) -> None:
        self._restore = [(number, signal.getsignal(number)) for number in SIGNALS]
        self.helper = Helper()
        self.tunnels = self.helper.tunnels
        self.changes = FakeChanges()
        self._open: list[Any] = [self.changes]
        self._notify = ServiceManager(manager.environment if manager is not None else {})
        if self._notify._socket is not None:
            self._open.append(self._notify._socket)
        device: UserspaceDevice | None = None
        if with_device:
            connection, self.wireguard = self._pair(socket.SOCK_STREAM)
            device = UserspaceDevice(connection, PINNED)
        if linger is None:
            ours, theirs = self._pair(socket.SOCK_SEQPACKET)
            self.agent = Agent(theirs)
            self.server = Server(self.tunnels, self._notify, catch_signals(), self.changes, device, agent=ours)  # type: ignore[arg-type]
        else:
            listener = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
            listener.bind("")
            listener.listen(4)
            self.address = listener.getsockname()
            self._open.append(listener)
            uid = os.getuid() if agent_uid is None else agent_uid
            self.server = Server(
                self.tunnels,
                self._notify,
                catch_signals(),
                self.changes,  # type: ignore[arg-type]
                device,
                listener=listener,
                agent_uid=uid,
                linger=linger,
                has_successor=has_successor,
            )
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
        except Violation as violation:
            self.violation = violation.code.value
        except TunnelsLost as lost:
            self.violation = str(lost)
        except BaseException as failure:  # `wait_for_end` raises it
            self.failure = failure

    def connect(self) -> Agent:
        """Connect another agent."""
        connection = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._open.append(connection)
        connection.connect(self.address)
        return Agent(connection)

    def send_signal(self, number: int) -> None:
        """Send a signal to this process, in which the server waits for signals."""
        os.kill(os.getpid(), number)

    def wait_for_end(self) -> int | str:
        """Wait for the server to end. Return its exit status, the violation code, or the text of TunnelsLost."""
        self._thread.join(bound(SOON))
        assert not self._thread.is_alive(), "the server has not ended"
        if self.failure is not None:
            raise self.failure
        ended = self.violation if self.status is None else self.status
        assert ended is not None
        return ended

    def get_due_time(self, what: str) -> float | None:
        """Return when the server will call its method `what`, or None if it will not."""
        return self.server._due.get(getattr(self.server, what))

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
            self.changes.is_foreign = False
            self.changes.report()
            self._thread.join(0.05)
        os.close(signal.set_wakeup_fd(-1))
        for number, handler in self._restore:
            signal.signal(number, handler)
        self._open += [self.server.signals, self.server._selector]
        if self.server.agent is not None:
            self._open.append(self.server.agent)
        for source in self._open:
            source.close()


Start = Callable[..., Serving]
"""A function with the parameters of `Serving`. It returns a running server, which is closed after the test."""
