"""Reports on this node's tunnels, for commands that run here or on any other member.

`wesher why` asks how this node reaches one member, and `wesher graph` asks for the last handshake of every tunnel.
wesher-owner asks for the access rules of a node that it can't log in to.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from ipaddress import ip_network
from math import inf
from typing import Final, NamedTuple

from privhelper.bounds import LOOPBACK, Address
from wesher.agent.dialler import HangUp
from wesher.agent.helper.client import HelperClient, HelperGone, PinnedPolicy
from wesher.agent.local_node import LocalNode
from wesher.agent.mesh.reports.rules_report import make_policy, make_rules_report
from wesher.agent.swim.member import Member
from wesher.agent.swim.node import Node
from wesher.agent.transport import GossipTransport
from wesher.agent.tunnels.first_packets import send_into_tunnel
from wesher.agent.tunnels.peer_sync import PeerSync
from wesher.common.config.ports import ALL_TRAFFIC
from wesher.common.host.addresses import is_of_this_host
from wesher.common.host.clock import monotonic
from wesher.common.host.peer_status import PeerStatus
from wesher.common.policy.grants import FromNode, Target
from wesher.common.ranges import merge_ranges
from wesher.common.wire.extensions import (
    ExtensionMessage,
    Handshake,
    HandshakeRequest,
    RulesReport,
    RulesRequest,
    TunnelReport,
    TunnelRequest,
)
from wesher.common.wire.view_query import make_handshake_reports
from wesher.common.wording.faults import Fault
from wesher.warden.protocol import LEARNED, Peer

MIN_READ_INTERVAL_S: Final = 1.0
"""Keeps members from tying up the helper with requests for reports."""

DIAL_TIMEOUT_S: Final = 1.5
MAX_DIAL_TIMEOUT_S: Final = 2.3
"""The time allowed for connecting to the member, and what its lag can raise that to. The whole report is due within
REPORT_TIMEOUT_S (wire/view_query.py)."""

MAX_RUNNING_REPORTS: Final = 8
"""The limit on concurrent reports about different members. Each opens a connection, and any member can ask for one."""

TEST_INTERVAL_S: Final = 8.0
"""Two reports on a member that are less than this far apart belong to the same tunnel test (diagnosis/proof.py)."""

_Request = HandshakeRequest | TunnelRequest | RulesRequest


@dataclass(eq=False)
class TunnelStatusCache:
    """What WireGuard reports about the peers, read from the helper at most once per MIN_READ_INTERVAL_S."""

    _helper: HelperClient
    _peer_sync: PeerSync
    _tunnels: Mapping[bytes, PeerStatus] = field(default_factory=dict, init=False)
    _read_at: float = field(default=-inf, init=False)

    async def read_handshakes(self) -> list[Handshake]:
        """Return the age of the last handshake with each active peer, sorted by name. Raises HelperGone."""
        tunnels = await self.read_tunnels()
        return [
            Handshake(name, compute_handshake_age(tunnels.get(peer.public_key)))
            for name, peer in sorted(self._peer_sync.active_peers.items())
        ]

    async def read_rules(self) -> PinnedPolicy:
        """Return the helper's options, with the access rules that are in force. Raises HelperGone."""
        return await self._helper.read_rules()

    async def read_tunnels(self) -> Mapping[bytes, PeerStatus]:
        """Return the status of each peer by its public key. Raises HelperGone."""
        if monotonic() - self._read_at >= MIN_READ_INTERVAL_S:
            self._tunnels = {tunnel.public_key: tunnel for tunnel in await self._helper.read_status()}
            self._read_at = monotonic()
        return self._tunnels


def compute_handshake_age(tunnel: PeerStatus | None) -> int | None:
    """Return the seconds since the tunnel's last handshake, or None if it has never had one."""
    if tunnel is None or not tunnel.last_handshake:
        return None
    return max(0, round(time.time() - tunnel.last_handshake))


class _Reading(NamedTuple):
    """How many bytes had been received from a member at some time."""

    taken_at: float
    rx_bytes: int


@dataclass(eq=False)
class TunnelReporter:
    """Answers requests for reports on this node's tunnels and handshakes."""

    _node: Node
    _gossip: GossipTransport
    _local_node: LocalNode
    _peer_sync: PeerSync
    _tunnels: TunnelStatusCache
    _explain_absence: Callable[[str], str]
    """Given a name, returns the encoded fault that makes this node ignore that node's gossip, or an empty string."""
    _running: dict[_Request, asyncio.Task[None]] = field(default_factory=dict, init=False)
    _received: dict[str, _Reading] = field(default_factory=dict, init=False)
    """The reading for the last report on each member, by name."""

    def on_report_requested(self, request: _Request) -> None:
        """Start building a report, unless too many are running. Members that ask for the same report share one."""
        has_room = isinstance(request, HandshakeRequest) or len(self._running) < MAX_RUNNING_REPORTS
        if has_room and request not in self._running:
            task = asyncio.create_task(self._send_report(request))
            self._running[request] = task
            task.add_done_callback(lambda _: self._running.pop(request))

    async def _send_report(self, request: _Request) -> None:
        """Build the report that `request` asks for, and hand it to gossip, which answers the members that wait."""
        report: Sequence[ExtensionMessage]
        try:
            if isinstance(request, HandshakeRequest):
                report = make_handshake_reports(await self._tunnels.read_handshakes())
            elif isinstance(request, RulesRequest):
                report = _report_rules(await self._tunnels.read_rules(), request)
            else:
                report = [await self.build_report(request.peer, request.destination)]
        except HelperGone:
            return  # the agent is about to exit, and logs the reason
        self._node.send_report(request, report)
        self._gossip.process_output()

    async def build_report(self, name: str, destination: Address | None = None) -> TunnelReport:
        """Describe how this node reaches the member `name`, and send the member a packet if it is testing the tunnel.

        With a `destination`, the report's open ports are those of that address. Takes up to MAX_DIAL_TIMEOUT_S, and
        raises HelperGone."""
        member = self._find_member(name)
        is_tcp_open = None
        if member is not None:
            is_tcp_open = await self._probe_tcp_port(member)

        peer = self._peer_sync.active_peers.get(name)
        tunnel = None
        open_ports = None
        if peer is not None:
            tunnels = await self._tunnels.read_tunnels()
            tunnel = tunnels.get(peer.public_key)
            open_ports = _list_open_ports(await self._tunnels.read_rules(), peer, destination)

        source_ip = None
        if peer is not None and tunnel is not None:
            source_ip = _find_unexpected_source(peer, tunnel)
            self._answer_test_packets(name, peer, tunnel.rx_bytes)

        return TunnelReport(
            handshake_age=compute_handshake_age(tunnel),
            rx_bytes=0 if tunnel is None else tunnel.rx_bytes,
            tx_bytes=0 if tunnel is None else tunnel.tx_bytes,
            missed_pings=self._node.missed_pings.get(name, 0),
            is_tcp_open=is_tcp_open,
            source_ip=source_ip,
            refusal=self._explain_missing_tunnel(name, is_member=member is not None),
            open_ports=open_ports,
        )

    def _find_member(self, name: str) -> Member | None:
        for member in self._node.members():
            if member.name == name:
                return member
        return None

    async def _probe_tcp_port(self, member: Member) -> bool:
        """Return whether a member accepts connections on its gossip port. Nothing is sent, so this costs it little."""
        timeout_s = min(DIAL_TIMEOUT_S + self._node.get_lag(member.name), MAX_DIAL_TIMEOUT_S)
        try:
            async with asyncio.timeout(timeout_s):
                await self._gossip.dialler.connect(HangUp, self._node.locate(member))
        except OSError:
            return False
        return True

    def _answer_test_packets(self, name: str, peer: Peer, rx_bytes: int) -> None:
        """Send `peer` a packet if bytes have arrived from it since the previous report.

        A member that tests its tunnel sends us packets, and asks for several reports in a row. Our firewall may drop
        the packets without a reply, so we reply here. We must never send first: that opens many firewalls for a while,
        and the test would then miss a closed port."""
        has_received_more = self._track_received_bytes(name, rx_bytes)
        if has_received_more:
            send_into_tunnel(peer.overlay_addr, self._local_node.session.address)

    def _track_received_bytes(self, name: str, rx_bytes: int) -> bool:
        """Record `rx_bytes`, and return whether it has changed since the previous report of the same test."""
        now = monotonic()
        self._received = {
            member_name: reading
            for member_name, reading in self._received.items()
            if now - reading.taken_at < TEST_INTERVAL_S
        }

        previous = self._received.get(name)
        self._received[name] = _Reading(now, rx_bytes)
        return previous is not None and previous.rx_bytes != rx_bytes

    def _explain_missing_tunnel(self, name: str, *, is_member: bool) -> str:
        """Return the encoded fault that explains why there is no working tunnel to `name`, or an empty string if this
        node knows of no obstacle. `is_member` says whether a member of that name was found."""
        has_peer = name in self._peer_sync.active_peers  # a peer can outlast a member that gossip has dropped
        if not has_peer:
            known_cause = self._explain_absence(name)  # such as a wrong clock, a revocation, or that the node has left
            if known_cause:
                return known_cause
            if not is_member:
                return Fault.NOT_A_MEMBER.encode()

        refusals = [refusal for refusal in self._peer_sync.refused if refusal.name == name]
        if refusals and refusals[0].peer_reason:
            return refusals[0].peer_reason
        if name in self._local_node.members_unable_to_read:
            return Fault.METADATA_UNREAD.encode()
        if not has_peer:
            return Fault.NO_TUNNEL_YET.encode()
        return ""


def _report_rules(pinned: PinnedPolicy, request: RulesRequest) -> list[RulesReport]:
    if not pinned.owners or request.name != pinned.node_name:
        return []
    return [make_rules_report(pinned, pinned.guests)]


def _list_open_ports(
    pinned: PinnedPolicy, peer: Peer, destination: Address | None
) -> tuple[tuple[int, int], ...] | None:
    """Return the ranges of TCP ports that the access rules open to `peer`, or None if it may send anything."""
    policy = make_policy(pinned.allow, pinned.guests)
    place = Target()
    if destination is not None:
        place = Target(destination=ip_network(destination), is_own=is_of_this_host(destination))
    ports = policy.find_open_ports(FromNode(peer.name), place)
    return None if ports == ALL_TRAFFIC else merge_ranges(ports.select("tcp"))


def _find_unexpected_source(peer: Peer, tunnel: PeerStatus) -> Address | None:
    """Return the address that a peer's packets come from, if it isn't the advertised one.

    WireGuard is a better witness than gossip here: a stranger can replay gossip from any address, but not tunnel
    packets."""
    if not tunnel.last_handshake:
        return None
    if tunnel.endpoint == LOOPBACK:  # packets that come over TCP have the source 127.0.0.1
        return tunnel.endpoint
    if peer.endpoint == LEARNED or peer.port != 0:  # a hidden peer, or a path that isn't to the advertised address
        return None
    return None if tunnel.endpoint == peer.endpoint else tunnel.endpoint
