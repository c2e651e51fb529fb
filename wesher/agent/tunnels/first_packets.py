"""Sending a first packet into each new tunnel, so that real traffic doesn't have to wait for a handshake.

WireGuard starts a handshake when it has a packet to send, and retries only after 5 s. A peer that doesn't have this
node's key yet won't respond, and neither end knows when the other is ready. Each end therefore sends an empty datagram
as soon as it is ready itself, and the later one gets a response. A tunnel that is known to work by then gets none.

The two handshakes must not cross, or each end would answer the other's and abandon its own. So both ends pause to let
the other's handshake arrive, and the one with the higher public key pauses longer. A program can still start a
handshake at the wrong moment, which paths/tunnel_silence.py detects."""

from __future__ import annotations

import asyncio
import random
import socket
from collections.abc import Callable, Collection
from contextlib import suppress
from ipaddress import ip_address
from typing import Final

from privhelper.bounds import Address
from wesher.agent.local_node import LocalNode
from wesher.agent.mesh.paths.tunnel_rules import FIRST_PACKET_SPREAD_PER_PEER_S
from wesher.common.config.options import DISCARD_PORT
from wesher.warden.protocol import Peer

LOWER_KEY_PACKET_DELAY_S: Final = 0.3
HIGHER_KEY_PACKET_DELAY_S: Final = 0.9
"""The pause at the end with the lower public key, and at the end with the higher one."""

URGENT_PACKET_DELAY_S: Final = 0.05
"""The pause for a tunnel in a hurry (paths/tunnel_rules.py), in which a contact's helper can add this node."""

MAX_JITTER_PER_MOVED_PEER_S: Final = 0.04
"""What each peer adds to the longest random delay for peers that have moved to a relay, because when a relay fails, the
next one gets the handshakes of every pair. Only idle tunnels wait; busy ones start their handshake at once."""

MAX_MOVED_JITTER_S: Final = 4.0  # the handshake must come before the path counts as failed


def schedule_first_packets(
    local_node: LocalNode,
    new_peers: Collection[Peer],
    peer_count: int,
    reset_peers: Collection[Peer] = (),
    is_working: Callable[[bytes], bool] = lambda _: False,
) -> None:
    """Schedule a packet to each of `new_peers`, and to each of `reset_peers`, which have lost their sessions. The
    delays grow with `peer_count`, the total number of peers. A peer is skipped if, when its packet is due,
    `is_working` returns True for its public key."""

    def send(peer: Peer) -> None:
        if not is_working(peer.public_key):  # a needless packet and its answer would count as demand for a direct path
            own_addr = local_node.session.address  # read only now, because this node may have moved during the delay
            send_into_tunnel(peer.overlay_addr, own_addr)

    loop = asyncio.get_running_loop()
    own_key = local_node.session.pinned.public_key
    for peer in new_peers:
        max_jitter_s = FIRST_PACKET_SPREAD_PER_PEER_S * peer_count
        loop.call_later(_draw_delay(own_key, peer, max_jitter_s), send, peer)

    for peer in reset_peers:
        max_jitter_s = 0.0
        if peer.relay_port:  # when a relay fails, many peers move to the next one at once
            max_jitter_s = min(MAX_JITTER_PER_MOVED_PEER_S * peer_count, MAX_MOVED_JITTER_S)
        loop.call_later(_draw_delay(own_key, peer, max_jitter_s), send, peer)


def _draw_delay(own_key: bytes, peer: Peer, max_jitter_s: float) -> float:
    """Return the seconds until the first packet to `peer`: this end's pause, plus a random jitter."""
    pause_s = LOWER_KEY_PACKET_DELAY_S if own_key < peer.public_key else HIGHER_KEY_PACKET_DELAY_S
    return pause_s + random.uniform(0, max_jitter_s)  # noqa: S311 - the delay is not a secret


def send_into_tunnel(to: Address, own_addr: Address) -> bool:
    """Send an empty datagram to `to` if that address is routed into a tunnel, and return whether it was sent.

    The route goes through the WireGuard link if the kernel picks `own_addr` as the source. Should the route vanish
    just after that check, MSG_DONTROUTE keeps the packet from being sent to a router."""
    family = socket.AF_INET6 if to.version == 6 else socket.AF_INET
    with suppress(OSError), socket.socket(family, socket.SOCK_DGRAM | socket.SOCK_CLOEXEC) as sender:
        sender.connect((str(to), DISCARD_PORT))
        if ip_address(sender.getsockname()[0]) == own_addr:
            sender.send(b"", socket.MSG_DONTROUTE | socket.MSG_DONTWAIT)
            return True
    return False
