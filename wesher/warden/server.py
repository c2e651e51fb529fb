"""The warden's main loop: it serves agents one at a time, and handles signals and changes to the host.

A second agent has to wait until the first has disconnected. schedule.py decides when the host is checked, and
lifetime.py when the warden exits.
"""

import errno
import os
import select
import signal
import socket
import struct
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Final

from wesher.warden import protocol
from wesher.warden.helper_client import Helper
from wesher.warden.lifetime import NEVER, Cause, Lifetime
from wesher.warden.log import Log
from wesher.warden.mesh import Mesh
from wesher.warden.passed_fds import refuse_passed_fds
from wesher.warden.protocol import Event, Op
from wesher.warden.repairs import Repairs
from wesher.warden.schedule import CHECK_INTERVAL_S, Schedule
from wesher.warden.service_manager import ServiceManager

if TYPE_CHECKING:  # a node that can't be given access rules doesn't load it
    from wesher.warden.reload import Reloader

SIGNALS: Final = {
    signal.SIGTERM: Cause.STOP,
    signal.SIGINT: Cause.STOP,
    signal.SIGUSR2: Cause.RESTART,  # the units' RestartKillSignal=, and the images' STOPSIGNAL
    signal.SIGHUP: Cause.RELOAD,
}

_UCRED: Final = struct.Struct("=iii")  # pid, uid, gid

_INOTIFY_EVENT: Final = struct.Struct("4x I 8x")  # the mask; events for a watched file have no name
_IN_CLOSE_WRITE: Final = 8


def catch_signals() -> socket.socket:
    """Return a socket that delivers each of SIGNALS as one byte, so that a single loop can wait for everything. Call
    this before entering the sandbox."""
    receiver, sender = socket.socketpair(type=socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
    for number in SIGNALS:
        signal.signal(number, lambda *_: None)  # Python writes to the wakeup fd only for signals that have a handler
    signal.set_wakeup_fd(sender.detach(), warn_on_full_buffer=False)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, SIGNALS)  # the launcher has blocked them
    return receiver


@dataclass(eq=False)
class Server:
    """The loop that serves agents: either the one that the launcher started, or those that connect to `listener`."""

    mesh: Mesh
    lifetime: Lifetime
    manager: ServiceManager
    signals: socket.socket
    log: Log
    agent: socket.socket | None = None  # the current agent; at first the launcher's, if there is one
    listener: socket.socket | None = None
    agent_uid: int = -1  # the only user who may connect to `listener`
    hosts_watch: int | None = None  # readable once another program has written or replaced the hosts file
    removals: int | None = None  # gets a byte whenever that has cost a name, for `wesher status --check`
    resolv_conf_watch: int | None = None  # readable once that file has been written or replaced
    reloader: "Reloader | None" = None
    helper: Helper | None = None
    wireguard_go_lifeline: socket.socket | None = None  # readable once wireguard-go has exited
    is_hosts_file_replaced: bool = False

    _schedule: Schedule = field(default_factory=Schedule)
    _watchdog_at: float = NEVER
    _seen_changes: int = 0
    _has_host_changed: bool = False  # since the last check
    _pending_news: set[Event] = field(default_factory=set)  # the events that were sent since the agent's last request
    _refused_uids: set[int] = field(default_factory=set)  # each is logged only once

    def __post_init__(self) -> None:
        self._repairs = Repairs(self.mesh)

    def run(self) -> None:
        """Serve agents until `lifetime` is over. The caller then takes everything down.

        Raises Violation if an agent breaks the protocol, TunnelsLost if the link or its key is gone, and HelperGone.
        """
        self._check()
        if self.agent is not None:
            self._attach_agent(self.agent)
        else:
            # The previous helper's tunnels must not stay up forever without an agent. So if there are any, start the
            # same countdown as when an agent disconnects.
            if self.mesh.unconfirmed:
                self._advance_lifetime(Cause.DISCONNECT)
            self.manager.ready("waiting for the agent")
            self._ping_watchdog()

        while time.monotonic() < self.lifetime.end_at:
            if time.monotonic() >= self._watchdog_at:
                self._ping_watchdog()
            if time.monotonic() >= self._schedule.check_at:
                self._check()
            self._wait_and_handle()
            self._notice_changes()

    def _wait_and_handle(self) -> None:
        """Wait until a socket or another source is readable, or until the next deadline. If several sources are
        readable, handle only the one with the highest priority."""
        handlers = self._choose_handlers()
        poller = select.poll()
        for source in handlers:
            poller.register(source, select.POLLIN)
        poller.register(self.mesh.host.notifications, select.POLLIN)  # only ends the wait; `_notice_changes` reads it

        deadline = min(self.lifetime.end_at, self._schedule.check_at, self._watchdog_at)
        timeout_ms = max(0.0, deadline - time.monotonic()) * 1000
        events_by_fd = dict(poller.poll(timeout_ms))

        for source, handler in handlers.items():  # in order of priority
            fd = source if isinstance(source, int) else source.fileno()
            if fd in events_by_fd:
                handler()
                return

    def _choose_handlers(self) -> dict[socket.socket | int, Callable[[], None]]:
        """Return the sources to wait for, each with its handler, in order of priority: signals come before requests."""
        handlers: dict[socket.socket | int, Callable[[], None]] = {self.signals: self._on_signal}
        if self.helper is not None:
            handlers[self.helper.socket] = self.helper.ping  # which raises HelperGone
        if self.hosts_watch is not None:
            handlers[self.hosts_watch] = partial(self._on_hosts_file_written, self.hosts_watch)
        if self.resolv_conf_watch is not None:
            handlers[self.resolv_conf_watch] = partial(self._on_resolv_conf_written, self.resolv_conf_watch)
        if self.wireguard_go_lifeline is not None and not self.mesh.is_down:
            handlers[self.wireguard_go_lifeline] = self._on_wireguard_go_gone

        if self.agent is not None:
            handlers[self.agent] = partial(self._on_request, self.agent)
        elif self.listener is not None and not self.mesh.is_down:
            handlers[self.listener] = partial(self._on_connection, self.listener)
        return handlers

    def _on_wireguard_go_gone(self) -> None:
        if self.helper is not None:
            self.helper.ping()  # a dying helper closes the lifeline too, sometimes before its own socket
        self._advance_lifetime(Cause.WIREGUARD_GONE)

    def _advance_lifetime(self, cause: Cause) -> None:
        self.lifetime = self.lifetime.after(cause, time.monotonic())

    def _ping_watchdog(self) -> None:
        self.manager.alive()
        if self.manager.interval:
            self._watchdog_at = time.monotonic() + self.manager.interval / 3
        else:
            self._watchdog_at = NEVER

    # --- agents

    def _on_connection(self, listener: socket.socket) -> None:
        """Accept a connection if it comes from the agent's uid."""
        try:
            agent, _ = listener.accept()
        except OSError:  # the agent disconnected while it was waiting
            return

        credentials = agent.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _UCRED.size)
        _, uid, _ = _UCRED.unpack(credentials)
        if uid != self.agent_uid:
            agent.close()
            if uid not in self._refused_uids:
                self.log.warning(f"refused a connection from uid {uid}, which is not the agent's; see --agent-uid")
                self._refused_uids.add(uid)
            return

        self.manager.send("STATUS=serving the agent")
        self._attach_agent(agent)

        # Opening a replaced hosts file takes a restart, and we restart only while an agent is connected. The agent may
        # be away at every periodic check, so take the chance now.
        if self.is_hosts_file_replaced:
            self._handle_replaced_hosts_file()

    def _attach_agent(self, agent: socket.socket) -> None:
        agent.setblocking(False)  # noqa: FBT003 - it takes no keywords
        refuse_passed_fds(agent)
        self.agent = agent
        # A new agent reads everything anyway. Marking both events as sent suppresses them until its first request.
        self._pending_news = {Event.CHANGED, Event.REPAIRED}
        self._advance_lifetime(Cause.CONNECT)

    def _on_request(self, agent: socket.socket) -> None:
        """Receive one request and answer it, or notice that the agent has gone. Raises Violation if it is invalid."""
        # With recv instead of recvmsg, the kernel drops any passed file descriptors. An empty packet counts as EOF.
        try:
            request = agent.recv(protocol.MAX_REQUEST_BYTES + 1)  # the extra byte reveals a request that is too long
        except ConnectionResetError:  # the agent exited without reading a reply
            request = b""

        if not request:
            self._detach_agent()
            return
        if request[0] != protocol.VERSION:  # probably an unfinished upgrade, so the tunnels stay up
            self.log.error("the agent uses a different protocol version; restart wesher-privhelper")
            # We can't decode the request, but a reply must name an operation. An agent's first request is a READ.
            self._send(protocol.encode_reply(Op.READ, errno=errno.EPROTONOSUPPORT))
            self._detach_agent()
            return

        op, arguments = protocol.decode_request(request, has_owner=bool(self.mesh.pinned.owners))
        self._answer_request(op, arguments)

    def _answer_request(self, op: Op, arguments: tuple[object, ...]) -> None:
        """Carry out a decoded request, send the reply and any news, and keep the service manager informed."""
        try:
            reply = protocol.encode_reply(op, self.mesh.handle(op, arguments))
        except OSError as error:
            reply = protocol.encode_reply(op, errno=error.errno or errno.EIO)
        if op is Op.BYE:
            self._advance_lifetime(Cause.BYE)
        self._send(reply)

        self._pending_news.clear()  # the request shows that the agent is reading, so each event may be sent again
        if self.mesh.has_news:
            self._send_news(Event.CHANGED)

        is_agent_in_our_service = self.listener is None  # an agent in a service of its own would connect to `listener`
        if is_agent_in_our_service:  # so we report to the service manager for both processes
            self.manager.alive()  # a request shows that the agent is alive, so the watchdog covers both processes
            if op is Op.WRITE_HOSTS:  # the agent sends this once it has set all its peers
                self.manager.ready("in the mesh")

    def _send_news(self, event: Event) -> None:
        """Send `event`, but at most once between two requests, so that news can't fill a slow agent's socket."""
        self.mesh.has_news = False
        if event not in self._pending_news and not self.mesh.is_down:
            self._pending_news.add(event)
            self._send(protocol.encode_reply(event))

    def _send(self, data: bytes) -> None:
        """Send `data` to the agent, if there is one, without waiting. An agent that doesn't read is disconnected."""
        if self.agent is None:
            return
        try:
            self.agent.send(data, socket.MSG_DONTWAIT | socket.MSG_NOSIGNAL)
        except BlockingIOError:
            self.log.error("the agent is not reading its replies; disconnecting it")
            self._detach_agent()
        except (BrokenPipeError, ConnectionResetError):  # the latter if it left a message unread
            self._detach_agent()

    def _detach_agent(self) -> None:
        if self.agent is None:
            return
        self.agent.close()
        self.agent = None
        self._advance_lifetime(Cause.DISCONNECT)

        # An agent that the launcher has started shares our log, and says there itself why it has gone.
        if self.listener is not None and not self.mesh.is_down:
            self.log.warning("the agent has disconnected")
            self.manager.send("STATUS=waiting for the agent")

    # --- signals

    def _on_signal(self) -> None:
        received_numbers = self.signals.recv(4096)
        for number, cause in SIGNALS.items():
            if number not in received_numbers:
                continue
            if cause is Cause.RELOAD:
                self._reload()
            else:
                self._begin_stopping(cause)

    def _reload(self) -> None:
        """Load root's new access rules. Without any, pass SIGHUP on to the agent, and report the reload as complete."""
        if self.reloader is not None and self.reloader.reload(self.mesh):
            self._send_news(Event.CHANGED)  # the agent reports on the rules in our greeting
            return

        if not self.lifetime.hands_over:
            self._send(protocol.encode_reply(Event.RELOAD))
        if not self.lifetime.is_stopping:
            self.manager.reloaded()

    def _begin_stopping(self, cause: Cause) -> None:
        """Schedule the exit, tell the service manager, and ask the agent to stop unless this is a handover."""
        if not self.lifetime.is_stopping:
            self.manager.send("STOPPING=1")
        self._advance_lifetime(cause)
        if not self.lifetime.hands_over:  # during a handover, the agent must stay in the mesh
            self._send(protocol.encode_reply(Event.TERMINATE))

    # --- changes by other programs

    def _notice_changes(self) -> None:
        """Read the kernel's notifications, and bring the next check forward if any of them is relevant."""
        count = self.mesh.host.count_changes()
        if count != self._seen_changes:
            self._seen_changes = count
            self._has_host_changed = True
            self._schedule.on_change(time.monotonic())

    def _check(self) -> None:
        """Check the host, schedule the next check, and tell the agent what it needs to know. Raises TunnelsLost if the
        link or its key is gone."""
        began = time.monotonic()
        has_found_fault = self._check_and_log(may_repair=self._schedule.may_repair(began))

        # The schedule waits longer between checks if there are many peers. A hostile agent could add peers to delay the
        # check that drops the `unconfirmed` ones, such as the previous helper's, after their deadline. So while any
        # peer is unconfirmed, we schedule as if there were no peers.
        peer_count = 0 if self.mesh.unconfirmed else len(self.mesh.peers.by_key)
        self._schedule.on_checked(began, time.monotonic(), has_found=has_found_fault, peer_count=peer_count)

        if self.mesh.host.has_lost_resolvers and self._may_hand_over():
            self.log.warning("another file has replaced resolv.conf; restarting to open it, while the tunnels stay up")
            self._advance_lifetime(Cause.RESTART)

        is_newly_replaced = self._handle_replaced_hosts_file()
        if is_newly_replaced or has_found_fault:  # in both cases, the agent should set everything again
            self._send_news(Event.REPAIRED)
        elif self._has_host_changed or self.mesh.has_news:
            self._send_news(Event.CHANGED)
        self._has_host_changed = False

    def _check_and_log(self, *, may_repair: bool) -> bool:
        """Run the check of repairs.py, log its outcome, and return whether it has repaired something or failed."""
        try:
            repaired = self._repairs.check(may_repair=may_repair)
        except OSError as error:
            if may_repair:  # while repairs are paused, so is this message, or a lasting fault would flood the log
                self.log.error(f"cannot repair the network settings: {error.strerror}")
            return True

        if repaired:
            self.log.warning("repaired: " + ", ".join(repaired))
        return bool(repaired)

    def _on_resolv_conf_written(self, watch: int) -> None:
        os.read(watch, 4096)
        self.mesh.host.note_change()

    def _on_hosts_file_written(self, watch: int) -> None:
        """Restore the names as soon as another program has written the hosts file. A check could be minutes away, and
        until then, programs would follow the DNS."""
        events = _INOTIFY_EVENT.iter_unpack(os.read(watch, 4096))
        is_newly_replaced = self._handle_replaced_hosts_file()
        if is_newly_replaced:
            self._send_news(Event.REPAIRED)

        has_writer_finished = any(mask & _IN_CLOSE_WRITE for (mask,) in events)
        if has_writer_finished:
            with suppress(OSError):  # the next check tries again
                self._restore_names()

    def _restore_names(self) -> None:
        """Write the names again, and report what the other program has changed. Raises OSError."""
        former_report = self.mesh.names.report
        was_missing = self.mesh.write_names()
        if self.mesh.names.report != former_report:  # the operator has taken a name, or given it back
            self._send_news(Event.CHANGED)
        elif was_missing:
            self.log.warning("repaired: the names in the hosts file")
            if self.removals is not None:
                os.write(self.removals, b"!")  # `wesher status --check` counts the bytes in this file

    def _handle_replaced_hosts_file(self) -> bool:
        """Notice if the hosts file has been replaced or deleted, and restart to open a replacement if we may.

        Return whether this call is the first to notice.
        """
        hosts = self.mesh.names.hosts
        if hosts is None:
            return False
        was_replaced = self.is_hosts_file_replaced
        self.is_hosts_file_replaced = hosts.is_replaced()
        is_newly_replaced = self.is_hosts_file_replaced and not was_replaced

        # The sandbox keeps us from opening the new file. So we exit, and the next helper takes over the tunnels and
        # opens it. If the file was only deleted, there is nothing to open.
        if self._may_hand_over() and hosts.has_replacement():
            self.log.warning(
                "another file has replaced the hosts file; restarting to open it, while the tunnels stay up"
            )
            self._advance_lifetime(Cause.RESTART)
        return is_newly_replaced

    def _may_hand_over(self) -> bool:
        """Return whether we may exit of our own accord now, and leave the tunnels to the next helper."""
        # Without an agent, the tunnels are removed after a countdown. A restart would only start that countdown again.
        if self.agent is None:
            return False
        has_run_long_enough = time.monotonic() > self.lifetime.started + CHECK_INTERVAL_S
        return self.lifetime.has_successor and has_run_long_enough
