"""Which of a hidden node's tunnels other programs are using. While any is, gossip stays alert (probing/idleness.py)."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Final

from privhelper.addressing import Address
from privhelper.protocol import Peer
from wesher.agent.mesh.traversal.demand import Demand
from wesher.agent.swim.node import Node
from wesher.agent.transport import GossipTransport
from wesher.common.host.clock import monotonic
from wesher.common.host.peer_status import PeerStatus
from wesher.common.metadata.node import decode_or_none

ALERT_AFTER_USE_S: Final = 60.0
"""Bridges the pauses of somebody who is typing, and those of a program whose path has just broken."""

MIN_INBOUND_BYTES_PER_S: Final = 1000
"""A stream that gets no replies only shows in what arrives. A quiet mesh's gossip stays well below this."""

_MIN_SAMPLE_S: Final = 2.0  # or a single packet between two close readings would pass for a stream


class TunnelUsage:
    """`busy` has the overlay addresses of the peers to which other programs have sent lately."""

    def __init__(self, node: Node, gossip: GossipTransport) -> None:
        self.busy: set[Address] = set()
        self._node = node
        self._gossip = gossip
        self._statuses: Mapping[bytes, PeerStatus] = {}
        self._observed_at = monotonic()

    def observe(self, peers: Collection[Peer], statuses: Mapping[bytes, PeerStatus], now: float) -> None:
        """Take a reading of WireGuard's counters, by public key."""
        if not self._node.identity.is_hidden:
            self._gossip.demands, self._observed_at = {}, now
            return
        changes = [(self._statuses.get(key, status), status) for key, status in statuses.items()]
        # The packets of a relayed tunnel, which is judged by itself, also add to the counter of the relay's.
        relays = {new.endpoint for old, new in changes if new.tx_bytes != old.tx_bytes}
        self._update_busy(peers, statuses, relays, now)

        elapsed_s = now - self._observed_at
        received_bytes = max((new.rx_bytes - old.rx_bytes for old, new in changes), default=0)
        is_receiving = received_bytes >= MIN_INBOUND_BYTES_PER_S * max(elapsed_s, _MIN_SAMPLE_S)
        if self.busy or is_receiving or self._is_gateway():
            self._node.stay_alert(now, ALERT_AFTER_USE_S + elapsed_s)  # a large mesh has long gaps between readings
        self._statuses, self._observed_at = statuses, now

    def _update_busy(
        self, peers: Collection[Peer], statuses: Mapping[bytes, PeerStatus], relays: Collection[object], now: float
    ) -> None:
        former, streaming = self._gossip.demands, set(self._gossip.stream_addrs.values())
        self._gossip.demands = {peer.overlay_addr: former.get(peer.overlay_addr) or Demand() for peer in peers}
        self.busy = set()
        for peer in peers:
            address, status = peer.overlay_addr, statuses.get(peer.public_key)
            demand = self._gossip.demands[address]
            if address in streaming:
                demand.on_own_stream(now)
            if status and demand.observe(status.tx_bytes, status.last_handshake, now, has_relayed=address in relays):
                self.busy.add(address)

    def _is_gateway(self) -> bool:
        """A gateway is never idle, because its users must fail over before they next need the subnet."""
        meta = decode_or_none(self._node.me.meta)
        return meta is not None and bool(meta.networks)
