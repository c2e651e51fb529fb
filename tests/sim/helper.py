"""A machine's helper in virtual time: the real Monitor and Tunnels, with simulated devices.

The rest models `privhelper/server.py` without its sockets and its clock. `Lifetime` decides when the helper ends, as
there. Each request takes some time, and a few take long.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection
from dataclasses import dataclass
from random import Random
from typing import Final

from privhelper.monitor import Monitor, Phase

from privhelper.lifetime import NEVER, Cause, Lifetime, TunnelsLost
from privhelper.mesh import Tunnels
from privhelper.options import Pinned
from privhelper.protocol import Event, Op, Violation, encode_event
from privhelper.schedule import CHECK_INTERVAL_S, FIRST_PAUSE_S, LONGEST_PAUSE_S
from tests.contract.fakes import FakeAccess, FakeDevice, FakeHosts, FakeLink, Kernel, public_half
from tests.sim.sockets import LineEnd
from tests.sim.underlay import Underlay
from wesher.host.clock import EPOCH_2020
from wesher.mesh.peer_status import AllowedIps, PeerStatus

LINGER: Final = 300.0
"""Seconds for which a listening helper keeps the tunnels after the agent has disconnected without BYE. It is the
default."""

SLOW_SHARE: Final = 0.02
"""The share of requests that take up to SLOWEST seconds, because the kernel is busy."""
SLOWEST: Final = 1.5


@dataclass
class SilentDevice(FakeDevice):
    """A WireGuard device that carries no packets, but knows which peers it can reach."""

    can_handshake: Callable[[bytes], bool] = lambda _: False
    """Returns whether a handshake with the peer of this key would succeed now."""
    calendar: Callable[[], float] = lambda: 0.0
    """Returns the seconds since 2020."""

    def read(self, only: Collection[bytes] = ()) -> dict[PeerStatus, AllowedIps] | None:
        """Read the peers, as if there were always traffic: each reachable peer has just made a handshake."""
        now = EPOCH_2020 + int(self.calendar())
        self.handshakes |= {key: now for key in self.peers if self.can_handshake(key)}
        return super().read(only)


class Helper:
    """A helper that serves one agent after the other. If `split`, it keeps running when the agent ends.

    It calls `on_violation` for a request that no honest agent sends, `on_change` when its peers may have changed, and
    `on_end` when the process has ended. `life` is different for each helper of a machine, so each has its own key. In a
    mesh with an owner, it is always the same. `revocations` is the helper's file of revoked keys.
    """

    def __init__(
        self,
        underlay: Underlay,
        pinned: Pinned,
        *,
        split: bool,
        life: str,
        private_gossip_key: bytes,
        revocations: bytearray,
        rng: Random,
        on_violation: Callable[[Violation], None],
        on_change: Callable[[], None],
        on_end: Callable[[int], None],
        make_device: Callable[[Kernel], FakeDevice],
    ) -> None:
        self.kernel = Kernel()
        self.device = make_device(self.kernel)
        self.device.reset(life.encode())
        self.link = FakeLink(self.kernel)
        self.hosts = FakeHosts(self.kernel)
        hosts = self.hosts if pinned.etc_hosts else None
        self.access = FakeAccess(self.kernel, pinned) if pinned.allow else None
        self.tunnels = Tunnels(
            pinned,
            public_half(life.encode()),
            self.device,
            self.link,
            hosts,
            lambda: self._underlay.now,
            revoked=frozenset(map(bytes.fromhex, revocations.decode().split()[::2])),
            append_revoked=lambda lines: revocations.extend(lines) or len(lines),
            private_gossip_key=private_gossip_key,
            access=self.access,
        )
        self.is_up = True
        self.is_half_applied = False
        """Whether the kernel refused the last change in the middle. Then the state may be neither the old nor the new
        one."""
        self.stale_since: float | None = None
        """The time since which there is a hosts line without an active peer (see checkers.py)."""
        self._underlay = underlay
        self._lifetime = Lifetime(underlay.now, LINGER if split else None)
        self._rng = rng
        self._on_violation = on_violation
        self._on_change = on_change
        self._on_end = on_end
        self._agent: LineEnd | None = None
        self._monitor = Monitor(self.tunnels)
        self._backlog: deque[LineEnd] = deque()
        self._received: dict[LineEnd, deque[bytes]] = {}
        self._is_serving = False
        self._stopped_until = 0.0
        self._pause = FIRST_PAUSE_S
        self._found_at = 0.0
        self._trouble_until = 0.0
        self._look_number = 0
        self._repair_from = 0.0
        self._check_at = underlay.now + CHECK_INTERVAL_S
        self.tunnels.check()
        self._look_at(self._check_at)

    @property
    def is_configured(self) -> bool:
        """Return whether the connected agent has sent a complete set of peers."""
        return self._monitor.phase is Phase.CONFIGURED

    @property
    def is_down(self) -> bool:
        """Return whether everything has been taken down."""
        return self.tunnels._is_down

    @property
    def is_in_trouble(self) -> bool:
        """Return whether the kernel refuses changes, or did so shortly before."""
        return self._underlay.now < self._trouble_until

    def refuse(self, steps: int, seconds: float) -> None:
        """Let the kernel do `steps` more steps, then refuse everything for `seconds`."""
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
            self._underlay.after(0.1, self._check_soon)
        return what

    # --- events from outside

    def meet(self, line: LineEnd) -> None:
        """Accept an agent. A second one waits."""
        if self._agent is None:
            self._begin(line)
        else:
            self._backlog.append(line)

    def receive(self, line: LineEnd, data: bytes) -> None:
        """Receive a message of the agent."""
        self._received.setdefault(line, deque()).append(data)
        self._serve_next()

    def hung_up(self, line: LineEnd) -> None:
        """Handle the end of the agent's connection."""
        if line in self._backlog:
            self._backlog.remove(line)
        else:
            self.receive(line, b"")

    def terminate(self) -> None:
        """Handle SIGTERM."""
        if self.is_up and not self._lifetime.is_stopping:
            self._note(Cause.STOP)
            if self._agent is not None:
                self._agent.bring(encode_event(Event.TERMINATE))

    def _note(self, cause: Cause) -> None:
        """Change `_lifetime`, and end the process when it says so."""
        self._lifetime = self._lifetime.after(cause, self._underlay.now)
        if self._lifetime.end_at <= self._underlay.now:
            self._end(self._lifetime.status)
        elif self._lifetime.end_at != NEVER:
            self._underlay.at(self._lifetime.end_at, self._end_in_time)

    def _end_in_time(self) -> None:
        if self.is_up and self._lifetime.end_at <= self._underlay.now:
            self._end(self._lifetime.status)

    def kill(self) -> None:
        """End the process without cleaning up. In the launcher's layout, this ends the agent too."""
        self.is_up = False
        self._on_change()

    def pause(self, until: float) -> None:
        """Pause the process until this time."""
        self._stopped_until = max(self._stopped_until, until)

    # --- requests

    def _begin(self, line: LineEnd) -> None:
        self._agent = line
        self._monitor = Monitor(self.tunnels)
        self._note(Cause.CONNECT)
        self._serve_next()

    def _serve_next(self) -> None:
        if not self._is_serving and self._agent is not None and self._received.get(self._agent):
            self._is_serving = True
            slow = self._rng.random() < SLOW_SHARE
            seconds = self._rng.uniform(0.2, SLOWEST) if slow else self._rng.uniform(0.0002, 0.01)
            self._underlay.after(seconds, self._serve)

    def _serve(self) -> None:
        if self._underlay.now < self._stopped_until:
            self._underlay.at(self._stopped_until, self._serve)
            return
        self._is_serving = False
        if not self.is_up or self._agent is None or not self._received.get(self._agent):
            return
        if data := self._received[self._agent].popleft():
            self._answer(data)
        else:
            self._lose_agent()
        self._serve_next()

    def _answer(self, data: bytes) -> None:
        assert self._agent is not None
        self._underlay.note(data)
        refusals = self.kernel.refusals
        try:
            reply = self._monitor.receive(data)
        except Violation as violation:
            self._on_violation(violation)
            self._end(1)
            return
        self._note_refusal(refusals, is_set=data[1] == Op.SET_PEERS)
        self._on_change()
        self._underlay.note(reply)
        if self._monitor.phase is Phase.ENDED:
            self._note(Cause.BYE)
        self._agent.bring(reply)

    def _note_refusal(self, refusals: int, *, is_set: bool) -> None:
        if self.kernel.refusals != refusals:
            self.is_half_applied = True
        elif is_set:
            self.is_half_applied = False

    def _lose_agent(self) -> None:
        assert self._agent is not None
        line, self._agent = self._agent, None
        self._received.pop(line, None)
        line.end()
        self._note(Cause.DISCONNECT)
        if self.is_up and self._backlog and not self._lifetime.has_left:
            self._begin(self._backlog.popleft())

    def _end(self, status: int) -> None:
        """Take everything down, and end the process."""
        self.tunnels.take_down(unblock=self._lifetime.unblocks)
        self.is_up = False
        for line in (*self._backlog, *((self._agent,) if self._agent is not None else ())):
            line.end()
        self._on_change()
        self._on_end(1 if self.tunnels.failures else status)

    # --- changes by other programs

    def _check_soon(self) -> None:
        self._check_at = min(self._check_at, self._underlay.now)
        self._look_at(self._check_at)

    def _look_at(self, when: float) -> None:
        self._look_number += 1
        number = self._look_number
        self._underlay.at(max(when, self._stopped_until), lambda: self._check(number))

    def _check(self, number: int) -> None:
        if not self.is_up or number != self._look_number:
            return
        now = self._underlay.now
        if now < self._stopped_until:
            self._look_at(self._stopped_until)
            return
        is_pause = now < self._repair_from
        refusals = self.kernel.refusals
        try:
            found = self.tunnels.judge_again() if is_pause else self.tunnels.check()
        except TunnelsLost:
            self._end(1)
            return
        except OSError:
            found = ["failed"]
        self._note_refusal(refusals, is_set=self.is_configured)
        if not is_pause:
            if found:
                self._pause, self._found_at = min(LONGEST_PAUSE_S, 2 * self._pause), now
            elif now - self._found_at > 2 * LONGEST_PAUSE_S:
                self._pause = FIRST_PAUSE_S
            self._repair_from = now + self._pause
        self._check_at = self._repair_from if found or is_pause else now + CHECK_INTERVAL_S
        self._look_at(self._check_at)
        self._on_change()
        if found and self._agent is not None and self._monitor.phase not in (Phase.NEW, Phase.ENDED):
            self._agent.bring(encode_event(Event.REPAIRED))
