"""Changes that are known to cost tunnels, although a trial on this node may well pass.

A trial can miss a wrong port, because tunnels can go on over TCP, or keep using the endpoints that WireGuard has
learned. It also misses the loss of a relay, because the tunnels that then fail are those between other nodes, and the
direct ones among them only fail at their next interruption.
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
    """Return why the `new` options must not change this node's ports, or "".

    A change is refused if other nodes use the present port too. A node whose port differs from theirs may change it.
    """
    node = status.node
    peers = choose_witnesses(status, MAX_WITNESSES)  # a sample: the peers that are most likely to answer

    cluster_port = node.gossip_addr.port
    if new.cluster_port != cluster_port:
        on_same_port = [peer.name for peer in peers if peer.gossip_addr and peer.gossip_addr.port == cluster_port]
        if on_same_port:
            return _describe_conflict("cluster-port", cluster_port, on_same_port)

    # Gossip doesn't tell a peer's WireGuard port, but a tunnel that works over UDP shows that the peer shares ours.
    if new.wireguard_port != node.wireguard_port:
        over_udp = [peer for peer in peers if peer.path_reason in ("reachable", "punched")]
        answering = list_answering(over_udp, daemon)
        if answering:
            return _describe_conflict("wireguard-port", node.wireguard_port, answering)
    return ""


def _describe_conflict(setting: str, port: int, names: Collection[Name]) -> str:
    return (
        f"{setting} must be the same on every node, and this one reaches {abbreviate_list(sorted(names))} with {port}; "
        "to change it everywhere, log in to each node from outside the mesh, and use `sudo wesher set --force`"
    )


def find_relay_conflict(status: NodeStatus, known: Iterable[SavedNode], may_relay: Callable[[str], bool]) -> str:
    """Return why this node must remain a relay, or "".

    It must if hidden peers (those behind NAT) need a relay, and no other relay can take over. The saved nodes in
    `known` show which peers are relays now. `may_relay` says whether the mesh file lets the named node remain a relay.
    """
    other_relays = _list_live_relays(status, known)
    hidden_peers = [peer for peer in status.peers if peer.is_hidden]

    # Two hidden peers need a relay to reach each other. A single one needs it if its tunnel is carried over TCP.
    is_relay_needed = len(hidden_peers) > 1 or any(peer.is_carried for peer in hidden_peers)

    if status.node.hidden:  # a node behind NAT is no relay in the first place
        return ""
    if not is_relay_needed:
        return ""

    # Another relay can take over if the mesh file lets it remain one. Otherwise it may be about to stop relaying too.
    if any(may_relay(name) for name in other_relays):
        return ""

    names = abbreviate_list([peer.name for peer in hidden_peers])
    return (
        f"this would leave no relay for {names}, behind NAT; "
        "first make sure that another public node runs without no-relay, bind-addr and bind-iface"
    )


def _list_live_relays(status: NodeStatus, known: Iterable[SavedNode]) -> list[str]:
    relay_names = set()
    for node in known:
        meta = decode_or_none(node.meta)
        if meta is not None and meta.is_relay:
            relay_names.add(node.name)
    return [peer.name.raw for peer in status.peers if peer.state == "alive" and peer.name.raw in relay_names]
