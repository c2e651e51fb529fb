"""The relay's part in NAT traversal (mesh/traversal/).

The relay tells each client its public endpoint, as seen from outside its NAT. When two clients are ready for an
attempt, it stops forwarding between them and signals both at once. The signal travels through the same tunnel as the
forwarded packets, so none of those can arrive after it and make WireGuard roam back to the relay.

It takes both ends to pause a pair, so a client can't disturb anyone else's tunnel.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from typing import Final, NamedTuple

from privhelper.addressing import Address
from wesher.agent.mesh.traversal.attempts import MAX_PAUSE_S
from wesher.agent.mesh.traversal.datagrams import Go, Locate, Located, Ready, TraversalMessage, encode_traversal
from wesher.agent.relay.forwarding import PacketRelay
from wesher.agent.transport import GossipTransport
from wesher.agent.tunnels.reports import TunnelStatusCache
from wesher.common.host.clock import monotonic
from wesher.common.wire.endpoint import Endpoint

READY_LIFETIME_S: Final = 0.6
"""An end that is waiting for the signal repeats itself every half second."""

SIGNAL_COPIES: Final = 2
"""If only one end got the signal, the pair would be paused for nothing, and would wait a minute for the next time."""


class _Waiting(NamedTuple):
    source: Endpoint
    pause_ms: int
    expires_at: float


class Rendezvous:
    """Serves the clients of `relay`."""

    def __init__(self, relay: PacketRelay, gossip: GossipTransport, tunnels: TunnelStatusCache) -> None:
        self._relay = relay
        self._gossip = gossip
        self._tunnels = tunnels
        self._waiting: OrderedDict[tuple[Address, Address], _Waiting] = OrderedDict()  # by sender and peer
        self._askers: dict[bytes, Endpoint] = {}  # by public key
        self._is_asked = asyncio.Event()

    def on_message(self, message: TraversalMessage, source: Endpoint) -> None:
        key = self._relay.get_client_key(source.ip)
        if key is None:
            return
        match message:
            case Locate():
                self._askers[key] = source
                self._is_asked.set()
            case Ready(peer) if peer != source.ip and self._relay.get_client_key(peer) is not None:
                self._on_ready(message, source, monotonic())

    async def run(self) -> None:
        """Tell the clients that ask where they are, until cancelled. Raises HelperGone."""
        while True:
            await self._is_asked.wait()
            tunnels = await self._tunnels.read_tunnels()
            self._is_asked.clear()
            while self._askers:
                key, asker = self._askers.popitem()
                if (tunnel := tunnels.get(key)) is not None and tunnel.endpoint is not None:
                    self._gossip.send(asker, encode_traversal(Located((tunnel.endpoint, tunnel.port))))

    def _on_ready(self, ready: Ready, source: Endpoint, now: float) -> None:
        while self._waiting and next(iter(self._waiting.values())).expires_at <= now:
            self._waiting.popitem(last=False)
        if self._relay.is_paused(source.ip, ready.peer, now):
            return  # a repetition that has crossed the signal
        other = self._waiting.pop((ready.peer, source.ip), None)
        if other is None:
            self._waiting[source.ip, ready.peer] = _Waiting(source, ready.pause_ms, now + READY_LIFETIME_S)
            self._waiting.move_to_end((source.ip, ready.peer))
            return
        self._relay.pause(source.ip, ready.peer, now, min(max(ready.pause_ms, other.pause_ms) / 1000, MAX_PAUSE_S))
        for to, peer in ((source, ready.peer), (other.source, source.ip)) * SIGNAL_COPIES:
            self._gossip.send(to, encode_traversal(Go(peer)))
