"""Choosing the gateway for each accepted subnet. This gathers the input for the rules in mesh/peers/gateways.py."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence

from privhelper.bounds import Network
from wesher.agent.mesh.discovery.known_nodes import KnownNodes
from wesher.agent.mesh.peers.gateways import (
    SUSPICION_DELAY_S,
    Gateway,
    GatewayLiveness,
    get_network_bits,
    rank_gateways,
)
from wesher.agent.swim.member import Member
from wesher.agent.swim.node import Node
from wesher.common.config.options import Route
from wesher.common.host.clock import monotonic
from wesher.common.metadata.advertised_subnets import AdvertisedSubnet
from wesher.common.metadata.node import decode_or_none
from wesher.common.wire.messages import NodeState
from wesher.warden.options import AcceptedSubnet
from wesher.warden.protocol import Peer


class SubnetGateways:
    """Chooses a gateway for each of the `accepted` subnets, given the `routes` that this node advertises itself.

    `ranked` lists each subnet's gateways, starting with the one in use. When that changes, `on_switched` is called with
    the subnet and the names of the old and the new gateway."""

    def __init__(
        self,
        node: Node,
        known_nodes: KnownNodes,
        accepted: Sequence[AcceptedSubnet] = (),
        routes: Sequence[Route] = (),
        on_switched: Callable[[Network, str | None, str | None], None] = lambda *_: None,
    ) -> None:
        self.accepted = accepted
        self.ranked: Sequence[Sequence[Gateway]] = [()] * len(accepted)
        self._on_switched = on_switched
        self._node = node
        self._known_nodes = known_nodes
        self._own_subnets = [route.network for route in routes]
        self._liveness = GatewayLiveness()

    def choose(
        self, peers: Mapping[str, Peer], active_peers: Mapping[str, Peer], rejected_names: Collection[str]
    ) -> Mapping[str, int]:
        """Choose each subnet's gateway among `peers`, update `ranked`, and report switches. Return the bit mask for
        `Peer.subnets` of each gateway in use, by name.

        `active_peers` are those that the helper last accepted, and `rejected_names` those that it refused."""
        if not self.accepted:
            return {}

        usable_peers = {name: peer for name, peer in peers.items() if name not in rejected_names}
        candidates = self._update_candidates(usable_peers, active_peers)
        formerly_ranked = self.ranked
        self.ranked = rank_gateways(self.accepted, candidates, self._own_subnets)

        for subnet, old_gateways, new_gateways in zip(self.accepted, formerly_ranked, self.ranked, strict=True):
            old_name = old_gateways[0].name if old_gateways else None
            new_name = new_gateways[0].name if new_gateways else None
            if old_name != new_name:
                self._on_switched(subnet.network, old_name, new_name)
        return get_network_bits(self.ranked)

    def next_change(self) -> float | None:
        """Return the monotonic time at which `choose` is due even if nothing else happens, or None."""
        return self._liveness.next_change()

    def _update_candidates(self, peers: Mapping[str, Peer], active_peers: Mapping[str, Peer]) -> list[Gateway]:
        """Update the liveness of those of `peers` that advertise subnets, and return them, longest known first."""
        members = self._node.members()
        advertised = self._find_advertised_subnets(peers, members)

        is_alive_in_gossip = {member.name: member.state is NodeState.ALIVE for member in members}
        gossip_view = {name: is_alive_in_gossip.get(name) for name in advertised}  # None for an unknown name
        now = monotonic()
        is_alive = self._liveness.update(gossip_view, now, is_connected=self._is_connected(now))

        candidates = []
        for name, subnets in advertised.items():
            bits_in_use = active_peers[name].subnets if name in active_peers else 0
            candidates.append(Gateway(name, subnets, is_alive[name], bits_in_use))
        return candidates

    def _find_advertised_subnets(
        self, peers: Mapping[str, Peer], members: Sequence[Member]
    ) -> dict[str, tuple[AdvertisedSubnet, ...]]:
        """Return the subnets of those of `peers` that advertise any, by name. After a restart, their metadata comes
        from the state file until gossip has caught up."""
        advertised = {}
        for name, metadata in self._known_nodes.get_metadata(members).items():
            if name not in peers:
                continue
            meta = decode_or_none(metadata)
            if meta is not None and meta.networks:
                advertised[name] = meta.networks
        return advertised

    def _is_connected(self, now: float) -> bool:
        """Return whether this node has heard from some member lately."""
        # A node that is cut off suspects a member after one whole probe. It must notice its own isolation before that
        # suspicion counts, SUSPICION_DELAY_S later.
        config = self._node.config
        longest_silence_s = config.probe_interval * config.probe_overlap + SUSPICION_DELAY_S / 2
        return now - self._node.heard_at <= longest_silence_s
