"""A machine's helper in virtual time: the real Server and Mesh, on the fakes of tests/contract.

Only the loop of `Server.run`, which blocks in the kernel, and the exit in `wesher/warden/__main__.py` are modelled.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from random import Random
from types import SimpleNamespace
from typing import Any, Final
from unittest.mock import patch

from privhelper.protocol import Reading
from tests.contract.fakes import FakeDevice, FakeLink, FakeMachine
from tests.sim.sockets import LineEnd
from tests.sim.underlay import Underlay
from wesher.common.host.clock import EPOCH_2020
from wesher.warden import server
from wesher.warden.lifetime import NEVER, Cause, Lifetime, TunnelsLost
from wesher.warden.mesh import Mesh
from wesher.warden.protocol import Op, Peer, Violation
from wesher.warden.schedule import LONGEST_PAUSE_S
from wesher.warden.service_manager import ServiceManager

LINGER_S: Final = 300.0
"""How long a listening helper keeps the tunnels after the agent has disconnected without BYE. It is the default."""

SLOW_SHARE: Final = 0.02
"""How likely a series of requests is to find the kernel busy, and to wait up to SLOWEST seconds for it."""
SLOWEST: Final = 1.5
CALM_S: Final = 0.25
"""A kernel that was ready for one request stays so for this long."""


@dataclass
class SilentDevice(FakeDevice):
    """A WireGuard device that carries no packets, but knows which peers it can reach."""

    can_handshake: Callable[[bytes], bool] = lambda _: False
    """Returns whether a handshake with the peer of this key would succeed now."""
    calendar: Callable[[], float] = lambda: 0.0
    """Returns the seconds since 2020."""

    def read(self) -> Reading:
        """Read the peers, as if there were always traffic: each reachable peer has just made a handshake."""
        now = EPOCH_2020 + int(self.calendar())
        self.handshakes |= {key: now for key in self.peers if self.can_handshake(key)}
        return super().read()


@dataclass
class NotifyingLink(FakeLink):
    """A link that counts only the changes of which `Helper.notify` has been told, so a missed one isn't repaired."""

    notification_count: int = 0

    def count_changes(self) -> int:
        return self.notification_count


@dataclass
class _Connection:
    """The helper's socket to the agent at `line`."""

    line: LineEnd
    note: Callable[[bytes], None]
    received: deque[bytes] = field(default_factory=deque)

    def recv(self, _size: int) -> bytes:
        self.note(self.received[0])
        return self.received.popleft()

    def send(self, data: bytes, _flags: int) -> None:
        self.note(data)
        self.line.bring(data)

    def close(self) -> None:
        self.line.end()

    def setblocking(self, *_: object) -> None:
        pass

    setsockopt = setblocking


class Helper:
    """The process around `mesh`, which is on `system`. If `split`, it is a service that serves one agent after the
    other; otherwise it was started by hand.

    It calls `on_violation` for a request that no honest agent sends, `on_change` when its peers may have changed, and
    `on_end` when the process has ended.
    """

    def __init__(
        self,
        underlay: Underlay,
        system: FakeMachine,
        mesh: Mesh,
        *,
        split: bool,
        rng: Random,
        on_violation: Callable[[Violation], None],
        on_change: Callable[[], None],
        on_end: Callable[[], None],
    ) -> None:
        self.mesh = mesh
        self.public_key = mesh.public_key
        self.kernel = system.kernel
        self.device = system.device
        self.link = system.link
        self.started_at = underlay.now
        self.is_up = True
        self.is_configured = False
        """Whether the connected agent has sent a complete set of peers."""

        self._underlay = underlay
        self._rng = rng
        self._on_violation = on_violation
        self._on_change = on_change
        self._on_end = on_end

        unused: Any = SimpleNamespace(warning=lambda _: None, error=lambda _: None)
        self._server = server.Server(
            mesh,
            Lifetime(underlay.now, LINGER_S if split else None, has_successor=split),
            ServiceManager({}),
            signals=unused,
            log=unused,
            listener=unused if split else None,
        )
        self._time = SimpleNamespace(monotonic=lambda: underlay.now)
        self._connections: dict[LineEnd, Any] = {}  # the first is being served
        self._is_serving = False
        self._stopped_until = 0.0
        self._calm_until = 0.0
        self._wake_at = NEVER
        self._refusals_before = self.kernel.refusals
        self._trouble_until = 0.0
        self._wake_by(underlay.now)

    @property
    def peers(self) -> list[Peer]:
        """The peers that have a tunnel."""
        return list(self.mesh.peers.by_key.values())

    @property
    def is_half_applied(self) -> bool:
        """Whether the kernel has refused a change so recently that the state may be neither the old nor the new one."""
        return self.kernel.refusals != self._refusals_before and self._underlay.now < self._trouble_until

    def refuse(self, steps: int, seconds: float) -> None:
        """Let the kernel do `steps` more steps, then refuse everything for `seconds`."""
        if not self.is_half_applied:
            self._refusals_before = self.kernel.refusals
        self.kernel.fail_in(steps)
        self._trouble_until = self._underlay.now + seconds + LONGEST_PAUSE_S
        self._underlay.after(seconds, self.kernel.recover)

    def disturb(self) -> str:
        """Let another program change something, and return what. The kernel reports all these changes except removed
        peers."""
        what = self._rng.choice(("takes the link away", "removes routes", "takes the address", "removes peers"))
        match what:
            case "takes the link away":
                self.link.lose()
            case "removes routes":
                self.link.routes.clear()
            case "takes the address":
                self.link.address = None
            case _:
                for key in list(self.device.peers):
                    self.device.take_addresses(key)
                self.device.peers.clear()
        if what != "removes peers":
            self.notify()
        return what

    # --- events from outside

    def notify(self) -> None:
        """Report a change of the host's links, addresses or routes, as the kernel does."""
        assert isinstance(self.link, NotifyingLink)
        self.link.notification_count += 1
        self._wake_by(self._underlay.now)

    def meet(self, line: LineEnd) -> None:
        """Accept an agent. A second one waits."""
        self._connections[line] = _Connection(line, self._underlay.note)
        self._wake_by(self._underlay.now)

    def receive(self, line: LineEnd, data: bytes) -> None:
        """Receive a message of the agent."""
        if line in self._connections:
            self._connections[line].received.append(data)
            self._serve_next()

    def hung_up(self, line: LineEnd) -> None:
        """Handle the end of the agent's connection."""
        self.receive(line, b"")

    def terminate(self) -> None:
        """Handle SIGTERM."""
        self._take_turn(lambda: None)  # an agent that has just connected is told too
        self._take_turn(partial(self._server._begin_stopping, Cause.STOP))

    def kill(self) -> None:
        """End the process without cleaning up. In the launcher's layout, this ends the agent too."""
        self.is_up = False
        self.kernel.recover()

    def pause(self, until: float) -> None:
        """Pause the process until this time."""
        self._stopped_until = max(self._stopped_until, until)

    # --- the main loop

    def _take_turn(self, handle: Callable[[], None]) -> None:
        """Handle one event, and then do what `Server.run` does before it waits for the next."""
        if not self.is_up:
            return

        real = self._server
        now = self._underlay.now

        try:
            with patch.object(server, "time", self._time):
                handle()
                real._notice_changes()
                if real._schedule.check_at <= now < real.lifetime.end_at:
                    real._check()
                self._accept()
        except Violation as violation:
            self._on_violation(violation)
            self._end()
        except TunnelsLost:
            self._end()
        else:
            if now >= real.lifetime.end_at:
                self._end()
            self._wake_by(min(real.lifetime.end_at, real._schedule.check_at))
            self._serve_next()

        self._on_change()

    def _accept(self) -> None:
        is_ending = self.mesh.is_down or self._underlay.now >= self._server.lifetime.end_at
        if self._server.agent is None and self._connections and not is_ending:
            self.is_configured = False
            self._server._attach_agent(next(iter(self._connections.values())))

    def _wake_by(self, when: float) -> None:
        if when < self._wake_at:
            self._wake_at = when
            self._underlay.at(when, self._wake)

    def _wake(self) -> None:
        if self._underlay.now < self._stopped_until:
            self._underlay.at(self._stopped_until, self._wake)
        elif self._underlay.now >= self._wake_at:
            self._wake_at = NEVER
            self._take_turn(lambda: None)

    def _serve_next(self) -> None:
        agent: Any = self._server.agent
        if self._is_serving or agent is None or not agent.received:
            return
        self._is_serving = True
        seconds = self._rng.uniform(0.0001, 0.002)
        if self._underlay.now >= self._calm_until:
            seconds += self._rng.uniform(0.2, SLOWEST) if self._rng.random() < SLOW_SHARE else 0.0
            self._calm_until = self._underlay.now + seconds + CALM_S
        self._underlay.after(seconds, partial(self._serve, agent))

    def _serve(self, agent: Any) -> None:
        if self._underlay.now < self._stopped_until:
            self._underlay.at(self._stopped_until, partial(self._serve, agent))
            return
        self._is_serving = False
        request = agent.received[0]
        self.is_configured |= request[1:] == bytes([Op.WRITE_HOSTS])
        if not request:
            del self._connections[agent.line]
        self._take_turn(partial(self._server._on_request, agent))

    def _end(self) -> None:
        """Take everything down, and end the process."""
        lifetime = self._server.lifetime
        with suppress(OSError):
            self.mesh.take_down()
        if lifetime.is_stopping:
            with suppress(OSError):
                self.mesh.close_hosts_file(is_blocked_at_boot=lifetime.has_successor)
        self.kill()
        for line in self._connections:
            line.end()
        self._on_end()
