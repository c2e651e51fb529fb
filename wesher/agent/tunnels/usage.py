"""Which of a hidden node's tunnels other programs are using. While any is, gossip stays alert (probing/idleness.py).

A dozing node only wakes for use that lasts, but even a single packet makes it poll for revocations."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Final

from privhelper.bounds import Address
from wesher.agent.mesh.paths.packet_watch import PacketWatch
from wesher.agent.mesh.traversal.demand import Demand
from wesher.agent.swim.node import Node
from wesher.agent.transport import GossipTransport
from wesher.common.host.clock import monotonic
from wesher.common.host.peer_status import PeerStatus
from wesher.common.metadata.node import is_gateway
from wesher.warden.protocol import Peer

ALERT_AFTER_USE_S: Final = 60.0
"""Bridges the pauses of somebody who is typing, and those of a program whose path has just broken."""

MIN_INBOUND_BYTES_PER_S: Final = 1000
"""A stream that gets no replies only shows in what arrives. A quiet mesh's gossip stays well below this."""

WAKING_USE_S: Final = 12.0
"""How long a tunnel must stay busy to wake a dozing node. The answers to a waking peer's test packets don't last."""

MAX_READING_GAP_S: Final = 60.0
"""A node doesn't doze in a mesh so large that readings are further apart, or it would notice a packet too late."""

_MIN_SAMPLE_S: Final = 2.0  # or a single packet between two close readings would pass for a stream


class TunnelUsage:
    """Tells from WireGuard's counters which tunnels are in use. `busy` has the overlay addresses of the peers to which
    other programs have sent lately."""

    def __init__(self, node: Node, gossip: GossipTransport) -> None:
        self.busy: set[Address] = set()
        self._node = node
        self._gossip = gossip
        self._statuses: Mapping[bytes, PeerStatus] = {}
        self._observed_at = monotonic()
        self._unused_at = self._observed_at  # the last reading at which no tunnel was in use

    def observe(self, peers: Collection[Peer], statuses: Mapping[bytes, PeerStatus], now: float) -> None:
        """Update `busy` from WireGuard's counters, and keep gossip from going idle while any tunnel is in use.

        This is needed only on a hidden node (one behind NAT or a firewall). `statuses` is keyed by public key."""
        if not self._node.identity.is_hidden:
            self._gossip.demands = {}  # so that gossip stops counting its own traffic for `_update_busy`
            self._gossip.packet_watches = {}
            self._observed_at = now
            return

        endpoints_sent_to, most_received_bytes = self._compare_with_last_reading(statuses)
        self._update_busy(peers, statuses, endpoints_sent_to, now)

        elapsed_s = now - self._observed_at
        threshold_bytes = MIN_INBOUND_BYTES_PER_S * max(elapsed_s, _MIN_SAMPLE_S)
        is_receiving = most_received_bytes >= threshold_bytes
        is_in_use = bool(self.busy) or is_receiving
        if not is_in_use:
            self._unused_at = now
        elif self._node.is_dozing(now):
            is_in_use = self._observed_at > self._unused_at + WAKING_USE_S

        # A gateway is never idle, because its users must fail over before they next need the subnet.
        if is_in_use or is_gateway(self._node.me.meta) or elapsed_s > MAX_READING_GAP_S:
            # In a large mesh, readings are far apart. Add `elapsed_s`, so that gossip stays alert until the next one.
            self._node.stay_alert(now, ALERT_AFTER_USE_S + elapsed_s)

        self._statuses = statuses
        self._observed_at = now

        has_carried_packet = self._update_packet_watches(peers, statuses)
        if has_carried_packet and self._node.is_dozing(now):
            self._node.disturb(now)
            self._node.hasten_heartbeat(now)  # if the packets stop because of a new address, the relay must know it
            self._gossip.process_output()

    def _update_packet_watches(self, peers: Collection[Peer], statuses: Mapping[bytes, PeerStatus]) -> bool:
        """Pass each tunnel's counters to its watch, and return whether any has carried more than its own upkeep."""
        former_watches = self._gossip.packet_watches
        watches = {peer.overlay_addr: former_watches.get(peer.overlay_addr) or PacketWatch() for peer in peers}
        self._gossip.packet_watches = watches

        has_carried_packet = False
        for peer in peers:
            status = statuses.get(peer.public_key)
            if status is not None:
                watch = watches[peer.overlay_addr]
                has_carried_packet |= watch.observe(status.rx_bytes, status.tx_bytes, status.last_handshake)
        return has_carried_packet

    def _compare_with_last_reading(self, statuses: Mapping[bytes, PeerStatus]) -> tuple[Collection[object], int]:
        """Return the endpoints of the tunnels that have sent anything since the last reading, and the most bytes that
        any one tunnel has received since then."""
        endpoints_sent_to = set()
        received_bytes = []
        for key, status in statuses.items():
            former_status = self._statuses.get(key, status)  # a new peer counts as unchanged
            if status.tx_bytes != former_status.tx_bytes:
                endpoints_sent_to.add(status.endpoint)
            received_bytes.append(status.rx_bytes - former_status.rx_bytes)
        return endpoints_sent_to, max(received_bytes, default=0)

    def _update_busy(
        self,
        peers: Collection[Peer],
        statuses: Mapping[bytes, PeerStatus],
        endpoints_sent_to: Collection[object],
        now: float,
    ) -> None:
        """Set `busy` to the overlay addresses of the peers that other programs are sending to.

        Each peer has a `Demand` in `_gossip.demands`, which distinguishes such traffic from gossip. `endpoints_sent_to`
        has the WireGuard endpoint of each tunnel that has sent anything since the last reading."""
        former_demands = self._gossip.demands
        self._gossip.demands = {peer.overlay_addr: former_demands.get(peer.overlay_addr) or Demand() for peer in peers}
        stream_addresses = set(self._gossip.stream_addrs.values())  # of gossip's own TCP connections

        self.busy = set()
        for peer in peers:
            address = peer.overlay_addr
            demand = self._gossip.demands[address]
            if address in stream_addresses:
                demand.on_own_stream(now)

            status = statuses.get(peer.public_key)
            if status is None:
                continue

            # Suppose this peer is our relay to node B. B's endpoint is then this peer's overlay address, and each
            # packet to B is counted in both tunnels. Such packets must not make this peer look busy.
            has_relayed = address in endpoints_sent_to
            is_busy = demand.observe(status.tx_bytes, status.last_handshake, now, has_relayed=has_relayed)
            if is_busy:
                self.busy.add(address)
