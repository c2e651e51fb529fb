"""The helper's main loop: it serves agents one at a time, and handles signals, timers and changes to the host.

lifetime.py decides when the helper exits. A second agent has to wait until the first has disconnected, and an agent
that exceeds its CPU budget has its next request read later. Changes by other programs are repaired as soon as the
kernel reports them, and every 30 s in any case (docs/internals/processes.md).
"""

import errno
import logging
import selectors
import signal
import socket
import struct
import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Final

from privhelper import protocol
from privhelper.blocked_record import BlockedRecord
from privhelper.host_networks import Changes
from privhelper.lifetime import NEVER, Cause, Lifetime
from privhelper.monitor import Monitor, Phase
from privhelper.protocol import Event, Flag, Op, Violation, ViolationCode
from privhelper.sandbox import refuse_passed_fds
from privhelper.service_manager import ServiceManager
from privhelper.tunnels import Tunnels, TunnelsLost
from privhelper.wireguard_userspace import UserspaceDevice

CHECK_INTERVAL_S: Final = 30.0  # WireGuard doesn't report changes to its peers, so we have to poll
_SETTLE_S: Final = 0.1  # between a notification and the check, because changes often come in bursts

FIRST_PAUSE_S: Final = 1.0
LONGEST_PAUSE_S: Final = 60.0
"""The pause between two repairs doubles up to this limit while another program keeps undoing them."""

REST_FACTOR: Final = 10
"""A check is followed by a rest of ten times its duration, because a router's table may be long and change often."""

CPU_BURST_S: Final = 2.0  # the CPU time that agents may use at once
CPU_SHARE: Final = 0.5  # the fraction of a CPU that they may use in the long run
LONGEST_DELAY_S: Final = 2.0
"""The longest that the CPU budget makes an agent wait, so that the helper soon notices if the agent has exited."""

SIGNALS: Final = {
    signal.SIGTERM: Cause.STOP,
    signal.SIGINT: Cause.STOP,
    signal.SIGUSR2: Cause.RESTART,  # the units' RestartKillSignal=, and the images' STOPSIGNAL
    signal.SIGHUP: Cause.RELOAD,
}

_UCRED: Final = struct.Struct("=iii")  # pid, uid, gid

log = logging.getLogger("helper")


def catch_signals() -> socket.socket:
    """Return a socket that delivers each of SIGNALS as one byte, so that a single loop can wait for everything. Call
    this before entering the sandbox."""
    receiver, sender = socket.socketpair(type=socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
    for number in SIGNALS:
        signal.signal(number, lambda *_: None)
    signal.set_wakeup_fd(sender.detach(), warn_on_full_buffer=False)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, SIGNALS)  # the launcher has blocked them
    return receiver


class CpuBudget:
    """A token bucket for the CPU time that requests use. An honest agent needs only a fraction of one burst."""

    def __init__(self) -> None:
        self._repaid_at = -NEVER  # when the time used so far will have been earned back, at the rate CPU_SHARE

    def charge(self, spent_s: float, now: float) -> float:
        """Charge a request that has just finished, and return how many seconds the next one has to wait."""
        start = max(self._repaid_at, now - CPU_BURST_S / CPU_SHARE)  # idle time earns no more than one burst
        self._repaid_at = min(start + spent_s / CPU_SHARE, now + LONGEST_DELAY_S)
        return max(0.0, self._repaid_at - now)


@dataclass(eq=False)
class Server:
    """The loop that serves agents: either the one that the launcher started, or those that connect to `listener`."""

    tunnels: Tunnels
    manager: ServiceManager
    signals: socket.socket
    changes: Changes
    wireguard: UserspaceDevice | None = None  # becomes readable when wireguard-go exits
    agent: socket.socket | None = None  # the current agent; at first the launcher's, if there is one
    listener: socket.socket | None = None
    agent_uid: int = -1  # the only user who may connect to `listener`
    linger: float = 0.0  # how long the tunnels stay up without an agent, in seconds
    has_successor: bool = False  # the service manager starts another helper after this one
    record: BlockedRecord | None = None

    def __post_init__(self) -> None:
        self.monitor = Monitor(self.tunnels)
        linger = None if self.listener is None else self.linger
        self.lifetime = Lifetime(time.monotonic(), linger, self.has_successor)
        self._selector = selectors.PollSelector()
        self._due: dict[Callable[[], None], float] = {}  # the timers: which method to call, and when
        self._budget = CpuBudget()
        self._refused_uids: set[int] = set()  # each is logged only once
        self._seen_changes = 0
        self._pause = FIRST_PAUSE_S
        self._found_at = 0.0  # when a check last found something to repair
        self._repair_from = 0.0  # no repair before this time
        self._rest_until = 0.0  # no check at all before this time
        self._is_hosts_file_replaced = False
        self._is_record_stale = False

    def run(self) -> None:
        """Serve agents until `lifetime` is over. Raises Violation and TunnelsLost. The caller takes everything down."""
        self._watch(self.changes, self._on_change)
        self._watch(self.signals, self._on_signal)
        if self.wireguard is not None:
            self._watch(self.wireguard, partial(self._on_wireguard_exit, self.wireguard))
        self._check()  # takes over what an earlier run has left, such as blocked addresses
        if self.agent is not None:
            self._attach_agent(self.agent)
        else:
            if self.tunnels.status():  # the previous helper's tunnels must not stay up forever without an agent
                self._advance_lifetime(Cause.DISCONNECT)
            self._watch_listener()
            self.manager.ready("waiting for the agent")
            self._keep_pinging_watchdog()
        while time.monotonic() < self.lifetime.end_at:
            self._run_timers()
            self._handle_next_events()

    def _run_timers(self) -> None:
        now = time.monotonic()
        expired = [callback for callback, due_at in self._due.items() if due_at <= now]
        for callback in expired:
            if callback in self._due:  # an earlier one may have cancelled it
                del self._due[callback]
                callback()

    def _handle_next_events(self) -> None:
        deadline = min([self.lifetime.end_at, *self._due.values()])
        for key, _ in self._selector.select(max(0.0, deadline - time.monotonic())):
            if key.fd in self._selector.get_map():  # an earlier event may have closed it
                on_readable = key.data
                on_readable()

    def _watch(self, source: socket.socket | Changes | UserspaceDevice, on_readable: Callable[[], None]) -> None:
        self._selector.register(source, selectors.EVENT_READ, on_readable)

    def _advance_lifetime(self, cause: Cause) -> None:
        self.lifetime = self.lifetime.after(cause, time.monotonic())

    def _keep_pinging_watchdog(self) -> None:
        self.manager.alive()
        if self.manager.interval:
            self._due[self._keep_pinging_watchdog] = time.monotonic() + self.manager.interval / 3

    # --- agents

    def _watch_listener(self) -> None:
        assert self.listener is not None  # noqa: S101 - the launcher passes either an agent or a listener
        self._watch(self.listener, partial(self._on_connection, self.listener))

    def _on_connection(self, listener: socket.socket) -> None:
        """Accept a connection if it comes from the agent's uid, and stop listening while we serve it."""
        try:
            agent, _ = listener.accept()
        except OSError:  # the agent disconnected while it was waiting
            return
        _, uid, _ = _UCRED.unpack(agent.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _UCRED.size))
        if uid != self.agent_uid:
            agent.close()
            if uid not in self._refused_uids:
                log.warning("refused a connection from uid %d, which is not the agent's; see --agent-uid", uid)
                self._refused_uids.add(uid)
            return
        self._selector.unregister(listener)
        self.manager.send("STATUS=serving the agent")
        self._attach_agent(agent)

    def _attach_agent(self, agent: socket.socket) -> None:
        agent.setblocking(False)
        refuse_passed_fds(agent)
        self.agent = agent
        self.monitor = Monitor(self.tunnels)
        self._advance_lifetime(Cause.CONNECT)
        self._resume_reading()

    def _on_agent_readable(self, agent: socket.socket) -> None:
        """Handle one request from the agent. Raises Violation.

        If the request has used up the CPU budget, reading pauses for a while. EOF or a version mismatch detaches the
        agent.
        """
        # With recv instead of recvmsg, the kernel drops any passed file descriptors. An empty packet counts as EOF.
        try:
            data = agent.recv(protocol.MAX_MESSAGE + 1)
        except ConnectionResetError:  # the agent exited without reading a reply
            data = b""
        if not data:
            self._detach_agent()
            return

        cpu_before = time.process_time()
        try:
            reply = self.monitor.receive(data)
        except Violation as violation:
            if not self._is_version_mismatch(violation):
                raise
            self._refuse_version()
            return
        if self.monitor.phase is Phase.ENDED:
            self._advance_lifetime(Cause.BYE)
        self._update_record()  # before the reply, so that no name reaches the hosts file ahead of its address
        self._send(reply)
        self._on_change()  # the request may have consumed notifications, which then won't wake the loop
        now = time.monotonic()
        delay = self._budget.charge(time.process_time() - cpu_before, now)

        if self.agent is None:  # it didn't take the reply
            return
        if self.listener is None:
            self.manager.alive()  # a request shows that the agent is alive, so the watchdog covers both processes
            if self.monitor.phase is Phase.CONFIGURED:
                self.manager.ready("in the mesh")
        if delay and not self.lifetime.is_stopping:  # the agent's BYE must not be delayed
            self._selector.unregister(agent)
            self._due[self._resume_reading] = now + delay

    def _resume_reading(self) -> None:
        assert self.agent is not None  # noqa: S101 - `_detach_agent` cancels the timer
        self._due.pop(self._resume_reading, None)
        self._watch(self.agent, partial(self._on_agent_readable, self.agent))

    def _is_reading_paused(self) -> bool:
        return self._resume_reading in self._due

    def _is_version_mismatch(self, violation: Violation) -> bool:
        """Return whether an upgraded agent has just connected to a helper that is still the old one."""
        is_first_request = self.monitor.phase is Phase.NEW
        return violation.code is ViolationCode.VERSION and is_first_request and self.listener is not None

    def _refuse_version(self) -> None:
        """Disconnect the agent with a reply in our own version, and keep the tunnels up."""
        log.error("the agent uses a different protocol version; restart wesher-privhelper")
        error = protocol.ERRNO.pack(errno.EPROTONOSUPPORT)
        self._send(protocol.encode_message(Op.HELLO, Flag.REPLY | Flag.FAILED, 0, [error]))
        self._detach_agent()

    def _send(self, data: bytes) -> None:
        """Send `data` to the agent, if there is one, without waiting. An agent that doesn't read is disconnected."""
        if self.agent is None:
            return
        try:
            self.agent.send(data, socket.MSG_DONTWAIT | socket.MSG_NOSIGNAL)
        except BlockingIOError:
            log.error("the agent is not reading its replies; disconnecting it")
            self._detach_agent()
        except (BrokenPipeError, ConnectionResetError):  # the latter if it left a message unread
            self._detach_agent()

    def _detach_agent(self) -> None:
        """Close the agent's connection, if any, and listen for the next agent if there can be one."""
        if self.agent is None:
            return
        if self._is_reading_paused():
            del self._due[self._resume_reading]
        else:
            self._selector.unregister(self.agent)
        self.agent.close()
        self.agent = None
        self._advance_lifetime(Cause.DISCONNECT)
        if self.listener is not None and self.monitor.phase is not Phase.ENDED:
            log.warning("the agent has disconnected")  # the launcher's own agent logs its reason to the same log
            self.manager.send("STATUS=waiting for the agent")
            self._watch_listener()

    # --- signals, and wireguard-go

    def _on_signal(self) -> None:
        received = self.signals.recv(4096)
        for number, cause in SIGNALS.items():
            if number not in received:
                continue
            if cause is Cause.RELOAD:
                self._forward_reload()
            else:
                self._begin_stopping(cause)

    def _forward_reload(self) -> None:
        """Pass SIGHUP on to the agent, and report the reload as complete. The helper has nothing to reload."""
        if not self.lifetime.hands_over:
            self._send(protocol.encode_event(Event.RELOAD))
        if not self.lifetime.is_stopping:
            self.manager.reloaded()

    def _begin_stopping(self, cause: Cause) -> None:
        """Schedule the exit, tell the service manager, and ask the agent to stop unless this is a handover."""
        if not self.lifetime.is_stopping:
            self.manager.send("STOPPING=1")
            if self._is_reading_paused():
                self._resume_reading()
        self._advance_lifetime(cause)
        if not self.lifetime.hands_over:  # during a handover, the agent must stay in the mesh
            self._send(protocol.encode_event(Event.TERMINATE))

    def _on_wireguard_exit(self, wireguard: UserspaceDevice) -> None:
        self._selector.unregister(wireguard)
        self._advance_lifetime(Cause.WIREGUARD_GONE)

    # --- changes by other programs

    def _on_change(self) -> None:
        """Bring the next check forward if another program has changed the host's networks."""
        count = self.changes.count()
        if count != self._seen_changes and self._check in self._due:
            soon = max(self._rest_until, time.monotonic() + _SETTLE_S)
            self._due[self._check] = min(self._due[self._check], soon)
        self._seen_changes = count

    def _check(self) -> None:
        """Check the host, repair it, tell the agent if anything has changed, and schedule the next check."""
        began = time.monotonic()
        # The new options may forbid the previous helper's peers. A hostile agent could keep them by sending no set.
        if self.tunnels.has_inherited_peers and began > self.lifetime.started + self.linger + CHECK_INTERVAL_S:
            raise TunnelsLost("no agent has confirmed the previous helper's tunnels")
        is_paused = began < self._repair_from
        has_found = self._repair(is_paused=is_paused)
        self._update_record()
        ended = time.monotonic()
        is_newly_replaced = self._handle_replaced_hosts_file(ended)

        self._rest_until = ended + REST_FACTOR * (ended - began)
        if not is_paused:
            self._begin_pause(ended, has_found=has_found)
        # After a repair, look again when the pause is over, to see whether the repair has lasted.
        next_check = self._repair_from if has_found or is_paused else ended + CHECK_INTERVAL_S
        self._due[self._check] = max(next_check, self._rest_until)

        if (has_found or is_newly_replaced) and self.monitor.phase not in (Phase.NEW, Phase.ENDED):
            # The agent then sends everything again, and learns the new verdicts and the state of the hosts file.
            self._send(protocol.encode_event(Event.REPAIRED))

    def _repair(self, *, is_paused: bool) -> bool:
        """Repair the host, and return whether anything was wrong.

        During a pause this only judges the peers again, so that a tunnel goes at once if a new network covers its
        address. It then logs at debug level, or an agent could fill the log by provoking repairs.
        """
        try:
            found = self.tunnels.judge_again() if is_paused else self.tunnels.check()
        except OSError as error:
            level = logging.DEBUG if is_paused else logging.ERROR
            log.log(level, "cannot repair the network settings: %s", error.strerror)
            return True
        if found:
            level = logging.DEBUG if is_paused else logging.WARNING
            log.log(level, "repaired: %s", ", ".join(found))
        return bool(found)

    def _begin_pause(self, now: float, *, has_found: bool) -> None:
        """Set the time of the next repair, backing off while every check finds something."""
        if has_found:
            self._pause = min(LONGEST_PAUSE_S, 2 * self._pause)
            self._found_at = now
        elif now - self._found_at > 2 * LONGEST_PAUSE_S:  # not sooner, since the other program may be slower than us
            self._pause = FIRST_PAUSE_S
        self._repair_from = now + self._pause

    def _handle_replaced_hosts_file(self, now: float) -> bool:
        """Return whether the hosts file has been replaced since the last check. The sandbox keeps us from opening the
        new one, so hand over to the next helper if there will be one."""
        hosts = self.tunnels.hosts
        if hosts is None:
            return False
        was_replaced = self._is_hosts_file_replaced
        self._is_hosts_file_replaced = hosts.is_replaced()
        # This needs an agent, because it is the agent's next connection that makes systemd start the next helper.
        can_restart = self.has_successor and self.agent is not None and now > self.lifetime.started + CHECK_INTERVAL_S
        if can_restart and hosts.has_replacement():
            log.warning("another file has replaced the hosts file; restarting to open it, while the tunnels stay up")
            self._advance_lifetime(Cause.RESTART)
        return self._is_hosts_file_replaced and not was_replaced

    def _update_record(self) -> None:
        """Save the blocked addresses. A full disk must not stop the tunnels, so a failure is only logged, and once."""
        if self.record is None:
            return
        try:
            self.record.update(self.tunnels.link.blocked, self.tunnels.transient)
        except OSError as error:
            if not self._is_record_stale:
                log.warning("cannot record the blocked addresses for the next boot: %s", error.strerror)
            self._is_record_stale = True
        else:
            self._is_record_stale = False
