"""Wires together the parts of the agent that turn members into working WireGuard tunnels."""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Sequence
from typing import Any

from wesher.agent.core import Core
from wesher.agent.helper.client import HelperClient
from wesher.agent.mesh.address.own_address import MoveBackoff
from wesher.agent.mesh.peers.retention import RetainedPeers, restore_saved_peers
from wesher.agent.mesh.traversal.datagrams import SizeProbe, TraversalMessage
from wesher.agent.relay.forwarding import PacketRelay
from wesher.agent.relay.index_file import RelayIndexFile
from wesher.agent.swim.event import (
    AddressesChanged,
    DozeEnded,
    Event,
    LocalNodeSuspected,
    MemberEvicted,
    MemberForgotten,
    MemberGone,
    MemberJoined,
    MemberSuspected,
    MemberUpdated,
    PingMissed,
    PushPullFinished,
    ReportRequested,
)
from wesher.agent.tunnels.address_conflict import AddressConflictResolver
from wesher.agent.tunnels.gateways import SubnetGateways
from wesher.agent.tunnels.go_sessions import GoSessionRenewal
from wesher.agent.tunnels.hole_punching import HolePuncher
from wesher.agent.tunnels.peer_sync import PeerSync
from wesher.agent.tunnels.rendezvous import Rendezvous
from wesher.agent.tunnels.reports import TunnelReporter, TunnelStatusCache
from wesher.agent.tunnels.roaming import Roaming
from wesher.agent.tunnels.size_tests import SizeTester
from wesher.agent.tunnels.unanswered import HandshakeRecovery
from wesher.common.host.addresses import read_interface_index
from wesher.common.host.clock import monotonic, seconds_since_2020
from wesher.common.state.saved_state import SavedNode
from wesher.common.wire.endpoint import Endpoint
from wesher.common.wire.extensions import HandshakeRequest, RulesRequest, TunnelRequest


class Tunnels:
    """This node's tunnels. They start with the `saved_nodes` and the helper's peers, before gossip confirms either.

    peer_sync    chooses the peers and their paths, and sends them to the helper
    puncher      replaces the relayed paths between hidden nodes with direct ones
    sizes        tests whether the paths carry full-sized packets
    roaming      reopens the tunnels that a suspend or another network has broken
    recovery     gets handshakes accepted again after a clock has gone back
    conflicts    moves this node to another overlay address if a member has a better claim to it
    status       caches what WireGuard reports about the peers
    reporter     describes the tunnels to members that run `wesher why` or `wesher graph`
    """

    def __init__(
        self,
        core: Core,
        helper: HelperClient,
        saved_nodes: Sequence[SavedNode],
        gateways: SubnetGateways,
        explain_absence: Callable[[str], str],
    ) -> None:
        self._core = core
        config = core.config
        node = core.node
        gossip = core.gossip
        local_node = core.local_node
        session = local_node.session

        alive_since = seconds_since_2020() - config.retain_failed
        self._retained = RetainedPeers(config.retain_failed, node.is_takeover_pending)
        self._retained.adopt(restore_saved_peers(saved_nodes, session.pinned, alive_since=alive_since))
        self._retained.adopt(session.active_peers.values())
        self.peer_sync = PeerSync(helper, node, local_node, self._retained, gossip, gateways, core.known_nodes)

        path_monitor = self.peer_sync.path_monitor
        self.puncher = HolePuncher(node, local_node, gossip, path_monitor, is_enabled=config.allows_direct)
        self.sizes = SizeTester(gossip, path_monitor, core.rng, mtu=session.pinned.mtu, port=node.identity.port)
        self.roaming = Roaming(node, local_node, gossip, path_monitor)
        self.recovery = HandshakeRecovery(node, local_node, path_monitor)

        own_subnets = [route.network for route in config.routes]
        self.conflicts = AddressConflictResolver(
            helper, node, local_node, self.peer_sync, core.known_nodes, MoveBackoff(core.rng), own_subnets
        )
        self.status = TunnelStatusCache(helper, self.peer_sync)
        self.reporter = TunnelReporter(node, gossip, local_node, self.peer_sync, self.status, explain_absence)
        self._go_sessions = GoSessionRenewal(node, gossip, local_node, helper, self.peer_sync)

        self._relay_indexes = RelayIndexFile(f"{config.state_file}.relay")
        self._rendezvous: Rendezvous | None = None
        gossip.tunnel_index = read_interface_index(session.pinned.interface)
        gossip.on_keepalive = path_monitor.on_keepalive
        gossip.on_traversal_message = self._on_traversal_message

    def start_relay(self) -> None:
        """Resume relaying for the peers that the helper has kept, without waiting for gossip to confirm them."""
        gossip = self._core.gossip
        session = self._core.local_node.session
        gossip.relay = PacketRelay(session.pinned.wireguard_port, self._relay_indexes.load(), self._relay_indexes.add)
        gossip.on_carrier = self.peer_sync.path_monitor.carriers.accept
        self._rendezvous = Rendezvous(gossip.relay, gossip, self.status)
        gossip.set_relay_clients(session.active_peers.values())
        self._core.local_node.advertise()

    def tasks(self) -> list[Coroutine[Any, Any, None]]:
        """Return the coroutines that the agent has to run. The relay's is among them only after `start_relay`."""
        coroutines = [
            self.peer_sync.run(),
            self.peer_sync.watch_counters(),
            self.peer_sync.watch_helper(),
            self.peer_sync.path_monitor.run(),
            self.puncher.run(),
            self.sizes.run(),
            self.roaming.run(),
            self.recovery.run(),
        ]
        if self._rendezvous is not None:
            coroutines.append(self._rendezvous.run())
        coroutines += [self.conflicts.run(), self._go_sessions.run(), self._relay_indexes.keep_saving()]
        return coroutines

    def on_event(self, event: Event) -> None:
        """Resync after membership changes, recheck the paths that `event` puts in doubt, and answer report requests."""
        self._go_sessions.on_event(event)

        peer_sync = self.peer_sync
        path_monitor = peer_sync.path_monitor
        match event:
            case MemberJoined() | MemberUpdated() | MemberGone() | MemberEvicted():
                peer_sync.request_sync()
                self.conflicts.on_members_changed()
                if isinstance(event, MemberJoined):
                    path_monitor.doubt(event.member.name)
            case MemberForgotten(name):
                self.release(name)
                peer_sync.release_name(name)
            case MemberSuspected(member):
                peer_sync.on_member_suspected(member)
            case LocalNodeSuspected():
                path_monitor.reopen()
            case DozeEnded(watcher):
                path_monitor.on_doze_ended()
                self.roaming.request_watcher_test(watcher)
            case PingMissed(name):
                path_monitor.on_ping_missed(name)
            case AddressesChanged():
                peer_sync.request_sync()
            case PushPullFinished() if not event.failure:
                self._on_push_pull_succeeded(event)
            case ReportRequested(HandshakeRequest() | TunnelRequest() | RulesRequest() as request):
                self.reporter.on_report_requested(request)

    def _on_push_pull_succeeded(self, event: PushPullFinished) -> None:
        if event.responder:
            self.peer_sync.path_monitor.doubt(event.responder)
        self._retained.on_push_pull(monotonic())
        self.peer_sync.request_sync()

    def _on_traversal_message(self, message: TraversalMessage, source: Endpoint) -> None:
        if source.port != self._core.node.identity.port:
            return  # any user on the peer's host can send from its overlay address
        if isinstance(message, SizeProbe):
            self.sizes.on_probe(message, source)
        self.puncher.on_message(message, source)
        if self._rendezvous is not None:
            self._rendezvous.on_message(message, source)

    def release(self, name: str) -> None:
        """Stop keeping the tunnel of a missing node, because it has left or been forgotten."""
        self._retained.forget(name)
        self.peer_sync.request_sync()

    def on_host_moved(self) -> None:
        """Choose the paths again, because this host has a new address."""
        self.peer_sync.path_monitor.forget_widths()
        self.peer_sync.path_monitor.reopen()
        self.peer_sync.request_full_sync()
