"""Getting the tunnels back as soon as this host has a network again (address/uplink.py).

WireGuard roams by itself as long as both ends have the session and the path still exists. But the peer may have
dropped this node meanwhile, and a local or punched path belongs to the last network. The usual timeouts take seconds to
show that, so each tunnel is tested at once, and reopened unless it answers within a few round trips.

Reopening them all would save that moment, but lose the packets in flight whenever a route flaps. And after the clock
has gone back, a peer refuses new handshakes while the old session still works (mesh/paths/unanswered.py).

A node that stops dozing (probing/dozing.py) tests its watcher's tunnel in the same way. If that is because heartbeats
have stopped, most of the time for healing is already over.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection
from typing import Final

from wesher.agent.local_node import LocalNode
from wesher.agent.mesh.paths.tunnel_silence import BRIEF_PATIENCE_S
from wesher.agent.mesh.traversal.datagrams import Probe, encode_traversal
from wesher.agent.swim.node import Node
from wesher.agent.transport import GossipTransport
from wesher.agent.tunnels.first_packets import send_into_tunnel
from wesher.agent.tunnels.path_monitor import PathMonitor
from wesher.common.host.addresses import find_default_route_sources
from wesher.common.host.clock import monotonic
from wesher.common.wire.endpoint import Endpoint
from wesher.warden.protocol import Peer

TEST_PACKET_INTERVAL_S: Final = 0.125

MIN_PATIENCE_S: Final = 0.2
"""How long a tunnel has to answer, on top of two round trips. That allows for one lost packet."""


class Roaming:
    """Tests the tunnels after each call of `request_test` or `request_watcher_test`."""

    def __init__(self, node: Node, local_node: LocalNode, gossip: GossipTransport, path_monitor: PathMonitor) -> None:
        self._node = node
        self._local_node = local_node
        self._gossip = gossip
        self._monitor = path_monitor
        self._requested = asyncio.Event()
        self._was_away = False
        self._is_for_all = False  # until a test of all tunnels has run to its end
        self._watcher = ""  # the member whose tunnel is tested otherwise

    def request_test(self, *, was_away: bool) -> None:
        """Have the task test the tunnels. Unless the host `was_away`, a tunnel that has worked so far probably still
        does, and gets more time to answer."""
        self._was_away |= was_away
        self._is_for_all = True
        self._requested.set()

    def request_watcher_test(self, name: str) -> None:
        """Have the task test the tunnel to the member with which this node has been dozing."""
        self._watcher = name
        self._requested.set()

    async def run(self) -> None:
        """Test the tunnels whenever that is requested, until cancelled. Raises HelperGone."""
        while True:
            await self._requested.wait()
            self._requested.clear()
            await self._test_tunnels()

    async def _test_tunnels(self) -> None:
        """Send test packets into each tunnel until it answers, and reopen those that miss their deadline.

        Stop early if the host's network changes again, because a tunnel's silence then proves nothing."""
        # Take a baseline, so that packets which arrived over the previous network don't count as answers.
        await self._monitor.read_counters_now()
        began_at = monotonic()
        waiting_peers = self._monitor.list_reopenable_peers()
        if not self._is_for_all:
            waiting_peers = [peer for peer in waiting_peers if peer.name == self._watcher]
        deadlines = {peer.name: began_at + self._choose_patience(peer) for peer in waiting_peers}

        while waiting_peers:
            for peer in waiting_peers:
                self._send_test_packets(peer)
            await asyncio.sleep(TEST_PACKET_INTERVAL_S)

            now = monotonic()
            await self._monitor.read_counters_now()
            has_network_changed = self._requested.is_set() or not find_default_route_sources()
            if has_network_changed:
                return

            silent_peers = [peer for peer in waiting_peers if not self._has_answered(peer, since=began_at)]
            overdue_peers = [peer for peer in silent_peers if now >= deadlines[peer.name]]
            self._reopen(overdue_peers)
            waiting_peers = [peer for peer in silent_peers if now < deadlines[peer.name]]

        # Every tunnel has answered or been reopened, so the host's time away from the network no longer matters.
        self._was_away = False
        self._is_for_all = False

    def _choose_patience(self, peer: Peer) -> float:
        """Return how many seconds the peer has to answer."""
        is_trusted = self._is_for_all and not self._was_away and self._monitor.is_working(peer.public_key)
        patience_s = BRIEF_PATIENCE_S if is_trusted else MIN_PATIENCE_S
        return patience_s + 2 * self._node.estimate_round_trip(peer.name)

    def _send_test_packets(self, peer: Peer) -> None:
        """Provoke an answer from both the peer's kernel, which a firewall may silence, and its agent, which may be
        down."""
        if send_into_tunnel(peer.overlay_addr, self._local_node.session.address):
            agent = Endpoint(peer.overlay_addr, self._node.identity.port)
            self._gossip.send(agent, encode_traversal(Probe(wants_answer=True)))

    def _has_answered(self, peer: Peer, *, since: float) -> bool:
        return self._monitor.is_working(peer.public_key) and self._monitor.get_quiet_since(peer.public_key) > since

    def _reopen(self, peers: Collection[Peer]) -> None:
        self._node.relocate([peer.name for peer in peers], monotonic())
        self._gossip.process_output()
        self._monitor.start_over(peers)
