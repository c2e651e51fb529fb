"""The stable JSON of `wesher status` and `wesher members`: each member's state in gossip, and the state of its tunnel.

These are separate facts, since a member that gossip considers failed may still have a working tunnel. `build_members`
also lists the members that gossip has dropped, and nodes of which only a certificate is known. Of all those,
`build_status` keeps only the failed ones.

A failed node that joined with an autoscaling token has most likely been terminated, so `build_status` leaves it out
unless a subnet depends on it. If it has merely been cut off, its own status says so.
"""

from __future__ import annotations

import base64
from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import asdict, replace
from ipaddress import ip_address
from typing import TYPE_CHECKING, Any, Final

from privhelper.addressing import Address
from privhelper.owner import get_prefix_length
from privhelper.protocol import Peer
from privhelper.rules import LOOPBACK
from wesher.agent.mesh.ownership import Ownership
from wesher.agent.mesh.peer_selection import Refusal
from wesher.agent.mesh.traversal.attempts import RelayReason
from wesher.agent.swim.member import Member
from wesher.agent.tunnels.session import HelperSession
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
    traversals       the result of `HolePuncher.explain`
    carriers         `Carriers.remotes`
    narrow           the peers with a direct path that drops full-sized packets
    waiting          the result of `build_waiting`
    """
    gateways = {subnet["gateway"] for subnet in subnets}
    is_staying_out = any(read_fault(problem).fault in _NOT_TRYING for problem in problems)

    def is_listed(entry: Mapping[str, Any]) -> bool:
        if entry["state"] == "failed":
            return not is_staying_out and (entry["token"] is None or entry["name"] in gateways)
        return bool(entry["in_gossip"])

    entries = [*filter(is_listed, members)]
    own = next(entry for entry in entries if entry["name"] == me.name)
    states = Counter(entry["state"] for entry in entries)
    round_trip = {name: round(seconds * 1000, 2) for name, seconds in round_trips.items()}
    dials = {str(endpoint): count for endpoint, count in failed_dials.items()}
    by_key = {_encode_base64(tunnel.public_key): tunnel for tunnel in tunnels}
    carried = {key: replace(one, endpoint=carriers.get(one.port)) for key, one in by_key.items() if _is_carried(one)}
    by_key |= carried
    over_tcp = {entry["name"] for entry in entries if entry["public_key"] in carried}
    names = {entry["overlay_addr"]: entry["name"] for entry in entries}
    pinned, own_meta = session.pinned, decode_or_none(me.meta)

    def build_tunnel_fields(entry: Mapping[str, Any]) -> dict[str, Any]:
        fields = _build_tunnel_fields(by_key.get(entry["public_key"]), unix_time, names)
        path = _build_path_fields(fields, traversals.get(entry["name"]))
        if path["path"] == "relayed" and entry["name"] in narrow:
            path |= {"path_reason": RelayReason.NARROW.value, "direct_retry_s": None}
        if path["path"] is not None and (fields["relay"] or entry["name"]) in over_tcp:
            path |= {"path_reason": "over_tcp", "direct_retry_s": None}
        return fields | path

    return {
        "version": VERSION,
        "node": {
            "name": me.name,
            "overlay_addr": str(session.address),
            "public_key": _encode_base64(pinned.public_key),
            "gossip_key": _encode_base64(gossip_key) or None,
            "gossip_addr": str(me.endpoint),
            "local_addr": None if own_meta is None or own_meta.local_addr is None else str(own_meta.local_addr),
            "hidden": is_hidden(me.endpoint.ip, me.meta),
            "interface": pinned.interface,
            "wireguard_port": pinned.wireguard_port,
            "backend": pinned.backend.name.lower(),
            "keepalive_s": pinned.keepalive,
            "uptime_s": round(uptime, 1),
            "approved": own["approved"],
        },
        "mesh": {
            "size": states["alive"] + states["suspect"],
            **{name: states[name] for name in STATE_NAMES.values()},
            "health_score": health_score,
        },
        "problems": list(problems),
        "refused": [asdict(refusal) for refusal in refused],
        "subnets": list(subnets),
        "routes": list(routes),
        "waiting": list(waiting),
        "peers": [
            {name: entry[name] for name in _PEER_FIELDS}
            | build_tunnel_fields(entry)
            | {
                "rtt_ms": round_trip.get(entry["name"]) if entry["state"] in LIVE_STATES else None,
                "missed_pings": missed_pings.get(entry["name"], 0),
                "failed_dials": dials.get(entry["gossip_addr"], 0) if entry["in_gossip"] else 0,
            }
            for entry in entries
            if entry["name"] != me.name
        ],
    }


def build_waiting(
    nodes: Iterable[WaitingNode], revoked: Collection[bytes], live_members: Sequence[Member], now: float
) -> list[dict[str, Any]]:
    """Return the requests for approval, except those of nodes that have since been admitted or `revoked`."""

    def is_member(node: WaitingNode) -> bool:
        namesakes = (one for one in live_members if one.name == node.request.name)
        return any(read_public_key(one.meta) == node.request.public_key for one in namesakes)

    return [
        {
            "name": node.request.name,
            "public_key": _encode_base64(node.request.public_key),
            "gossip_key": _encode_base64(node.request.gossip_key),
            "source": str(node.source),
            "since_s": round(now - node.first_at, 1),
        }
        for node in nodes
        if node.request.public_key not in revoked and not is_member(node)
    ]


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
    kept = {peer.name: peer for peer in retained}
    remembered = {node.name: node for node in known_nodes}
    is_alone = not any(member.is_live and member.name != me.name for member in members)
    missed = [node.name for node in remembered.values() if is_alone or not node.is_mere_contact]
    approved = {} if ownership is None else {one.name: one for one in ownership.statements.certificates}

    def build_entry(name: str) -> dict[str, Any]:
        member, peer, node = in_gossip.get(name), kept.get(name), remembered.get(name)
        is_live = member is not None and member.is_live
        last_alive_at = None if node is None else node.last_alive_at
        last_seen = None if last_alive_at is None else float(max(0, seconds_since_2020 - last_alive_at))
        # A member that gossip has dropped counts as failed, unless it is known to have left.
        has_left = peer is None and node is not None and node.last_state is LastState.LEFT
        state, meta, endpoint = NodeState.LEFT if has_left else NodeState.DEAD, None, None
        if member is not None:
            meta, endpoint = member.meta, member.endpoint
            state = state if member.state is NodeState.DEAD else member.state
        elif node is not None:
            meta, endpoint = node.meta, make_endpoint(ip_address(node.gossip_addr).packed, me.port)
        found = decode_or_none(meta)
        has_revoked_key = ownership is not None and is_revoked(meta, ownership.statements.revoked)
        is_absent = member is None and peer is None and node is None
        if meta is None:  # a forgotten node may have its tunnel for a moment longer
            is_approved = is_absent or name in approved
        else:
            is_approved = ownership is not None and ownership.find_certificate(name, meta) is not None
        return {
            "name": name,
            "state": _REVOKED if has_revoked_key else _ABSENT if is_absent else STATE_NAMES[state],
            "retained": peer is not None and not is_live,
            "since_s": last_seen if member is None else round(max(0.0, now - member.state_changed_at), 1),
            "gossip_addr": None if endpoint is None else str(endpoint),
            **_build_meta_fields(found, approved[name].as_peer() if is_absent else peer),
            "approved": None if ownership is None else is_approved,
            "subnets": [] if found is None else [str(one.network) for one in found.networks],
            "certificate": _encode_certificate(found),
            "token": _describe_token(name, meta, peer),
            "incarnation": member and member.incarnation,
            "last_seen_s": 0.0 if is_live else last_seen,
            "in_gossip": member is not None,
        }

    return [build_entry(name) for name in sorted({*in_gossip, *kept, *missed, *approved})]


def _build_meta_fields(meta: NodeMeta | None, peer: Peer | None) -> dict[str, str | None]:
    """Return the values that a member advertises, or those of the retained `peer` if `meta` is unknown or invalid.

    A Go node advertises no version, so the format of its metadata (0.2 or 0.3) stands in for one.
    """
    source, form = meta or peer, None if meta is None else meta.meta_format.value
    return {
        "overlay_addr": None if source is None else str(source.overlay_addr),
        "public_key": None if source is None else _encode_base64(source.public_key),
        "meta_format": form,
        "version": None if meta is None else f"go {form}" if meta.claim is None else meta.version,
    }


def _encode_certificate(meta: NodeMeta | None) -> str | None:
    """Return a member's certificate in base64, as its metadata has it, or None if it advertises none."""
    return None if meta is None or meta.certificate is None else _encode_base64(meta.certificate)


def _describe_token(name: str, meta: bytes | None, peer: Peer | None) -> str | None:
    """Return the pattern of the token that has admitted a node, such as `web-*`, or None if none has."""
    length = get_prefix_length(peer) if meta is None and peer is not None else read_prefix_length(meta)
    return f"{name[:length]}*" if length else None


def _is_carried(tunnel: PeerStatus) -> bool:
    return tunnel.endpoint == LOOPBACK


def _build_tunnel_fields(tunnel: PeerStatus | None, unix_time: float, names: Mapping[str, str]) -> dict[str, Any]:
    """Return WireGuard's view of a tunnel. An endpoint among the overlay addresses in `names` is a relay."""
    if tunnel is None:
        return {"endpoint": None, "relay": None, "last_handshake_s": None, "rx_bytes": 0, "tx_bytes": 0}
    handshake = tunnel.last_handshake
    endpoint = None if tunnel.endpoint is None else str(tunnel.endpoint)
    return {
        "endpoint": endpoint,
        "relay": None if endpoint is None else names.get(endpoint),
        "last_handshake_s": max(0, round(unix_time - handshake)) if handshake else None,
        "rx_bytes": tunnel.rx_bytes,
        "tx_bytes": tunnel.tx_bytes,
    }


def _build_path_fields(tunnel: Mapping[str, Any], traversal: tuple[RelayReason, float | None] | None) -> dict[str, Any]:
    """Say whether the tunnel is direct or relayed, and why. `traversal` is None unless both ends are hidden. Those may
    have an endpoint that is only a guess, so it takes a handshake to make their path direct."""
    if tunnel["relay"] is not None:
        reason, retry_s = traversal or (RelayReason.BLOCKED, None)
        return {"path": "relayed", "path_reason": reason.value, "direct_retry_s": retry_s}
    if tunnel["endpoint"] is None or (traversal is not None and tunnel["last_handshake_s"] is None):
        return {"path": None, "path_reason": None, "direct_retry_s": None}
    if traversal is not None and traversal[0] is RelayReason.TRYING:  # nothing may have come from this endpoint yet
        return {"path": None, "path_reason": RelayReason.TRYING.value, "direct_retry_s": None}
    is_punched = traversal is not None and not is_private(ip_address(tunnel["endpoint"]))
    return {"path": "direct", "path_reason": "punched" if is_punched else "reachable", "direct_retry_s": None}


def _encode_base64(data: bytes) -> str:
    return base64.b64encode(data).decode("ascii")
