"""A first packet into each new tunnel, so that no later packet waits long for a handshake.

WireGuard starts a handshake when it has a packet to send, and tries again only after 5 s. A peer that does not have
this node's key yet does not answer. Neither end knows when the other end is ready. So each end sends an empty datagram
when it is ready itself. The end that is ready last gets an answer. If the tunnel works by then, the datagram changes
nothing.

The two ends must not start at the same time, because each would answer the other's handshake and drop its own. So both
wait a moment, in which the other's handshake can arrive. The end with the higher public key waits longer."""

from __future__ import annotations

import asyncio
import random
import socket
from collections.abc import Collection
from contextlib import suppress
from ipaddress import ip_address
from typing import Final

from privhelper.addressing import Address
from privhelper.protocol import Peer
from wesher.agent.local_node import LocalNode
from wesher.options import DISCARD_PORT

LOWER_KEY_DELAY_S: Final = 0.3
HIGHER_KEY_DELAY_S: Final = 0.9
"""Seconds from the new tunnel to the packet, at the ends with the lower and the higher public key."""

MAX_JITTER_PER_PEER_S: Final = 0.005
"""Seconds that each peer adds to the longest random delay. So a thousand handshakes are spread over 5 s."""

MAX_JITTER_PER_MOVED_PEER_S: Final = 0.04
"""The same for peers that have moved to a relay. When a relay fails, the next one gets the handshakes of all pairs.
Busy tunnels start theirs at once, so only idle ones wait."""

MAX_MOVED_JITTER_S: Final = 4.0  # the handshake must come before the path counts as failed (mesh/paths.py)


def send_first_packets(
    local_node: LocalNode, new_peers: Collection[Peer], peer_count: int, reset_peers: Collection[Peer] = ()
) -> None:
    """Schedule a packet to each of `new_peers`, and to each of `reset_peers`, which have lost their sessions.
    `peer_count` is the number of all peers, and lengthens the delays."""
    for peer in new_peers:
        _schedule(local_node, peer, MAX_JITTER_PER_PEER_S * peer_count)
    for peer in reset_peers:
        jitter_s = min(MAX_JITTER_PER_MOVED_PEER_S * peer_count, MAX_MOVED_JITTER_S) if peer.relay_port else 0.0
        _schedule(local_node, peer, jitter_s)


def _schedule(local_node: LocalNode, peer: Peer, max_jitter_s: float) -> None:
    is_lower = local_node.session.pinned.public_key < peer.public_key
    delay = LOWER_KEY_DELAY_S if is_lower else HIGHER_KEY_DELAY_S
    delay += random.uniform(0, max_jitter_s)  # noqa: S311 - a delay is no secret
    asyncio.get_running_loop().call_later(delay, _send, local_node, peer.overlay_addr)


def _send(local_node: LocalNode, to: Address) -> None:
    """Send the packet from the overlay address that this node has by now."""
    send_into_tunnel(to, local_node.session.address)


def send_into_tunnel(to: Address, own_addr: Address) -> bool:
    """Send an empty datagram to the overlay address `to`, unless the route leads elsewhere. Return whether it was sent.

    If the socket gets this node's overlay address as its source, the route leads through the overlay's link.
    MSG_DONTROUTE keeps the packet from a gateway if that route disappears in between."""
    family = socket.AF_INET6 if to.version == 6 else socket.AF_INET
    with suppress(OSError), socket.socket(family, socket.SOCK_DGRAM | socket.SOCK_CLOEXEC) as sender:
        sender.connect((str(to), DISCARD_PORT))
        if ip_address(sender.getsockname()[0]) == own_addr:
            sender.send(b"", socket.MSG_DONTROUTE | socket.MSG_DONTWAIT)
            return True
    return False
