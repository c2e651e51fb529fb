"""Changes that are known to cost tunnels, although a trial on this node may well pass.

With another port, tunnels can go on over TCP, or live off the endpoints that WireGuard has learned. Without a relay, it
is the tunnels between other nodes that fail, and the direct ones among them only at their next interruption.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable

from wesher.admin.control.answers import NodeStatus
from wesher.admin.control.daemon import Daemon
from wesher.admin.settings.verdict import MAX_WITNESSES, choose_witnesses, list_answering
from wesher.common.config.start_options import StartOptions
from wesher.common.metadata.node import decode_or_none
from wesher.common.state.saved_state import SavedNode
from wesher.common.wording.text import Name, abbreviate_list


def find_port_conflict(daemon: Daemon, status: NodeStatus, new: StartOptions) -> str:
    """Return why this node must keep its ports, or "". If it is the odd one out, it may follow the others."""
    node, peers = status.node, choose_witnesses(status, MAX_WITNESSES)
    if new.cluster_port != node.gossip_addr.port:
        same = [peer.name for peer in peers if peer.gossip_addr and peer.gossip_addr.port == node.gossip_addr.port]
        if same:
            return _describe_conflict("cluster-port", node.gossip_addr.port, same)
    if new.wireguard_port != node.wireguard_port:  # gossip doesn't carry this one, so only a tunnel can tell
        over_udp = [peer for peer in peers if peer.path_reason in ("reachable", "punched")]
        if answering := list_answering(over_udp, daemon):
            return _describe_conflict("wireguard-port", node.wireguard_port, answering)
    return ""


def _describe_conflict(setting: str, port: int, names: Collection[Name]) -> str:
    return (
        f"{setting} must be the same on every node, and this one reaches {abbreviate_list(sorted(names))} with {port}; "
        "to change it everywhere, log in to each node from outside the mesh, and use `wesher set --force`"
    )


def find_relay_conflict(status: NodeStatus, known: Iterable[SavedNode], may_relay: Callable[[str], bool]) -> str:
    """Return why this node must remain a relay, or "". `known` tells which of the others are relays. Only those count
    that `may_relay` by the mesh file too, because the rest may be changing at this very moment."""
    relays = {node.name for node in known if (meta := decode_or_none(node.meta)) and meta.is_relay}
    others = [peer.name.raw for peer in status.peers if peer.state == "alive" and peer.name.raw in relays]
    hidden = [peer for peer in status.peers if peer.is_hidden]
    is_needed = len(hidden) > 1 or any(peer.is_carried for peer in hidden)
    if status.node.hidden or not is_needed or any(map(may_relay, others)):
        return ""
    return (
        f"this would leave no relay for {abbreviate_list([peer.name for peer in hidden])}, behind NAT; "
        "first make sure that another public node runs without no-relay, bind-addr and bind-iface"
    )
