"""Does the node work as well with its new settings as it did before?

`observe` gathers the facts, once before the restart and repeatedly after it, and `find_regression` compares them.
Anything that was already broken is allowed to stay broken, or a broken node could never be repaired step by step.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import chain
from math import inf
from typing import Final

from privhelper.addressing import Address, Network
from wesher.admin.control.answers import ListedPeer, NodeStatus
from wesher.admin.control.command_answers import TunnelEnds
from wesher.admin.control.daemon import Daemon
from wesher.admin.diagnosis.echo import measure_round_trip
from wesher.admin.diagnosis.health import list_expected_tunnels
from wesher.admin.diagnosis.proof import prove_tunnels
from wesher.admin.settings.clients import Client, find_route
from wesher.common.output.messages import UserError
from wesher.common.wire.endpoint import Endpoint
from wesher.common.wording.faults import Fault
from wesher.common.wording.text import Name, abbreviate_list

NAMESAKE_FAULTS: Final = frozenset((Fault.NAME_TAKEN, Fault.TOKEN_NAME_TAKEN, Fault.NAME_SHARED, Fault.KEY_SHARED))
"""What a node reports while the others still know it at its previous address."""

_TOLERATED_FAULTS: Final = frozenset(
    (Fault.GATEWAY_BLOCKED, Fault.NO_WIDE_PATH, Fault.NO_PATH_FOR_IPV6, Fault.TOKEN_EXPIRES, Fault.TOKEN_EXPIRED)
)
"""No setting fixes a blocked gateway, and its fix can only be shown while the new settings are in place. A narrow path
may have been there before, unnoticed, and `observe` tests a new MTU itself. Tokens expire whatever the settings."""

MAX_WITNESSES: Final = 32
"""The nodes that must all answer again after a change. Each has its own network and settings, so one answer says little
about the others."""

_MAX_SAMPLED_PEERS: Final = 5  # those that `observe` tests in addition to the ones with clients


@dataclass(frozen=True, slots=True, kw_only=True)
class Observation:
    """The defaults describe a node whose agent doesn't answer.

    routes        for each client that has one, the source address of the route to it
    stranded      the clients that are routed through the mesh, but have no working tunnel
    advertised    the clients that come through the mesh to an address in a subnet for which this node is a gateway
    carriers      for each client that comes through the mesh, the node whose tunnel it takes, if that is known
    has_tunnel    whether another node answers through its tunnel
    has_gossip    whether such a node also answers gossip; tunnels outlive a broken gossip by minutes
    problems      the cause of each problem, by its fault
    """

    routes: Mapping[Client, Address] = field(default_factory=dict)
    stranded: Collection[Client] = ()
    advertised: Collection[Client] = ()
    carriers: Mapping[Client, Name] = field(default_factory=dict)
    has_tunnel: bool = False
    has_gossip: bool = False
    problems: Mapping[Fault, str] = field(default_factory=dict)
    gossip_addr: Endpoint | None = None


def find_regression(before: Observation, after: Observation) -> str:
    """Return what has stopped working, or "" if nothing has."""
    if after.gossip_addr is None:
        return "the agent does not answer"
    new_faults = list_new_faults(before, after) if before.has_tunnel else []
    if new_faults:
        return f"there is a new problem: {after.problems[new_faults[0]]}"
    if before.has_tunnel and not after.has_gossip:
        has_moved = after.gossip_addr != before.gossip_addr
        return f"no other node reaches this one at {after.gossip_addr}" if has_moved else "no other node answers"

    # A laptop that has fallen asleep leaves its connections behind, either stranded or without any route.
    connected = [client for client in before.routes if client not in before.stranded]
    lost = [client for client in connected if _is_cut_off(client, before, after)]
    if not lost:
        return ""
    carrier = before.carriers.get(lost[0])
    return f"{lost[0]} is cut off" if carrier is None else f"{lost[0]}, through the tunnel to {carrier}, is cut off"


def _is_cut_off(client: Client, before: Observation, after: Observation) -> bool:
    if after.routes.get(client) != before.routes[client] or client in after.stranded:
        return True
    return client in before.advertised and client not in after.advertised


def list_new_faults(before: Observation, after: Observation) -> list[Fault]:
    return [fault for fault in after.problems if fault not in before.problems and fault not in _TOLERATED_FAULTS]


def observe(
    daemon: Daemon,
    clients: Sequence[Client],
    before: Observation | None = None,
    mtu: int = 0,
    guest_nets: Sequence[Network] = (),
) -> Observation:
    """Test the node, which takes some seconds if a tunnel is silent. With `mtu`, a tunnel only counts as working if it
    carries packets of that size. If the node has moved since `before`, it only counts if its peer has followed.
    Problems of the `guest_nets` are left out, because guests must come and go even while their node is away."""
    routes = {client: source for client in clients if (source := find_route(client)) is not None}
    try:
        status = daemon.get(NodeStatus)
        inside = [client for client, source in routes.items() if source == status.node.overlay_addr]
        carriers = {client: list_carriers(status, client.address) for client in inside}
        tested = {peer.name: peer for peer in chain(choose_witnesses(status, _MAX_SAMPLED_PEERS), *carriers.values())}
        proofs = prove_tunnels(tested.values(), daemon)
        working = {name: tested[name] for name, proof in proofs.items() if proof.works and _carries(tested[name], mtu)}
        if before is not None and before.gossip_addr != status.node.gossip_addr:
            working = {name: peer for name, peer in working.items() if _calls_back(daemon, peer)}
    except UserError:
        return Observation(routes=routes)
    return Observation(
        routes=routes,
        stranded=[client for client in inside if not any(peer.name in working for peer in carriers[client])],
        advertised=[client for client in inside if any(client.local in one.subnet for one in status.routes)],
        carriers={client: peers[0].name for client, peers in carriers.items() if peers},
        has_tunnel=bool(working),
        has_gossip=any(peer.state == "alive" and peer.rtt_ms is not None for peer in working.values()),
        problems=_list_problems(status, {*map(str, guest_nets)}),
        gossip_addr=status.node.gossip_addr,
    )


def _list_problems(status: NodeStatus, ignored_subnets: Collection[str]) -> dict[Fault, str]:
    """Include the nodes that get no tunnel, and the subnets without a gateway, which the
    agent only reports after a while."""
    problems = {
        one.fault: one.cause for one in status.problems if str(one.values.get("address")) not in ignored_subnets
    }
    for one in status.refused:
        if one.peer_reason:
            problems.setdefault(one.peer_reason.fault, f"no tunnel to {one.name}: {one.peer_reason}")
    for accepted in (one for one in status.subnets if str(one.subnet) not in ignored_subnets):
        if accepted.gateway is None and not any(accepted.subnet.overlaps(own.subnet) for own in status.routes):
            absence = accepted.explain_absence()
            problems.setdefault(absence.fault, absence.cause)
    return problems


def list_carriers(status: NodeStatus, address: Address) -> list[ListedPeer]:
    """Return the peers whose tunnels may route to `address`: the gateway of its subnet, or the node itself. A replaced
    or hostile node may claim the same address."""
    gateways = [accepted.gateway for accepted in status.subnets if address in accepted.subnet]
    peers = (peer for peer in status.peers if peer.state != "left")
    return [peer for peer in peers if peer.overlay_addr == address or peer.name in gateways]


def choose_witnesses(status: NodeStatus, count: int) -> list[ListedPeer]:
    """Return the peers that are most likely to answer. In a large mesh, gossip has only pinged a few since a start."""

    def rank(peer: ListedPeer) -> tuple[bool, float]:
        return peer.rtt_ms is None, inf if peer.last_handshake_s is None else peer.last_handshake_s

    return sorted(list_expected_tunnels(status).values(), key=rank)[:count]


def list_answering(peers: Iterable[ListedPeer], daemon: Daemon) -> set[Name]:
    return {name for name, proof in prove_tunnels(peers, daemon).items() if proof.works}


def find_witnesses(daemon: Daemon) -> set[Name]:
    """Return the nodes whose tunnels a change must keep. There are none if the agent doesn't answer."""
    try:
        return list_answering(choose_witnesses(daemon.get(NodeStatus), MAX_WITNESSES), daemon)
    except UserError:
        return set()


def find_lost_tunnels(daemon: Daemon, witnesses: Collection[Name]) -> str:
    """Return which of these tunnels have stopped working, or "". A node that has shut down meanwhile is no loss."""
    try:
        peers = [peer for peer in daemon.get(NodeStatus).peers if peer.name in witnesses]
        gone = {peer.name for peer in peers if peer.state in ("left", "revoked")}
        lost = {*witnesses} - gone - list_answering((peer for peer in peers if peer.name not in gone), daemon)
    except UserError:
        return "the agent does not answer"
    return f"the tunnel to {abbreviate_list(sorted(lost))} does not work" if lost else ""


def _carries(peer: ListedPeer, mtu: int) -> bool:
    """Return False if `peer` answers small pings, but none of `mtu` bytes."""
    if not mtu or peer.overlay_addr is None:
        return True
    return measure_round_trip(peer.overlay_addr, mtu) is not None or measure_round_trip(peer.overlay_addr) is None


def _calls_back(daemon: Daemon, peer: ListedPeer) -> bool:
    """Return whether `peer` can connect to this node. Its answers to our pings don't show that, because they go to
    wherever the pings came from. A Go node can't be asked, and gets the benefit of the doubt."""
    far = daemon.post(TunnelEnds, {"name": peer.name.raw}).ends[1].tunnel
    return (peer.version or "").startswith("go ") if far is None else far.is_tcp_open is True
