"""The task that looks after the ways of the tunnels (mesh/ways.py), and keeps those of a hidden node open.

A router or a firewall lets packets in only for a while after this node has sent one to the same member. So a hidden
node sends an empty datagram into the tunnel to each public member: regularly, after a suspicion, and when its address
changes. No packets keep the ways to other hidden members open, because the tunnels to the relays are open already."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from math import inf
from typing import Final

from privhelper.addressing import Address
from privhelper.protocol import LEARNED, Peer
from wesher.agent.announced_addr_choice import list_local_addresses
from wesher.agent.clock import monotonic, wait_for_event
from wesher.agent.local_node import LocalNode
from wesher.agent.transport import GossipTransport
from wesher.agent.tunnels.helper_client import HelperClient
from wesher.mesh.metadata import decode_or_none, read_overlay_addr
from wesher.mesh.ways import Reach, Way, Ways
from wesher.options import DISCARD_PORT
from wesher.swim.io import Endpoint
from wesher.swim.member import Member
from wesher.swim.node import Node
from wesher.wire.messages import NodeState

OPEN_INTERVAL_S: Final = 25.0
"""Seconds between two packets to a member. Most routers forget a UDP connection after 30 s."""

MIN_CHECK_INTERVAL_S: Final = 1.0  # seconds between two looks at the handshakes

SUSPECT_RELAY_S: Final = 3.0
"""A relay that has been suspect for this long is replaced if there is another one. Waiting until gossip declares it
dead would take longer the larger the mesh is."""


class TunnelWays:
    """Finds the neighbours, and chooses the endpoints of peers. `request_sync` makes the caller choose again."""

    def __init__(
        self,
        node: Node,
        local_node: LocalNode,
        helper: HelperClient,
        gossip: GossipTransport,
        request_sync: Callable[[], None],
    ) -> None:
        self._gossip = gossip
        self._node = node
        self._local_node = local_node
        self._helper = helper
        self._request_sync = request_sync
        self._ways = Ways(local_node.session.pinned.public_key)
        self._public_peers: Sequence[Peer] = ()
        self._relays: set[Address] = set()  # as of the last call of `locate_tunnels`
        self._relays_in_use: dict[bytes, Address] = {}
        self._changed = asyncio.Event()
        self._opened_at = -inf

    async def locate_tunnels(self, peers: Sequence[Peer], rejected_names: Collection[str]) -> None:
        """If relays have come or gone, ask WireGuard which one each tunnel uses. The peer or an earlier agent may have
        chosen it. Call this before `choose`. Raise HelperGone."""
        relays = {way.endpoint for way in self._list_relays(peers, rejected_names)}
        if relays != self._relays:
            known = {*relays, *self._relays, *self._relays_in_use.values()}
            tunnels = await self._helper.read_status()
            self._relays = relays
            self._relays_in_use = {t.public_key: t.endpoint for t in tunnels if t.endpoint and t.endpoint in known}

    def on_member_suspected(self, member: Member) -> None:
        """If the member is a relay that this node could use, choose again once it has had time to refute."""
        if read_overlay_addr(member.meta) in self._relays:
            asyncio.get_running_loop().call_later(SUSPECT_RELAY_S, self._request_sync)

    def choose(
        self, peers: Sequence[Peer], active_peers: Mapping[str, Peer], rejected_names: Collection[str] = ()
    ) -> tuple[Peer, ...]:
        """Return `peers` with their endpoints. If some must wait, order another choice. Those in `rejected_names` are
        no relays, because the helper has refused them, for example by --peers."""
        identity, now = self._node.identity, monotonic()
        relays = self._list_relays(peers, rejected_names)
        candidates = self._find_neighbours()
        reach = Reach(self._node.neighbours, candidates, identity.is_hidden, relays, self._relays_in_use)
        chosen = self._ways.choose(peers, {peer.public_key for peer in active_peers.values()}, reach, now)
        opening = self._ways.get_next_opening(now)
        if opening < inf:
            asyncio.get_running_loop().call_later(opening - now, self._request_sync)
        self._public_peers = [peer for peer in chosen if peer.endpoint != LEARNED and not peer.relay_port]
        self._changed.set()
        return tuple(chosen)

    def report_active_peers(self, active_peers: Collection[Peer]) -> None:
        """Tell gossip and the relay which peers have a tunnel. Without one, packets to an overlay address could reach a
        machine in this host's network, and a member can choose its address."""
        hidden = {peer.overlay_addr: peer.public_key for peer in active_peers if peer.endpoint == LEARNED}
        is_hidden = self._node.identity.is_hidden
        self._gossip.set_hidden_members({} if is_hidden else hidden, self._local_node.session.address)
        self._gossip.set_relay_clients(() if is_hidden else active_peers)

    def open_now(self) -> None:
        """Send a packet to each public member soon, because a router may not let theirs in any more."""
        self._opened_at = -inf
        self._changed.set()

    async def run(self) -> None:
        """Check the ways, and keep them open. Never return. Raise HelperGone."""
        while True:
            await wait_for_event(self._changed, self._get_wait())
            self._changed.clear()
            now = monotonic()
            if self._ways.check_at <= now:
                last = {tunnel.public_key: tunnel.last_handshake for tunnel in await self._helper.read_status()}
                if self._ways.check({key: time.time() - at for key, at in last.items()}, now):
                    self._request_sync()
            if self._node.identity.is_hidden and now >= self._opened_at + OPEN_INTERVAL_S:
                self._opened_at = now
                self._open()
            await asyncio.sleep(MIN_CHECK_INTERVAL_S)

    def _find_neighbours(self) -> Mapping[str, Address]:
        """Let the node look for members in its own network. Return their local addresses. If this node announces its
        own address, there is no shorter way for its neighbours, and it sends nothing to private addresses."""
        own = self._node.identity.local_ip
        accepted = self._local_node.session.pinned.accepted_networks
        found = {} if own is None else list_local_addresses(self._node.get_live_others(), own, accepted)
        self._node.set_local_addresses(found)
        self._gossip.process_output()
        return found

    def _open(self) -> None:
        """Send a packet through the tunnel to each public member. It comes from gossip's port. So if a firewall on this
        host lets in only answers, it also lets in the member's gossip. A Go member would log an error about it."""
        names = {peer.name for peer in self._public_peers}
        for member in self._node.get_live_others():
            meta = decode_or_none(member.meta)
            if meta is not None and member.name in names:
                port = DISCARD_PORT if meta.claim is None else member.port
                self._gossip.send(Endpoint(meta.overlay_addr, port), b"")

    def _get_wait(self) -> float | None:
        due = min(self._ways.check_at, self._opened_at + OPEN_INTERVAL_S if self._node.identity.is_hidden else inf)
        return None if due == inf else max(0.0, due - monotonic())

    def _list_relays(self, peers: Sequence[Peer], rejected_names: Collection[str]) -> list[Way]:
        """Return the relays that this node can use, the nearest first."""
        if not self._node.identity.is_hidden:
            return []
        names = {peer.name for peer in peers if peer.endpoint != LEARNED}.difference(rejected_names)
        found = [(member, decode_or_none(member.meta)) for member in self._node.get_live_others()]
        relays = [
            (member, meta) for member, meta in found if member.name in names and meta is not None and meta.is_relay
        ]
        relays = [(member, meta) for member, meta in relays if not _is_silent(member)] or relays
        relays.sort(key=lambda relay: (self._node.round_trips.get(relay[0].name, inf), relay[0].name))
        return [Way(meta.overlay_addr, member.port) for member, meta in relays]


def _is_silent(relay: Member) -> bool:
    return relay.state is NodeState.SUSPECT and monotonic() >= relay.state_changed_at + SUSPECT_RELAY_S
