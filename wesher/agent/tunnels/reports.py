"""The last handshakes of this node's tunnels, for `wesher graph` on this node or on any other member.

Reports about this node's tunnels to members that ask: how it reaches one member (`wesher why`), or the last
handshakes of all tunnels (`wesher graph`).
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Mapping, Sequence
from math import inf
from typing import Final

from privhelper.addressing import Address
from privhelper.protocol import LEARNED, Peer, PeerStatus
from wesher.agent.local_node import LocalNode
from wesher.agent.transport import GossipTransport
from wesher.agent.tunnels.first_packets import send_into_tunnel
from wesher.agent.tunnels.helper_client import HelperClient, HelperGone
from wesher.agent.tunnels.peer_sync import PeerSync
from wesher.faults import Fault
from wesher.host.clock import monotonic
from wesher.swim.io import Endpoint
from wesher.swim.node import Node
from wesher.swim.view_query import make_handshake_reports
from wesher.wire.extensions import ExtensionMessage, Handshake, HandshakeRequest, TunnelReport, TunnelRequest

MIN_READ_INTERVAL_S: Final = 1.0  # seconds between two readings, so that members cannot keep the helper busy


class OwnHandshakes:
    """The last handshakes with the active peers, which are read from the helper at most once a second."""

    def __init__(self, helper: HelperClient, peer_sync: PeerSync) -> None:
        self._helper = helper
        self._peer_sync = peer_sync
        self._tunnels: Mapping[bytes, PeerStatus] = {}
        self._read_at = -inf

    async def read_latest(self) -> list[Handshake]:
        """Return the age of the last handshake with each active peer, sorted by name. Raise HelperGone."""
        tunnels = await self.read_tunnels()
        return [
            Handshake(name, compute_handshake_age(tunnels.get(peer.public_key)))
            for name, peer in sorted(self._peer_sync.active_peers.items())
        ]

    async def read_tunnels(self) -> Mapping[bytes, PeerStatus]:
        """Return WireGuard's data about all peers by their public keys. Raise HelperGone."""
        if monotonic() - self._read_at >= MIN_READ_INTERVAL_S:
            self._tunnels = {tunnel.public_key: tunnel for tunnel in await self._helper.read_status()}
            self._read_at = monotonic()
        return self._tunnels


def compute_handshake_age(tunnel: PeerStatus | None) -> int | None:
    """Return the seconds since the last handshake of a tunnel, or None if there was none."""
    return max(0, round(time.time() - tunnel.last_handshake)) if tunnel is not None and tunnel.last_handshake else None


DIAL_TIMEOUT_S: Final = 1.5
"""Seconds for the connection to the member. The whole report must be ready within REPORT_TIMEOUT_S (view_query.py)."""

MAX_RUNNING_REPORTS: Final = 8
"""Reports about different members at the same time. Each opens a connection, and any member may ask for it."""

TEST_INTERVAL_S: Final = 8.0
"""Seconds until the next report in the same test of a tunnel (wesher/diagnosis/proof.py)."""


class TunnelReporter:
    """Builds the reports, and sends them. `explain_absence` returns the fault because of which this node ignores the
    announcements of a node, or an empty text."""

    def __init__(
        self,
        node: Node,
        gossip: GossipTransport,
        local_node: LocalNode,
        peer_sync: PeerSync,
        tunnels: OwnHandshakes,
        explain_absence: Callable[[str], str],
    ) -> None:
        self._node = node
        self._gossip = gossip
        self._local_node = local_node
        self._peer_sync = peer_sync
        self._tunnels = tunnels
        self._explain_absence = explain_absence
        self._running: dict[HandshakeRequest | TunnelRequest, asyncio.Task[None]] = {}
        self._received: dict[str, tuple[float, int]] = {}

    def on_report_requested(self, request: HandshakeRequest | TunnelRequest) -> None:
        """Start a report for a member that asked. Members that ask the same before it is ready share it."""
        has_room = isinstance(request, HandshakeRequest) or len(self._running) < MAX_RUNNING_REPORTS
        if has_room and request not in self._running:
            task = self._running[request] = asyncio.create_task(self._send_report(request))
            task.add_done_callback(lambda _: self._running.pop(request))

    async def _send_report(self, request: HandshakeRequest | TunnelRequest) -> None:
        report: Sequence[ExtensionMessage]
        try:
            if isinstance(request, HandshakeRequest):
                report = make_handshake_reports(await self._tunnels.read_latest())
            else:
                report = [await self.build_report(request.peer)]
        except HelperGone:
            return  # the process ends because of it, and logs the reason
        self._node.send_report(request, report)
        self._gossip.process_output()

    async def build_report(self, name: str) -> TunnelReport:
        """Return how this node reaches the member `name`. This takes up to DIAL_TIMEOUT_S. Raise HelperGone."""
        member = next((member for member in self._node.members() if member.name == name), None)
        is_tcp_open = None if member is None else await _is_tcp_open(self._node.locate(member))
        peer = self._peer_sync.active_peers.get(name)
        tunnel = None if peer is None else (await self._tunnels.read_tunnels()).get(peer.public_key)
        if peer is not None and tunnel is not None and self._is_receiving(name, tunnel.rx_bytes):
            send_into_tunnel(peer.overlay_addr, self._local_node.session.address)
        return TunnelReport(
            handshake_age=compute_handshake_age(tunnel),
            rx_bytes=0 if tunnel is None else tunnel.rx_bytes,
            tx_bytes=0 if tunnel is None else tunnel.tx_bytes,
            missed_pings=self._node.missed_pings.get(name, 0),
            is_tcp_open=is_tcp_open,
            source_ip=None if peer is None or tunnel is None else _find_source(peer, tunnel),
            refusal=self._explain_missing_tunnel(name, is_known=member is not None),
        )

    def _is_receiving(self, name: str, rx_bytes: int) -> bool:
        """Return whether the tunnel has received something since a report some seconds ago. This node then answers,
        because a firewall may drop the packets of the member's test. It must not send the first packet, because that
        opens many firewalls for a while, and the test would not find the closed port."""
        now = monotonic()
        self._received = {peer: seen for peer, seen in self._received.items() if now - seen[0] < TEST_INTERVAL_S}
        _, before = self._received.get(name, (now, rx_bytes))
        self._received[name] = now, rx_bytes
        return rx_bytes != before

    def _explain_missing_tunnel(self, name: str, *, is_known: bool) -> str:
        """Return the fault because of which there is no working tunnel to the member, or an empty text."""
        refusals = (refusal.peer_reason for refusal in self._peer_sync.refused if refusal.name == name)
        is_active = name in self._peer_sync.active_peers  # also if the member has failed, and gossip has forgotten it
        if not is_active and (absence := self._explain_absence(name)):
            return absence
        if not is_active and not is_known:
            return Fault.NOT_A_MEMBER.encode()
        if reason := next(refusals, ""):
            return reason
        if name in self._local_node.members_unable_to_read:
            return Fault.METADATA_UNREAD.encode()
        return "" if is_active else Fault.NO_TUNNEL_YET.encode()


def _find_source(peer: Peer, tunnel: PeerStatus) -> Address | None:
    """Return the address from which a peer's packets come, if that is not the announced one. A hidden peer announces
    none. A stranger can replay gossip from any address, but WireGuard accepts no packet twice."""
    is_expected = peer.endpoint in (LEARNED, tunnel.endpoint) or peer.relay_port != 0
    return tunnel.endpoint if tunnel.last_handshake and not is_expected else None


async def _is_tcp_open(endpoint: Endpoint) -> bool:
    """Return whether a member accepts a connection at its gossip port. Nothing is sent, so this costs it little."""
    try:
        async with asyncio.timeout(DIAL_TIMEOUT_S):
            _, writer = await asyncio.open_connection(str(endpoint.ip), endpoint.port)
    except OSError:
        return False
    writer.close()
    return True
