"""The rules of `wesher status --check`: what is degraded.

Each rule looks at the daemon's answer to GET /status. Settings that the operator chose are no problem. Members that
left do not count. The daemon cannot know whether an idle tunnel works, so the command tests the tunnels itself.

An attacker may control the daemon, and the operator opens the ports that a remedy names. So it names only default
ports, and otherwise the option.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from math import inf
from typing import TYPE_CHECKING, Final, NamedTuple

from wesher.control.answers import ListedPeer, NodeStatus, OwnNode
from wesher.faults import Diagnosis, Fault, NameList
from wesher.swim.io import Endpoint
from wesher.text import Name, abbreviate_list, format_duration

if TYPE_CHECKING:  # only `status --check` needs the tests, whose import takes time
    from wesher.diagnosis.proof import Proof

MIN_MISSED_PINGS: Final = 5
"""Pings in a row without a direct answer after which a member's UDP port counts as closed. If the network loses 20 % of
the packets in each direction, this happens to less than 1 % of the members, and only for a few probes."""

MIN_FAILED_DIALS: Final = 2
"""Failed connections in a row after which a member's TCP port counts as closed. A single one may be a restart."""

MIN_DEGRADED_HEALTH_SCORE: Final = 4
"""The lowest health score that is a problem. It is 0 if members answer this node, and up to 7 if many do not. From
4 on, the cause is probably this node, not the other members."""

MIN_RENAMED_S: Final = 10.0
"""Seconds after which a failed member counts as renamed if another one has its address. If two members behind routers
announce the same address, each fails only for a moment, because it learns of that and protests."""

MIN_SUSPECTED_S: Final = 3.0
"""Seconds after which a suspected member has probably failed. A live one refutes that within a second."""

MAX_GAP_S: Final = 30.0
"""The most seconds between the failures of two members that probably have one cause, such as a cut."""

SESSION_LIFETIME_S: Final = 180.0  # WireGuard's Reject-After-Time

FIRST_HANDSHAKE_S: Final = 15.0  # time after a start for the first handshakes, which WireGuard retries every 5 s

_DEFAULT_CLUSTER_PORT: Final = 7946


_OWNER_FAULTS: Final = frozenset(
    (Fault.NOT_SIGNED_YET, Fault.NOT_SIGNED_UNPROVEN, Fault.EVICTED_WITH_KEY, Fault.OWNER_MISSING)
)
"""The faults because of which the members of a mesh with an owner ignore this node."""


class StatusFault(NamedTuple):
    """A fault. `subject` begins its line. `wesher why` with the name `examined` may find the cause."""

    fault: Diagnosis
    subject: str = ""
    examined: Name | None = None

    def explain(self, cause: Diagnosis | None = None) -> str:
        """Return the line. `cause` is what `wesher why` has found."""
        if cause is None:
            return f"{self.subject}{Diagnosis(*self.fault)}"
        remedy = cause.remedy
        if "cure" in self.fault.values:
            remedy = self.fault._replace(values={**self.fault.values, "cure": remedy}).remedy
        return f"{self.fault.cause}: {cause.cause}; {remedy}"


def find_own_owner_fault(status: NodeStatus) -> Diagnosis | None:
    """Return the fault because of which the members ignore this node, if it has to do with an owner. Without tunnels,
    no other fault matters."""
    return next((problem for problem in status.problems if problem.fault in _OWNER_FAULTS), None)


def find_faults(status: NodeStatus) -> Iterator[StatusFault]:
    """Yield the problems in `status`. Those of this node come first."""
    status = _leave_out_former_name(status)
    alive = next((peer.name for peer in status.peers if peer.state == "alive" and not peer.is_hidden), None)
    for problem in status.problems:
        examined = alive if problem.fault in (Fault.NOT_REACHED, Fault.TUNNELS_SILENT) else None
        if problem.fault is Fault.NO_ANSWER and isinstance(contacts := problem.values["names"], NameList):
            examined = Name(contacts.names[0])
        yield StatusFault(problem, examined=examined)
    has_others = status.cluster.size > 1  # else nobody answers, and the score stays
    if has_others and status.cluster.health_score >= MIN_DEGRADED_HEALTH_SCORE:
        yield StatusFault(Fault.FEW_ANSWERS(number=status.cluster.health_score))
    renamed: set[Name] = set()
    for sharing in _group_by_gossip_address(status):
        live = [member for member in sharing if isinstance(member, OwnNode) or member.state != "failed"]
        former = [peer for peer in sharing if isinstance(peer, ListedPeer) and _is_long_failed(peer)]
        if len(live) == 1 and len(former) == len(sharing) - 1:
            renamed |= {peer.name for peer in former}
            for peer in former:
                yield StatusFault(Fault.RENAMED(name=peer.name, since=_format_since(peer), other=live[0].name))
        elif live and len({member.name for member in sharing}) > 1:
            names = abbreviate_list([member.name for member in sharing])
            yield StatusFault(Fault.SHARED_ADDRESS(names=names, endpoint=sharing[0].gossip_addr))
    explained = renamed | _list_ignored_names(status) | _list_unreached_names(status)
    failed = [peer for peer in status.peers if peer.state == "failed" and peer.name not in explained]
    for group in _group_by_time(failed):
        since = _format_since(group[0])
        if len(group) == 1:
            fault = Fault.FAILED(name=group[0].name, since=since, cure="start it")
        else:
            names = abbreviate_list(sorted(peer.name for peer in group))
            kind = Fault.HIDDEN_FAILED_TOGETHER if all(peer.is_hidden for peer in group) else Fault.FAILED_TOGETHER
            fault = kind(names=names, since=since, cure="check the network between them and this host")
        yield StatusFault(fault, examined=group[0].name)
    for peer in status.peers:
        if (silent := _find_silence(peer)) is not None:
            yield StatusFault(silent, examined=peer.name)
    left_out = status.names_not_in_peers
    for refusal in (one for one in status.refused if one.name not in left_out):
        if refusal.peer_reason:
            yield StatusFault(refusal.peer_reason, f"no tunnel to {refusal.name}: ")
        elif refusal.hosts_reason.fault is not Fault.HOSTS_DISABLED:
            yield StatusFault(refusal.hosts_reason, f"no hosts line for {refusal.name}: ")


def _leave_out_former_name(status: NodeStatus) -> NodeStatus:
    """Return `status` without this machine's former name. Members know it for some seconds after a change. If this node
    is hidden, its gossip address is another one now."""
    node = status.node
    former = {
        peer.name
        for peer in status.peers
        if peer.public_key == node.public_key
        and (peer.gossip_addr == node.gossip_addr or (peer.is_hidden and node.hidden))
        and peer.state != "failed"
    }
    return replace(
        status,
        peers=tuple(peer for peer in status.peers if peer.name not in former),
        refused=tuple(refusal for refusal in status.refused if refusal.name not in former),
    )


def list_tunnels(status: NodeStatus) -> dict[Name, ListedPeer]:
    """Return the peers whose tunnels should work. That includes suspected ones, because a member whose tunnel is down
    may be suspected again and again, and hidden ones without an endpoint, which they have to supply themselves."""
    unreached = _list_unreached_names(status) | {one.name for one in status.refused if one.peer_reason}
    return {
        peer.name: peer
        for peer in status.peers
        if peer.state == "alive" or (peer.state == "suspect" and (peer.is_hidden or _find_silence(peer) is None))
        if peer.endpoint or peer.is_hidden
        if peer.name not in unreached and not is_unused_by_choice(peer)
    }


def list_stale_tunnels(status: NodeStatus) -> list[Name]:
    """Return the peers whose tunnels are evidently down, without sending a packet. A hidden node keeps its tunnels to
    the public ones busy, so these always have a recent handshake. Any other tunnel may simply be idle."""

    def is_stale(peer: ListedPeer) -> bool:
        if peer.last_handshake_s is not None:
            return peer.last_handshake_s > SESSION_LIFETIME_S
        # The member's own age says nothing: without a tunnel, it is suspected and alive again every few seconds.
        return status.node.uptime_s >= FIRST_HANDSHAKE_S

    kept_open = (peer for peer in list_tunnels(status).values() if peer.is_hidden != status.node.hidden)
    return [peer.name for peer in kept_open if is_stale(peer)]


def is_unused_by_choice(peer: ListedPeer) -> bool:
    """Return whether the peer chooses its peers (--peers), and probably not this node. `wesher why` knows it."""
    return peer.chooses_peers and peer.last_handshake_s is None


def is_choice(status: NodeStatus, examined: Name | None, cause: Diagnosis | None) -> bool:
    """Return whether the `examined` peer has --peers, and this is the `cause` of its fault. If both nodes are hidden,
    only the report of a relay can show this."""
    is_left_out = cause is not None and cause.fault is Fault.PEER_NOT_IN_PEERS
    return is_left_out and any(peer.name == examined and peer.chooses_peers for peer in status.peers)


def find_broken_tunnels(
    status: NodeStatus, proofs: Mapping[Name, Proof], port: int, open_ports: str
) -> Iterator[StatusFault]:
    """Yield a fault for each way in which tunnels to members of `status` are broken. `port` is that of WireGuard, and
    `open_ports` the command that opens it on this host."""
    tunnels, found = list_tunnels(status), dict[Fault, list[Name]]()  # a member may have failed during the test
    is_port_open = any(proof.works for name, proof in proofs.items() if name in tunnels and tunnels[name].is_hidden)
    hidden_fault = Fault.HIDDEN_SOME_SILENT if is_port_open else Fault.HIDDEN_ALL_SILENT
    for name, proof in proofs.items():
        if proof.refusal and proof.refusal.fault is Fault.PEER_NOT_IN_PEERS:
            continue
        if name in tunnels and proof.refusal:
            yield StatusFault(proof.refusal, f"{name} reports: no tunnel to {status.node.name}: ")
        elif name in tunnels and not proof.works:
            if status.node.hidden:  # its network, the peer's port and a relay all look the same until they are examined
                fault = Fault.RELAYED_SILENT if tunnels[name].is_hidden else Fault.TUNNEL_DOWN
                yield StatusFault(fault(name=name), examined=name)
            else:
                found.setdefault(hidden_fault if tunnels[name].is_hidden else get_tunnel_fault(proof), []).append(name)
    for fault, names in found.items():
        yield StatusFault(fault(names=abbreviate_list(names), name=status.node.name, port=port, open_ports=open_ports))


def get_tunnel_fault(proof: Proof) -> Fault:
    """Return the fault of a tunnel that does not work."""
    if proof.arrives is False:
        return Fault.NOTHING_ARRIVES_THERE
    return Fault.NOTHING_ARRIVES_HERE if proof.comes_back is False else Fault.NO_TUNNEL_ANSWER


def is_peer_degraded(peer: ListedPeer) -> bool:
    """Return whether this peer has failed, or does not answer in some way."""
    return peer.state == "failed" or _find_silence(peer) is not None


def _list_ignored_names(status: NodeStatus) -> set[Name]:
    """Return the nodes that run, but that no owner has signed. A start would not help them."""
    lists = [one.values["names"] for one in status.problems if one.fault is Fault.UNSIGNED_IGNORED]
    texts = {name for found in lists if isinstance(found, NameList) for name in found.names}
    return {peer.name for peer in status.peers if str(peer.name) in texts}


def _list_unreached_names(status: NodeStatus) -> set[Name]:
    """Return the hidden members that this hidden node cannot reach, because no public member is there or relays."""
    is_relay_missing = any(problem.fault is Fault.NO_RELAY for problem in status.problems)
    has_public_member = any(peer.state in ("alive", "suspect") and not peer.is_hidden for peer in status.peers)
    is_cut_off = status.node.hidden and (is_relay_missing or not has_public_member)
    return {peer.name for peer in status.peers if is_cut_off and peer.is_hidden}


def _group_by_gossip_address(status: NodeStatus) -> Iterable[list[OwnNode | ListedPeer]]:
    """Return one list of members for each gossip address. This node is the first. Members that left are omitted. So are
    hidden ones, because they announce their overlay addresses."""
    by_address: dict[Endpoint, list[OwnNode | ListedPeer]] = {status.node.gossip_addr: [status.node]}
    for peer in status.peers:
        if peer.gossip_addr is not None and peer.state != "left" and not peer.is_hidden:
            by_address.setdefault(peer.gossip_addr, []).append(peer)
    return by_address.values()


def _is_long_failed(peer: ListedPeer) -> bool:
    return peer.state == "failed" and (peer.since_s is None or peer.since_s >= MIN_RENAMED_S)


def _group_by_time(failed: Iterable[ListedPeer]) -> list[list[ListedPeer]]:
    """Return the members that failed one soon after another as one group. The latest are the first."""
    groups: list[list[ListedPeer]] = []
    for peer in sorted(failed, key=lambda peer: peer.since_s or inf):
        before = groups[-1][-1].since_s if groups else None
        if before is not None and peer.since_s is not None and peer.since_s - before <= MAX_GAP_S:
            groups[-1].append(peer)
        else:
            groups.append([peer])
    return groups


def _format_since(peer: ListedPeer) -> str:
    return "" if peer.since_s is None else f" {format_duration(peer.since_s)} ago"


def _find_silence(peer: ListedPeer) -> Diagnosis | None:
    """Return the fault of a member that does not answer in some way, or None. Gossip reaches a hidden member only
    through its tunnel, which has a test of its own."""
    if peer.state == "suspect" and (peer.since_s is None or peer.since_s >= MIN_SUSPECTED_S):
        return Fault.SUSPECT(name=peer.name)
    if peer.is_hidden:
        return None
    closed = (("UDP", peer.missed_pings, MIN_MISSED_PINGS), ("TCP", peer.failed_dials, MIN_FAILED_DIALS))
    is_default_port = peer.gossip_addr is not None and peer.gossip_addr.port == _DEFAULT_CLUSTER_PORT
    port = _DEFAULT_CLUSTER_PORT if is_default_port else "port of --cluster-port"
    for protocol, number, least in closed if peer.state == "alive" else ():
        if number >= least:
            return Fault.GOSSIP_SILENT(name=peer.name, protocol=protocol, number=number, port=port)
    return None
