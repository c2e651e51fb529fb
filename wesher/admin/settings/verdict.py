"""Does the node work as well with its new settings as it did before?

`observe` gathers the facts, once before the restart and repeatedly after it, and `find_regression` compares them.
Anything that was already broken is allowed to stay broken, or a broken node could never be repaired step by step.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from math import inf
from typing import Final

from privhelper.bounds import Address, Network
from wesher.admin.control.answers import ListedPeer, NodeStatus
from wesher.admin.control.command_answers import TunnelEnds
from wesher.admin.control.daemon import Daemon
from wesher.admin.diagnosis.echo import measure_round_trip
from wesher.admin.diagnosis.proof import prove_tunnels
from wesher.admin.diagnosis.status_faults import list_expected_tunnels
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
    """What works on the node at one moment. The defaults describe a node whose agent doesn't answer.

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

    @property
    def has_agent_answered(self) -> bool:
        return self.gossip_addr is not None


def find_regression(before: Observation, after: Observation) -> str:
    """Return what has stopped working, or "" if nothing has."""
    if not after.has_agent_answered:
        return "the agent does not answer"

    # A node that had no working tunnel was already alone or broken, so it is judged by its clients only.
    if before.has_tunnel:
        new_faults = list_new_faults(before, after)
        if new_faults:
            return f"there is a new problem: {after.problems[new_faults[0]]}"
        if not after.has_gossip:
            has_moved = after.gossip_addr != before.gossip_addr
            return f"no other node reaches this one at {after.gossip_addr}" if has_moved else "no other node answers"

    # Skip the clients that had no route before the change, or were stranded without a working tunnel. Their connections
    # are leftovers, such as those of a laptop that has fallen asleep.
    connected_clients = [client for client in before.routes if client not in before.stranded]
    for client in connected_clients:
        has_lost_route = after.routes.get(client) != before.routes[client]
        has_lost_subnet = client in before.advertised and client not in after.advertised
        if has_lost_route or has_lost_subnet or client in after.stranded:
            peer_name = before.carriers.get(client)
            if peer_name is None:
                return f"{client} is cut off"
            return f"{client}, through the tunnel to {peer_name}, is cut off"
    return ""


def list_new_faults(before: Observation, after: Observation) -> list[Fault]:
    return [fault for fault in after.problems if fault not in before.problems and fault not in _TOLERATED_FAULTS]


def observe(
    daemon: Daemon,
    clients: Sequence[Client],
    before: Observation | None = None,
    mtu: int = 0,
    guest_nets: Sequence[Network] = (),
) -> Observation:
    """Test the node's tunnels and its routes to `clients`, which takes some seconds if a tunnel is silent.

    clients       the other ends of open connections
    before        an earlier observation. If the node has a new gossip address since then, a tunnel only counts as
                  working if its peer can connect to that address
    mtu           unless this is 0, a tunnel only counts as working if it carries packets of this size
    guest_nets    problems with these subnets are left out, because adding or removing a guest must work even while the
                  node that serves the guests is down
    """
    routes = {}
    for client in clients:
        source = find_route(client)
        if source is not None:
            routes[client] = source

    try:
        status = daemon.get(NodeStatus)
        mesh_clients = [client for client, source in routes.items() if source == status.node.overlay_addr]
        peers_by_client = {client: list_carriers(status, client.address) for client in mesh_clients}

        # Test a few peers that are likely to answer, and all those that may carry a client's packets.
        tested_peers = {peer.name: peer for peer in choose_witnesses(status, _MAX_SAMPLED_PEERS)}
        for carriers in peers_by_client.values():
            tested_peers |= {peer.name: peer for peer in carriers}

        has_moved = before is not None and before.gossip_addr != status.node.gossip_addr
        working_peers = {}
        for name, proof in prove_tunnels(tested_peers.values(), daemon).items():
            peer = tested_peers[name]
            if proof.works and _carries(peer, mtu) and (not has_moved or _calls_back(daemon, peer)):
                working_peers[name] = peer
    except UserError:  # the agent doesn't answer, so only the routes are known
        return Observation(routes=routes)

    clients_without_tunnel = []
    clients_of_own_subnets = []
    carrier_names = {}
    for client, peers in peers_by_client.items():
        if not any(peer.name in working_peers for peer in peers):
            clients_without_tunnel.append(client)
        if any(client.local in route.subnet for route in status.routes):
            clients_of_own_subnets.append(client)
        if peers:
            carrier_names[client] = peers[0].name  # for messages, which name only one peer

    has_answered_gossip_ping = any(peer.state == "alive" and peer.rtt_ms is not None for peer in working_peers.values())
    return Observation(
        routes=routes,
        stranded=clients_without_tunnel,
        advertised=clients_of_own_subnets,
        carriers=carrier_names,
        has_tunnel=bool(working_peers),
        has_gossip=has_answered_gossip_ping,
        problems=_list_problems(status, ignored_subnets={str(net) for net in guest_nets}),
        gossip_addr=status.node.gossip_addr,
    )


def _list_problems(status: NodeStatus, ignored_subnets: Collection[str]) -> dict[Fault, str]:
    """Return the cause of each of the node's problems, by its fault, except for problems about `ignored_subnets`.

    Nodes that get no tunnel and subnets without a gateway count too, although the agent takes a while to report them.
    """
    problems = {}
    for problem in status.problems:
        if str(problem.values.get("address")) not in ignored_subnets:
            problems[problem.fault] = problem.cause

    for node in status.refused:
        if node.peer_reason:
            problems.setdefault(node.peer_reason.fault, f"no tunnel to {node.name}: {node.peer_reason}")

    for accepted in status.subnets:
        if str(accepted.subnet) in ignored_subnets or accepted.gateway is not None:
            continue
        is_own_subnet = any(accepted.subnet.overlaps(route.subnet) for route in status.routes)
        if not is_own_subnet:  # this node needs no gateway to a subnet that it advertises itself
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
        lacks_ping = peer.rtt_ms is None
        handshake_age_s = inf if peer.last_handshake_s is None else peer.last_handshake_s
        return lacks_ping, handshake_age_s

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
        answering = list_answering([peer for peer in peers if peer.name not in gone], daemon)
    except UserError:
        return "the agent does not answer"

    lost = set(witnesses) - gone - answering
    return f"the tunnel to {abbreviate_list(sorted(lost))} does not work" if lost else ""


def _carries(peer: ListedPeer, mtu: int) -> bool:
    """Return False if `peer` answers small pings, but none of `mtu` bytes."""
    if not mtu or peer.overlay_addr is None:
        return True
    return measure_round_trip(peer.overlay_addr, mtu) is not None or measure_round_trip(peer.overlay_addr) is None


def _calls_back(daemon: Daemon, peer: ListedPeer) -> bool:
    """Return whether `peer` can connect to this node. Its answers to our pings don't show that, because they go to
    wherever the pings came from. A Go node can't be asked, and gets the benefit of the doubt."""
    far_end = daemon.post(TunnelEnds, {"name": peer.name.raw}).ends[1]
    if far_end.tunnel is None:
        return (peer.version or "").startswith("go ")
    return far_end.tunnel.is_tcp_open is True
