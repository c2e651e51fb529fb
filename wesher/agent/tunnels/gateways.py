"""The member that leads to each accepted network (mesh/gateways.py), from what gossip and the helper know."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace

from privhelper.addressing import Network
from privhelper.policy import AcceptedSubnet
from privhelper.protocol import Peer
from wesher.host.clock import monotonic
from wesher.mesh.gateways import SUSPICION_DELAY_S, Gateway, GatewayLiveness, get_network_bits, rank_gateways
from wesher.mesh.known_nodes import KnownNodes
from wesher.mesh.metadata import decode_or_none
from wesher.options import Route
from wesher.swim.node import Node
from wesher.wire.messages import NodeState


class SubnetGateways:
    """Chooses the gateway of each of the `accepted` networks. `ranked` has the gateways of each, the used one first.
    `routes` are the networks behind this node. `on_switched` gets a network, and the names of its former and its new
    gateway."""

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
        self._own_networks = [route.network for route in routes]
        self._liveness = GatewayLiveness()

    def choose(
        self, peers: Sequence[Peer], active_peers: Mapping[str, Peer], rejected_names: Collection[str]
    ) -> tuple[Peer, ...]:
        """Return `peers` with the networks that each of them leads to. `active_peers` are those that the helper has
        accepted last, by name. It has refused those in `rejected_names`."""
        if not self.accepted:
            return tuple(peers)
        candidates = self._list_candidates({peer.name for peer in peers}.difference(rejected_names), active_peers)
        before, self.ranked = self.ranked, rank_gateways(self.accepted, candidates, self._own_networks)
        for one, old, new in zip(self.accepted, before, self.ranked, strict=True):
            former, present = (gateways[0].name if gateways else None for gateways in (old, new))
            if former != present:
                self._on_switched(one.network, former, present)
        bits = get_network_bits(self.ranked)
        return tuple(replace(peer, subnets=bits.get(peer.name, 0)) for peer in peers)

    def next_change(self) -> float | None:
        """Return when `choose` must be called again, even if nothing else happens; None if it need not."""
        return self._liveness.next_change()

    def _list_candidates(self, names: Collection[str], active_peers: Mapping[str, Peer]) -> list[Gateway]:
        """Return the peers with these names that announce networks. The one that this node has known for longest comes
        first. After a restart, gossip does not know them yet, but the state file has their last metadata."""
        members = self._node.members()
        alive = {member.name: member.state is NodeState.ALIVE for member in members}
        announced = {
            name: meta.networks
            for name, data in self._known_nodes.get_metadata(members).items()
            if name in names and (meta := decode_or_none(data)) is not None and meta.networks
        }
        said, now, config = {name: alive.get(name) for name in announced}, monotonic(), self._node.config
        # A node that is cut off suspects the first member after a whole probe. This counts a second later.
        longest_silence = config.probe_interval * config.probe_overlap + SUSPICION_DELAY_S / 2
        is_connected = now - self._node.heard_at <= longest_silence
        is_alive = self._liveness.update(said, now, is_connected=is_connected)
        in_use = {name: peer.subnets for name, peer in active_peers.items()}
        return [Gateway(name, networks, is_alive[name], in_use.get(name, 0)) for name, networks in announced.items()]
