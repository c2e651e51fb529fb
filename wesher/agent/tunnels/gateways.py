"""Choosing the gateway for each accepted subnet. The rules are in mesh/gateways.py; this module gathers their input."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence

from privhelper.addressing import Network
from privhelper.options import AcceptedSubnet
from privhelper.protocol import Peer
from wesher.agent.mesh.gateways import SUSPICION_DELAY_S, Gateway, GatewayLiveness, get_network_bits, rank_gateways
from wesher.agent.mesh.known_nodes import KnownNodes
from wesher.agent.swim.node import Node
from wesher.common.config.options import Route
from wesher.common.host.clock import monotonic
from wesher.common.metadata.node import decode_or_none
from wesher.common.wire.messages import NodeState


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
        """Update `ranked`, report switches, and return `Peer.subnets` for each gateway in use. `active_peers` are those
        that the helper last accepted, and `rejected_names` those that it refused."""
        if not self.accepted:
            return {}
        usable = {name: peer for name, peer in peers.items() if name not in rejected_names}
        candidates = self._update_candidates(usable, active_peers)
        before, self.ranked = self.ranked, rank_gateways(self.accepted, candidates, self._own_subnets)
        for one, old, new in zip(self.accepted, before, self.ranked, strict=True):
            old_name, new_name = (gateways[0].name if gateways else None for gateways in (old, new))
            if old_name != new_name:
                self._on_switched(one.network, old_name, new_name)
        return get_network_bits(self.ranked)

    def next_change(self) -> float | None:
        """Return the monotonic time at which `choose` is due even if nothing else happens, or None."""
        return self._liveness.next_change()

    def _update_candidates(self, peers: Mapping[str, Peer], active_peers: Mapping[str, Peer]) -> list[Gateway]:
        """Update the liveness of those of `peers` that advertise subnets, and return them, longest known first.
        After a restart, their metadata comes from the state file until gossip has caught up."""
        members = self._node.members()
        alive = {member.name: member.state is NodeState.ALIVE for member in members}
        advertised = {
            name: meta.networks
            for name, data in self._known_nodes.get_metadata(members).items()
            if name in peers and (meta := decode_or_none(data)) is not None and meta.networks
        }
        gossip_view = {name: alive.get(name) for name in advertised}
        now, config = monotonic(), self._node.config
        # A node that is cut off suspects a member after one whole probe. It must notice its own isolation before that
        # suspicion counts, SUSPICION_DELAY_S later.
        longest_silence = config.probe_interval * config.probe_overlap + SUSPICION_DELAY_S / 2
        is_connected = now - self._node.heard_at <= longest_silence
        is_alive = self._liveness.update(gossip_view, now, is_connected=is_connected)
        in_use = {name: peer.subnets for name, peer in active_peers.items()}
        return [Gateway(name, networks, is_alive[name], in_use.get(name, 0)) for name, networks in advertised.items()]
