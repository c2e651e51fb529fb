"""The agent's composition root. It builds the parts for one run, runs their tasks, and hands them gossip's events.

A run ends in one of two ways. The agent either leaves the mesh, or it detaches: it saves its state without telling the
other nodes, and the next agent finds the tunnels as they were.

    stop requested by              `wesher` with its own helper      the helper is a separate service
    the helper, as it exits        leave the mesh, then send BYE     the same
    `wesher leave`, or SIGUSR1     the same                          the same
    SIGTERM or SIGINT              the same                          detach, but leave if the helper stops within 1 s

The systemd units skip that second, because they stop the agent first, and with SIGUSR1 unless it is a restart.
"""

from __future__ import annotations

import asyncio
import logging
import socket
from collections.abc import Coroutine
from typing import Any, Final

from wesher.agent.address.addresses import Addresses
from wesher.agent.address.advertised import AddressGone
from wesher.agent.address.uplink import UplinkMonitor
from wesher.agent.api.handlers import ControlApi
from wesher.agent.core import Core
from wesher.agent.discovery.discovery import MemberDiscovery
from wesher.agent.discovery.missed_leaves import MissedLeaves
from wesher.agent.events import EventHistory, LogRateLimit, MemberLog
from wesher.agent.helper.client import HelperClient, HelperGone
from wesher.agent.helper.session import HelperSession
from wesher.agent.keys.keys import Keys
from wesher.agent.keys.original import OriginalSearch
from wesher.agent.leave import LeaveCommand
from wesher.agent.problems import ProblemMonitor, put_causes_first
from wesher.agent.signals import Signals
from wesher.agent.subnets import Subnets
from wesher.agent.swim.event import Event, PushPullFinished
from wesher.agent.tunnels.tunnels import Tunnels
from wesher.agent.waiting import wait_for_event
from wesher.common.config.agent import AgentConfig
from wesher.common.host.addresses import InterfaceReader, is_of_this_host
from wesher.common.host.clock import monotonic
from wesher.common.state.file import StateFile
from wesher.common.state.saved_state import SavedState
from wesher.common.wording.faults import Fault
from wesher.warden.protocol import Event as HelperEvent
from wesher.warden.service_manager import ServiceManager

HELPER_STOP_TIMEOUT_S: Final = 1.0
"""How long the helper has to report that it is being stopped too. Container engines signal both processes at once."""

JOIN_TIMEOUT_S: Final = 10.0
"""How long a service delays its readiness for the first tunnel. The other nodes may all be down."""

_JOIN_POLL_INTERVAL_S: Final = 0.05

_Task = Coroutine[Any, Any, None]

log = logging.getLogger("agent")


class Agent:
    """One run of the agent, once the `session` with the helper is open. `sockets` are gossip's UDP and TCP sockets.

    Each part is given the parts built before it. One that has to reach a later part is given a method of this class.
    """

    def __init__(
        self,
        config: AgentConfig,
        file: StateFile,
        saved: SavedState,
        helper: HelperClient,
        session: HelperSession,
        signals: Signals,
        service_manager: ServiceManager,
        sockets: tuple[socket.socket, socket.socket],
        interfaces: InterfaceReader,
    ) -> None:
        self._config = config
        self._helper = helper
        self._signals = signals
        self._service_manager = service_manager
        self._saved_local_node = saved.get_local_node(session.pinned.node_name)

        log_limit = LogRateLimit()
        self.history = EventHistory(self.list_problems)
        self.member_log = MemberLog(self.history)
        core = Core(config, file, saved, session, sockets, self._on_event)
        self.core = core
        self.monitor = ProblemMonitor(core, saved, log_limit)

        self.subnets = Subnets(core, self.history)
        self.tunnels = Tunnels(core, helper, saved.nodes, self.subnets.gateways, self._explain_absence)
        self.keys = Keys(core, helper, self.member_log, log_limit, self._on_statements_applied)
        self.original = OriginalSearch(core, helper, self._saved_local_node)

        self.addresses = Addresses(core, interfaces, self.tunnels.on_host_moved)
        self.discovery = MemberDiscovery.from_core(core, self.addresses.nat_detector.ask_before_join)
        self.uplink = UplinkMonitor(core.node, core.gossip, self._reconnect)
        self.missed_leaves = MissedLeaves(core, self.tunnels.release)

        self.leave = LeaveCommand(core.node, core.gossip, helper, signals, has_owner=bool(session.pinned.owners))
        self.api = ControlApi(
            core, helper, self.tunnels, self.keys, self.subnets, self.leave, self.history, self.list_problems
        )

    # --- from start to stop

    async def run(self) -> None:
        """Gossip until a stop is requested, then leave or detach.

        Raise HelperGone if the helper exits, and AddressGone if the host loses the address that gossip is bound to.
        """
        try:
            self.addresses.nat_detector.restore(self._saved_local_node)
            if await self._wait_until_admissible():
                await self._start_gossip()
                has_left = await self._run_tasks_then_stop_gossip()
            else:  # stopped before gossip began, so there is no leave to announce
                has_left = await self._should_leave()

            await self.core.local_node.save()
            if has_left:
                await self.leave.take_down_tunnels()
            else:
                self.leave.record_detach()
            self._helper.close()
        finally:
            self.leave.on_agent_stopped()

    async def _wait_until_admissible(self) -> bool:
        """Stay out of the mesh while another node may be using this node's key (keys/original.py).

        Return True once this node may take part, or False if a stop is requested first.
        """
        if not self.original.problem:
            return True

        self.core.gossip.start_dialling()
        await self._run_until_stopped(self._report_ready_while_out(), until=self.original.run())
        if self._signals.stop_requested.is_set():
            self._service_manager.send("STOPPING=1")
            self.core.gossip.stop()
            return False
        return True

    async def _start_gossip(self) -> None:
        """Get ready to join: resume relaying, save the claim to the overlay address, check the subnets, start gossip
        and detect NAT."""
        core = self.core
        if self._config.is_relay:
            self.tunnels.start_relay()
        await core.save_new_identity()
        await self.subnets.probe.check_all()  # so that the first message already advertises the subnets

        # Until NAT detection is done, drop the datagrams that arrive at the overlay address. Suppose that this node is
        # hidden, but has lost its state and doesn't know that yet. The members still ping it at its overlay address.
        # Its answers would show its underlay address, so the members would take it for another node with the same name.
        core.gossip.ignored_ip = core.local_node.session.address
        await core.gossip.start()
        log.debug("%s is %s", ascii(core.node.identity.name), core.local_node.session.address)
        await self.addresses.nat_detector.ask_before_join()
        core.gossip.ignored_ip = None

    async def _run_tasks_then_stop_gossip(self) -> bool:
        """Run all tasks until a stop request, announce a leave unless detaching, and return whether this node left."""
        try:
            await self._run_until_stopped(
                *self.tunnels.tasks(),
                *self.keys.tasks(self.tunnels.peer_sync.synced),
                self.core.local_node.keep_saving(),
                self.core.keep_trimming_caches(),
                self.discovery.run(),
                self.uplink.run(),
                self.missed_leaves.run(),
                *self.addresses.tasks(),
                self.subnets.probe.run(),
                self._report_ready_and_feed_watchdog(),
                self._handle_notices(),
            )

            self._service_manager.send("STOPPING=1")
            is_leaving = await self._should_leave()
            if is_leaving:
                await self._announce_leave_unless_name_taken()
        except AddressGone:
            # Without a leave, members would keep the old address until they declare this node failed.
            self.core.gossip.unbind()  # the bound socket can no longer send, so switch to an unbound one
            await self._announce_leave_unless_name_taken()
            raise
        finally:
            self.core.gossip.stop()
        return is_leaving

    async def _run_until_stopped(self, *coroutines: _Task, until: _Task | None = None) -> None:
        """Run `coroutines` until a stop is requested, one of them raises, or `until` returns.

        A coroutine may return early, and the others then go on. If the helper exits, save the state and raise
        HelperGone.
        """
        tasks = [asyncio.create_task(coroutine) for coroutine in coroutines]
        stop_conditions: list[asyncio.Task[Any]] = [asyncio.create_task(self._signals.stop_requested.wait())]
        if until is not None:
            stop_conditions.append(asyncio.create_task(until))

        waiting: set[asyncio.Future[Any]] = {*tasks, *stop_conditions, self._helper.gone}
        try:
            while not any(condition.done() for condition in stop_conditions):
                done, waiting = await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
                if self._helper.gone in done:
                    await self.core.local_node.save()  # the next helper keeps the tunnels of the saved members
                    raise HelperGone(self._helper.gone.result())
                for task in done:
                    task.result()  # raises the task's exception, if it has one
        finally:
            for task in (*tasks, *stop_conditions):
                task.cancel()

    async def _should_leave(self) -> bool:
        """Return whether to leave rather than detach, by the table above. This may wait to see if the helper stops."""
        if self._signals.is_leave_requested or not self._config.has_separate_helper:
            return True
        if not self._config.stops_before_helper:
            await wait_for_event(self._signals.helper_stopping, HELPER_STOP_TIMEOUT_S)
        return self._signals.helper_stopping.is_set()

    async def _announce_leave_unless_name_taken(self) -> None:
        if self.monitor.name_problem:  # members would believe that the other node with this name is leaving
            log.debug("leaving silently, because another node has this name")
            return
        await self.leave.announce_leave()

    # --- the service manager, signals and the helper

    async def _report_ready_while_out(self) -> None:
        """Report readiness and feed the watchdog if this node has to stay out of the mesh, so that the boot goes on.

        A service that failed instead would be restarted, and would forget that it is a copy of another node's disk.
        """
        await wait_for_event(self.original.is_settled, JOIN_TIMEOUT_S)
        if self.original.problem:
            self._service_manager.ready("running; see wesher status")
            await self._feed_watchdog()

    async def _report_ready_and_feed_watchdog(self) -> None:
        """Report readiness after the first peer sync, and then keep feeding the watchdog. A service that has no peers
        yet first waits for a tunnel."""
        await self.tunnels.peer_sync.synced.wait()
        if self._config.is_service and not self.core.local_node.session.active_peers:
            await self._wait_for_first_tunnel()
        self._service_manager.ready("in the mesh")
        await self._feed_watchdog()

    async def _feed_watchdog(self) -> None:
        """Feed the service manager's watchdog, if there is one, for as long as gossip's timer keeps firing.

        Where the helper is the service's main process, the helper feeds it instead, and needs a request from the agent
        as a sign of life.
        """
        while self._config.watchdog_interval:
            await self.core.gossip.wait_for_timer()
            self._service_manager.alive()
            if not self._config.has_separate_helper:
                await self._helper.ping()
            await asyncio.sleep(self._config.watchdog_interval / 4)

    async def _wait_for_first_tunnel(self) -> None:
        """Wait up to JOIN_TIMEOUT_S for a tunnel to a live member.

        The systemd units that start after this one rely on reaching the members by name. Don't wait if this node knows
        of no other node, or once a contact has turned it away for lack of approval.
        """
        if not self._config.join and not self.core.known_nodes.nodes:
            return

        deadline = monotonic() + JOIN_TIMEOUT_S
        while monotonic() < deadline:
            if any(member.name in self.tunnels.peer_sync.active_peers for member in self.core.node.get_live_others()):
                return
            if self.discovery.is_turned_away:
                ownership = self.core.local_node.ownership
                has_valid_certificate = bool(ownership.signed_addresses)
                is_certificate_required = not ownership.admits_unsigned
                if is_certificate_required and not has_valid_certificate:
                    return
            await asyncio.sleep(_JOIN_POLL_INTERVAL_S)

    async def _handle_notices(self) -> None:
        """Act on SIGHUP, and on the helper's reports that something has changed."""
        while True:
            match await self._signals.notices.get():
                case HelperEvent.RELOAD:
                    self._retry_discovery_on_reload()
                case HelperEvent.CHANGED:
                    self.tunnels.peer_sync.on_helper_changed()
                    self.uplink.on_host_changed()
                case HelperEvent.REPAIRED:
                    self.tunnels.peer_sync.on_interface_repaired()
                    self.uplink.on_host_changed()

    def _retry_discovery_on_reload(self) -> None:
        log.warning("reload: retrying all contacts and missing nodes now; changed options need a restart")
        self.discovery.retry_now()
        self._service_manager.reloaded()

    # --- what spans several parts

    def _on_event(self, event: Event) -> None:
        """Pass a gossip event to every part. After a successful push/pull, note in the history which problems have
        changed."""
        parts = (
            self.member_log,
            self.core,
            self.monitor,
            self.tunnels,
            self.keys,
            self.addresses,
            self.discovery,
            self.missed_leaves,
            self.leave,
        )
        for part in parts:
            part.on_event(event)
        if isinstance(event, PushPullFinished) and not event.failure:
            self.history.record_problem_changes()

    def _reconnect(self, *, was_away: bool) -> None:
        """Rejoin the mesh and test the tunnels, without waiting for any timeout.

        Do nothing if this is a public node that has lost its address, since it has to advertise another one instead
        (address/advertised.py).
        """
        node = self.core.node
        if node.identity.is_hidden or is_of_this_host(node.identity.own_ip):
            log.info("this host has woken up, or its network has changed; checking the tunnels")
            node.rejoin(monotonic())
            self.core.gossip.process_output()
            self.discovery.retry_now()
            self.tunnels.roaming.request_test(was_away=was_away)

    def list_problems(self) -> list[str]:
        """Return the encoded faults that `wesher status` lists as problems, in the order in which it shows them."""
        if self.original.problem:  # this node stays out of the mesh, because another may be using its key
            return [self.original.problem]

        monitor = self.monitor
        tunnels = self.tunnels
        owner_problems = self.keys.statements.problems
        # A clock that is behind the last run is only reported while peers ignore this node's handshakes.
        has_unanswered_handshakes = bool(tunnels.recovery.unanswered.public_keys)

        # Any of these would explain why a contact refuses this node.
        is_refusal_explained = bool(monitor.name_problem or monitor.clock_skew_problem or owner_problems)

        # A part that has no problem reports an empty string.
        reports = [
            monitor.egress_problem,
            monitor.name_problem,
            tunnels.conflicts.problem,
            self.addresses.advertiser.problem,
            monitor.clock_lag_problem if has_unanswered_handshakes else "",
            *monitor.list_reachability_problems(),
            monitor.clock_skew_problem,
            self.keys.rotation.problem,
            *owner_problems,
            *self.core.local_node.problems,
            *tunnels.peer_sync.problems,
            tunnels.sizes.problem,
            *self.subnets.report.problems,
        ]
        contact_problems = self.discovery.list_problems(is_refusal_explained=is_refusal_explained)
        reports += contact_problems
        if not contact_problems:  # a contact's problem takes precedence, and may itself be about another cluster key
            reports.append(monitor.other_key_problem)

        problems = [report for report in reports if report]
        return put_causes_first(problems, is_alone=not self.core.node.has_live_others())

    def _explain_absence(self, name: str) -> str:
        """Return the encoded fault that explains why the node `name` isn't a member, or an empty string."""
        if name in self.monitor.clock_skew.list_names(monotonic()):
            return Fault.CLOCK.encode()
        return self.keys.statements.explain_absence(name) or self.missed_leaves.describe_leave(name)

    def _on_statements_applied(self) -> None:
        """Act on new approvals and revocations from the owners.

        The peers are synced again, because a revocation may hit a peer that gossip no longer lists. If this node has
        just been admitted, it moves to the address in its certificate if that is another one, and then joins the
        members that have turned it away.
        """
        self.tunnels.peer_sync.request_sync()
        self.tunnels.conflicts.on_members_changed()
        if not self.core.node.has_live_others() and not self.core.local_node.ownership.is_refused:
            self.discovery.retry_now()
