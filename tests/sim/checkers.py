"""The rules that every cluster must keep. The checkers read the state of machines, and change nothing.

Safety. After each step, the cluster checks each honest machine that has changed:

    view           No overlay address, key or name belongs to two peers, in the helper's list or on the device. Routes
                   lead only to active peers, and each address is closed without its tunnel. After the helper has taken
                   everything down, nothing is left, unless the kernel refused
    names          A name in the hosts file never points to an open address or to another node. Once written, it stays
                   until there is a reason to release it, across stops and boots too, and then it goes
    incarnation    It never falls while the agent runs. A restarted agent begins above the saved incarnation, if its
                   clock explains that one. It also begins above all earlier ones, if its clock was never set back and
                   nobody forges accusations
    datagram       It is not larger than memberlist's limit, has no more parts than old peers can read, and can be
                   decrypted
    memory         The data of a node is limited by the number of members, and that number by --max-peers
    revocations    A node that has heard of a revocation has no member with that key. Once its helper has, there is no
                   such peer either, and the helper never forgets it
    other faults   Violations, unhandled errors and timers in the past. The machine and the loop report them

Completeness. When all faults are over, `find_mesh_problems` lists the differences to a complete mesh.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Hashable, Iterable, Iterator
from dataclasses import dataclass, replace
from typing import Final

from privhelper.bounds import Address, Network
from tests.sim.helper import Helper
from tests.sim.machine import Life, SimulatedMachine
from wesher.agent.agent import Agent
from wesher.agent.mesh.traversal import datagrams as traversal
from wesher.agent.swim.admission import MAX_PROBED_NEWCOMERS
from wesher.agent.swim.member import Member
from wesher.agent.swim.name_takeovers import MAX_TAKEOVERS
from wesher.agent.swim.node import Node
from wesher.agent.swim.probing.prober import MAX_PROXIED_PINGS
from wesher.agent.swim.streams.table import MAX_STREAMS
from wesher.common.metadata.node import is_revoked
from wesher.common.wire.errors import WireError
from wesher.common.wire.extensions import ForgetMessage, KeyRecord, StatementList
from wesher.common.wire.limits import MAX_COMPOUND_PARTS, UDP_BUFFER_SIZE
from wesher.common.wire.messages import MessageType, NodeState
from wesher.common.wire.packet import decode_packet
from wesher.common.wire.timestamps import compute_max_valid_time
from wesher.warden.owner import PROOF, get_token_prefix_length, list_revocable_keys
from wesher.warden.protocol import Peer
from wesher.warden.rules import HostsVerdict, judge_name, list_access_patterns, list_allowed_ips
from wesher.warden.schedule import LONGEST_PAUSE_S

HELD_FOR_S: Final = 3 * 86400.0
HELD_FOR_TOKEN_S: Final = 600.0
"""How long the documents promise that a name outlasts its tunnel. These are not imported, so that a change shows."""

RELEASE_WITHIN_S: Final = LONGEST_PAUSE_S + 15
"""From a reason to release a name to the helper's next check, on a machine that may stand still for a moment."""


# --- safety


def view(machine: SimulatedMachine) -> Iterator[str]:
    """Report faults of the peers on a machine: in the helper's list, on the device, and in the routes."""
    helper = machine.helper
    if helper is None:
        return

    link = machine.system.link
    if opened := {*link.routes, link.address} - {None, *link.blocked}:
        yield f"addresses that would be open without their tunnels: {sorted(map(str, opened))}"
    if helper.mesh.is_down:
        if not helper.is_half_applied and (helper.device.peers or helper.link.is_there):
            yield "something is left of what was taken down"
        return

    peers = helper.peers
    for address in _find_duplicates(peer.overlay_addr for peer in peers):
        yield f"two peers in force have the address {address}"
    for name in _find_duplicates(peer.name.lower() for peer in peers):
        yield f"two peers in force have the name {name}"
    yield from _check_allowed_ips(helper, peers)
    if not helper.is_half_applied:
        yield from _check_access_and_routes(machine, helper, peers)


def _check_allowed_ips(helper: Helper, peers: Collection[Peer]) -> Iterator[str]:
    rights = {(allowed, peer.public_key) for peer in peers for allowed in _list_allowed(helper, peer)}
    for allowed, key in helper.device.allowed.items():
        if (allowed, key) not in rights and key not in helper.mesh.unconfirmed:
            yield f"WireGuard gives {allowed} to a peer that has no right to it"


def _check_access_and_routes(machine: SimulatedMachine, helper: Helper, peers: Collection[Peer]) -> Iterator[str]:
    """Report access rules and routes that don't match `peers`. Addresses from an earlier helper don't count."""
    inherited = set(helper.mesh.unconfirmed.values())
    access = machine.system.access
    if access:
        for pattern, addresses in access.sets.items():
            named = {peer.overlay_addr for peer in peers if pattern in list_access_patterns(helper.mesh.pinned, peer)}
            if addresses - inherited != named - inherited:
                yield f"the access rule {pattern} applies to other addresses than those of the peers that it names"

    if strays := helper.link.routes - inherited - {peer.overlay_addr for peer in peers}:
        yield f"routes to nobody in force: {sorted(map(str, strays))}"


def _list_allowed(helper: Helper, peer: Peer) -> list[Address | Network]:
    _, *subnets = list_allowed_ips(helper.mesh.pinned, peer)
    return [peer.overlay_addr, *subnets]


@dataclass
class _WrittenName:
    peer: Peer
    tunnel_seen_at: float  # the first moment without a tunnel, or the last check if it has one
    has_tunnel: bool = True
    may_go: bool = False
    overdue_since: float | None = None


class Names:
    """The history of one machine's hosts file."""

    def __init__(self, machine: SimulatedMachine) -> None:
        self._machine = machine
        self._written: dict[tuple[Address, str], _WrittenName] = {}

    def check(self, now: float, forgotten: Collection[str] | None) -> Iterator[str]:
        """Report wrong, lost and outdated names. `forgotten` has the names of the nodes that have left or that an
        operator has forgotten. It is None if an attacker can forge that."""
        system = self._machine.system
        helper = self._machine.helper
        peers: dict[Address, Peer] = {}
        if helper is not None:
            peers = {peer.overlay_addr: peer for peer in helper.peers}

        lines = set(system.hosts.lines)
        for address, name in system.hosts.lines:
            peer = peers.get(address)
            if address not in system.link.blocked:
                yield f"the name {name} points to an open address"
            elif address == system.link.address or (peer is not None and peer.name != name):
                yield f"the name {name} points to another node"
            elif peer is not None:
                self._written[address, name] = _WrittenName(peer, now)

        held_count = sum(address not in peers for address, _ in lines)
        for (address, name), written in list(self._written.items()):
            has_tunnel = address in peers and peers[address].name == name
            if written.has_tunnel or has_tunnel:
                written.tunnel_seen_at = now
                written.has_tunnel = has_tunnel
            is_forgotten = self._machine.owner is None and (forgotten is None or name in forgotten)
            is_due = self._is_due(written, now)
            written.may_go |= is_due or is_forgotten or self._is_displaced(written.peer, peers.values())

            if (address, name) not in lines:
                del self._written[address, name]
                if not written.may_go and held_count < self._machine.max_peers:
                    yield f"the name {name} was released for no reason"
            elif is_due and helper is not None and not helper.is_half_applied and not helper.mesh.unconfirmed:
                written.overdue_since = written.overdue_since or now
                if now > written.overdue_since + RELEASE_WITHIN_S + self._get_allowance(written, helper):
                    yield f"the name {name} is held for too long"
            else:
                written.overdue_since = None

    def _is_due(self, written: _WrittenName, now: float) -> bool:
        return self._is_revoked(written.peer) or now - written.tunnel_seen_at > _get_held_for_s(written.peer)

    def _is_revoked(self, peer: Peer) -> bool:
        return not self._machine.revoked_in_helper.isdisjoint(list_revocable_keys(peer.public_key, peer.certificate))

    def _get_allowance(self, written: _WrittenName, helper: Helper) -> float:
        """A new helper has no trustworthy clock for the time before it, and starts counting again."""
        return 0.0 if self._is_revoked(written.peer) else max(0.0, helper.started_at - written.tunnel_seen_at)

    def _is_displaced(self, peer: Peer, peers: Iterable[Peer]) -> bool:
        """Return whether the address has been unblocked, or another node has taken it or the name."""
        link = self._machine.system.link
        helper = self._machine.helper
        if peer.overlay_addr not in link.blocked or peer.overlay_addr == link.address:
            return True
        if helper is not None and helper.is_half_applied:  # the node that was about to take it may have got no tunnel
            return True
        return any(
            (other.overlay_addr, other.name) != (peer.overlay_addr, peer.name)
            and (other.overlay_addr == peer.overlay_addr or other.name.lower() == peer.name.lower())
            for other in peers
        )


def _get_held_for_s(peer: Peer) -> float:
    return HELD_FOR_TOKEN_S if get_token_prefix_length(peer) else HELD_FOR_S


def revocations(machine: SimulatedMachine) -> Iterator[str]:
    """Report the members and peers that a machine has although it knows that they are revoked."""
    if machine.agent is not None and (revoked := machine.agent.core.local_node.ownership.revoked):
        others = (member for member in machine.agent.core.node.members() if member.name != machine.name)
        yield from (f"{member.name} is revoked, but a member" for member in others if is_revoked(member.meta, revoked))
    if machine.helper is not None and not machine.helper.is_half_applied and (revoked := machine.revoked_in_helper):
        for peer in machine.helper.peers:
            if not revoked.isdisjoint(list_revocable_keys(peer.public_key, peer.certificate)):
                yield f"{peer.name} is revoked, but a peer"


def _find_duplicates(values: Iterable[Hashable]) -> list[Hashable]:
    return [value for value, times in Counter(values).items() if times > 1]


def incarnation(machine: SimulatedMachine, life: Life, node: Node) -> Iterator[str]:
    """Report an incarnation that has fallen, and remember the highest.

    If a clock is set back, the other members ignore the high incarnation. Then the node begins again with a lower one.
    """
    now = node.me.incarnation
    begins_again = machine.clock_went_back and life.highest > compute_max_valid_time(int(machine.calendar()))
    if now < life.highest and not begins_again:
        yield f"its own incarnation fell from {life.highest} to {now}"
    life.highest = now if begins_again else max(life.highest, now)


def first_incarnation(machine: SimulatedMachine, life: Life, *, forged: bool) -> Iterator[str]:
    """Report a first incarnation that is too low. If `forged`, an attacker may have raised the earlier incarnations."""
    if life.saved is not None and life.first <= life.saved <= compute_max_valid_time(int(machine.calendar())):
        yield f"a new life begins at {life.first}, and {life.saved} was saved"
    if (
        life.previous_highest is not None
        and not forged
        and not machine.clock_went_back
        and life.first <= life.previous_highest
    ):
        yield f"a new life begins at {life.first}, and the last had come to {life.previous_highest}"


def datagram(node: Node, data: bytes) -> Iterator[str]:
    """Report faults of a datagram that a node sends."""
    if data.startswith(traversal.MAGIC):  # not gossip, but a test of a tunnel, which encrypts it
        traversal.decode_traversal(data)
        return
    if len(data) > UDP_BUFFER_SIZE:
        yield f"a datagram of {len(data)} bytes"
    try:
        plain = node.keyring.decrypt(data, b"")
        is_readable = plain[0] not in (MessageType.ENVELOPE, MessageType.KNOCK, MessageType.KNOCK_WITH_DIGESTS)
        damage = decode_packet(plain).damage if is_readable else ()
    except WireError as error:
        yield f"a datagram that cannot be opened: {error}"
        return
    if plain[0] == MessageType.COMPOUND and plain[1] > MAX_COMPOUND_PARTS:
        yield f"a compound of {plain[1]} parts"
    yield from (f"a datagram with {error}" for error in damage)


def memory(machine: SimulatedMachine, node: Node) -> Iterator[str]:
    """Report data of a node and its agent that exceeds its limit."""
    members = {member.name: member for member in node.members()}
    suspects = {name for name, member in members.items() if member.state is NodeState.SUSPECT}
    membership = node._membership
    probing = node._prober

    if strays := set(node._outbox.broadcasts._by_subject) - members.keys() - _collect_other_subjects(node):
        yield f"news about strangers: {sorted(strays)}"
    if set(membership._suspicions) != suspects:
        yield f"suspicions of {sorted(membership._suspicions)}, while {sorted(suspects)} are suspect"

    for what, kept, most in (
        ("members", len(members), node.config.max_members),
        ("claims", len(membership._name_takeovers._takeovers), MAX_TAKEOVERS),
        ("streams", len(node._stream_table), 2 * MAX_STREAMS),
        ("relays", len(probing._proxied_pings), MAX_PROXIED_PINGS),
        ("probes", len(probing._probes), node.config.probe_overlap + MAX_TAKEOVERS + MAX_PROBED_NEWCOMERS),
        ("round trips", len(node.round_trips), node.config.max_members),
        ("missed pings", len(probing.missed_pings), node.config.max_members),
    ):
        if kept > most:
            yield f"{kept} {what}, and {most} are the most"

    agent = machine.agent
    if agent is not None and len(agent.tunnels.peer_sync.active_peers) > 2 * node.config.max_members:
        yield f"{len(agent.tunnels.peer_sync.active_peers)} peers remembered"


def _collect_other_subjects(node: Node) -> set[Hashable]:
    """Return what a node may gossip about, apart from its members."""
    subjects: set[Hashable] = {(KeyRecord, record.epoch) for record in node._server.key_records}
    subjects |= {(ForgetMessage, message.node) for message in node._membership._forget_store.list_messages()}
    # Only an owner can sign more of them.
    subjects |= {subject for subject in node._outbox.broadcasts._by_subject if isinstance(subject, StatementList)}
    return subjects


# --- completeness


def find_mesh_problems(machines: Collection[SimulatedMachine], *, gone: Collection[str] = ()) -> list[str]:
    """Return what each of `machines` lacks for a complete mesh of exactly these machines.

    `gone` has the names of members that have left. No peer may remain of them. Other missing members may have a peer,
    if the agent retains it.
    """
    wanted = {machine.name: _expected_peer(machine) for machine in machines}
    return [
        f"{machine.name}: {problem}"
        for machine in machines
        for problem in _problems(machine, machines, wanted, frozenset(gone))
    ]


def _problems(
    machine: SimulatedMachine,
    machines: Collection[SimulatedMachine],
    wanted: dict[str, Peer | None],
    gone: frozenset[str],
) -> Iterator[str]:
    node = machine.node
    agent = machine.agent
    helper = machine.helper
    if node is None or agent is None or helper is None:
        yield "does not run"
        return

    live = {member.name: member for member in node.members() if member.is_live}
    if live.keys() != wanted.keys():
        yield f"holds {sorted(live)} for alive"
        return
    for other in machines:
        if not _is_up_to_date(live[other.name], other):
            yield f"has old news of {other.name}"
    if len({other.keys.primary.key for other in machines if other.keys is not None}) > 1:
        yield "does not seal with the same key as all others"

    yield from _check_peers(machine, agent, helper, wanted, gone)
    yield from _check_device(machine, helper)


def _is_up_to_date(member: Member, machine: SimulatedMachine) -> bool:
    """Return whether another node's entry for `machine` says what that machine says about itself."""
    if machine.node is None:
        return False
    expected = (NodeState.ALIVE, machine.at, machine.node.me.meta, machine.node.me.incarnation)
    return (member.state, member.endpoint, member.meta, member.incarnation) == expected


def _check_peers(
    machine: SimulatedMachine, agent: Agent, helper: Helper, wanted: dict[str, Peer | None], gone: frozenset[str]
) -> Iterator[str]:
    """Report the peers that the helper lacks, and those that it should no longer have."""
    in_force = {peer.name: replace(peer, subnets=0, is_name_deferred=False) for peer in helper.peers}
    for name, peer in wanted.items():
        if name != machine.name and (peer is None or in_force.get(name) != peer):
            yield f"does not have {name} in force as it is"

    extra = in_force.keys() - wanted.keys()
    if strays := extra - {peer.name for peer in agent.tunnels.peer_sync.retained}:
        yield f"has {sorted(strays)} in force for no reason"
    if left := extra & gone:
        yield f"still has {sorted(left)}, who left"


def _check_device(machine: SimulatedMachine, helper: Helper) -> Iterator[str]:
    """Report where WireGuard, the routes and the hosts file differ from the helper's peers."""
    in_force = helper.peers
    keys_by_allowed_ip: dict[Address | Network, bytes] = {}
    for peer in in_force:
        for allowed in _list_allowed(helper, peer):
            keys_by_allowed_ip[allowed] = peer.public_key

    if helper.device.allowed != keys_by_allowed_ip:
        yield "WireGuard does not have what is in force"
    if helper.device.peers != {peer.public_key: peer.endpoint for peer in in_force}:
        yield "WireGuard has other endpoints than are in force"
    if helper.link.routes != {peer.overlay_addr for peer in in_force}:
        yield "has other routes than peers in force"

    lines = {(peer.overlay_addr, peer.name) for peer in in_force if _needs_line(peer, helper)}
    missing = lines - set(machine.system.hosts.lines)
    if missing:
        yield f"has no hosts lines for {sorted(name for _, name in missing)}"


def _expected_peer(machine: SimulatedMachine) -> Peer | None:
    helper = machine.helper
    agent = machine.agent
    address = machine.overlay_addr
    if helper is None or helper.mesh.is_down or address is None or agent is None:
        return None
    proof = agent.core.local_node.ownership.certificate
    certificate = b"" if proof is None else proof.ljust(PROOF.size, b"\0")
    return Peer(helper.public_key, machine.at.ip, address, machine.name, certificate)


def _needs_line(peer: Peer, helper: Helper) -> bool:
    return judge_name(helper.mesh.pinned, peer.name) is HostsVerdict.ACCEPTED and not peer.is_name_deferred
