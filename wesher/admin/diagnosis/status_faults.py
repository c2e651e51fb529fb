"""The rules of `wesher status --check`, which decide from the daemon's status whether the node is degraded.

Neither a setting that the operator chose nor a node that has left for good counts as a fault. The daemon can't know
whether an idle tunnel works, so the command tests the tunnels itself (proof.py).

An operator will open whatever port a fix names, and the daemon may be compromised. So if our only source for a
non-default port is the daemon, the fix names the option instead of the number.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from math import inf
from typing import TYPE_CHECKING, Final, NamedTuple

from wesher.admin.control.answers import ListedPeer, NodeStatus, OwnNode
from wesher.common.findings import Finding, Severity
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

MIN_STOPPED_S: Final = 5.0
"""A node that left this long ago isn't merely restarting, or moving to another address."""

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
"""Problems that make the other nodes look failed from here, although starting them would not help."""


class StatusFault(NamedTuple):
    """A fault in the daemon's status or in a tunnel, before its cause has been looked for.

    prefix      text to print in front of the fault
    examined    a node whose tunnel may reveal the cause if it is examined
    about       the peers that the fault concerns, where that isn't just the examined one
    """

    fault: Diagnosis
    prefix: str = ""
    examined: Name | None = None
    about: Sequence[Name] | None = None

    @property
    def peers(self) -> tuple[Name, ...]:
        """The peers that the fault concerns."""
        if self.about is not None:
            return tuple(self.about)
        return () if self.examined is None else (self.examined,)

    def explain(self, cause: Diagnosis | None = None) -> Finding:
        """Return the problem, with the `cause` that examining the tunnel has found, if any."""
        return Finding(Severity.PROBLEM, self._word(cause), subjects=self.peers, fault=self.fault, cause=cause)

    def _word(self, cause: Diagnosis | None) -> str:
        if cause is None:
            # The fault may be an Explanation, which would print without its fix.
            return f"{self.prefix}{Diagnosis(*self.fault)}"

        remedy = cause.remedy
        is_fully_explained = self.fault.fault is Fault.HIDDEN_FAILED_TOGETHER and cause.fault is Fault.FIREWALL_CLOSED
        if "cure" in self.fault.values and not is_fully_explained:
            # This fault's fix has a slot, "cure", for the fix of its cause.
            values = {**self.fault.values, "cure": remedy}
            remedy = self.fault._replace(values=values).remedy
        return f"{self.fault.cause}: {cause.cause}; {remedy}"


def find_admission_fault(status: NodeStatus) -> Diagnosis | None:
    """Return why the other nodes ignore this one, if they do. Without tunnels, nothing else matters."""
    return next((problem for problem in status.problems if problem.fault in _ADMISSION_FAULTS), None)


def find_faults(status: NodeStatus) -> Iterator[StatusFault]:
    """Yield the faults that `status` shows without further tests, this node's own first."""
    status = _without_former_name(status)
    yield from _convert_agent_problems(status)

    has_others = status.mesh.size > 1  # a lone node gets no answers, so its score never recovers
    if has_others and status.mesh.health_score >= MIN_DEGRADED_HEALTH_SCORE:
        silent_names = [peer.name for peer in status.peers if peer.state in ("suspect", "failed")]
        yield StatusFault(Fault.FEW_ANSWERS(number=status.mesh.health_score), about=silent_names)

    # A renamed node's former name looks like a failed peer. Collect such names, so as not to report them as failures.
    former_names: set[Name] = set()
    for shared in _find_shared_addresses(status):
        yield shared
        if shared.fault.fault is Fault.RENAMED:
            former_names.update(shared.peers)

    for group in _group_by_failure_time(_list_unexplained_failures(status, former_names)):
        yield _describe_failure(group)
    for peer in _list_stopped(status):
        yield StatusFault(Fault.STOPPED(name=peer.name, since=_format_since(peer)), about=[peer.name])

    for peer in status.peers:
        gossip_fault = _find_gossip_fault(peer)
        if gossip_fault is not None:
            yield StatusFault(gossip_fault, examined=peer.name)

    for refusal in status.refused:
        if refusal.peer_reason:
            yield StatusFault(refusal.peer_reason, f"no tunnel to {refusal.name}: ", about=[refusal.name])
        else:
            yield StatusFault(refusal.hosts_reason, f"no hosts line for {refusal.name}: ")


def _convert_agent_problems(status: NodeStatus) -> Iterator[StatusFault]:
    """Yield the problems that the agent reports, with two exceptions.

    A gateway that is down is left out if that node has failed. A problem that follows from the loss of public nodes is
    replaced by a fault that names those nodes.
    """
    failed_names = {str(peer.name) for peer in status.peers if peer.state == "failed"}
    lost_nodes = _list_lost_public_nodes(status)  # the most recent failure first

    for problem in status.problems:
        if problem.fault is Fault.NETWORK_GATEWAY_DOWN and str(problem.values["name"]) in failed_names:
            continue  # the gateway's failure gets its own line

        if _follows_from_loss(problem, lost_nodes):
            latest = lost_nodes[0]
            names = [peer.name for peer in lost_nodes]
            fault = Fault.PUBLIC_FAILED(
                names=abbreviate_list(sorted(names)), since=_format_since(latest), cure="start it"
            )
            yield StatusFault(fault, examined=latest.name, about=names)
        else:
            examined = _choose_node_to_examine(problem, status)
            yield StatusFault(problem, examined=examined, about=_list_involved(problem, status))


def _choose_node_to_examine(problem: Diagnosis, status: NodeStatus) -> Name | None:
    """Return a node whose tunnel may reveal the cause of one of the agent's problems, if there is one."""
    if problem.fault in (Fault.NOT_REACHED, Fault.TUNNELS_SILENT):
        return find_live_public_peer(status)
    if problem.fault is Fault.NO_ANSWER:
        contacts = problem.values["names"]
        if isinstance(contacts, NameList):
            return Name(contacts.names[0])
    return None


def find_live_public_peer(status: NodeStatus) -> Name | None:
    """Return the first peer that is alive and not behind NAT, if there is one."""
    for peer in status.peers:
        if peer.state == "alive" and not peer.is_hidden:
            return peer.name
    return None


def _find_shared_addresses(status: NodeStatus) -> Iterator[StatusFault]:
    """Yield the faults for nodes that have the same gossip address. If one of them is live and the others failed long
    ago, those are its former names. Otherwise the nodes are in conflict, unless all have failed."""
    for nodes in _group_by_gossip_address(status):
        live = [node for node in nodes if isinstance(node, OwnNode) or node.state != "failed"]
        long_failed = [node for node in nodes if isinstance(node, ListedPeer) and _is_long_failed(node)]
        names = [node.name for node in nodes]

        is_renamed = len(live) == 1 and len(long_failed) == len(nodes) - 1
        if is_renamed:
            for peer in long_failed:
                fault = Fault.RENAMED(name=peer.name, since=_format_since(peer), other=live[0].name)
                yield StatusFault(fault, about=[peer.name])
        elif live and len(set(names)) > 1:
            yield StatusFault(Fault.SHARED_ADDRESS(names=abbreviate_list(names), endpoint=nodes[0].gossip_addr))


def _list_unexplained_failures(status: NodeStatus, former_names: set[Name]) -> list[ListedPeer]:
    """Return the failed peers, except those whose failure another fault already accounts for."""
    explained_names = former_names | _list_unapproved_names(status) | _list_names_without_relay(status)

    lost_nodes = _list_lost_public_nodes(status)
    for problem in status.problems:
        if problem.fault in _REFUSALS or _follows_from_loss(problem, lost_nodes):
            return []  # this node is cut off, so every peer looks failed

    return [peer for peer in status.peers if peer.state == "failed" and peer.name not in explained_names]


def _list_stopped(status: NodeStatus) -> list[ListedPeer]:
    """Return the peers that were shut down in order, and are expected back. A token's nodes aren't, and neither is a
    name whose gossip address another node has taken over, as after a new host name."""
    addresses_in_use = {peer.gossip_addr for peer in status.peers if peer.state in ("alive", "suspect")}
    addresses_in_use.add(status.node.gossip_addr)

    stopped = []
    for peer in status.peers:
        if peer.state != "left" or peer.token is not None or peer.gossip_addr in addresses_in_use:
            continue
        if not peer.retained and (peer.since_s is None or peer.since_s >= MIN_STOPPED_S):
            stopped.append(peer)
    return stopped


def _describe_failure(group: Sequence[ListedPeer]) -> StatusFault:
    """Return one fault for peers that failed at about the same time. The latest to fail must come first."""
    latest = group[0]
    since = _format_since(latest)
    names = [peer.name for peer in group]

    if len(group) == 1:
        fault = Fault.FAILED(name=latest.name, since=since, cure="start it")
    else:
        is_all_hidden = all(peer.is_hidden for peer in group)
        kind = Fault.HIDDEN_FAILED_TOGETHER if is_all_hidden else Fault.FAILED_TOGETHER
        cure = "check the network between them and this host"
        fault = kind(names=abbreviate_list(sorted(names)), since=since, cure=cure)
    return StatusFault(fault, examined=latest.name, about=names)


def _list_involved(problem: Diagnosis, status: NodeStatus) -> list[Name]:
    """Return the peers that one of the agent's problems is about."""
    if problem.fault in (Fault.NO_PUBLIC_MEMBER, Fault.TUNNELS_SILENT):
        return [peer.name for peer in status.peers if not peer.is_hidden]

    mentioned: set[str] = set()
    for field in problem.values.keys() & {"name", "names"}:
        value = problem.values[field]
        mentioned.update(value.names if isinstance(value, NameList) else [str(value)])

    involved = []
    for peer in status.peers:
        # The agent may know a contact only by its address.
        is_address_mentioned = peer.gossip_addr is not None and str(peer.gossip_addr.ip) in mentioned
        if str(peer.name) in mentioned or is_address_mentioned:
            involved.append(peer.name)
    return involved


def _list_lost_public_nodes(status: NodeStatus) -> list[ListedPeer]:
    """If this node is behind NAT and has no live public node, return the ones that have failed, the latest first."""
    if not status.node.hidden or _has_running_public_peer(status):
        return []
    return _sort_latest_first(peer for peer in status.peers if peer.state == "failed" and not peer.is_hidden)


def _has_running_public_peer(status: NodeStatus) -> bool:
    return any(peer.state in ("alive", "suspect") and not peer.is_hidden for peer in status.peers)


def _sort_latest_first(peers: Iterable[ListedPeer]) -> list[ListedPeer]:
    """Sort the peers by the time since their state last changed. Those without a time come last."""
    return sorted(peers, key=lambda peer: peer.since_s or inf)


def _follows_from_loss(problem: Diagnosis, lost_nodes: Sequence[ListedPeer]) -> bool:
    """Return whether the problem only says that the `lost_nodes` don't answer."""
    if problem.fault is Fault.NO_PUBLIC_MEMBER:
        return bool(lost_nodes)
    if problem.fault is not Fault.NO_ANSWER:
        return False

    contacts = problem.values["names"]
    if not isinstance(contacts, NameList):
        return False
    return any(str(peer.gossip_addr.ip) in contacts.names for peer in lost_nodes if peer.gossip_addr is not None)


def _without_former_name(status: NodeStatus) -> NodeStatus:
    """Return `status` without this node's previous name, which lingers as a peer for a few seconds after a rename."""
    former_names = {peer.name for peer in status.peers if _is_former_self(peer, status.node)}
    return replace(
        status,
        peers=tuple(peer for peer in status.peers if peer.name not in former_names),
        refused=tuple(refusal for refusal in status.refused if refusal.name not in former_names),
    )


def _is_former_self(peer: ListedPeer, node: OwnNode) -> bool:
    """Return whether `peer` is this node under its previous name, and has not been declared failed yet."""
    if peer.public_key != node.public_key or peer.state == "failed":
        return False
    if peer.is_hidden and node.hidden:
        return True  # behind NAT, the gossip address changes along with the name, so only the key identifies it
    return peer.gossip_addr == node.gossip_addr


def list_expected_tunnels(status: NodeStatus) -> dict[Name, ListedPeer]:
    """Return the peers whose tunnels should work, by their names."""
    without_tunnel = _list_names_without_tunnel(status)
    return {peer.name: peer for peer in status.peers if _should_answer(peer) and peer.name not in without_tunnel}


def _should_answer(peer: ListedPeer) -> bool:
    """Return whether the peer's state and endpoint give reason to expect an answer through its tunnel."""
    # A peer behind NAT needs no endpoint, since it must supply that itself.
    if not peer.endpoint and not peer.is_hidden:
        return False
    if peer.state == "suspect":  # a broken tunnel causes repeated suspicion
        return peer.is_hidden or _find_gossip_fault(peer) is None
    return peer.state == "alive"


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
    """Yield the faults that the tunnels' test results, `proofs`, reveal. On a public node, peers with the same symptom
    share one fault. `port` is WireGuard's, and `open_ports` is advice on how to open that port on this host."""
    peers = list_expected_tunnels(status)
    # Leave out the peers that have failed during the test.
    relevant_proofs = {name: proof for name, proof in proofs.items() if name in peers}
    # If any peer behind NAT has got through to this node, this node's port must be open.
    is_port_open = any(proof.works and peers[name].is_hidden for name, proof in relevant_proofs.items())

    names_by_symptom: dict[Fault, list[Name]] = {}
    for name, proof in relevant_proofs.items():
        if proof.refusal:  # the peer has told us why it has no tunnel to this node
            yield StatusFault(proof.refusal, f"{name} reports: no tunnel to {status.node.name}: ", about=[name])
        elif proof.works:
            continue
        elif status.node.hidden:
            # This node is behind NAT, so the cause may be its own network, the peer's port or a relay. To tell
            # which, each tunnel has to be examined, so every peer gets a fault of its own.
            fault = Fault.RELAYED_SILENT if peers[name].is_hidden else Fault.TUNNEL_DOWN
            yield StatusFault(fault(name=name), examined=name)
        elif peers[name].is_hidden:
            symptom = Fault.HIDDEN_SOME_SILENT if is_port_open else Fault.HIDDEN_ALL_SILENT
            names_by_symptom.setdefault(symptom, []).append(name)
        else:
            names_by_symptom.setdefault(classify_broken_tunnel(proof), []).append(name)

    for symptom, names in names_by_symptom.items():
        diagnosis = symptom(names=abbreviate_list(names), name=status.node.name, port=port, open_ports=open_ports)
        yield StatusFault(diagnosis, about=names)


def list_unreached(status: NodeStatus, proofs: Mapping[Name, Proof]) -> tuple[Name, ...]:
    """Return the peers whose tunnels have failed their test, or can't work and so got none."""
    names = {name for name, proof in proofs.items() if not proof.works} | _list_names_without_tunnel(status)
    return tuple(sorted(names))


def _list_names_without_tunnel(status: NodeStatus) -> set[Name]:
    return _list_names_without_relay(status) | {refusal.name for refusal in status.refused if refusal.peer_reason}


def classify_broken_tunnel(proof: Proof) -> Fault:
    """Choose the fault for a broken tunnel by the direction in which it loses packets."""
    if proof.arrives is False:
        return Fault.NOTHING_ARRIVES_THERE
    if proof.comes_back is False:
        return Fault.NOTHING_ARRIVES_HERE
    return Fault.NO_TUNNEL_ANSWER


def is_peer_degraded(peer: ListedPeer) -> bool:
    """Return whether the peer has failed, has been suspected for a few seconds, or is unreachable over TCP or UDP."""
    return peer.state == "failed" or _find_gossip_fault(peer) is not None


def _list_unapproved_names(status: NodeStatus) -> set[Name]:
    """Return the nodes that are running but not approved. They look failed, but starting them would not help."""
    unapproved: set[str] = set()
    for problem in status.problems:
        if problem.fault in (Fault.UNSIGNED_IGNORED, Fault.TOKEN_EXPIRED):
            name_list = problem.values["names"]
            if isinstance(name_list, NameList):
                unapproved.update(name_list.names)
    return {peer.name for peer in status.peers if str(peer.name) in unapproved}


def _list_names_without_relay(status: NodeStatus) -> set[Name]:
    """Return the peers that are out of reach because both ends are behind NAT and no public node relays."""
    if not status.node.hidden:
        return set()
    is_relay_missing = any(problem.fault is Fault.NO_RELAY for problem in status.problems)
    if _has_running_public_peer(status) and not is_relay_missing:
        return set()
    return {peer.name for peer in status.peers if peer.is_hidden}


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
    previous_s = None
    for peer in _sort_latest_first(failed):
        if previous_s is not None and peer.since_s is not None and peer.since_s - previous_s <= MAX_GAP_S:
            groups[-1].append(peer)
        else:
            groups.append([peer])
        previous_s = peer.since_s
    return groups


def _format_since(peer: ListedPeer) -> str:
    """Return ` 5m ago`, with the leading space, for the peer's last change of state, or "" if that is unknown."""
    return "" if peer.since_s is None else f" {format_duration(peer.since_s)} ago"


def _find_gossip_fault(peer: ListedPeer) -> Diagnosis | None:
    """Return a fault if the peer is suspected, or unreachable over TCP or UDP."""
    if peer.state == "suspect" and (peer.since_s is None or peer.since_s >= MIN_SUSPECTED_S):
        return Fault.SUSPECT(name=peer.name)
    if peer.state != "alive":
        return None
    if peer.is_hidden or peer.path_reason == "over_tcp":
        return None  # gossip only reaches such a peer through its tunnel, which is tested separately

    is_default_port = peer.gossip_addr is not None and peer.gossip_addr.port == _DEFAULT_CLUSTER_PORT
    # The message has the protocol in front of this, as in "UDP 7946" or "UDP port of --cluster-port".
    port = _DEFAULT_CLUSTER_PORT if is_default_port else "port of --cluster-port"
    if peer.missed_pings >= MIN_MISSED_PINGS:
        return Fault.GOSSIP_SILENT(name=peer.name, protocol="UDP", number=peer.missed_pings, port=port)
    if peer.failed_dials >= MIN_FAILED_DIALS:
        return Fault.GOSSIP_SILENT(name=peer.name, protocol="TCP", number=peer.failed_dials, port=port)
    return None
