"""New WireGuard sessions with the Go members, soon after each membership change.

On every change, a Go wesher replaces all its WireGuard peers. That discards its sessions, so it drops what this node
sends, and WireGuard here would only start a new handshake after 15 s. There are two ways to get one sooner:

- A public node asks the Go member to ping its overlay address, with memberlist's indirect ping. The Go member starts a
  handshake if it needs one, and a working session is left alone.
- A hidden node has to start the handshake itself, because the Go member has also forgotten its endpoint. It sends a
  packet through the tunnel, and resets the peer if nothing comes back, not even an ICMP error.

A Go member can hear of a change seconds later than this node, so this is repeated until WireGuard would notice the loss
by itself. However many members change, it happens at most twice per second."""

from __future__ import annotations

import asyncio
from collections.abc import Collection
from dataclasses import dataclass, field
from typing import Final

from wesher.agent.helper.client import HelperClient
from wesher.agent.local_node import LocalNode
from wesher.agent.swim.event import (
    Event,
    LocalNodeSuspected,
    LocalNodeUpdated,
    MemberEvicted,
    MemberGone,
    MemberJoined,
    MemberUpdated,
    UnknownNodeGone,
    UnsignedNodeIgnored,
)
from wesher.agent.swim.node import Node
from wesher.agent.transport import GossipTransport
from wesher.agent.tunnels.first_packets import send_into_tunnel
from wesher.agent.tunnels.peer_sync import PeerSync
from wesher.agent.waiting import wait_for_event
from wesher.common.config.options import DISCARD_PORT
from wesher.common.metadata.node import has_claim
from wesher.common.wire.endpoint import Endpoint
from wesher.warden.protocol import Peer

REQUEST_INTERVALS_S: Final = (0.5, 1.0, 2.0, 4.0, 8.0)  # the wait before each attempt after a change

REPLY_TIMEOUT_S: Final = 0.5  # a round trip of 300 ms, plus jitter


@dataclass(eq=False)
class GoSessionRenewal:
    """The task that renews the sessions with the Go members among the active peers."""

    _node: Node
    _gossip: GossipTransport
    _local_node: LocalNode
    _helper: HelperClient
    _peer_sync: PeerSync
    _changed: asyncio.Event = field(default_factory=asyncio.Event, init=False)
    _unapproved: dict[str, bytes] = field(default_factory=dict, init=False)
    """The metadata of nodes that only the Go members accept, by name."""

    def on_event(self, event: Event) -> None:
        """Schedule a renewal if the Go members will see `event` as a membership change."""
        match event:
            case MemberJoined() | MemberUpdated() | MemberGone() | MemberEvicted():
                self._changed.set()
            case LocalNodeUpdated() | LocalNodeSuspected():  # a suspected node may have been removed and added again
                self._changed.set()
            case UnsignedNodeIgnored(name, meta) if self._unapproved.get(name) != meta:
                # Go members accept a node that has no certificate. Each push/pull repeats this event, so remember
                # the node's metadata, and react only when it is new.
                if len(self._unapproved) >= self._node.config.max_members:
                    self._unapproved.clear()  # to bound the memory
                self._unapproved[name] = meta
                self._changed.set()
            case UnknownNodeGone(name) if name in self._unapproved:
                del self._unapproved[name]
                self._changed.set()
            case _:
                pass

    async def run(self) -> None:
        """Renew the sessions after each change, until cancelled. Raises HelperGone."""
        first_wait_s, *later_waits_s = REQUEST_INTERVALS_S
        while True:
            await self._changed.wait()
            self._changed.clear()
            await asyncio.sleep(first_wait_s)
            if all(has_claim(member.meta) for member in self._node.get_live_others()):
                continue  # none of them is a Go member

            await self._renew()
            for wait_s in later_waits_s:
                await wait_for_event(self._changed, wait_s)
                if self._changed.is_set():
                    break  # another change starts the series over
                await self._renew()

    async def _renew(self) -> None:
        """Ask each Go peer to ping this node or, if this node is hidden, reset those whose tunnels are silent."""
        peers = self._peer_sync.active_peers
        live_members = self._node.get_live_others()
        go_members = [member for member in live_members if member.name in peers and not has_claim(member.meta)]
        if not go_members:
            return

        if self._node.identity.is_hidden:
            silent_peers = await self._probe_for_silent_peers([peers[member.name] for member in go_members])
            self._peer_sync.path_monitor.reset(silent_peers)
        else:
            for member in go_members:
                self._node.request_ping(member, Endpoint(self._local_node.session.address, DISCARD_PORT))
            self._gossip.process_output()

    async def _probe_for_silent_peers(self, peers: Collection[Peer]) -> list[Peer]:
        """Send a packet to each of `peers`, and return those from which nothing arrives in time."""
        before = await self._read_received_bytes()
        for peer in peers:
            send_into_tunnel(peer.overlay_addr, self._local_node.session.address)
        await asyncio.sleep(REPLY_TIMEOUT_S + max(self._node.get_lag(peer.name) for peer in peers))
        after = await self._read_received_bytes()
        return [peer for peer in peers if after.get(peer.public_key) == before.get(peer.public_key)]

    async def _read_received_bytes(self) -> dict[bytes, int]:
        return {tunnel.public_key: tunnel.rx_bytes for tunnel in await self._helper.read_status()}
