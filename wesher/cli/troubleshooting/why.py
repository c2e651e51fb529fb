"""`wesher why` explains why two nodes cannot talk, and `wesher ping` tests tunnels."""

from __future__ import annotations

import json
import sys
from collections.abc import Callable, Mapping, Sequence
from ipaddress import IPv4Address, ip_address
from typing import Final, NamedTuple

import click

from privhelper.addressing import Network
from wesher.admin.control.answers import ListedPeer, NodeStatus
from wesher.admin.control.daemon import Daemon
from wesher.admin.diagnosis.echo import can_ping, describe_ping_ban, measure_round_trip
from wesher.admin.diagnosis.examiner import TunnelExaminer, find_hosts_name
from wesher.admin.diagnosis.guests import examine_guest
from wesher.admin.diagnosis.host.ingress_rules import read_configured_ingress
from wesher.admin.diagnosis.paths import describe_path
from wesher.admin.diagnosis.proof import Proof, prove_tunnels
from wesher.admin.diagnosis.steps import find_cause, format_steps
from wesher.admin.diagnosis.targets import examine_pair, examine_target, split_port, try_direct_path
from wesher.admin.guests.listing import read_guest_list
from wesher.cli.options import complete_member, pass_daemon
from wesher.cli.terminal import render, show, show_text
from wesher.common.config.guests import GuestAddress, parse_guests, select_guest_nets
from wesher.common.dns.files import find_own_line
from wesher.common.findings import STEP_STATES, Finding, Severity
from wesher.common.firewalls.ingress import Ingress
from wesher.common.host.addresses import find_source_address
from wesher.common.host.reader import delegate
from wesher.common.output.messages import CommandError, ProblemFound
from wesher.common.output.screen import progress
from wesher.common.wording.faults import Diagnosis, Fault
from wesher.common.wording.text import Name, abbreviate_list

_UNKNOWN_DEVICE: Final = (Fault.NO_SUCH_MACHINE, Fault.NO_NODE_THERE, Fault.STRANGER)


class _Examination(NamedTuple):
    """The two ends of a path, and the result of each step between them, by the step's name."""

    near: Name
    far: Name
    steps: dict[str, Finding]


@click.command()
@click.argument("node", shell_complete=complete_member)
@click.argument("other", required=False, shell_complete=complete_member)
@click.option("--json", "as_json", is_flag=True, help="Print the result as JSON.")
@pass_daemon
def why(*, node: str, other: str | None, as_json: bool, daemon: Daemon) -> None:
    """Checks each step from gossip to the tunnel, from both ends, and prints the fix for the first one that is broken.
    With OTHER, checks the tunnel between those two nodes instead. NODE can also be the address of a host in a subnet,
    or of one that is not in the mesh. With NODE:PORT or NODE PORT, also connects to that TCP port. For a guest
    of the mesh file, checks its path to this node, and whether the access rules open PORT to it.

    Takes a few seconds, or up to a minute for a guest that this node serves. Needs root or the agent's group. The exit
    status is 4 if a step is broken.
    """
    read_ingress = delegate(read_configured_ingress, daemon.settings)  # before contacting the daemon, which drops root
    status = daemon.get(NodeStatus)
    if other and _is_port(other, status):  # NODE PORT, as for nc or telnet
        is_ipv6 = node.count(":") > 1
        node = f"[{node}]:{other}" if is_ipv6 else f"{node}:{other}"
        other = None

    with progress("testing each step"):
        examination = _examine(daemon, status, node, other, read_ingress)
    cause = find_cause(examination.steps)

    if as_json:
        _print_as_json(examination.steps, cause)
    else:
        conclusion = _conclude(examination, cause)
        notes = []
        if cause is not None:
            notes = _list_notes(daemon, status, examination, cause, is_pair=bool(other))
        show_text(render(examination.steps, format_steps))
        show("\n".join(["", conclusion, *notes]))

    if cause is not None:
        sys.exit(ProblemFound.exit_status)


def _is_port(word: str, status: NodeStatus) -> bool:
    """Return whether `word` is a number, and not the name of a node."""
    return word.isdecimal() and Name(word) != status.node.name and not _is_peer(Name(word), status)


def _is_peer(name: Name, status: NodeStatus) -> bool:
    return any(peer.name == name for peer in status.peers)


def _print_as_json(steps: Mapping[str, Finding], cause: Diagnosis | None) -> None:
    remedy = None if cause is None else cause.remedy
    rows = [{"step": name, "state": STEP_STATES[step.severity], "text": step.text} for name, step in steps.items()]
    click.echo(json.dumps({"steps": rows, "fix": remedy}, indent=2))


def _conclude(examination: _Examination, cause: Diagnosis | None) -> str:
    """Return the line that follows the steps: the fix for `cause`, or that nothing is broken."""
    if cause is not None:
        return f"What to do: {cause.remedy}"
    if any(step.severity is Severity.UNKNOWN for step in examination.steps.values()):
        return "No broken step was found, but those marked ? could not be tested."
    return f"No step is broken between {examination.near} and {examination.far}."


def _list_notes(
    daemon: Daemon, status: NodeStatus, examination: _Examination, cause: Diagnosis, *, is_pair: bool
) -> list[str]:
    """Return the hints that follow the fix for a broken step. `is_pair` says that the user has named both ends."""
    notes = []
    if not is_pair and "guest" not in examination.steps:
        notes += _describe_held_name(daemon, status, examination.far)
    if cause.fault in _UNKNOWN_DEVICE and status.node.approved:
        notes.append("If it is a guest, this node neither serves nor admits it; run: wesher-owner why NAME NODE:PORT")
    return notes


def _examine(
    daemon: Daemon, status: NodeStatus, node: str, other: str | None, read_ingress: Callable[[], Ingress]
) -> _Examination:
    """Test the path between `node` and `other` or, without `other`, between this node and `node`, which may be a guest.

    Raises CommandError if there is an `other`, and either of the two is a guest or has a port.
    """
    guests = [*_list_own_guests(status), *parse_guests(daemon.settings.get_text("guests"))]
    guest = _find_named_guest(status, guests, node, other)

    if guest is not None:
        if other is not None:
            raise CommandError(
                f"{guest.name} is a guest; on the node that it should reach, run: sudo wesher why {guest.name}"
            )
        _, port = split_port(node)
        steps = examine_guest(daemon, status, guest, port, read_ingress())
        return _Examination(Name(guest.name), status.node.name, steps)

    if other is None:
        new_status = try_direct_path(daemon, status, Name(node))
        far, steps = examine_target(daemon, new_status, node)
        return _Examination(status.node.name, far, steps)

    return _examine_two_nodes(daemon, status, Name(node), Name(other))


def _examine_two_nodes(daemon: Daemon, status: NodeStatus, near: Name, far: Name) -> _Examination:
    """Test the tunnel between two nodes. Raises CommandError if either is written as NODE:PORT."""
    for name in (near, far):
        if name.raw.count(":") == 1 and not _is_peer(name, status):
            raise CommandError("a port can only be tested from this node; run `sudo wesher why NODE:PORT` on the other")
    steps = examine_pair(TunnelExaminer(daemon, status), near, far)
    return _Examination(near, far, steps)


def _list_own_guests(status: NodeStatus) -> list[GuestAddress]:
    """Return this node's guests in a network that it advertises."""
    guests = []
    for entry in read_guest_list().guests or ():
        address = ip_address(entry.address)
        if isinstance(address, IPv4Address) and any(address in route.subnet for route in status.routes):
            guests.append(GuestAddress(entry.name, address))
    return guests


def _find_named_guest(
    status: NodeStatus, guests: list[GuestAddress], node: str, other: str | None
) -> GuestAddress | None:
    """Return the guest that `node` or else `other` refers to, or None if neither is one of the `guests`."""
    for target in (node, other):
        if target:
            guest = _find_guest(status, guests, target)
            if guest is not None:
                return guest
    return None


def _find_guest(status: NodeStatus, guests: list[GuestAddress], target: str) -> GuestAddress | None:
    """Return the one of `guests` that `target`, which is HOST[:PORT], refers to by name or address. Return None if
    there is no such guest, or if HOST is a peer.

    Raises CommandError if HOST is not among `guests`, but is a guest of this node or an address in a guests' network.
    """
    host = target.partition(":")[0]
    if _is_peer(Name(host), status):
        return None
    for guest in guests:
        if host.lower() in (guest.name, str(guest.address)):
            return guest

    if any(host in (entry.name, entry.address) for entry in read_guest_list().guests or ()):
        raise CommandError(f"{Name(host)} is a guest, not a node; for its last handshake, run: sudo wesher guest list")

    guest_net = _find_guest_net(host, status, guests)
    if guest_net is not None:
        raise CommandError(f"{guest_net} is for guests, and this node admits none at {host}; see: wesher-owner access")
    return None


def _find_guest_net(host: str, status: NodeStatus, guests: list[GuestAddress]) -> Network | None:
    """Return the accepted subnet that contains both `host` and one of the `guests`, or None if there is none."""
    try:
        address = ip_address(host)
    except ValueError:  # `host` is a name
        return None

    accepted_subnets = [accepted.subnet for accepted in status.subnets]
    for net in select_guest_nets(accepted_subnets, guests):
        if address in net:
            return net
    return None


def _describe_held_name(daemon: Daemon, status: NodeStatus, node: Name) -> list[str]:
    """Return a line that says how to log in to `node` from outside the mesh, if the hosts file points its name into
    the mesh. Otherwise return no line."""
    hosts_name = find_hosts_name(daemon, node)
    address = find_own_line(hosts_name.raw, daemon.interface)
    if address is None:
        return []

    advice = f"The name {hosts_name} points into the mesh, so to log in from outside it, use the host's own address"
    is_held = find_source_address(address) != status.node.overlay_addr
    if is_held:  # the name is kept for a node that has no tunnel
        return [f"{advice}, or run: sudo wesher release-name {node.argument}"]
    return [f"{advice}."]


@click.command()
@click.argument("node", required=False, shell_complete=complete_member)
@pass_daemon
def ping(node: str | None, daemon: Daemon) -> None:
    """With NODE, it also tests the path outside the tunnel, and tries for a direct path if the tunnel is relayed.

    Needs root or the agent's group. The exit status is 4 if a node does not answer.
    """
    status = daemon.get(NodeStatus)
    if node:
        with progress("looking for a direct path"):
            status = try_direct_path(daemon, status, Name(node))
        peers = _select_named_peers(status, Name(node))
    else:
        peers = [peer for peer in status.peers if peer.state != "left"]
    if not peers:
        raise CommandError("this node has no tunnel to test; see: sudo wesher status")

    with progress("testing the tunnels"):
        proofs = prove_tunnels(peers, daemon)
    _show_proofs(daemon, peers, proofs)
    if node:
        _ping_outside_tunnel(peers[0])

    silent = [name for name, proof in proofs.items() if proof.answer_ms is None]
    if silent:
        raise ProblemFound(
            f"no answer through the tunnel from {abbreviate_list(silent)}; to see why, run: sudo wesher why "
            f"{silent[0].argument}"
        )


def _select_named_peers(status: NodeStatus, name: Name) -> list[ListedPeer]:
    """Return the peers with this name. Raises ProblemFound if this node has refused it a tunnel, and CommandError if
    there is none."""
    message = f"{name} has no tunnel here; to see why, run: sudo wesher why {name.argument}"
    if any(refusal.name == name and refusal.peer_reason for refusal in status.refused):
        raise ProblemFound(message)
    peers = [peer for peer in status.peers if peer.name == name]
    if not peers:
        raise CommandError(message)
    return peers


def _show_proofs(daemon: Daemon, peers: Sequence[ListedPeer], proofs: Mapping[Name, Proof]) -> None:
    """Print the result of each peer's test, with the tunnel's path if it works."""
    status = daemon.get(NodeStatus)  # again, because an idle tunnel had no path before the test
    paths = {peer.name: describe_path(peer) for peer in status.peers}
    for peer in peers:
        proof = proofs.get(peer.name)
        line = f"{peer.name} through the tunnel ({peer.overlay_addr}): {_describe_proof(proof)}"
        path = paths.get(peer.name)
        if proof is not None and proof.works and path:
            line += f", {path}"
        show(line)


def _ping_outside_tunnel(peer: ListedPeer) -> None:
    """Ping the peer's gossip address and print the result, unless it has none or is behind NAT."""
    if not peer.gossip_addr or peer.is_hidden:
        return
    address = peer.gossip_addr.ip
    proof = Proof(answer_ms=measure_round_trip(address) or peer.rtt_ms)  # gossip's own figure is the fallback
    was_tested = proof.works or can_ping(address)
    result = _describe_proof(proof) if was_tested else f"not tested: {describe_ping_ban()}"
    show(f"{peer.name} outside the tunnel ({address}): {result}")


def _describe_proof(proof: Proof | None) -> str:
    if proof is None:
        return "not tested because too many nodes are not responding"
    if proof.answer_ms is not None:
        return f"answer in {proof.answer_ms:.1f} ms"
    if proof.works:
        return "no answer, but packets are arriving at both ends"
    return "no answer"
