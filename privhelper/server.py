"""The helper's main loop. It serves one agent after the other, and handles signals, deadlines and changes by others.

lifetime.py decides when the helper ends. A second agent must wait until the first has disconnected. If an agent uses
more than its rate limit, its next request is read later. Changes by others are repaired as soon as the kernel reports
them, and every 30 s in any case (docs/internals/processes.md).
"""

import errno
import logging
import selectors
import signal
import socket
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final

from privhelper.blocked_record import BlockedRecord
from privhelper.host_networks import Changes
from privhelper.lifetime import NEVER, Cause, Lifetime
from privhelper.monitor import Monitor, Phase
from privhelper.protocol import ERRNO, MAX_MESSAGE, Event, Flag, Op, Violation, ViolationCode, encode_event, message
from privhelper.sandbox import take_no_descriptors
from privhelper.service_manager import ServiceManager
from privhelper.tunnels import Lost, Tunnels
from privhelper.wireguard_userspace import UserspaceDevice

CHECK_EVERY: Final = 30.0  # seconds; WireGuard does not report changes of its peers

FIRST_PAUSE: Final = 1.0
LONGEST_PAUSE: Final = 60.0
"""The most seconds between two repairs. The pause doubles while another program undoes them each time."""

LOAD: Final = 10
"""After a check comes a pause of ten times its length, because a router's table may be long and change often."""

BURST: Final = 2.0  # seconds of processor time that agents may use at once

SHARE: Final = 0.5  # seconds of processor time that each second gives back

LONGEST_REST: Final = 2.0
"""The most seconds for which the rate limit makes an agent wait. The helper must notice soon that the agent ends."""

SIGNALS: Final = {
    signal.SIGTERM: Cause.STOP,
    signal.SIGINT: Cause.STOP,
    signal.SIGUSR2: Cause.RESTART,  # RestartKillSignal= of the units, and STOPSIGNAL of the images
    signal.SIGHUP: Cause.RELOAD,
}

log = logging.getLogger("helper")


def catch_signals() -> socket.socket:
    """Return a socket from which each signal can be read as a byte, so that one loop waits for everything. Call this
    before the sandbox is entered."""
    receiver, sender = socket.socketpair(type=socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
    for number in SIGNALS:
        signal.signal(number, lambda *_: None)
    signal.set_wakeup_fd(sender.detach(), warn_on_full_buffer=False)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, SIGNALS)  # the launcher has blocked them
    return receiver


class ProcessorBudget:
    """A limit for the processor time of agents. An honest agent needs only a small part of a burst for any change."""

    _paid_at = -NEVER  # when all processor time so far is paid back, at SHARE seconds a second

    def rest(self, spent: float, now: float) -> float:
        """Return for how many seconds the agent must wait, after a request that took `spent` seconds and ended at
        `now`."""
        self._paid_at = min(max(self._paid_at, now - BURST / SHARE) + spent / SHARE, now + LONGEST_REST)
        return max(0.0, self._paid_at - now)


@dataclass(eq=False)
class Server:
    """The loop that serves agents. `agent` is the connection to the agent that the launcher has started. If it is None,
    agents of the user `agent_uid` connect to `listener`, and all tunnels stay for `linger` seconds without one. With
    `has_next`, the service manager then starts the next helper.
    `wireguard` is the connection to wireguard-go, and becomes readable when that process ends."""

    tunnels: Tunnels
    manager: ServiceManager
    signals: socket.socket
    changes: Changes
    wireguard: UserspaceDevice | None = None
    agent: socket.socket | None = None
    listener: socket.socket | None = None
    agent_uid: int = -1
    linger: float = 0.0
    has_next: bool = False
    record: BlockedRecord | None = None

    def __post_init__(self) -> None:
        self.monitor = Monitor(self.tunnels)
        self._selector = selectors.PollSelector()
        self._due: dict[Callable[[], None], float] = {}  # the functions to call, and when
        self.lifetime = Lifetime(time.monotonic(), None if self.listener is None else self.linger, self.has_next)
        self._rate_limit = ProcessorBudget()
        self._seen_changes = 0
        self._pause = FIRST_PAUSE
        self._is_replaced = False  # the hosts file, by another one
        self._is_record_stale = False
        self._found_at = self._repair_from = self._rest_until = 0.0
        self._strangers: set[int] = set()  # refused users, each of which is logged once

    def run(self) -> None:
        """Serve agents until `lifetime` ends. Raises Violation, Lost. The caller must then take everything down."""
        self._wait_for(self.changes, self._on_change)
        self._wait_for(self.signals, self._on_signal)
        if self.wireguard is not None:
            self._wait_for(self.wireguard, self._on_wireguard)
        self._check()  # an earlier run may have left addresses closed
        if self.agent is not None:
            self._meet(self.agent)
        else:
            if self.tunnels.status():  # of the last helper: they do not stay for ever without an agent
                self._note(Cause.DISCONNECT)
            self._wait_for(self.listener, self._on_connection)
            self.manager.ready("waiting for the agent")
            self._feed()
        while (now := time.monotonic()) < self.lifetime.end_at:
            for act in [act for act, at in self._due.items() if at <= now]:
                if self._due.pop(act, None) is not None:
                    act()
            next_at = min(self.lifetime.end_at, *self._due.values())
            for key, _ in self._selector.select(max(0.0, next_at - time.monotonic())):
                if key.fd in self._selector.get_map():  # an earlier event may have closed it
                    key.data(key.fileobj)

    def _note(self, cause: Cause) -> None:
        self.lifetime = self.lifetime.after(cause, time.monotonic())

    def _feed(self) -> None:
        self.manager.alive()
        if self.manager.interval:
            self._due[self._feed] = time.monotonic() + self.manager.interval / 3

    # --- agents

    def _on_connection(self, listener: socket.socket) -> None:
        try:
            agent, _ = listener.accept()
        except OSError:  # the agent disconnected while it waited
            return
        _, uid, _ = memoryview(agent.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12)).cast("i")  # pid, uid, gid
        if uid == self.agent_uid:
            self._selector.unregister(listener)
            self.manager.say("STATUS=serving the agent")
            self._meet(agent)
            return
        agent.close()
        if uid not in self._strangers:
            log.warning("connection of uid %d refused, because the agent has another uid; see --agent-uid", uid)
            self._strangers.add(uid)

    def _meet(self, agent: socket.socket) -> None:
        agent.setblocking(False)
        take_no_descriptors(agent)
        self.agent = agent
        self.monitor = Monitor(self.tunnels)
        self._note(Cause.CONNECT)
        self._read()

    def _read(self) -> None:
        self._due.pop(self._read, None)
        self._wait_for(self.agent, self._on_agent)

    def _on_agent(self, agent: socket.socket) -> None:
        # recv, not recvmsg, so the kernel drops descriptors. An empty packet looks like EOF, and means the same.
        try:
            data = agent.recv(MAX_MESSAGE + 1)
        except ConnectionResetError:  # the agent ended without reading a reply
            data = b""
        if not data:
            self._lose_agent()
            return
        began = time.process_time()
        try:
            reply = self.monitor.receive(data)
        except Violation as violation:
            if violation.code is not ViolationCode.VERSION or self.monitor.phase is not Phase.NEW or not self.listener:
                raise
            # An upgraded agent met an old helper. This is no violation. The answer is in our own version.
            log.error("the agent has another protocol version; restart wesher-privhelper")
            self._send(message(Op.HELLO, Flag.REPLY | Flag.FAILED, 0, [ERRNO.pack(errno.EPROTONOSUPPORT)]))
            self._lose_agent()
            return
        if self.monitor.phase is Phase.ENDED:
            self._note(Cause.BYE)
        self._update_record()  # before the reply, so no name reaches the hosts file ahead of its address
        self._send(reply)
        self._on_change(self.changes)  # the request may have read notifications, which then do not wake this loop
        now = time.monotonic()
        rest = self._rate_limit.rest(time.process_time() - began, now)
        if self.agent is None:
            return
        if self.listener is None:
            self.manager.alive()  # a request shows that the agent is alive, so the watchdog covers both processes
            if self.monitor.phase is Phase.CONFIGURED:
                self.manager.ready("in the mesh")
        if rest and not self.lifetime.is_stopping:  # the agent's BYE must not wait for the rate limit
            self._selector.unregister(self.agent)
            self._due[self._read] = now + rest

    def _lose_agent(self) -> None:
        if self.agent is None:
            return
        if self._due.pop(self._read, None) is None:
            self._selector.unregister(self.agent)
        self.agent.close()
        self.agent = None
        self._note(Cause.DISCONNECT)
        if self.listener is not None and self.monitor.phase is not Phase.ENDED:
            log.warning("the agent has disconnected")  # the launcher's own agent has logged its reason
            self.manager.say("STATUS=waiting for the agent")
            self._wait_for(self.listener, self._on_connection)

    def _send(self, data: bytes) -> None:
        """Send `data` to the agent without waiting. Disconnect an agent that does not read its replies."""
        try:
            if self.agent is not None:
                self.agent.send(data, socket.MSG_DONTWAIT | socket.MSG_NOSIGNAL)
        except (BrokenPipeError, ConnectionResetError, BlockingIOError) as error:  # reset: it left a message unread
            if isinstance(error, BlockingIOError):
                log.error("the agent does not read its replies; the helper disconnects it")
            self._lose_agent()

    # --- everything else

    def _on_signal(self, signals: socket.socket) -> None:
        numbers = signals.recv(4096)
        for cause in [cause for number, cause in SIGNALS.items() if number in numbers]:
            event = Event.RELOAD if cause is Cause.RELOAD else Event.TERMINATE
            if event is Event.TERMINATE and not self.lifetime.is_stopping:
                self.manager.say("STOPPING=1")
                if self._read in self._due:
                    self._read()
            self._note(cause)
            if not self.lifetime.hands_over:  # else the agent must not leave the mesh
                self._send(encode_event(event))
            if not self.lifetime.is_stopping:
                self.manager.reloaded()  # only the agent has something to reload, and it does so by itself

    def _on_wireguard(self, wireguard: UserspaceDevice) -> None:
        self._selector.unregister(wireguard)
        self._note(Cause.WIREGUARD_GONE)

    def _on_change(self, changes: Changes) -> None:
        before, self._seen_changes = self._seen_changes, changes.count()
        if before != self._seen_changes and self._check in self._due:
            soon = max(self._rest_until, time.monotonic() + 0.1)  # many changes often come at once
            self._due[self._check] = min(self._due[self._check], soon)

    def _check(self) -> None:
        """Check this host's state, repair it, and plan the next check. In the pause after a repair, only check whether
        the host's networks still allow each peer. If a new network covers a peer's address, its tunnel ends at once."""
        began = time.monotonic()
        is_pause = began < self._repair_from
        quietly = logging.DEBUG if is_pause else None  # an agent must not fill the log by causing repairs
        # The options may not allow the last helper's peers any more. So a hostile agent would send no set.
        if began > self.lifetime.started + self.linger + CHECK_EVERY and None in self.tunnels.placed.values():
            raise Lost("no agent has confirmed the tunnels of the last helper")
        try:
            found = self.tunnels.judge_again() if is_pause else self.tunnels.check()
            if found:
                log.log(quietly or logging.WARNING, "repaired: %s", ", ".join(found))
        except OSError as error:
            log.log(quietly or logging.ERROR, "cannot repair the network settings: %s", error.strerror)
            found = ["failed"]
        self._update_record()
        ended = time.monotonic()
        hosts, was_replaced = self.tunnels.hosts, self._is_replaced
        self._is_replaced = hosts is not None and hosts.is_replaced()
        # It is the agent's next connection that makes the service manager start another helper.
        may_restart = self.has_next and self.agent is not None and ended > self.lifetime.started + CHECK_EVERY
        if hosts is not None and may_restart and hosts.has_next():
            log.warning("another file has replaced the hosts file; the next helper opens it, and the tunnels stay up")
            self._note(Cause.RESTART)
        self._rest_until = ended + LOAD * (ended - began)  # no check before this time
        if not is_pause:
            if found:
                self._pause, self._found_at = min(LONGEST_PAUSE, 2 * self._pause), ended
            elif ended - self._found_at > 2 * LONGEST_PAUSE:  # another program may be slower than we
                self._pause = FIRST_PAUSE
            self._repair_from = ended + self._pause  # the end of the pause
        look_again_at = self._repair_from if found or is_pause else ended + CHECK_EVERY  # does the repair last?
        self._due[self._check] = max(look_again_at, self._rest_until)
        if (found or self._is_replaced > was_replaced) and self.monitor.phase not in (Phase.NEW, Phase.ENDED):
            self._send(encode_event(Event.REPAIRED))  # the agent sends all again, and so learns about the hosts file

    def _update_record(self) -> None:
        """A full disk must not stop the tunnels, so a failure is only logged, once until the next success."""
        if self.record is None:
            return
        try:
            self.record.update(self.tunnels.link.closed)
        except OSError as error:
            if not self._is_record_stale:
                log.warning("cannot record the blocked addresses for the next boot: %s", error.strerror)
            self._is_record_stale = True
        else:
            self._is_record_stale = False

    def _wait_for(self, source: Any, act: Callable[[Any], None]) -> None:
        self._selector.register(source, selectors.EVENT_READ, act)
