"""The stable JSON of `wesher status` and `wesher members`: each member's state in gossip, and the state of its tunnel.

These are separate facts, since a member that gossip considers failed may still have a working tunnel. `build_members`
also lists the members that gossip has dropped, and nodes of which only a certificate is known. Of all those,
`build_status` keeps only the missing ones, which have failed or left. A node leaves at every shutdown, so it is
expected back until it is forgotten or revoked.

A missing node that joined with an autoscaling token has most likely been terminated, so `build_status` leaves it out
unless a subnet depends on it. If it has merely been cut off, its own status says so.
"""

from __future__ import annotations

import base64
from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import asdict, replace
from ipaddress import ip_address
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from privhelper.bounds import LOOPBACK, Address
from wesher.agent.helper.session import HelperSession
from wesher.agent.mesh.keys.ownership import Ownership
from wesher.agent.mesh.peers.peer_selection import Refusal
from wesher.agent.mesh.traversal.attempts import RelayReason
from wesher.agent.swim.member import Member
from wesher.common.admission.statements import Certificate
from wesher.common.host.peer_status import PeerStatus
from wesher.common.metadata.node import (
    NodeMeta,
    decode_or_none,
    is_hidden,
    is_revoked,
    read_prefix_length,
    read_public_key,
)
from wesher.common.state.saved_state import LastState, SavedNode
from wesher.common.wire.endpoint import Endpoint, is_private, make_endpoint
from wesher.common.wire.messages import NodeState
from wesher.common.wording.faults import Fault, read_fault
from wesher.version import VERSION
from wesher.warden.owner import get_token_prefix_length
from wesher.warden.protocol import Peer

if TYPE_CHECKING:
    from wesher.agent.swim.waiting_list import WaitingNode

STATE_NAMES: Final[Mapping[NodeState, str]] = {
    NodeState.ALIVE: "alive",
    NodeState.SUSPECT: "suspect",
    NodeState.DEAD: "failed",
    NodeState.LEFT: "left",
}

LIVE_STATES: Final = ("alive", "suspect")

_REVOKED: Final = "revoked"  # an owner has revoked the node's key, so gossip ignores it
_ABSENT: Final = "absent"  # an owner has approved the node, but it has never joined or has been forgotten

_NOT_TRYING: Final = (Fault.SEEKING_ORIGINAL, Fault.IS_COPY, Fault.APPROVED_AS_OTHER)
"""With these problems, a node doesn't try to reach the others, so it can't say that they have failed."""

_PEER_FIELDS: Final = (
    "name",
    "state",
    "retained",
    "since_s",
    "gossip_addr",
    "overlay_addr",
    "public_key",
    "meta_format",
    "version",
    "approved",
    "token",
)
"""The fields that a member in `build_members` and a peer in `build_status` have in common."""


def build_status(
    *,
    session: HelperSession,
    me: Member,
    uptime: float,
    health_score: int,
    members: Iterable[Mapping[str, Any]],
    refused: Iterable[Refusal],
    tunnels: Collection[PeerStatus],
    round_trips: Mapping[str, float],
    missed_pings: Mapping[str, int],
    failed_dials: Mapping[Endpoint, int],
    unix_time: float,
    gossip_key: bytes = b"",
    problems: Sequence[str] = (),
    subnets: Sequence[Mapping[str, Any]] = (),
    routes: Sequence[Mapping[str, Any]] = (),
    traversals: Mapping[str, tuple[RelayReason, float | None]] = {},
    carriers: Mapping[int, Address] = {},
    narrow: Collection[str] = (),
    waiting: Sequence[Mapping[str, Any]] = (),
) -> dict[str, Any]:
    """Return the answer to `wesher status`. Times are in seconds, except for `rtt_ms`.

    members          the result of `build_members`
    unix_time        the current time, for the age of handshakes
    missed_pings     consecutive pings that a member hasn't answered directly over UDP, by name
    failed_dials     consecutive failed TCP connections, by endpoint
    problems         this node's encoded faults, where no other field shows them
    subnets          the accepted subnets, with their gateways
    routes           the subnets that this node is a gateway for
    traversals       why each hidden peer would be relayed, and when to try again (`HolePuncher.explain`)
    carriers         the far end of each TCP connection that carries a tunnel, by port (`Carriers.remotes`)
    narrow           the peers with a direct path that drops full-sized packets
    waiting          the result of `build_waiting`
    """
    entries = _select_status_entries(members, subnets, problems)
    own_entry = next(entry for entry in entries if entry["name"] == me.name)
    tunnel_table = _TunnelTable(entries, tunnels, carriers, traversals, narrow, unix_time)
    failed_dials_by_addr = {str(endpoint): count for endpoint, count in failed_dials.items()}

    peers = []
    for entry in entries:
        if entry["name"] == me.name:
            continue
        peer = {field: entry[field] for field in _PEER_FIELDS}
        peer |= tunnel_table.build_fields(entry)
        peer |= _build_gossip_fields(entry, round_trips, missed_pings, failed_dials_by_addr)
        peers.append(peer)

    return {
        "version": VERSION,
        "node": _build_node_fields(session, me, gossip_key, uptime, is_approved=own_entry["approved"]),
        "mesh": _build_mesh_fields(entries, health_score),
        "problems": list(problems),
        "refused": [asdict(refusal) for refusal in refused],
        "subnets": list(subnets),
        "routes": list(routes),
        "waiting": list(waiting),
        "peers": peers,
    }


def _select_status_entries(
    members: Iterable[Mapping[str, Any]], subnets: Iterable[Mapping[str, Any]], problems: Iterable[str]
) -> list[Mapping[str, Any]]:
    """Return the `members` that the status shows: those in gossip, and the missing ones that matter.

    A missing member matters if it is permanent, or is the gateway of one of the `subnets`. But none does while one of
    this node's `problems` keeps it from even trying to reach them.
    """
    gateways = {subnet["gateway"] for subnet in subnets}
    is_trying_to_connect = not any(read_fault(problem).fault in _NOT_TRYING for problem in problems)

    entries = []
    for entry in members:
        is_permanent = entry["token"] is None  # a token admits a member only for a while
        matters = is_trying_to_connect and (is_permanent or entry["name"] in gateways)
        if entry["state"] == "failed":
            is_shown = matters
        elif entry["state"] == "left":
            is_shown = matters or entry["in_gossip"]
        else:
            is_shown = entry["in_gossip"]
        if is_shown:
            entries.append(entry)
    return entries


def _build_node_fields(
    session: HelperSession, me: Member, gossip_key: bytes, uptime: float, *, is_approved: bool | None
) -> dict[str, Any]:
    """Return the part of the status that describes this node. `is_approved` is None in a mesh without an owner."""
    pinned = session.pinned
    meta = decode_or_none(me.meta)
    local_addr = None
    if meta is not None and meta.local_addr is not None:
        local_addr = str(meta.local_addr)

    return {
        "name": me.name,
        "overlay_addr": str(session.address),
        "public_key": _encode_base64(pinned.public_key),
        "gossip_key": _encode_base64(gossip_key) or None,
        "gossip_addr": str(me.endpoint),
        "local_addr": local_addr,
        "hidden": is_hidden(me.endpoint.ip, me.meta),
        "interface": pinned.interface,
        "wireguard_port": pinned.wireguard_port,
        "backend": pinned.backend.name.lower(),
        "keepalive_s": pinned.keepalive,
        "uptime_s": round(uptime, 1),
        "approved": is_approved,
    }


def _build_mesh_fields(entries: Iterable[Mapping[str, Any]], health_score: int) -> dict[str, int]:
    """Return the number of live members, the number in each state, and gossip's health score."""
    counts = Counter(entry["state"] for entry in entries)
    fields = {"size": counts["alive"] + counts["suspect"]}
    for state in STATE_NAMES.values():
        fields[state] = counts[state]
    fields["health_score"] = health_score
    return fields


def _build_gossip_fields(
    entry: Mapping[str, Any],
    round_trips: Mapping[str, float],
    missed_pings: Mapping[str, int],
    failed_dials_by_addr: Mapping[str, int],
) -> dict[str, Any]:
    """Return how well gossip reaches the member that `entry` describes."""
    name = entry["name"]
    rtt_ms = None
    if entry["state"] in LIVE_STATES and name in round_trips:
        rtt_ms = round(round_trips[name] * 1000, 2)
    failed_dials = 0
    if entry["in_gossip"]:
        failed_dials = failed_dials_by_addr.get(entry["gossip_addr"], 0)
    return {"rtt_ms": rtt_ms, "missed_pings": missed_pings.get(name, 0), "failed_dials": failed_dials}


class _TunnelTable:
    """Describes the tunnel to each of the members in `entries`. The other arguments are those of `build_status`."""

    def __init__(
        self,
        entries: Sequence[Mapping[str, Any]],
        tunnels: Iterable[PeerStatus],
        carriers: Mapping[int, Address],
        traversals: Mapping[str, tuple[RelayReason, float | None]],
        narrow: Collection[str],
        unix_time: float,
    ) -> None:
        self._traversals = traversals
        self._narrow = narrow
        self._unix_time = unix_time
        self._names_by_address = {entry["overlay_addr"]: entry["name"] for entry in entries}
        self._tunnels_by_key = {_encode_base64(tunnel.public_key): tunnel for tunnel in tunnels}

        # If a TCP connection carries a tunnel, WireGuard's endpoint is just a port on loopback. Show the far end of the
        # TCP connection instead.
        tunnels_over_tcp = {}
        for key, tunnel in self._tunnels_by_key.items():
            is_over_tcp = tunnel.endpoint == LOOPBACK
            if is_over_tcp:
                far_end = carriers.get(tunnel.port)
                tunnels_over_tcp[key] = replace(tunnel, endpoint=far_end)
        self._tunnels_by_key.update(tunnels_over_tcp)
        self._names_over_tcp = {entry["name"] for entry in entries if entry["public_key"] in tunnels_over_tcp}

    def build_fields(self, entry: Mapping[str, Any]) -> dict[str, Any]:
        """Return WireGuard's view of the tunnel to one member, the path that it takes, and the reason for that."""
        name = entry["name"]
        tunnel = self._tunnels_by_key.get(entry["public_key"])
        fields = _build_tunnel_fields(tunnel, self._unix_time, self._names_by_address)
        path = _build_path_fields(fields, self._traversals.get(name))

        first_hop = fields["relay"] or name
        if path["path"] is not None and first_hop in self._names_over_tcp:
            path |= {"path_reason": "over_tcp", "direct_retry_s": None}
        elif path["path"] == "relayed" and name in self._narrow:
            path |= {"path_reason": RelayReason.NARROW.value, "direct_retry_s": None}
        return fields | path


def build_waiting(
    nodes: Iterable[WaitingNode], revoked: Collection[bytes], live_members: Sequence[Member], now: float
) -> list[dict[str, Any]]:
    """Return the requests for approval, except those of nodes that have since been admitted or `revoked`."""
    entries = []
    for node in nodes:
        request = node.request
        if request.public_key in revoked or _has_been_admitted(node, live_members):
            continue
        entries.append(
            {
                "name": request.name,
                "public_key": _encode_base64(request.public_key),
                "gossip_key": _encode_base64(request.gossip_key),
                "source": str(node.source),
                "since_s": round(now - node.first_at, 1),
            }
        )
    return entries


def _has_been_admitted(node: WaitingNode, live_members: Iterable[Member]) -> bool:
    request = node.request
    return any(
        member.name == request.name and read_public_key(member.meta) == request.public_key for member in live_members
    )


class _NodeRecords(NamedTuple):
    """What each source knows about the node `name`, or None if it doesn't know that node.

    member        gossip's entry
    peer          its tunnel, if that is being retained
    saved         its entry in the known nodes
    certificate   an owner's approval of that name
    """

    name: str
    member: Member | None
    peer: Peer | None
    saved: SavedNode | None
    certificate: Certificate | None

    @property
    def is_live(self) -> bool:
        return self.member is not None and self.member.is_live

    @property
    def is_absent(self) -> bool:
        """Whether nothing but a certificate is known."""
        return self.member is None and self.peer is None and self.saved is None

    @property
    def metadata(self) -> bytes | None:
        """The latest metadata that the node is known to have advertised."""
        if self.member is not None:
            return self.member.meta
        if self.saved is not None:
            return self.saved.meta
        return None


def build_members(
    *,
    me: Member,
    members: Sequence[Member],
    now: float,
    seconds_since_2020: int,
    retained: Collection[Peer] = (),
    known_nodes: Iterable[SavedNode] = (),
    ownership: Ownership | None = None,
) -> list[dict[str, Any]]:
    """Return the answer to `wesher members`: gossip's `members`, the `retained` peers and the `known_nodes`.

    `now` is monotonic. Ages are in seconds, or None if unknown. `ownership` is None in a mesh without an owner.
    """
    in_gossip = {member.name: member for member in members}
    retained_peers = {peer.name: peer for peer in retained}
    remembered = {node.name: node for node in known_nodes}
    certificates = {}
    if ownership is not None:
        certificates = {certificate.name: certificate for certificate in ownership.statements.certificates}

    # A mere contact is a node that has answered `wesher join`, but hasn't shown up in gossip since. It may not be a
    # member at all, so it is listed only while this node is alone.
    is_alone = not any(member.is_live and member.name != me.name for member in members)
    names = {*in_gossip, *retained_peers, *certificates}
    for node in remembered.values():
        if is_alone or not node.is_mere_contact:
            names.add(node.name)

    entries = []
    for name in sorted(names):
        records = _NodeRecords(
            name=name,
            member=in_gossip.get(name),
            peer=retained_peers.get(name),
            saved=remembered.get(name),
            certificate=certificates.get(name),
        )
        entries.append(_build_member_entry(records, ownership, me.port, now, seconds_since_2020))
    return entries


def _build_member_entry(
    records: _NodeRecords, ownership: Ownership | None, cluster_port: int, now: float, seconds_since_2020: int
) -> dict[str, Any]:
    """Return one node's entry in the answer to `wesher members`."""
    member = records.member
    meta = decode_or_none(records.metadata)
    fallback_peer = _find_fallback_peer(records)  # supplies the address and key if `meta` is None

    # `since_s` is how long the node has been in its present state.
    last_seen_s = _measure_last_seen(records.saved, seconds_since_2020)
    if member is None:  # gossip doesn't know the node
        since_s = last_seen_s
        incarnation = None
    else:
        since_s = round(max(0.0, now - member.state_changed_at), 1)
        incarnation = member.incarnation

    return {
        "name": records.name,
        "state": _describe_state(records, ownership),
        "retained": records.peer is not None and not records.is_live,
        "since_s": since_s,
        "gossip_addr": _format_gossip_addr(records, cluster_port),
        **_build_meta_fields(meta, fallback_peer),
        "approved": None if ownership is None else _is_approved(records, ownership),
        "subnets": _list_subnets(meta),
        "certificate": _encode_certificate(meta),
        "token": _describe_token(records.name, records.metadata, records.peer),
        "incarnation": incarnation,
        "last_seen_s": 0.0 if records.is_live else last_seen_s,
        "in_gossip": member is not None,
    }


def _find_fallback_peer(records: _NodeRecords) -> Peer | None:
    """Return the peer that the node's certificate describes if nothing else is known, or else the retained peer."""
    if records.is_absent and records.certificate is not None:
        return records.certificate.as_peer()
    return records.peer


def _measure_last_seen(saved: SavedNode | None, seconds_since_2020: int) -> float | None:
    """Return the seconds since a remembered node was last alive, or None if that is unknown."""
    if saved is None or saved.last_alive_at is None:
        return None
    return float(max(0, seconds_since_2020 - saved.last_alive_at))


def _describe_state(records: _NodeRecords, ownership: Ownership | None) -> str:
    """Return a node's state: "revoked", "absent", or one of STATE_NAMES."""
    if ownership is not None and is_revoked(records.metadata, ownership.statements.revoked):
        return _REVOKED
    if records.is_absent:
        return _ABSENT
    if records.member is not None and records.member.state is not NodeState.DEAD:
        return STATE_NAMES[records.member.state]

    # A member that gossip has declared dead or dropped counts as failed, unless it is known to have left.
    has_left = records.peer is None and records.saved is not None and records.saved.last_state is LastState.LEFT
    return STATE_NAMES[NodeState.LEFT if has_left else NodeState.DEAD]


def _format_gossip_addr(records: _NodeRecords, cluster_port: int) -> str | None:
    """Return the endpoint at which a node gossips, if known. A node that is only remembered has the `cluster_port`."""
    if records.member is not None:
        return str(records.member.endpoint)
    if records.saved is not None:
        return str(make_endpoint(ip_address(records.saved.gossip_addr).packed, cluster_port))
    return None


def _is_approved(records: _NodeRecords, ownership: Ownership) -> bool:
    metadata = records.metadata
    if metadata is None:  # such as an absent node, or a forgotten one that has its tunnel for a moment longer
        return records.certificate is not None
    return ownership.find_certificate(records.name, metadata) is not None


def _list_subnets(meta: NodeMeta | None) -> list[str]:
    if meta is None:
        return []
    return [str(subnet.network) for subnet in meta.networks]


def _build_meta_fields(meta: NodeMeta | None, peer: Peer | None) -> dict[str, str | None]:
    """Return the values that a member advertises, or those of the retained `peer` if `meta` is unknown or invalid.

    A Go node advertises no version, so the format of its metadata (0.2 or 0.3) stands in for one.
    """
    fields: dict[str, str | None] = {"overlay_addr": None, "public_key": None, "meta_format": None, "version": None}
    source = meta or peer
    if source is not None:
        fields["overlay_addr"] = str(source.overlay_addr)
        fields["public_key"] = _encode_base64(source.public_key)

    if meta is not None:
        meta_format = meta.meta_format.value
        is_go_node = meta.claim is None
        fields["meta_format"] = meta_format
        fields["version"] = f"go {meta_format}" if is_go_node else meta.version
    return fields


def _encode_certificate(meta: NodeMeta | None) -> str | None:
    """Return a member's certificate in base64, as its metadata has it, or None if it advertises none."""
    if meta is None or meta.certificate is None:
        return None
    return _encode_base64(meta.certificate)


def _describe_token(name: str, meta: bytes | None, peer: Peer | None) -> str | None:
    """Return the pattern of the token that has admitted a node, such as `web-*`, or None if none has."""
    prefix_length = read_prefix_length(meta)
    if meta is None and peer is not None:  # a retained peer has its certificate too
        prefix_length = get_token_prefix_length(peer)
    if not prefix_length:
        return None
    prefix = name[:prefix_length]
    return f"{prefix}*"


def _build_tunnel_fields(tunnel: PeerStatus | None, unix_time: float, names: Mapping[str, str]) -> dict[str, Any]:
    """Return WireGuard's view of a tunnel. An endpoint among the overlay addresses in `names` is a relay."""
    if tunnel is None:
        return {"endpoint": None, "relay": None, "last_handshake_s": None, "rx_bytes": 0, "tx_bytes": 0}

    endpoint = None
    relay = None
    if tunnel.endpoint is not None:
        endpoint = str(tunnel.endpoint)
        relay = names.get(endpoint)
    handshake_age_s = None
    if tunnel.last_handshake:  # 0 for never
        handshake_age_s = max(0, round(unix_time - tunnel.last_handshake))

    return {
        "endpoint": endpoint,
        "relay": relay,
        "last_handshake_s": handshake_age_s,
        "rx_bytes": tunnel.rx_bytes,
        "tx_bytes": tunnel.tx_bytes,
    }


def _build_path_fields(tunnel: Mapping[str, Any], traversal: tuple[RelayReason, float | None] | None) -> dict[str, Any]:
    """Return whether the tunnel is direct or relayed, why, and the seconds until a direct path may be tried again.

    `tunnel` is the result of `_build_tunnel_fields`. `traversal` is the state of hole punching: why the tunnel would be
    relayed, and the seconds until the next attempt. It is None unless both ends are hidden behind NAT or a firewall.
    """
    is_relayed = tunnel["relay"] is not None
    if is_relayed:
        if traversal is None:  # NAT is not the obstacle, so something must be blocking WireGuard's packets
            return _make_path_fields("relayed", RelayReason.BLOCKED.value)
        reason, retry_s = traversal
        return _make_path_fields("relayed", reason.value, retry_s)

    if tunnel["endpoint"] is None:  # there is neither a relay nor a direct path
        return _make_path_fields(path=None, reason=None)

    # The tunnel is direct, or is trying to be.
    if traversal is None:  # one end accepts connections, so no hole has to be punched
        return _make_path_fields("direct", "reachable")
    reason, _ = traversal
    return _build_hidden_path_fields(tunnel, reason)


def _build_hidden_path_fields(tunnel: Mapping[str, Any], reason: RelayReason) -> dict[str, Any]:
    """Return the path of a tunnel between two hidden nodes that has an endpoint and no relay.

    The endpoint may be just a guess, so the path is unknown until a handshake confirms it.
    """
    if tunnel["last_handshake_s"] is None:
        return _make_path_fields(path=None, reason=None)
    if reason is RelayReason.TRYING:  # the handshake may be older than the endpoint that is being tried
        return _make_path_fields(path=None, reason=RelayReason.TRYING.value)
    if is_private(ip_address(tunnel["endpoint"])):  # the two share a network, so no hole had to be punched
        return _make_path_fields("direct", "reachable")
    return _make_path_fields("direct", "punched")


def _make_path_fields(path: str | None, reason: str | None, direct_retry_s: float | None = None) -> dict[str, Any]:
    return {"path": path, "path_reason": reason, "direct_retry_s": direct_retry_s}


def _encode_base64(data: bytes) -> str:
    return base64.b64encode(data).decode("ascii")
