"""The rules that every cluster must keep. The checkers read the state of machines, and change nothing.

Safety. After each step, the cluster checks each honest machine that has changed:

    view           No overlay address, key or name belongs to two peers, in the helper's list or on the device. Routes
                   lead only to active peers, and each address is closed without its tunnel. After the helper has taken
                   everything down, nothing is left, unless the kernel refused
    hosts          Hosts lines exist only for active peers. Between two requests, and while the kernel refuses, a line
                   may be outdated, but not for longer than MAX_STALE_HOSTS_S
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
from dataclasses import replace
from typing import Final

from privhelper.addressing import Address, Network
from privhelper.options import AccessRule
from privhelper.owner import PROOF, list_revocable_keys
from privhelper.protocol import Peer
from privhelper.rules import HostsVerdict, name_verdict, select_access_rules
from tests.sim.machine import Life, Machine
from wesher.mesh.metadata import is_revoked
from wesher.swim.admission import MAX_PROBED_NEWCOMERS
from wesher.swim.members import compute_max_valid_time
from wesher.swim.name_takeovers import MAX_TAKEOVERS
from wesher.swim.node import Node
from wesher.swim.prober import MAX_PROXIED_PINGS
from wesher.swim.stream_table import MAX_STREAMS
from wesher.wire.errors import WireError
from wesher.wire.extensions import ForgetMessage, KeyRecord, StatementList
from wesher.wire.limits import MAX_COMPOUND_PARTS, UDP_BUFFER_SIZE
from wesher.wire.messages import MessageType, NodeState
from wesher.wire.packet import decode_packet

MAX_STALE_HOSTS_S: Final = 35.0
"""Seconds. If an agent dies between two requests, its hosts line stays until the helper's next check, every 30 s."""


# --- safety


def view(machine: Machine) -> Iterator[str]:
    """Report faults of the peers on a machine: in the helper's list, on the device, and in the routes."""
    helper = machine.helper
    if helper is None:
        return
    if helper.is_down:
        if not helper.tunnels.failures and (helper.device.peers or helper.link.is_there or helper.hosts.lines):
            yield "something is left of what was taken down"
        return
    peers = helper.tunnels.active_peers
    yield from (
        f"two peers in force have the address {a}" for a in _find_duplicates(peer.overlay_addr for peer in peers)
    )
    yield from (
        f"two peers in force have the key {key!r}" for key in _find_duplicates(peer.public_key for peer in peers)
    )
    yield from (
        f"two peers in force have the name {name}" for name in _find_duplicates(peer.name.lower() for peer in peers)
    )
    if helper.is_half_applied:
        return
    owners = {peer.overlay_addr: peer.public_key for peer in peers}
    allowed = owners | _list_networks(machine, peers)
    for address, key in helper.device.allowed.items():
        if allowed.get(address) != key:
            yield f"WireGuard gives {address} to a peer that has no right to it"
    for pattern, addresses in helper.access.sets.items() if helper.access else ():
        if addresses != {peer.overlay_addr for peer in peers if select_access_rules([AccessRule(pattern)], peer)}:
            yield f"the access rule {pattern} applies to other addresses than those of the peers that it names"
    if strays := helper.link.routes - owners.keys():
        yield f"routes to nobody in force: {sorted(map(str, strays))}"
    if opened := helper.link.routes - helper.link.blocked_in_kernel.keys():
        yield f"addresses that would be open without their tunnels: {sorted(map(str, opened))}"


def hosts(machine: Machine, now: float) -> Iterator[str]:
    """Report outdated hosts lines of a machine."""
    helper = machine.helper
    if helper is None or helper.is_down:
        return
    names = {peer.overlay_addr: peer.name for peer in helper.tunnels.active_peers}
    stale = [(address, name) for address, name in helper.hosts.lines if names.get(address) != name]
    if not stale:
        helper.stale_since = None
        return
    if helper.stale_since is None:
        helper.stale_since = now
    elif now - helper.stale_since > MAX_STALE_HOSTS_S and not helper.is_in_trouble:
        yield f"hosts lines for nobody in force: {', '.join(name for _, name in stale)}"


def revocations(machine: Machine) -> Iterator[str]:
    """Report the members and peers that a machine has although it knows that they are revoked."""
    if machine.agent is not None and (revoked := machine.agent.core.local_node.ownership.revoked):
        others = (member for member in machine.agent.core.node.members() if member.name != machine.name)
        yield from (f"{member.name} is revoked, but a member" for member in others if is_revoked(member.meta, revoked))
    if machine.helper is not None and not machine.helper.is_half_applied and (revoked := machine.revoked_in_helper):
        for peer in machine.helper.tunnels.active_peers:
            if not revoked.isdisjoint(list_revocable_keys(peer.public_key, peer.certificate)):
                yield f"{peer.name} is revoked, but a peer"


def _find_duplicates(values: Iterable[Hashable]) -> list[Hashable]:
    return [value for value, times in Counter(values).items() if times > 1]


def incarnation(machine: Machine, life: Life, node: Node) -> Iterator[str]:
    """Report an incarnation that has fallen, and remember the highest.

    If a clock is set back, the other members ignore the high incarnation. Then the node begins again with a lower one.
    """
    now = node.me.incarnation
    begins_again = machine.clock_went_back and life.highest > compute_max_valid_time(int(machine.calendar()))
    if now < life.highest and not begins_again:
        yield f"its own incarnation fell from {life.highest} to {now}"
    life.highest = now if begins_again else max(life.highest, now)


def first_incarnation(machine: Machine, life: Life, *, forged: bool) -> Iterator[str]:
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
    if len(data) > UDP_BUFFER_SIZE:
        yield f"a datagram of {len(data)} bytes"
    try:
        plain = node.keyring.decrypt(data, b"")
        is_readable = plain[0] not in (MessageType.ENVELOPE, MessageType.KNOCK)
        damage = decode_packet(plain).damage if is_readable else ()
    except WireError as error:
        yield f"a datagram that cannot be opened: {error}"
        return
    if plain[0] == MessageType.COMPOUND and plain[1] > MAX_COMPOUND_PARTS:
        yield f"a compound of {plain[1]} parts"
    yield from (f"a datagram with {error}" for error in damage)


def memory(machine: Machine, node: Node) -> Iterator[str]:
    """Report data of a node and its agent that exceeds its limit."""
    members = {member.name: member for member in node.members()}
    suspects = {name for name, member in members.items() if member.state is NodeState.SUSPECT}
    membership, probing, exchanges = node._membership, node._prober, node._stream_table
    expected: set[Hashable] = {(KeyRecord, record.epoch) for record in node._server.key_records}
    expected |= {(ForgetMessage, message.node) for message in membership._forget_store.list_messages()}
    # Only an owner can sign more of them.
    expected |= {subject for subject in node._outbox.broadcasts._by_subject if isinstance(subject, StatementList)}
    if strays := set(node._outbox.broadcasts._by_subject) - members.keys() - expected:
        yield f"news about strangers: {sorted(strays)}"
    if set(membership._suspicions) != suspects:
        yield f"suspicions of {sorted(membership._suspicions)}, while {sorted(suspects)} are suspect"
    for what, kept, most in (
        ("members", len(members), node.config.max_members),
        ("claims", len(membership._name_takeovers._takeovers), MAX_TAKEOVERS),
        ("streams", len(exchanges), 2 * MAX_STREAMS),
        ("relays", len(probing._proxied_pings), MAX_PROXIED_PINGS),
        ("probes", len(probing._probes), node.config.probe_overlap + MAX_TAKEOVERS + MAX_PROBED_NEWCOMERS),
        ("round trips", len(probing.round_trips), node.config.max_members),
        ("missed pings", len(probing.missed_pings), node.config.max_members),
    ):
        if kept > most:
            yield f"{kept} {what}, and {most} are the most"
    agent = machine.agent
    if agent is not None and len(agent.tunnels.peer_sync.active_peers) > 2 * node.config.max_members:
        yield f"{len(agent.tunnels.peer_sync.active_peers)} peers remembered"


# --- completeness


def find_mesh_problems(machines: Collection[Machine], *, gone: Collection[str] = ()) -> list[str]:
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
    machine: Machine, machines: Collection[Machine], wanted: dict[str, Peer | None], gone: frozenset[str]
) -> Iterator[str]:
    node, agent, helper = machine.node, machine.agent, machine.helper
    if node is None or agent is None or helper is None:
        yield "does not run"
        return
    live = {member.name: member for member in node.members() if member.is_live}
    if live.keys() != wanted.keys():
        yield f"holds {sorted(live)} for alive"
        return
    for other in machines:
        member = live[other.name]
        expected = (
            None if other.node is None else (NodeState.ALIVE, other.at, other.node.me.meta, other.node.me.incarnation)
        )
        if (member.state, member.endpoint, member.meta, member.incarnation) != expected:
            yield f"has old news of {other.name}"
    if len({other.keys.primary.key for other in machines if other.keys is not None}) > 1:
        yield "does not seal with the same key as all others"
    in_force = {peer.name: replace(peer, subnets=0, is_name_deferred=False) for peer in helper.tunnels.active_peers}
    for name, peer in wanted.items():
        if name != machine.name and (peer is None or in_force.get(name) != peer):
            yield f"does not have {name} in force as it is"
    extra = in_force.keys() - wanted.keys()
    if strays := extra - {peer.name for peer in agent.tunnels.peer_sync.retained}:
        yield f"has {sorted(strays)} in force for no reason"
    if left := extra & gone:
        yield f"still has {sorted(left)}, who left"
    yield from _check_device(machine, helper.tunnels.active_peers)


def _check_device(machine: Machine, in_force: Collection[Peer]) -> Iterator[str]:
    helper = machine.helper
    assert helper is not None
    owners = {peer.overlay_addr: peer.public_key for peer in in_force}
    if helper.device.allowed != owners | _list_networks(machine, in_force):
        yield "WireGuard does not have what is in force"
    if helper.device.peers != {peer.public_key: peer.endpoint for peer in in_force}:
        yield "WireGuard has other endpoints than are in force"
    if helper.link.routes != owners.keys():
        yield "has other routes than peers in force"
    if dict(helper.hosts.lines) != {peer.overlay_addr: peer.name for peer in in_force if _has_line(peer, machine)}:
        yield "has other hosts lines than peers in force"


def _list_networks(machine: Machine, peers: Iterable[Peer]) -> dict[Address | Network, bytes]:
    """Return the accepted networks, each with the public key of the peer that leads there."""
    accepted = [one.network for one in machine.accepted]
    return {
        network: peer.public_key for peer in peers for bit, network in enumerate(accepted) if peer.subnets >> bit & 1
    }


def _expected_peer(machine: Machine) -> Peer | None:
    helper, agent = machine.helper, machine.agent
    address = machine.overlay_addr
    if helper is None or helper.is_down or address is None or agent is None:
        return None
    proof = agent.core.local_node.ownership.certificate
    certificate = b"" if proof is None else proof.ljust(PROOF.size, b"\0")
    return Peer(helper.tunnels.public_key, machine.at.ip, address, machine.name, certificate)


def _has_line(peer: Peer, machine: Machine) -> bool:
    is_valid = name_verdict(peer.name, machine.name, frozenset()) is HostsVerdict.ACCEPTED
    return is_valid and not peer.is_name_deferred and "." not in peer.name  # no machine here has a domain
