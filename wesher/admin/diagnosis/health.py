"""The rules of `wesher status --check`, which decide from the daemon's status whether the node is degraded.

Neither a setting that the operator chose nor a node that has left counts as a fault. The daemon can't know whether an
idle tunnel works, so the command tests the tunnels itself (proof.py).

An operator will open whatever port a fix names, and the daemon may be compromised. So if our only source for a
non-default port is the daemon, the fix names the option instead of the number.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from math import inf
from typing import TYPE_CHECKING, Final, NamedTuple

from wesher.admin.control.answers import ListedPeer, NodeStatus, OwnNode
from wesher.common.wire.endpoint import Endpoint
from wesher.common.wording.faults import Diagnosis, Fault, NameList
from wesher.common.wording.text import Name, abbreviate_list, format_duration

if TYPE_CHECKING:  # only `status --check` needs the tests, which are slow to import
    from wesher.admin.diagnosis.proof import Proof

MIN_MISSED_PINGS: Final = 5
"""Consecutive pings without a direct answer before a node's UDP port counts as closed. Even with 20 % loss in each
direction, this affects fewer than 1 % of the nodes, and only for a few probes."""

MIN_FAILED_DIALS: Final = 2
"""Consecutive failed connections before a node's TCP port counts as closed. A single one may just be a restart."""

MIN_DEGRADED_HEALTH_SCORE: Final = 4
"""The health score runs from 0, when every node answers this one, to 7. From 4 up, the cause is more likely to be this
node than the others."""

MIN_RENAMED_S: Final = 10.0
"""How long a node must have been failed, with another at its address, to count as renamed. When two nodes behind NAT
advertise the same address, each fails only for a moment, because it hears of the failure and refutes it."""

MIN_SUSPECTED_S: Final = 3.0
"""A node that has been suspected for this long has probably failed: a live one refutes it within a second."""

MAX_GAP_S: Final = 30.0
"""Nodes that fail within this time of each other probably have a common cause, such as a network partition."""

SESSION_LIFETIME_S: Final = 180.0  # WireGuard's Reject-After-Time

FIRST_HANDSHAKE_S: Final = 15.0  # allowed for the first handshakes after a start; WireGuard retries every 5 s

_DEFAULT_CLUSTER_PORT: Final = 7946

_ADMISSION_FAULTS: Final = frozenset(
    (
        Fault.NOT_SIGNED_YET,
        Fault.NOT_SIGNED_UNPROVEN,
        Fault.NEEDS_TOKEN,
        Fault.KEY_REVOKED_IN_FILE,
        Fault.TOKEN_REVOKED_HERE,
        Fault.TOKEN_EXPIRED_HERE,
        Fault.OWNER_MISSING,
        Fault.NAME_TAKEN,
        Fault.TOKEN_NAME_TAKEN,
        Fault.SEEKING_ORIGINAL,
        Fault.IS_COPY,
        Fault.APPROVED_AS_OTHER,
    )
)


_REFUSALS: Final = (Fault.OTHER_KEY, Fault.NOT_ACCEPTED, Fault.ADDRESS_LOST)
"""The other nodes look failed from here, but starting them would not help."""


class StatusFault(NamedTuple):
    """A line of `status --check`. `subject` is its prefix, and examining the node `examined` may reveal the cause.
    `about` are the peers that it concerns, where that isn't just the examined one."""

    fault: Diagnosis
    subject: str = ""
    examined: Name | None = None
    about: Sequence[Name] | None = None

    @property
    def peers(self) -> tuple[Name, ...]:
        return tuple(filter(None, [self.examined]) if self.about is None else self.about)

    def explain(self, cause: Diagnosis | None = None) -> str:
        """Return the line, with the `cause` that examining the tunnel has found, if any."""
        if cause is None:
            return f"{self.subject}{Diagnosis(*self.fault)}"
        remedy = cause.remedy
        is_settled = (self.fault.fault, cause.fault) == (Fault.HIDDEN_FAILED_TOGETHER, Fault.FIREWALL_CLOSED)
        if "cure" in self.fault.values and not is_settled:
            remedy = self.fault._replace(values={**self.fault.values, "cure": remedy}).remedy
        return f"{self.fault.cause}: {cause.cause}; {remedy}"


def find_admission_fault(status: NodeStatus) -> Diagnosis | None:
    """Return why the other nodes ignore this one, if they do. Without tunnels, nothing else matters."""
    return next((problem for problem in status.problems if problem.fault in _ADMISSION_FAULTS), None)


def find_faults(status: NodeStatus) -> Iterator[StatusFault]:
    """Yield the faults that `status` shows without further tests, this node's own first."""
    status = _without_former_name(status)
    alive = next((peer.name for peer in status.peers if peer.state == "alive" and not peer.is_hidden), None)
    failed_names = {str(peer.name) for peer in status.peers if peer.state == "failed"}
    lost = _list_lost_public_nodes(status)
    for problem in status.problems:
        if problem.fault is Fault.NETWORK_GATEWAY_DOWN and str(problem.values["name"]) in failed_names:
            continue  # the failure itself is listed below
        if _follows_from_loss(problem, lost):
            names, since = abbreviate_list(sorted(peer.name for peer in lost)), _format_since(lost[0])
            fault = Fault.PUBLIC_FAILED(names=names, since=since, cure="start it")
            yield StatusFault(fault, examined=lost[0].name, about=[peer.name for peer in lost])
            continue
        examined = alive if problem.fault in (Fault.NOT_REACHED, Fault.TUNNELS_SILENT) else None
        if problem.fault is Fault.NO_ANSWER and isinstance(contacts := problem.values["names"], NameList):
            examined = Name(contacts.names[0])
        yield StatusFault(problem, examined=examined, about=_list_involved(problem, status))
    has_others = status.mesh.size > 1  # a lone node gets no answers, so its score never recovers
    if has_others and status.mesh.health_score >= MIN_DEGRADED_HEALTH_SCORE:
        silent_names = [peer.name for peer in status.peers if peer.state in ("suspect", "failed")]
        yield StatusFault(Fault.FEW_ANSWERS(number=status.mesh.health_score), about=silent_names)
    renamed: set[Name] = set()
    for sharing in _group_by_gossip_address(status):
        live = [member for member in sharing if isinstance(member, OwnNode) or member.state != "failed"]
        former = [peer for peer in sharing if isinstance(peer, ListedPeer) and _is_long_failed(peer)]
        if len(live) == 1 and len(former) == len(sharing) - 1:
            renamed |= {peer.name for peer in former}
            for peer in former:
                fault = Fault.RENAMED(name=peer.name, since=_format_since(peer), other=live[0].name)
                yield StatusFault(fault, about=[peer.name])
        elif live and len({member.name for member in sharing}) > 1:
            names = abbreviate_list([member.name for member in sharing])
            yield StatusFault(Fault.SHARED_ADDRESS(names=names, endpoint=sharing[0].gossip_addr))
    explained = renamed | _list_unapproved_names(status) | _list_names_without_relay(status)
    if any(problem.fault in _REFUSALS or _follows_from_loss(problem, lost) for problem in status.problems):
        explained |= {peer.name for peer in status.peers}
    failed = [peer for peer in status.peers if peer.state == "failed" and peer.name not in explained]
    for group in _group_by_failure_time(failed):
        since = _format_since(group[0])
        if len(group) == 1:
            fault = Fault.FAILED(name=group[0].name, since=since, cure="start it")
        else:
            names = abbreviate_list(sorted(peer.name for peer in group))
            kind = Fault.HIDDEN_FAILED_TOGETHER if all(peer.is_hidden for peer in group) else Fault.FAILED_TOGETHER
            fault = kind(names=names, since=since, cure="check the network between them and this host")
        yield StatusFault(fault, examined=group[0].name, about=[peer.name for peer in group])
    for peer in status.peers:
        if (silent := _find_gossip_fault(peer)) is not None:
            yield StatusFault(silent, examined=peer.name)
    for refusal in status.refused:
        if refusal.peer_reason:
            yield StatusFault(refusal.peer_reason, f"no tunnel to {refusal.name}: ", about=[refusal.name])
        else:
            yield StatusFault(refusal.hosts_reason, f"no hosts line for {refusal.name}: ")


def _list_involved(problem: Diagnosis, status: NodeStatus) -> list[Name]:
    """Return the peers that one of the agent's problems is about. It may know a contact only by its address."""
    if problem.fault in (Fault.NO_PUBLIC_MEMBER, Fault.TUNNELS_SILENT):
        return [peer.name for peer in status.peers if not peer.is_hidden]
    values = (value for field, value in problem.values.items() if field in ("name", "names"))
    words = {word for value in values for word in (value.names if isinstance(value, NameList) else [str(value)])}
    return [
        one.name
        for one in status.peers
        if str(one.name) in words or (one.gossip_addr and str(one.gossip_addr.ip) in words)
    ]


def _list_lost_public_nodes(status: NodeStatus) -> list[ListedPeer]:
    """If this node is behind NAT and has no live public node, return the ones that have failed, the latest first."""
    public = [peer for peer in status.peers if status.node.hidden and not peer.is_hidden]
    if any(peer.state in ("alive", "suspect") for peer in public):
        return []
    return sorted((peer for peer in public if peer.state == "failed"), key=lambda peer: peer.since_s or inf)


def _follows_from_loss(problem: Diagnosis, lost: Sequence[ListedPeer]) -> bool:
    """Return whether the problem only says that the `lost` nodes don't answer."""
    if problem.fault is Fault.NO_ANSWER and isinstance(contacts := problem.values["names"], NameList):
        return any(str(peer.gossip_addr.ip) in contacts.names for peer in lost if peer.gossip_addr is not None)
    return bool(lost) and problem.fault is Fault.NO_PUBLIC_MEMBER


def _without_former_name(status: NodeStatus) -> NodeStatus:
    """Return `status` without this node's previous name, which lingers as a peer for a few seconds after a rename.
    Behind NAT, the gossip address changes along with the name, so only the key identifies it."""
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


def list_expected_tunnels(status: NodeStatus) -> dict[Name, ListedPeer]:
    """Return the peers whose tunnels should work. That includes suspected ones, because a broken tunnel causes repeated
    suspicion, and those behind NAT without an endpoint, since they must supply it themselves."""
    unreached = _list_names_without_tunnel(status)
    return {
        peer.name: peer
        for peer in status.peers
        if peer.state == "alive" or (peer.state == "suspect" and (peer.is_hidden or _find_gossip_fault(peer) is None))
        if peer.endpoint or peer.is_hidden
        if peer.name not in unreached
    }


def list_stale_tunnels(status: NodeStatus) -> list[Name]:
    """Return the peers whose tunnels are evidently down, without sending a packet. A node behind NAT keeps its tunnels
    to public nodes alive, so these always have a recent handshake. Any other tunnel may simply be idle."""

    def is_stale(peer: ListedPeer) -> bool:
        if peer.last_handshake_s is not None:
            return peer.last_handshake_s > SESSION_LIFETIME_S
        # The peer's own age says nothing: without a tunnel, it is suspected and alive again every few seconds.
        return status.node.uptime_s >= FIRST_HANDSHAKE_S

    kept_open = (peer for peer in list_expected_tunnels(status).values() if peer.is_hidden != status.node.hidden)
    return [peer.name for peer in kept_open if is_stale(peer)]


def find_broken_tunnels(
    status: NodeStatus, proofs: Mapping[Name, Proof], port: int, open_ports: str
) -> Iterator[StatusFault]:
    """Yield the faults that `proofs` reveal, grouping peers with the same symptom. `port` is WireGuard's, and
    `open_ports` says how to open it on this host."""
    tunnels, found = list_expected_tunnels(status), dict[Fault, list[Name]]()  # a peer may have failed during the test
    is_port_open = any(proof.works for name, proof in proofs.items() if name in tunnels and tunnels[name].is_hidden)
    hidden_fault = Fault.HIDDEN_SOME_SILENT if is_port_open else Fault.HIDDEN_ALL_SILENT
    for name, proof in proofs.items():
        if name in tunnels and proof.refusal:
            yield StatusFault(proof.refusal, f"{name} reports: no tunnel to {status.node.name}: ", about=[name])
        elif name in tunnels and not proof.works:
            if status.node.hidden:  # its network, the peer's port and a relay all look the same until they are examined
                fault = Fault.RELAYED_SILENT if tunnels[name].is_hidden else Fault.TUNNEL_DOWN
                yield StatusFault(fault(name=name), examined=name)
            else:
                found.setdefault(hidden_fault if tunnels[name].is_hidden else classify_broken_tunnel(proof), []).append(
                    name
                )
    for fault, names in found.items():
        shared = fault(names=abbreviate_list(names), name=status.node.name, port=port, open_ports=open_ports)
        yield StatusFault(shared, about=names)


def list_unreached(status: NodeStatus, proofs: Mapping[Name, Proof]) -> tuple[Name, ...]:
    """Return the peers whose tunnels have failed their test, or can't work and so got none."""
    names = {name for name, proof in proofs.items() if not proof.works} | _list_names_without_tunnel(status)
    return tuple(sorted(names))


def _list_names_without_tunnel(status: NodeStatus) -> set[Name]:
    return _list_names_without_relay(status) | {one.name for one in status.refused if one.peer_reason}


def classify_broken_tunnel(proof: Proof) -> Fault:
    """Choose the fault for a broken tunnel by the direction in which it loses packets."""
    if proof.arrives is False:
        return Fault.NOTHING_ARRIVES_THERE
    return Fault.NOTHING_ARRIVES_HERE if proof.comes_back is False else Fault.NO_TUNNEL_ANSWER


def is_peer_degraded(peer: ListedPeer) -> bool:
    """Return whether the peer has failed, has been suspected for a few seconds, or is unreachable over TCP or UDP."""
    return peer.state == "failed" or _find_gossip_fault(peer) is not None


def _list_unapproved_names(status: NodeStatus) -> set[Name]:
    """Return the nodes that are running but not approved. They look failed, but starting them would not help."""
    lists = [
        one.values["names"] for one in status.problems if one.fault in (Fault.UNSIGNED_IGNORED, Fault.TOKEN_EXPIRED)
    ]
    texts = {name for found in lists if isinstance(found, NameList) for name in found.names}
    return {peer.name for peer in status.peers if str(peer.name) in texts}


def _list_names_without_relay(status: NodeStatus) -> set[Name]:
    """Return the peers that are out of reach because both ends are behind NAT and no public node relays."""
    is_relay_missing = any(problem.fault is Fault.NO_RELAY for problem in status.problems)
    has_public_member = any(peer.state in ("alive", "suspect") and not peer.is_hidden for peer in status.peers)
    is_cut_off = status.node.hidden and (is_relay_missing or not has_public_member)
    return {peer.name for peer in status.peers if is_cut_off and peer.is_hidden}


def _group_by_gossip_address(status: NodeStatus) -> Iterable[list[OwnNode | ListedPeer]]:
    """Group the nodes by gossip address, this one first. Nodes that have left are omitted, as are those behind NAT,
    which advertise their overlay addresses."""
    by_address: dict[Endpoint, list[OwnNode | ListedPeer]] = {status.node.gossip_addr: [status.node]}
    for peer in status.peers:
        if peer.gossip_addr is not None and peer.state != "left" and not peer.is_hidden:
            by_address.setdefault(peer.gossip_addr, []).append(peer)
    return by_address.values()


def _is_long_failed(peer: ListedPeer) -> bool:
    return peer.state == "failed" and (peer.since_s is None or peer.since_s >= MIN_RENAMED_S)


def _group_by_failure_time(failed: Iterable[ListedPeer]) -> list[list[ListedPeer]]:
    """Group peers that failed in quick succession, the most recent first."""
    groups: list[list[ListedPeer]] = []
    for peer in sorted(failed, key=lambda peer: peer.since_s or inf):
        before = groups[-1][-1].since_s if groups else None
        if before is not None and peer.since_s is not None and peer.since_s - before <= MAX_GAP_S:
            groups[-1].append(peer)
        else:
            groups.append([peer])
    return groups


def _format_since(peer: ListedPeer) -> str:
    """Return ` 5m ago`, with the leading space, for the peer's last change of state, or "" if that is unknown."""
    return "" if peer.since_s is None else f" {format_duration(peer.since_s)} ago"


def _find_gossip_fault(peer: ListedPeer) -> Diagnosis | None:
    """Return a fault if the peer is suspected, or unreachable over TCP or UDP. Gossip only reaches a node behind NAT
    through its tunnel, which is tested separately, and the same goes for a tunnel over TCP."""
    if peer.state == "suspect" and (peer.since_s is None or peer.since_s >= MIN_SUSPECTED_S):
        return Fault.SUSPECT(name=peer.name)
    if peer.is_hidden or peer.path_reason == "over_tcp":
        return None
    closed = (("UDP", peer.missed_pings, MIN_MISSED_PINGS), ("TCP", peer.failed_dials, MIN_FAILED_DIALS))
    is_default_port = peer.gossip_addr is not None and peer.gossip_addr.port == _DEFAULT_CLUSTER_PORT
    port = _DEFAULT_CLUSTER_PORT if is_default_port else "port of --cluster-port"
    for protocol, number, least in closed if peer.state == "alive" else ():
        if number >= least:
            return Fault.GOSSIP_SILENT(name=peer.name, protocol=protocol, number=number, port=port)
    return None
