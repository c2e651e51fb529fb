"""The agent's composition root: it makes the parts of one run, and connects them.

At its end, an agent leaves the mesh, or it detaches: it saves its state, and announces no leave. After a detach, the
next agent finds the tunnels as they were.

    asked to stop by               `wesher` with its own helper      the helper is a separate service
    the helper, which ends too     leave the mesh, then send BYE     the same
    `wesher leave`, or SIGUSR1     the same                          the same
    SIGTERM or SIGINT              the same                          detach, but leave if the helper ends within 1 s
"""

from __future__ import annotations

import asyncio
import logging
import random
import secrets
import socket
from collections.abc import Coroutine
from dataclasses import replace
from typing import Any, Final

from privhelper.protocol import Event
from privhelper.service_manager import ServiceManager
from wesher.agent.address.advertised import AddressAdvertiser, AddressGone
from wesher.agent.address.members import MemberAddresses
from wesher.agent.address.outer import OuterAddress
from wesher.agent.api.routes import ControlApi
from wesher.agent.api.topology import TopologyQuery
from wesher.agent.config import AgentConfig
from wesher.agent.discovery import MemberDiscovery
from wesher.agent.events import EventHistory, LogRateLimit, MemberLog
from wesher.agent.keys.exchange import KeyExchange
from wesher.agent.keys.rotation import KeyRotation
from wesher.agent.keys.statements import StatementExchange
from wesher.agent.leave import LeaveCommand, StopRequest
from wesher.agent.local_node import LocalNode, encode_own_metadata
from wesher.agent.problems import (
    ClockSkewMonitor,
    ReachabilityMonitor,
    describe_lag,
    find_last_run,
    find_missing_public_peer,
    find_missing_relay,
)
from wesher.agent.relay import PacketRelay
from wesher.agent.relay_indexes import RelayIndexFile
from wesher.agent.state import StateFile
from wesher.agent.subnets import SubnetProbe, SubnetReport
from wesher.agent.transport import GossipTransport
from wesher.agent.tunnels.address_conflict import AddressConflictResolver
from wesher.agent.tunnels.gateways import SubnetGateways
from wesher.agent.tunnels.go_sessions import GoSessionRenewal
from wesher.agent.tunnels.helper_client import HelperClient, HelperGone
from wesher.agent.tunnels.helper_protocol import GetActivePeers
from wesher.agent.tunnels.peer_sync import PeerSync
from wesher.agent.tunnels.reports import OwnHandshakes, TunnelReporter
from wesher.agent.tunnels.session import HelperSession
from wesher.agent.waiting import wait_for_event
from wesher.faults import Fault, read_fault
from wesher.host.addresses import InterfaceReader, read_index
from wesher.host.clock import monotonic, seconds_since_2020
from wesher.mesh.cluster_keys import ClusterKeys
from wesher.mesh.known_nodes import KnownNodes
from wesher.mesh.metadata import AddressClaim, MetaFormat, is_hidden, is_same_node
from wesher.mesh.metadata_format_selection import MetaFormatSelector
from wesher.mesh.own_address import MoveBackoff, choose_first_incarnation
from wesher.mesh.ownership import Ownership
from wesher.mesh.retention import RetainedPeers, restore_saved_peers
from wesher.mesh.saved_state import SavedState, StateError
from wesher.swim.config import SwimConfig
from wesher.swim.event import (
    AddressesChanged,
    ClockSkewDetected,
    KeyRecordReceived,
    LeaveFinished,
    LocalNodeSuspected,
    MemberEvicted,
    MemberForgotten,
    MemberGone,
    MemberJoined,
    MemberSuspected,
    MemberUpdated,
    NameConflictDetected,
    NamesakeRefuted,
    PingMissed,
    PingsMissed,
    PushPullFinished,
    ReportRequested,
    StatementsReceived,
    UnsignedNodeIgnored,
)
from wesher.swim.event import Event as SwimEvent
from wesher.swim.member import Identity
from wesher.swim.node import Node
from wesher.text import escape_name
from wesher.wire.extensions import AddressRequest, HandshakeRequest, KeyRequest, TunnelRequest
from wesher.wire.keyring import Keyring

HELPER_STOP_TIMEOUT_S: Final = 1.0
"""Seconds in which the helper can report that it is being stopped too. Container engines signal both at once."""

JOIN_TIMEOUT_S: Final = 10.0
"""How long a service delays its readiness for the first tunnel. The other nodes may all be down."""

_JOIN_POLL_INTERVAL_S: Final = 0.05

_NO_SUCH_PART: Final = 0xFFFF

log = logging.getLogger("agent")


class Agent:
    """One run of the agent, after `session` with the helper was opened. `sockets` are gossip's UDP and TCP sockets."""

    def __init__(
        self,
        config: AgentConfig,
        file: StateFile,
        saved: SavedState,
        helper: HelperClient,
        session: HelperSession,
        stop: StopRequest,
        service_manager: ServiceManager,
        sockets: tuple[socket.socket, socket.socket],
        interfaces: InterfaceReader,
    ) -> None:
        assert saved.cluster_key is not None  # noqa: S101 - prepare_state sets it
        self._config = config
        self._file = file
        self._helper = helper
        self._stop = stop
        self._stop.on_reload = self.reload
        self._service_manager = service_manager
        self._rng = rng = random.Random(secrets.randbits(128))  # noqa: S311 - it chooses peers, and makes no secret
        self._log_limit = LogRateLimit()
        self._events = EventHistory(self._get_problems)
        self._member_log = MemberLog(self._events)
        self._clock_skew = ClockSkewMonitor()
        self._last_run = find_last_run(saved) if session.pinned.owners else 0  # without an owner, the key is new
        self._reachability = ReachabilityMonitor()
        self._name_problem = ""  # the fault if members know another node by this node's name
        self._reload_task: asyncio.Task[None] | None = None
        today = seconds_since_2020()
        self._saved_own = own = saved.get_local_node(session.pinned.node_name)
        # A claim must be on the disk before it is announced.
        self._is_claim_saved = own is not None and AddressClaim(own.attempt, own.claim_time) == session.claim
        # This node, its peers, and as many members again without a tunnel, so that `wesher status` can name them.
        max_members = 1 + 2 * session.pinned.max_peers
        self._known_nodes = known_nodes = KnownNodes(
            saved.nodes,
            own_name=session.pinned.node_name,
            forget_after=config.forget_after,
            max_nodes=max_members,
            now=today,
        )
        keys = saved.keys or ClusterKeys.from_key(saved.cluster_key)
        setting = None if config.meta_format == "auto" else MetaFormat(config.meta_format)
        meta_format = MetaFormatSelector(setting, saved.meta_format)
        self._ownership = ownership = Ownership(session.pinned, session.pinned.public_key, session.address, saved)
        own_meta = encode_own_metadata(
            session, meta_format.current, keys.fingerprints, ownership.certificate, is_relay=config.is_relay
        )
        self._node = node = Node(
            replace(SwimConfig.profile(config.profile), max_members=max_members),
            Keyring(keys.open_keys),
            Identity(session.pinned.node_name, config.advertised_addr, config.cluster_port),
            meta=own_meta,
            incarnation=choose_first_incarnation(saved, session.pinned.node_name, today),
            now=monotonic(),
            seconds_since_2020=today,
            rng=rng,
            nonce=lambda: secrets.token_bytes(12),
            ended_incarnations=saved.ended_incarnations,
            seniority=known_nodes.seniority,
            is_admitted=ownership.is_admitted,
            is_hidden=is_hidden,
            is_same_node=is_same_node,
        )
        self._gossip = gossip = GossipTransport(node, *sockets, self._on_event)
        self._relay_indexes = RelayIndexFile(f"{config.state_file}.relay")
        self._local_node = local_node = LocalNode(
            node, gossip, file, known_nodes, session, keys, meta_format, ownership
        )
        self._network_probe = SubnetProbe(session.pinned.interface, config.routes, local_node.set_networks)
        # The parts that follow gossip.
        self._key_rotation = KeyRotation(node, local_node, known_nodes, self._log_limit, self._events)
        self._outer_address = OuterAddress(config, node, gossip, local_node, known_nodes, rng)
        self._address_advertiser = AddressAdvertiser(
            config, interfaces, node, gossip, local_node, known_nodes, self._on_host_address_changed, rng
        )
        addresses = MemberAddresses(node.identity, session.pinned.accepted_subnets)
        self._discovery = MemberDiscovery(
            config, node, local_node, known_nodes, rng, addresses, self._outer_address.ask_before_join
        )
        self._leave_command = LeaveCommand(node, gossip, helper, stop)
        # The parts that use the helper.
        self._retained = RetainedPeers(config.retain_failed, node.is_takeover_pending)
        self._retained.adopt(restore_saved_peers(saved.nodes, session.pinned, alive_since=today - config.retain_failed))
        self._retained.adopt(session.active_peers.values())
        gateways = SubnetGateways(node, known_nodes, session.pinned.accept_routes, config.routes)
        self._peer_sync = PeerSync(helper, node, local_node, self._retained, gossip, gateways, known_nodes)
        self._statement_exchange = StatementExchange(
            node, gossip, local_node, known_nodes, helper, self._peer_sync, self._member_log, rng
        )
        self._key_exchange = KeyExchange(
            node,
            gossip,
            local_node,
            helper,
            self._key_rotation,
            self._statement_exchange.on_statements_received,
            rng,
        )
        self._statement_exchange.on_changed = self._key_exchange.on_statements_changed
        self._go_session_renewal = GoSessionRenewal(node, gossip, local_node, helper, self._peer_sync)
        self._address_conflict_resolver = AddressConflictResolver(
            helper,
            node,
            local_node,
            self._peer_sync,
            known_nodes,
            MoveBackoff(rng),
            [route.network for route in config.routes],
        )
        handshakes = OwnHandshakes(helper, self._peer_sync)
        self._tunnel_reporter = TunnelReporter(
            node,
            gossip,
            local_node,
            self._peer_sync,
            handshakes,
            self._explain_absence,
        )
        self.api = ControlApi(
            node=node,
            gossip=gossip,
            local_node=local_node,
            helper=helper,
            peer_sync=self._peer_sync,
            known_nodes=known_nodes,
            topology_query=TopologyQuery(node, gossip, self._tunnel_reporter, rng),
            handshakes=handshakes,
            key_rotation=self._key_rotation,
            leave_command=self._leave_command,
            statement_exchange=self._statement_exchange,
            get_problems=self._get_problems,
            events=self._events,
            network_report=SubnetReport(node, self._peer_sync.gateways, self._network_probe, self._events),
            started_at=monotonic(),
            contacts=config.join,
        )

    def on_helper_event(self, event: Event) -> None:
        """Handle an event that the helper sends without a request."""
        match event:
            case Event.TERMINATE:
                self._stop.on_helper_event(event)
            case Event.RELOAD:
                self.reload()
            case Event.REPAIRED:
                self._peer_sync.paths.reopen()  # if WireGuard had another port, peers have learned that one
                self._peer_sync.request_sync(resend=True)

    def reload(self) -> None:
        """After SIGHUP, try missing members and contacts at once, and read new cluster keys from the state file."""
        log.warning(
            "reload: wesher tries all contacts and missing members now, and reads the keys of the state file; other "
            "options need a restart"
        )
        self._reload_task = asyncio.create_task(self._reload_keys())
        self._discovery.retry_now()
        self._service_manager.reloaded()

    async def _reload_keys(self) -> None:
        """Merge the keys of the state file, because an operator may have put a new one there."""
        try:
            saved = await asyncio.get_running_loop().run_in_executor(None, self._file.load)
        except StateError as error:
            log.warning("state file %s: %s; its keys are not used", self._file.path, error)
            return
        if saved is not None and saved.cluster_key is not None:
            self._key_rotation.merge_saved_keys(saved.keys or ClusterKeys.from_key(saved.cluster_key))

    async def run(self) -> int:
        """Gossip until a stop is requested, then leave or detach. Return the exit status. Raise HelperGone if the
        helper ends, and AddressGone if the host loses the address that gossip is bound to."""
        try:
            await self._run_node()
        finally:
            self._leave_command.on_agent_stopped()
        return 0

    async def _run_node(self) -> None:
        if self._config.is_relay:
            self._start_relay()
        self._outer_address.restore(self._saved_own)
        if not self._is_claim_saved:
            await self._local_node.save()
        await self._network_probe.ask_all()  # so the first message has the networks
        # Members ping a hidden node through its tunnels. If it has lost its state, it does not know yet that it is
        # hidden. From an answer, they would learn its own address, and take it for another node with this name.
        self._gossip.ignored_ip = self._local_node.session.address
        await self._gossip.start()
        log.debug("%s is %s", ascii(self._node.identity.name), self._local_node.session.address)
        await self._outer_address.ask_before_join()
        self._gossip.ignored_ip = None
        try:
            await self._run_until_stopped(
                [
                    self._peer_sync.run(),
                    self._peer_sync.paths.run(),
                    self._address_conflict_resolver.run(),
                    self._go_session_renewal.run(),
                    self._key_rotation.run(),
                    self._statement_exchange.run(),
                    self._key_exchange.run(),
                    self._local_node.keep_saving(),
                    self._relay_indexes.keep_saving(),
                    self._discovery.run(),
                    self._address_advertiser.run(),
                    self._outer_address.run(),
                    self._network_probe.run(),
                    self._send_heartbeats(),
                ]
            )
            self._service_manager.send("STOPPING=1")
            is_leaving = (
                self._stop.is_leave_requested
                or not self._config.has_separate_helper
                or await self._wait_for_helper_stop()
            )
            if is_leaving:
                await self._leave()
        except AddressGone:
            # Without a leave, members keep the old address until they consider this node failed.
            self._gossip.unbind()
            await self._leave()
            raise
        finally:
            self._gossip.stop()
        await self._local_node.save()
        if is_leaving:
            await self._leave_command.take_down_tunnels()
        else:
            self._leave_command.detach()
        self._helper.close()

    def _start_relay(self) -> None:
        """Resume relaying for the peers that the helper has kept, without waiting for gossip to confirm them."""
        session, indexes = self._local_node.session, self._relay_indexes
        relay = PacketRelay(session.pinned.wireguard_port, indexes.load(), indexes.add)
        self._gossip.start_relay(relay, read_index(session.pinned.interface))
        self._gossip.set_relay_clients(session.active_peers.values())

    async def _run_until_stopped(self, work: list[Coroutine[Any, Any, None]]) -> None:
        """Run the coroutines `work` at the same time until a stop is requested. Raise HelperGone if the helper ends, or
        the error of a coroutine that fails."""
        tasks = [asyncio.create_task(part) for part in work]
        stopping = asyncio.create_task(self._stop.requested.wait())
        waiting: set[asyncio.Future[Any]] = {*tasks, stopping, self._helper.gone}
        try:
            while not stopping.done():
                done, waiting = await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
                if self._helper.gone in done:
                    await self._local_node.save()  # the next helper keeps the tunnels of the saved members
                    raise HelperGone(self._helper.gone.result())
                for task in done:
                    task.result()  # raises the task's error; a task may also end without one
        finally:
            for task in (*tasks, stopping):
                task.cancel()

    async def _send_heartbeats(self) -> None:
        """Report to the service manager that the node is ready. If a watchdog would restart the service, report to it
        that the agent is alive, as long as gossip's timer runs. If the helper is the service, it reports that."""
        await self._peer_sync.synced.wait()
        if self._config.is_service and not self._local_node.session.active_peers:
            await self._wait_for_first_tunnel()
        self._service_manager.ready("in the mesh")
        while self._config.watchdog_interval:
            await self._gossip.wait_for_timer()
            self._service_manager.alive()
            if not self._config.has_separate_helper:
                await self._helper.ask(GetActivePeers(_NO_SUCH_PART))  # a request with an empty answer
            await asyncio.sleep(self._config.watchdog_interval / 4)

    async def _wait_for_first_tunnel(self) -> None:
        """Return once a live member has its tunnel and its name, which units after wesher.service rely on."""
        has_others = bool(self._config.join or self._known_nodes.nodes)
        deadline = monotonic() + JOIN_TIMEOUT_S
        while has_others and monotonic() < deadline:
            if any(member.name in self._peer_sync.active_peers for member in self._node.get_live_others()):
                return
            await asyncio.sleep(_JOIN_POLL_INTERVAL_S)

    async def _wait_for_helper_stop(self) -> bool:
        """Return whether the helper is being stopped too. Then the whole node ends, and must leave."""
        await wait_for_event(self._stop.requested_by_helper, HELPER_STOP_TIMEOUT_S)
        return self._stop.requested_by_helper.is_set()

    async def _leave(self) -> None:
        if self._name_problem:  # members would believe that the other node with this name leaves
            log.debug("leaving without an announcement, because another member has this name")
            return
        await self._leave_command.announce_leave()

    def _get_problems(self) -> list[str]:
        """Return the faults of this node that `wesher status` shows nowhere else."""
        clock_problem = self._clock_skew.describe_problem(monotonic())
        owner_problems = self._statement_exchange.problems
        members, active_names = self._node.members(), self._peer_sync.active_peers
        neighbours = [member.name for member in members if self._node.locate(member) != member.endpoint]
        problems = [
            self._name_problem,
            self._address_conflict_resolver.problem,
            self._address_advertiser.problem,
            self._reachability.describe_problem(self._node.identity, monotonic()),
            find_missing_relay(self._node.identity, members, neighbours, monotonic()),
            self._local_node.session.pinned.chooses_peers
            and self._peer_sync.synced.is_set()
            and find_missing_public_peer(self._node.identity, members, active_names),
            clock_problem,
            describe_lag(self._last_run, seconds_since_2020()),
            self._key_rotation.problem,
            self._key_exchange.problem,
            *owner_problems,
            *self._local_node.problems,
            *self._peer_sync.problems,
            *self.api.network_report.problems,
            *self._helper.problems,
            *self._discovery.list_problems(
                is_refusal_explained=bool(self._name_problem or clock_problem or owner_problems)
            ),
        ]
        return [problem for problem in problems if problem]

    def _explain_absence(self, name: str) -> str:
        """Return the fault because of which gossip ignores the node `name`, or an empty text."""
        if name in self._clock_skew.list_names(monotonic()):
            return Fault.CLOCK.encode()
        return self._statement_exchange.explain_absence(name)

    # --- events of gossip

    def _on_event(self, event: SwimEvent) -> None:
        self._member_log.on_event(event)
        self._go_session_renewal.on_event(event)
        match event:
            case MemberJoined() | MemberUpdated() | MemberGone() | MemberEvicted():
                self._on_member_changed(event)
            case MemberForgotten(name):
                self._known_nodes.forget(name)
                self._retained.forget(name)
                self._peer_sync.request_sync()
                self._local_node.on_members_changed()
                self._discovery.on_members_changed()
            case MemberSuspected(member):
                log.debug("member %s does not answer", ascii(member.name))
                self._peer_sync.on_member_suspected(member)
            case NameConflictDetected(member, rival) if self._allow_log(("conflict", member.name)):
                log.warning(
                    "two nodes have the name %s, at %s and at %s; rename one of them",
                    ascii(member.name),
                    member.endpoint,
                    rival,
                )
            case LocalNodeSuspected():
                self._reachability.on_local_node_suspected(self._node.identity.endpoint, monotonic())
                self._outer_address.ask_soon()
                self._peer_sync.paths.reopen()
            case NamesakeRefuted():
                self._reachability.on_namesake_refuted(monotonic())
            case PingMissed(name):
                self._peer_sync.paths.doubt(name)
            case PingsMissed():
                self._outer_address.ask_soon()
            case ClockSkewDetected(name):
                self._clock_skew.on_clock_skew_detected(name, monotonic())
                if self._allow_log(("ahead", name)):
                    log.warning(
                        "member %s is ignored, because its clock is more than a day ahead of this node's; set the "
                        "wrong clock",
                        ascii(name),
                    )
            case PushPullFinished() if not event.failure:
                self._on_push_pull_finished(event)
            case UnsignedNodeIgnored(name, meta):
                self._statement_exchange.on_node_ignored(name, meta)
            case StatementsReceived(statements):
                self._statement_exchange.on_statements_received(statements)
            case KeyRecordReceived(record):
                self._key_rotation.on_key_record_received(record)
            case AddressesChanged():
                self._on_addresses_changed()
            case ReportRequested(AddressRequest() as request):
                self._outer_address.on_address_request(request)
            case ReportRequested(KeyRequest() as request, source):
                self._key_exchange.on_key_requested(request, source)
            case ReportRequested(HandshakeRequest() | TunnelRequest() as request):
                self._tunnel_reporter.on_report_requested(request)
            case LeaveFinished():
                self._leave_command.on_leave_finished()
            case _:
                pass

    def _on_member_changed(self, event: MemberJoined | MemberUpdated | MemberGone | MemberEvicted) -> None:
        self._peer_sync.request_sync()
        self._outer_address.on_member_changed(event.member)
        self._address_conflict_resolver.on_members_changed()
        self._local_node.on_members_changed()
        self._discovery.on_members_changed()
        if isinstance(event, MemberJoined):
            self._peer_sync.paths.doubt(event.member.name)
        elif isinstance(event, MemberGone):
            self._discovery.on_member_gone(event.member)

    def _on_addresses_changed(self) -> None:
        self._peer_sync.request_sync()
        if self._node.get_live_others():  # else they are about to join, and a save now would postpone theirs
            self._local_node.save_soon()

    def _on_push_pull_finished(self, event: PushPullFinished) -> None:
        # The node that came first keeps the name. This one does not end, because the first one may be this node at an
        # earlier address.
        owner, name = event.name_owner, escape_name(self._node.identity.name)
        self._name_problem = "" if owner is None else Fault.NAME_TAKEN.encode(owner.ip, name)
        if self._name_problem and self._allow_log(self._name_problem):
            log.error("%s", read_fault(self._name_problem))
        if event.responder:
            self._known_nodes.record_addresses({event.responder: event.endpoint.ip})
            self._outer_address.on_joined(event.endpoint.ip)
            self._peer_sync.paths.doubt(event.responder)
        self._retained.on_push_pull(monotonic())
        self._events.check_problems()
        self._peer_sync.request_sync()

    def _on_host_address_changed(self) -> None:
        self._outer_address.ask_soon()
        self._peer_sync.paths.reopen()
        self._peer_sync.request_sync()

    def _allow_log(self, what: object) -> bool:
        return self._log_limit.allow(what, monotonic())
