"""The task that watches the tunnels' paths. paths/selection.py chooses each path, and this module gathers its input:
WireGuard's counters, the peers' addresses, and the candidate relays.

It also keeps a hidden node's paths open. NAT and firewalls only let a peer's packets in for a while after this node has
sent to it. A hidden node therefore sends an empty datagram into each direct tunnel as a keepalive: periodically, after
a suspicion, and when its address changes. Relayed tunnels need none, because the tunnels to the relays are already
open. Nor does the tunnel to a dozing node's watcher, which carries heartbeats (probing/dozing.py).

A public node does the same if it shares its router with a hidden one. Towards each peer, the router gives the forwarded
port to whichever of the two sends first, so the peer may have to learn another port from this node's packets."""

from __future__ import annotations

import asyncio
import heapq
import logging
from collections import deque
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from functools import partial
from ipaddress import ip_address
from math import inf
from typing import Final

from privhelper.bounds import Address, is_nat_endpoint
from wesher.agent.discovery.member_addresses import MemberAddresses
from wesher.agent.helper.client import HelperClient
from wesher.agent.local_node import LocalNode
from wesher.agent.mesh.discovery.known_nodes import KnownNodes
from wesher.agent.mesh.paths.order import Path, Reach, RelayPeer
from wesher.agent.mesh.paths.selection import Paths
from wesher.agent.relay.carriers import Carriers
from wesher.agent.swim.member import Member
from wesher.agent.swim.node import Node
from wesher.agent.transport import GossipTransport
from wesher.agent.tunnels.first_packets import URGENT_PACKET_DELAY_S, send_into_tunnel
from wesher.agent.tunnels.usage import TunnelUsage
from wesher.agent.waiting import wait_for_event
from wesher.common.config.options import DISCARD_PORT
from wesher.common.host.clock import monotonic
from wesher.common.host.peer_status import PeerStatus
from wesher.common.metadata.node import decode_or_none, is_hidden, read_overlay_addr
from wesher.common.wire.endpoint import Endpoint, is_private, is_same_link
from wesher.common.wire.messages import NodeState
from wesher.warden.protocol import LEARNED, Peer
from wesher.warden.rules import is_carried, needs_certificate

KEEPALIVE_INTERVAL_S: Final = 25.0
"""Most routers forget a UDP flow after 30 s."""

CHECK_INTERVAL_S: Final = 5.0
MIN_CHECK_INTERVAL_S: Final = 0.25
"""The usual and the shortest time between two readings of WireGuard's counters."""

HIDDEN_CHECK_INTERVAL_S: Final = 2.0
"""The usual time if some tunnel could be punched, so that a ping per second leads to an attempt within 10 s."""

PEERS_PER_INTERVAL: Final = 100
"""Larger meshes stretch these intervals in proportion, so that watching costs the same share of CPU time."""

SUSPECT_RELAY_S: Final = 3.0
"""A relay that has been suspect for this long is replaced if there is another one. Waiting until gossip declares it
dead would take longer the larger the mesh is."""

MAX_CARRIED_RELAYS: Final = 8
"""How many relays a hidden node tries over TCP. It reaches the other public nodes through those."""

log = logging.getLogger("agent")


class PathMonitor:
    """Chooses the peers' endpoints, and tells gossip where else to look for members.

    `request_sync` asks the caller to run `choose` again. The caller must hold `lock` from `choose` until `on_applied`,
    so that no reading of WireGuard's counters straddles a reset.

    carriers        the TCP connections that some tunnels run over
    usage           which tunnels other programs are using
    setup_times_s   how long the helper took for the last few changes"""

    def __init__(
        self,
        node: Node,
        local_node: LocalNode,
        helper: HelperClient,
        gossip: GossipTransport,
        known_nodes: KnownNodes,
        request_sync: Callable[[], None],
    ) -> None:
        pinned = local_node.session.pinned
        self.lock = asyncio.Lock()
        self.setup_times_s = deque([0.0], maxlen=3)  # never empty, so that there is always a median
        self.usage = TunnelUsage(node, gossip)

        self._gossip = gossip
        self._node = node
        self._local_node = local_node
        self._helper = helper
        self._known_nodes = known_nodes
        self._request_sync = request_sync
        self._addresses = MemberAddresses(node.identity, pinned.accepted_subnets)

        # The peers that the helper has accepted, and their names by overlay address.
        self._peers: Mapping[str, Peer] = {}
        self._names: dict[Address, str] = {}

        # The peers that `choose` was given, and what follows from them, all by name.
        self._wanted: dict[str, Peer] = {}
        self._reaches: dict[str, Reach] = {}
        self._relays: dict[str, Member] = {}
        self._suspect_relays: set[str] = set()
        self._hidden_ports: dict[str, int] = {}  # the gossip ports of `hidden_peers`
        self._hidden_neighbours: set[str] = set()  # the hidden peers that may be on this host's link
        self._tcp_reaches: Mapping[str, Reach] = {}  # replaces `_reaches` for the relays to try over TCP

        self._paths = Paths(
            pinned.public_key,
            partial(is_nat_endpoint, pinned.overlay_net),
            self._rank_relay,
            node.get_lag,
            node.estimate_round_trip,
        )
        self._queued_path_updates: list[Callable[[], None]] = []  # calls to `_paths`; the next `choose` makes them

        # The readings of WireGuard's counters.
        self._statuses: Mapping[bytes, PeerStatus] = {}
        self._checked_at = -inf
        self._reading_wanted_at = inf

        # `_has_read` and `_has_applied` are cleared as soon as they are set, so they wake only tasks that already wait.
        self._has_read = asyncio.Event()
        self._has_applied = asyncio.Event()
        self._changed = asyncio.Event()  # wakes `run`

        self._keepalives_sent_at = -inf
        self._shared_ip: Address | None = None  # the public address, if a hidden neighbour sends from it too

        self._caught_up: set[str] = set()  # the relays with which a push/pull was started once TCP reached them
        self.carriers = Carriers(
            local_node,
            node.keyring,
            lambda make_protocol, ip: gossip.dialler.connect(make_protocol, Endpoint(ip, node.identity.port)),
            self._changed.set,
            lambda public_key: self._send_into_tunnels([public_key]),
        )

    @property
    def setup_s(self) -> float:
        """How long the helper usually takes for a change: the median, because one stall says little."""
        return sorted(self.setup_times_s)[len(self.setup_times_s) // 2]

    @property
    def hidden_peers(self) -> Mapping[Endpoint, Peer]:
        """The peers that only hole punching could reach directly, by gossip endpoint."""
        peers = ((self._wanted[name], port) for name, port in self._hidden_ports.items())
        return {Endpoint(peer.overlay_addr, port): peer for peer, port in peers}

    async def choose(
        self, changes: Mapping[str, Peer | None], rejected_names: Collection[str] = ()
    ) -> dict[str, Peer | None]:
        """Choose the paths of the peers in `changes`, and of any other peers whose path may have changed. Return these
        peers by name, with their endpoints filled in. A name maps to None if it is to have no tunnel for now.

        Also apply pending resets, and tell gossip at which addresses to look for these members. Raises HelperGone.

        changes           the wanted peer for each name that there is news about, or None for no tunnel; after a change
                          of this node's own address, this has all names
        rejected_names    the peers that the helper has refused, which therefore can't be relays
        """
        is_before_first_reading = self._checked_at == -inf
        if is_before_first_reading:  # go on with the endpoints that WireGuard already has
            statuses = await self._helper.read_status()
            self._paths.adopt(statuses)
            self._act_on_counters(statuses)

        now = monotonic()
        peers_with_paths = self._choose_paths(changes, rejected_names, now)
        next_opening_at = self._paths.get_next_opening(now)
        if next_opening_at < inf:  # some tunnel has been put off until then
            asyncio.get_running_loop().call_later(next_opening_at - now, self._request_sync)

        keys_over_tcp = self._paths.list_carried()
        self._push_pull_with_new_tcp_relays([peer for peer in peers_with_paths if peer.public_key in keys_over_tcp])

        updated_peers: dict[str, Peer | None] = dict.fromkeys(changes)  # a name that gets no peer below stays None
        for peer in self.carriers.assign(peers_with_paths, keys_over_tcp):
            updated_peers[peer.name] = peer

        relayed_names = {peer.name for peer in peers_with_paths if peer.relay_port or peer.public_key in keys_over_tcp}
        self._offer_addresses(updated_peers, relayed_names)
        return updated_peers

    def _choose_paths(
        self, changes: Mapping[str, Peer | None], rejected_names: Collection[str], now: float
    ) -> list[Peer]:
        """Record the `changes` to the wanted peers, and choose a path for each peer that may be affected. Return those
        peers, with their paths filled in."""
        is_node_hidden = self._node.identity.is_hidden
        former_keys = [self._wanted[name].public_key for name in changes if name in self._wanted]
        self._record_changes(changes, rejected_names)

        former_tcp_reaches = self._tcp_reaches
        self._tcp_reaches = self._choose_tcp_relays() if is_node_hidden else {}
        self._update_shared_ip()
        self._run_queued_path_updates()

        # The path of a suspect relay, or of a relay to try over TCP, can change even if it isn't in `changes`.
        affected_names = {*changes, *self._suspect_relays, *former_tcp_reaches, *self._tcp_reaches}
        names_to_route = self._wanted.keys() & affected_names

        peers = [self._wanted[name] for name in names_to_route]
        reaches = {name: self._tcp_reaches.get(name) or self._reaches[name] for name in names_to_route}
        relays = self._list_relays(names_to_route)
        # A former key that one of `peers` still has is kept, although it is passed as `gone`.
        return self._paths.choose(peers, reaches, relays, now, is_hidden=is_node_hidden, gone=former_keys)

    def _record_changes(self, changes: Mapping[str, Peer | None], rejected_names: Collection[str]) -> None:
        """Replace the wanted peer of each name in `changes`, or remove it if the name maps to None."""
        for name, peer in changes.items():
            self._forget_peer(name)
            if peer is not None:
                self._record_peer(peer, may_relay=name not in rejected_names)

    def _run_queued_path_updates(self) -> None:
        """Make the calls to `_paths`, such as resets, that have been waiting for the next `choose`."""
        while self._queued_path_updates:
            update_paths = self._queued_path_updates.pop(0)
            update_paths()

    def on_applied(self, active_peers: Mapping[str, Peer], names: Collection[str]) -> None:
        """Record and log the paths that the helper has set, and tell gossip and the relay which peers have a tunnel.
        Schedule a packet into each tunnel that needs a handshake at once.

        `active_peers` has all peers that the helper has accepted. `names` says which peers may have been added, changed
        or removed: every name that `choose` has returned, and any other whose entry has changed."""
        former_peers = self._peers
        self._peers = active_peers
        former_addresses = [former_peers[name].overlay_addr for name in names if name in former_peers]
        are_all_new = not former_peers
        if are_all_new:
            changed_peers = list(active_peers.values())  # even those that `names` leaves out
        else:
            changed_peers = [active_peers[name] for name in names if name in active_peers]

        self._update_names(changed_peers, instead_of=former_addresses)
        for peer in changed_peers:
            self._log_path(former_peers.get(peer.name), peer)  # needs the updated `_names`, to name the peer's relay

        urgent_keys = self._paths.on_applied(monotonic())
        if urgent_keys:
            asyncio.get_running_loop().call_later(URGENT_PACKET_DELAY_S, self._send_into_tunnels, urgent_keys)

        if are_all_new:
            self._update_transport(changed_peers, instead_of=None)  # replaces all of the relay's clients
        else:
            self._update_transport(changed_peers, instead_of=former_addresses)
        self._changed.set()
        self._has_applied.set()  # wakes the tasks that are waiting in `_carry_out`
        self._has_applied.clear()

    def _update_names(self, changed_peers: Sequence[Peer], instead_of: Sequence[Address]) -> None:
        """Remove the overlay addresses `instead_of` from `_names`, and add those of `changed_peers`."""
        for address in instead_of:
            del self._names[address]
        for peer in changed_peers:
            self._names[peer.overlay_addr] = peer.name

    def _update_transport(self, changed_peers: Sequence[Peer], instead_of: Sequence[Address] | None) -> None:
        """Tell gossip and the relay which peers have a tunnel. The `changed_peers` replace the relay's clients with the
        addresses `instead_of`, or all of them if that is None."""
        # Without a tunnel, packets for an overlay address, which a member can choose, could reach a host on the local
        # network.
        self._gossip.set_tunnels(self._names.keys(), self._local_node.session.address)

        # The transport leaves out the peers that are set to use a relay. This also drops those that WireGuard may
        # reach through one all the same.
        clients = () if self._node.identity.is_hidden else self._paths.list_relay_clients(changed_peers)
        self._gossip.set_relay_clients(clients, instead_of=instead_of)

    def doubt(self, name: str) -> None:
        """Schedule a test of the tunnel to a member that may have restarted or moved."""
        if name in self._peers:
            self._paths.doubt(self._peers[name].public_key)
            self._changed.set()

    def on_ping_missed(self, name: str) -> None:
        """Test the tunnel to a member that only answers indirectly or over TCP. If no relay answers over UDP either,
        this network probably blocks it, and a first handshake isn't worth waiting for."""
        if name in self._peers and self._relays.keys().isdisjoint(self._node.working_addresses):
            self._paths.on_udp_blocked(self._peers[name].public_key, monotonic())
        self.doubt(name)

    def reset(self, peers: Iterable[Peer]) -> None:
        """Schedule a new handshake with `peers`, even if WireGuard believes that it has a session with them."""
        for peer in peers:
            self._queued_path_updates.append(partial(self._paths.reset, peer.public_key))
            self._request_sync()

    def start_over(self, peers: Iterable[Peer]) -> None:
        """Like `reset`, but choose the paths as if the tunnels were new."""
        for peer in peers:
            self._queued_path_updates.append(partial(self._paths.start_over, peer.public_key))
            self._request_sync()

    def list_reopenable_peers(self) -> list[Peer]:
        return self._paths.list_reopenable(self._peers.values(), is_hidden=self._node.identity.is_hidden)

    def forget_timestamp(self, public_key: bytes) -> None:
        """Schedule a reset after which WireGuard accepts older handshakes from the peer (mesh/paths/unanswered.py)."""
        self._queued_path_updates.append(partial(self._paths.forget_timestamp, public_key))
        self._request_sync()

    def get_quiet_since(self, public_key: bytes) -> float:
        return self._paths.get_quiet_since(public_key)

    def get_reach(self, public_key: bytes) -> Reach:
        return self._paths.get_reach(public_key)

    def list_testable_peers(self) -> list[Peer]:
        return [peer for peer in self._peers.values() if self._paths.is_testable(peer.public_key)]

    def on_measured(self, public_key: bytes, endpoint: Address, width: float) -> None:
        self._paths.on_measured(public_key, endpoint, width, monotonic())
        self._changed.set()

    def forget_widths(self) -> None:
        self._paths.forget_widths()

    def list_too_narrow(self, public_key: bytes) -> list[Address]:
        return self._paths.list_too_narrow(public_key)

    def list_names_avoiding_narrow_paths(self) -> set[str]:
        return {peer.name for peer in self._peers.values() if self.list_too_narrow(peer.public_key)}

    def is_urgent(self, public_key: bytes) -> bool:
        return self._paths.is_urgent(public_key)

    def is_working(self, public_key: bytes) -> bool:
        return self._paths.is_working(public_key)

    def is_punched(self, public_key: bytes) -> bool:
        return self._paths.is_punched(public_key)

    def is_carried(self, overlay_addr: Address) -> bool:
        """Return whether this node has moved the tunnel to the peer with this address to TCP."""
        name = self._names.get(overlay_addr)
        return name is not None and is_carried(self._peers[name])

    async def punch(self, public_key: bytes, endpoint: Endpoint) -> None:
        """Move a relayed tunnel to a hidden peer's public endpoint, and wait until WireGuard has that."""
        await self._carry_out(partial(self._paths.punch, public_key, *endpoint))

    async def end_punch(self, public_key: bytes, *, keeps_session: bool) -> None:
        """Move a tunnel back to a relay, as `Paths.end_punch` does, and wait until WireGuard has that."""
        await self._carry_out(partial(self._paths.end_punch, public_key, keeps_session=keeps_session))

    async def reset_now(self, public_key: bytes) -> None:
        """Like `reset`, but wait until WireGuard has dropped the session."""
        await self._carry_out(partial(self._paths.reset, public_key))

    async def _carry_out(self, change: Callable[[], None]) -> None:
        """Queue a change to `_paths` for the next `choose`, and wait until the helper has applied the result."""
        self._queued_path_updates.append(change)
        self._request_sync()
        while change in self._queued_path_updates:
            await self._has_applied.wait()
        async with self.lock:  # the helper may still be at work on it
            pass

    def request_reading(self, within_s: float = 0.0) -> None:
        """Have WireGuard's counters read `within_s` seconds from now if possible."""
        self._reading_wanted_at = min(self._reading_wanted_at, monotonic() + within_s)
        self._changed.set()

    async def read_counters(self, within_s: float) -> Mapping[bytes, PeerStatus]:
        """Request a reading, and return the next one by public key."""
        self.request_reading(within_s)
        await self._has_read.wait()
        return self._statuses

    async def read_counters_now(self) -> None:
        """Take a reading, however recent the last one is. Raises HelperGone."""
        async with self.lock:
            self._act_on_counters(await self._helper.read_status())
        self._changed.set()

    def get_name(self, overlay_addr: Address | None) -> str | None:
        """Return the name of the peer that has this overlay address."""
        return None if overlay_addr is None else self._names.get(overlay_addr)

    def is_behind_forwarding_router(self, outer_ip: Address) -> bool:
        """Return whether this hidden node, which a relay sees at `outer_ip`, shares its router with a public node.
        That node may be down, or may not have noticed yet that the router has a new address."""
        if any(member.endpoint.ip == outer_ip for member in self._node.members()):
            return True

        # Failing that, look for a public node that answers on this link, at another address than it advertises.
        for reach in self._reaches.values():
            if reach.advertised is None or reach.working is None:
                continue
            if reach.working != reach.advertised and is_same_link(reach.working, self._node.identity.own_ip):
                return True
        return False

    def on_member_suspected(self, member: Member) -> None:
        """Test the member's tunnel. If it relays for this node, choose again once it has had time to refute."""
        self.doubt(member.name)
        address = read_overlay_addr(member.meta)
        if any(peer.relay_port and peer.endpoint == address for peer in self._peers.values()):
            asyncio.get_running_loop().call_later(SUSPECT_RELAY_S, self._request_sync)

    def on_keepalive(self, source: Endpoint) -> None:
        """Tell gossip which member has sent an empty datagram through its tunnel."""
        name = self._names.get(source.ip)
        if name is not None:
            self._node.receive_keepalive(name, source, monotonic())

    def on_doze_ended(self) -> None:
        """Send keepalives now, because heartbeats no longer keep the watcher's tunnel open, or have failed to."""
        self._keepalives_sent_at = -inf
        self._changed.set()

    def reopen(self) -> None:
        """Send a packet through each direct tunnel soon, because the peers' endpoints for this node may be stale."""
        self._keepalives_sent_at = -inf
        for peer in self._peers.values():
            if not peer.relay_port:
                self.doubt(peer.name)
        self._changed.set()

    async def run(self) -> None:
        """Monitor the paths and keep them open, until cancelled. Raises HelperGone."""
        while True:
            due = min(self._get_next_check_time(), self._get_next_keepalive_time())
            timeout_s = None if due == inf else max(0.0, due - monotonic())
            await wait_for_event(self._changed, timeout_s)
            self._changed.clear()

            if monotonic() >= self._get_next_check_time():
                async with self.lock:
                    self._act_on_counters(await self._helper.read_status())
            if monotonic() >= self._get_next_keepalive_time():
                self._keepalives_sent_at = monotonic()
                self._send_keepalives()

    def _get_next_check_time(self) -> float:
        """Return when WireGuard's counters are to be read next, or infinity if nothing calls for that."""
        stretch = max(1.0, len(self._peers) / PEERS_PER_INTERVAL)
        earliest = self._checked_at + stretch * MIN_CHECK_INTERVAL_S
        if self.carriers.needs_reading:
            return earliest

        due = self._reading_wanted_at
        if self._peers:
            interval_s = HIDDEN_CHECK_INTERVAL_S if self._hidden_ports else CHECK_INTERVAL_S
            due = min(due, self._checked_at + stretch * interval_s, self._paths.check_at)
        return max(due, earliest)

    def _get_next_keepalive_time(self) -> float:
        is_needed = self._node.identity.is_hidden or self._shared_ip is not None
        return self._keepalives_sent_at + KEEPALIVE_INTERVAL_S if is_needed else inf

    def _record_peer(self, peer: Peer, *, may_relay: bool) -> None:
        """Add a wanted peer, and note whether it needs hole punching, may share this node's router, or can relay."""
        name = peer.name
        identity = self._node.identity
        member = self._node.get_member(name)
        reach = self._find_reach(peer, member)
        self._wanted[name] = peer
        self._reaches[name] = reach

        if identity.is_hidden and reach.needs_traversal:
            if member is not None:
                self._hidden_ports[name] = member.port
            else:
                # Gossip doesn't list this peer now. The nodes of a mesh all use the same gossip port, so take ours.
                self._hidden_ports[name] = identity.port

        is_peer_hidden = reach.advertised is None  # a hidden node advertises no address outside the overlay
        if is_peer_hidden and self._is_public_behind_same_router(reach.addresses):
            self._hidden_neighbours.add(name)

        is_live_and_public = reach.is_live and not is_peer_hidden
        if may_relay and is_live_and_public and member is not None and _is_relay(member):
            self._relays[name] = member
            if member.state is NodeState.SUSPECT:
                self._suspect_relays.add(name)

    def _is_public_behind_same_router(self, peer_addresses: Iterable[Address]) -> bool:
        """Return whether this node is public through a NAT router, and has one of `peer_addresses` on its link."""
        identity = self._node.identity
        if identity.is_hidden:
            return False

        address_behind_nat = identity.local_ip
        if address_behind_nat is None:
            return False  # this node advertises the host's own address, so no NAT translates it
        return any(is_same_link(address, address_behind_nat) for address in peer_addresses)

    def _forget_peer(self, name: str) -> None:
        for by_name in (self._wanted, self._reaches, self._relays, self._hidden_ports):
            by_name.pop(name, None)
        self._suspect_relays.discard(name)
        self._hidden_neighbours.discard(name)

    def _update_shared_ip(self) -> None:
        """Note whether this public node may share its router with a hidden one, and reopen its paths if that's news."""
        former_ip = self._shared_ip
        self._shared_ip = self._node.identity.endpoint.ip if self._hidden_neighbours else None
        if self._shared_ip is not None and self._shared_ip != former_ip:
            self.reopen()

    def _act_on_counters(self, statuses: Sequence[PeerStatus]) -> None:
        """Feed WireGuard's counters to the path logic, send the test packets it asks for, and resync if a path is due
        to change."""
        self._checked_at = monotonic()
        is_change_due, keys_to_test = self._paths.observe(statuses, self._checked_at)
        self._send_into_tunnels(keys_to_test)
        self.carriers.observe(statuses, self._checked_at)
        if is_change_due:
            self._request_sync()

        self._statuses = {status.public_key: status for status in statuses}
        self._reading_wanted_at = inf
        self.usage.observe(self._peers.values(), self._statuses, self._checked_at)
        self._has_read.set()
        self._has_read.clear()

    def _send_into_tunnels(self, public_keys: Collection[bytes]) -> None:
        if not public_keys:
            return
        for peer in self._peers.values():
            if peer.public_key in public_keys:
                send_into_tunnel(peer.overlay_addr, self._local_node.session.address)

    def _send_keepalives(self) -> None:
        """Send an empty datagram through each direct tunnel. It comes from the gossip port, so that a stateful firewall
        on this host also admits the member's gossip. A Go member would log an error about it, so its datagram goes to
        the discard port."""
        for member in self._node.get_live_others():
            meta = decode_or_none(member.meta)
            peer = self._peers.get(member.name)
            if meta is None or peer is None or member.name == self._node.dozing_with:
                continue
            if Path.of(peer).is_direct or is_carried(peer):
                port = DISCARD_PORT if meta.claim is None else member.port
                self._gossip.send(Endpoint(meta.overlay_addr, port), b"")

    def _find_reach(self, peer: Peer, member: Member | None) -> Reach:
        """Return how a peer can be reached, according to gossip or, for a retained peer, to the state file. If neither
        knows the peer, only its current endpoint is left."""
        if member is not None:
            return self._make_reach(peer.name, member.endpoint.ip, member.meta, is_live=member.is_live)

        saved = self._known_nodes.get(peer.name)
        if saved is not None:
            return self._make_reach(peer.name, ip_address(saved.gossip_addr), saved.meta or b"", is_live=False)

        if Path.of(peer).is_direct:
            return Reach(addresses=[peer.endpoint], advertised=peer.endpoint)
        return Reach()

    def _make_reach(self, name: str, advertised: Address, metadata: bytes, *, is_live: bool) -> Reach:
        """Return how to reach the node that advertises this gossip address and this metadata."""
        meta = decode_or_none(metadata)
        is_peer_hidden = is_hidden(advertised, metadata)
        addresses = self._list_addresses(name, advertised, metadata)
        working = self._node.working_addresses.get(name)

        ip_versions: set[int] = set()
        if meta is not None:
            main_ip = meta.local_addr if is_peer_hidden else advertised
            ip_versions = {ip.version for ip in (main_ip, meta.alternate_addr) if ip is not None}

        return Reach(
            addresses=addresses,
            advertised=None if is_peer_hidden else advertised,
            working=working if working in addresses else None,
            ip_versions=ip_versions,
            is_live=is_live,
            is_go_node=meta is None or meta.claim is None,
            is_certified=needs_certificate(self._local_node.session.pinned, name),
        )

    def _choose_tcp_relays(self) -> dict[str, Reach]:
        """Return the relays that are worth trying over TCP, by name. Each one's reach has its addresses for that."""
        join_ips = self._gossip.dialler.other_ports  # the addresses for which --join names a port
        candidates: dict[str, list[Address]] = {}
        for name, reach in self._reaches.items():
            if reach.advertised and self._accepts_carriers(name):
                addresses = _list_tcp_addresses(reach, join_ips)
                if addresses:
                    candidates[name] = addresses

        has_udp = any(reach.advertised and reach.working for reach in self._reaches.values())
        return {
            name: self._reaches[name]._replace(tcp_addresses=candidates[name], prefers_tcp=not has_udp)
            for name in self._select_best_tcp_relays(candidates, join_ips)
        }

    def _select_best_tcp_relays(
        self, candidates: Mapping[str, Sequence[Address]], join_ips: Collection[Address]
    ) -> list[str]:
        """Return the names of the best MAX_CARRIED_RELAYS `candidates`, each of which comes with its addresses."""
        keys_over_tcp = self._paths.list_carried()
        own_key = int.from_bytes(self._local_node.session.pinned.public_key)

        def rank(name: str) -> tuple[bool, bool, bool, bool, int]:
            best_address = candidates[name][0]
            public_key = self._wanted[name].public_key
            return (  # the lowest is the best
                best_address not in join_ips,  # the port in --join may be the only one that this network lets out
                not self._reaches[name].is_live,
                public_key not in keys_over_tcp,  # keep the relays that are in use
                is_private(best_address),
                own_key ^ int.from_bytes(public_key),  # so that hidden nodes don't all pick the same relays
            )

        return heapq.nsmallest(MAX_CARRIED_RELAYS, candidates, key=rank)

    def _push_pull_with_new_tcp_relays(self, carried: Iterable[Peer]) -> None:
        """Do a push/pull with each relay once gossip gets through its carrier. Until then, all datagrams were lost."""
        working = self._node.working_addresses
        reached = {peer.name for peer in carried if working.get(peer.name) == peer.overlay_addr}
        for name in sorted(reached - self._caught_up):
            member = self._node.get_member(name)
            if member is not None:
                self._node.join([member.endpoint], monotonic())
        self._caught_up = reached

    def _accepts_carriers(self, name: str) -> bool:
        node = self._node.get_member(name) or self._known_nodes.get(name)
        if node is None:
            return False
        meta = decode_or_none(node.meta)
        return meta is not None and meta.accepts_carriers

    def _list_addresses(self, name: str, advertised: Address, metadata: bytes) -> list[Address]:
        """Return the addresses outside the overlay at which a node may be reached, the best first."""
        saved = self._known_nodes.get(name)
        proven = None if saved is None or is_hidden(advertised, metadata) else saved.proven_ip
        return self._addresses.list(advertised, metadata, proven)

    def _offer_addresses(self, names: Iterable[str], relayed: Collection[str]) -> None:
        """Tell gossip at which addresses to look for each of these members."""
        self._node.set_addresses({name: self._list_candidates(name, is_relayed=name in relayed) for name in names})
        self._gossip.process_output()

    def _list_candidates(self, name: str, *, is_relayed: bool) -> list[Address]:
        """Return where gossip should look for a live member, if there is more than the advertised address. Where a
        tunnel needs a relay, gossip may need the tunnel, so the overlay address is then among them."""
        member = self._node.get_member(name)
        if member is None or not member.is_live or name == self._node.identity.name:
            return []

        advertised = member.endpoint.ip
        overlay = read_overlay_addr(member.meta)
        addresses = self._list_addresses(name, advertised, member.meta)
        if overlay is not None and (overlay == advertised or is_relayed):
            addresses.append(overlay)
        return [] if addresses == [advertised] else addresses

    def _list_relays(self, names: Iterable[str]) -> list[RelayPeer]:
        """Return the relays among `names`. One that has long been suspect only counts if all others have too."""
        avoided = {name for name in self._suspect_relays if _is_long_suspect(self._relays[name])}
        if len(avoided) == len(self._relays):
            avoided.clear()
        return [self._describe_relay(name) for name in names if name in self._relays and name not in avoided]

    def _describe_relay(self, name: str) -> RelayPeer:
        peer = self._wanted[name]
        path = Path(peer.overlay_addr, relay_port=self._relays[name].port)
        return RelayPeer(peer.public_key, path, self._reaches[name].ip_versions)

    def _rank_relay(self, name: str) -> tuple[bool, float, bool, str]:
        """Return a relay's sort key. The best relays, with the lowest keys, are those that respond directly, and then
        those with the shortest round-trip time."""
        round_trip = self._node.round_trips.get(name, inf)
        return self._reaches[name].working is None, round_trip, is_private(self._relays[name].endpoint.ip), name

    def _log_path(self, old: Peer | None, peer: Peer) -> None:
        """Log a tunnel that has moved. First paths and resets are routine, so they are logged at debug level."""
        if peer is old or peer.endpoint == LEARNED:
            return
        if _has_punched_path(peer) or (old is not None and _has_punched_path(old)):
            return  # hole_punching.py logs those

        has_moved = old is not None and (old.endpoint, old.relay_port) != (peer.endpoint, peer.relay_port)
        if has_moved or old is None or peer.is_reset:
            level = logging.INFO if has_moved else logging.DEBUG
            log.log(level, "tunnel to %a: trying %s", peer.name, self._describe_path(peer))

    def _describe_path(self, peer: Peer) -> str | Address:
        if is_carried(peer):
            return "TCP"
        if peer.relay_port:
            return f"relay {self._names.get(peer.endpoint)!a}"
        return peer.endpoint


def _has_punched_path(peer: Peer) -> bool:
    return peer.nat_port != 0 and not is_carried(peer)


def _list_tcp_addresses(reach: Reach, join_ips: Collection[Address]) -> list[Address]:
    """Return the addresses at which to try a relay over TCP: first those in `join_ips`, then the public ones, and then
    the advertised one if it is private."""
    addresses = [ip for ip in reach.addresses if ip in join_ips or ip == reach.advertised or not is_private(ip)]
    return sorted(addresses, key=lambda ip: (ip not in join_ips, is_private(ip)))


def _is_relay(member: Member) -> bool:
    meta = decode_or_none(member.meta)
    return meta is not None and meta.is_relay


def _is_long_suspect(relay: Member) -> bool:
    return monotonic() >= relay.state_changed_at + SUSPECT_RELAY_S
