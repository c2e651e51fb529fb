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

from privhelper.bounds import Address
from wesher.agent.mesh.traversal.attempts import MAX_PAUSE_S
from wesher.agent.mesh.traversal.datagrams import Go, Locate, Located, Ready, TraversalMessage, encode_traversal
from wesher.agent.relay.forwarding import PacketRelay
from wesher.agent.transport import GossipTransport
from wesher.agent.tunnels.reports import TunnelStatusCache
from wesher.common.host.clock import monotonic
from wesher.common.wire.endpoint import Endpoint

READY_LIFETIME_S: Final = 0.6
"""How long a client counts as ready. While it waits for the signal, it repeats its message every half second."""

SIGNAL_COPIES: Final = 2
"""How often each client is sent the signal. If only one of them got it, the pair would be paused for nothing, and would
wait a minute for its next attempt."""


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
        """Handle a client's request for its public endpoint, or its message that it is ready to try a direct path."""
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
        """Tell each client that asks for it its public endpoint, as WireGuard sees it, until cancelled. Raises
        HelperGone if the helper has gone."""
        while True:
            await self._is_asked.wait()
            tunnels = await self._tunnels.read_tunnels()
            self._is_asked.clear()
            while self._askers:
                key, asker = self._askers.popitem()
                tunnel = tunnels.get(key)
                if tunnel is not None and tunnel.endpoint is not None:
                    self._gossip.send(asker, encode_traversal(Located((tunnel.endpoint, tunnel.port))))

    def _on_ready(self, ready: Ready, source: Endpoint, now: float) -> None:
        """Record that the client at `source` is ready. If its peer is too, pause the pair and signal both."""
        self._expire_waiting(now)
        if self._relay.is_paused(source.ip, ready.peer, now):
            return  # the client has repeated its message while the signal was on its way

        waiting_peer = self._waiting.pop((ready.peer, source.ip), None)
        if waiting_peer is None:
            self._waiting[source.ip, ready.peer] = _Waiting(source, ready.pause_ms, now + READY_LIFETIME_S)
            self._waiting.move_to_end((source.ip, ready.peer))
            return

        pause_s = max(ready.pause_ms, waiting_peer.pause_ms) / 1000
        self._relay.pause(source.ip, ready.peer, now, min(pause_s, MAX_PAUSE_S))
        for _ in range(SIGNAL_COPIES):
            self._gossip.send(source, encode_traversal(Go(ready.peer)))
            self._gossip.send(waiting_peer.source, encode_traversal(Go(source.ip)))

    def _expire_waiting(self, now: float) -> None:
        while self._waiting:
            oldest = next(iter(self._waiting.values()))
            if oldest.expires_at > now:
                return
            self._waiting.popitem(last=False)
