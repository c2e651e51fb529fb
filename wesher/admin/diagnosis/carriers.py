"""Whose fault it is that a tunnel runs over TCP (agent/relay/carriers.py), for `wesher status --check` and `why`.

TCP gets a laptop out of a network that blocks UDP, which is nothing to report. But it would just as well hide that a
relay's UDP ports are closed, and only other tunnels can tell the two apart:

    seen from          evidence                                        verdict
    the hidden node    its own UDP reaches another node                the relay's ports are closed
                       another hidden node's UDP reaches the relay     this network blocks UDP, so no fault
                       neither                                         it may be either
    the relay          it has a tunnel over UDP                        left to the hidden node
                       it has none                                     it may be either
"""

from __future__ import annotations

from wesher.admin.control.answers import ListedPeer, NodeStatus
from wesher.admin.diagnosis.status_faults import SESSION_LIFETIME_S
from wesher.common.wire.endpoint import is_private
from wesher.common.wording.text import Name


def list_tcp_peers(status: NodeStatus) -> list[ListedPeer]:
    """Return the live peers whose own tunnels run over TCP."""
    return [peer for peer in status.peers if peer.is_carried and peer.state == "alive"]


def find_udp_peer(status: NodeStatus, carried: ListedPeer) -> Name | None:
    """Return a peer whose tunnel shows that this node's UDP gets as far as `carried`, whose tunnel runs over TCP. A
    peer with a private address says nothing about the Internet, so it only counts if `carried` has one too."""
    is_carried_private = carried.endpoint is not None and is_private(carried.endpoint)
    for peer in status.peers:
        if peer.endpoint is None or not _is_reached_over_udp(peer, status):
            continue
        if is_carried_private or not is_private(peer.endpoint):
            return peer.name
    return None


def _is_reached_over_udp(peer: ListedPeer, status: NodeStatus) -> bool:
    """Return whether UDP is known to work between this node and `peer`, without a relay."""
    if peer.path != "direct" or peer.is_carried:
        return False
    if peer.state != "alive" or peer.rtt_ms is None or peer.missed_pings:
        return False
    if not peer.is_hidden and not status.node.hidden:
        return True  # a tunnel between public nodes may be idle for days, but their gossip is UDP too
    return peer.last_handshake_s is not None and peer.last_handshake_s <= SESSION_LIFETIME_S
