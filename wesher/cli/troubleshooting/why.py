"""`wesher why` explains why two nodes cannot talk, and `wesher ping` tests tunnels."""

from __future__ import annotations

import json
import sys
from collections.abc import Callable
from contextlib import suppress
from ipaddress import IPv4Address, ip_address
from typing import Final

import click

from wesher.admin.control.answers import NodeStatus
from wesher.admin.control.daemon import Daemon
from wesher.admin.diagnosis.echo import can_ping, describe_ping_ban, measure_round_trip
from wesher.admin.diagnosis.examiner import TunnelExaminer, find_hosts_name
from wesher.admin.diagnosis.guests import examine_guest
from wesher.admin.diagnosis.host.ingress_rules import read_configured_ingress
from wesher.admin.diagnosis.paths import describe_path
from wesher.admin.diagnosis.proof import Proof, prove_tunnels
from wesher.admin.diagnosis.steps import find_cause, format_steps
from wesher.admin.diagnosis.targets import examine_pair, examine_target, split_port, try_direct_path
from wesher.cli.options import complete_member, pass_daemon
from wesher.cli.terminal import render, show, show_text
from wesher.cli.troubleshooting.status import list_served_guests
from wesher.common.access.ingress import Ingress
from wesher.common.config.guests import GuestAddress, parse_guests, select_guest_nets
from wesher.common.dns.files import find_own_line
from wesher.common.host.addresses import find_source_address
from wesher.common.host.reader import delegate
from wesher.common.output.messages import CommandError, ProblemFound
from wesher.common.output.screen import progress
from wesher.common.wording.faults import Fault
from wesher.common.wording.steps import Step, StepState
from wesher.common.wording.text import Name, abbreviate_list

_UNKNOWN_DEVICE: Final = (Fault.NO_SUCH_MACHINE, Fault.NO_NODE_THERE, Fault.STRANGER)


@click.command()
@click.argument("node", shell_complete=complete_member)
@click.argument("other", required=False, shell_complete=complete_member)
@click.option("--json", "as_json", is_flag=True, help="Print the result as JSON.")
@pass_daemon
def why(node: str, other: str | None, as_json: bool, daemon: Daemon) -> None:
    """Checks each step from gossip to the tunnel, from both ends, and prints the fix for the first one that is broken.
    With OTHER, checks the tunnel between those two nodes instead. NODE can also be the address of a host in a subnet,
    or of one that is not in the mesh. With NODE:PORT or NODE PORT, also connects to that TCP port. For a guest
    of the mesh file, checks its path to this node, and whether the access rules open PORT to it.

    Takes a few seconds, or up to a minute for a guest that this node serves. Needs root or the agent's group. The exit
    status is 4 if a step is broken.
    """
    read_ingress = delegate(read_configured_ingress, daemon.settings)
    status = daemon.get(NodeStatus)
    if other and other.isdecimal() and Name(other) not in (status.node.name, *(one.name for one in status.peers)):
        node, other = f"[{node}]:{other}" if node.count(":") > 1 else f"{node}:{other}", None  # as for nc or telnet
    with progress("testing each step"):
        near, far, steps = _examine(daemon, status, node, other, read_ingress)
    cause = find_cause(steps)
    remedy = None if cause is None else cause.remedy
    if as_json:
        rows = [{"step": name, "state": step.state, "text": step.text} for name, step in steps.items()]
        click.echo(json.dumps({"steps": rows, "fix": remedy}, indent=2))
    else:
        end = f"No step is broken between {near} and {far}."
        if remedy is not None:
            end = f"What to do: {remedy}"
        elif any(step.state is StepState.UNKNOWN for step in steps.values()):
            end = "No broken step was found, but those marked ? could not be tested."
        notes = [] if cause is None or other or "guest" in steps else _describe_held_name(daemon, status, far)
        if cause is not None and cause.fault in _UNKNOWN_DEVICE and status.node.approved:
            notes.append(
                "If it is a guest, this node neither serves nor admits it; run: wesher-owner why NAME NODE:PORT"
            )
        show_text(render(steps, format_steps))
        show("\n".join(["", end, *notes]))
    if cause is not None:
        sys.exit(ProblemFound.exit_status)


def _examine(
    daemon: Daemon, status: NodeStatus, node: str, other: str | None, read_ingress: Callable[[], Ingress]
) -> tuple[Name, Name, dict[str, Step]]:
    """Return the two ends, and the steps between them."""
    guests = [*_list_own_guests(status), *parse_guests(daemon.settings.get_text("guests"))]
    for target in filter(None, (node, other)):
        if guest := _find_guest(status, guests, target):
            if other is not None:
                raise CommandError(
                    f"{guest.name} is a guest; on the node that it should reach, run: sudo wesher why {guest.name}"
                )
            steps = examine_guest(daemon, status, guest, split_port(node)[1], read_ingress())
            return Name(guest.name), status.node.name, steps
    if other is None:
        return status.node.name, *examine_target(daemon, try_direct_path(daemon, status, Name(node)), node)
    near, far = Name(node), Name(other)
    if any(name.raw.count(":") == 1 and name not in (peer.name for peer in status.peers) for name in (near, far)):
        raise CommandError("a port can only be tested from this node; run `sudo wesher why NODE:PORT` on the other")
    return near, far, examine_pair(TunnelExaminer(daemon, status), near, far)


def _list_own_guests(status: NodeStatus) -> list[GuestAddress]:
    """Return this node's guests in a network that it advertises."""
    return [
        GuestAddress(one["name"], address)
        for one in list_served_guests()
        if isinstance(address := ip_address(one["address"]), IPv4Address)
        and any(address in route.subnet for route in status.routes)
    ]


def _find_guest(status: NodeStatus, guests: list[GuestAddress], target: str) -> GuestAddress | None:
    """A node of the same name comes first. Raises CommandError for a guest that can't be examined here."""
    host = target.partition(":")[0]
    if any(peer.name == Name(host) for peer in status.peers):
        return None
    if guest := next((one for one in guests if host.lower() in (one.name, str(one.address))), None):
        return guest
    if any(host in (one["name"], one["address"]) for one in list_served_guests()):
        raise CommandError(f"{Name(host)} is a guest, not a node; for its last handshake, run: sudo wesher guest list")
    for net in select_guest_nets([one.subnet for one in status.subnets], guests):
        with suppress(ValueError):
            if ip_address(host) in net:
                raise CommandError(
                    f"{net} is for guests, and this node admits none at {host}; see: wesher-owner access"
                )
    return None


def _describe_held_name(daemon: Daemon, status: NodeStatus, node: Name) -> list[str]:
    """Return a line that says how to log in to a node whose name leads into a broken tunnel, or to none."""
    hosts_name = find_hosts_name(daemon, node)
    address = find_own_line(hosts_name.raw, daemon.interface)
    if address is None:
        return []
    advice = f"The name {hosts_name} points into the mesh, so to log in from outside it, use the host's own address"
    is_held = find_source_address(address) != status.node.overlay_addr
    return [f"{advice}, or run: sudo wesher release-name {node.argument}" if is_held else f"{advice}."]


@click.command()
@click.argument("node", required=False, shell_complete=complete_member)
@pass_daemon
def ping(node: str | None, daemon: Daemon) -> None:
    """With NODE, it also tests the path outside the tunnel, and tries for a direct path if the tunnel is relayed.

    Needs root or the agent's group. The exit status is 4 if a node does not answer.
    """
    status = daemon.get(NodeStatus)
    wanted = node and Name(node)
    if wanted:
        with progress("looking for a direct path"):
            status = try_direct_path(daemon, status, wanted)
    refused = {one.name for one in status.refused if one.peer_reason}
    named = [peer for peer in status.peers if peer.name == wanted and wanted not in refused]
    peers = named if wanted else [peer for peer in status.peers if peer.state != "left"]
    if wanted and not peers:
        error = ProblemFound if wanted in refused else CommandError
        raise error(f"{wanted} has no tunnel here; to see why, run: sudo wesher why {wanted.argument}")
    if not peers:
        raise CommandError("this node has no tunnel to test; see: sudo wesher status")
    with progress("testing the tunnels"):
        proofs = prove_tunnels(peers, daemon)
    paths = {peer.name: describe_path(peer) for peer in daemon.get(NodeStatus).peers}  # an idle tunnel had none yet
    for peer in peers:
        proof = proofs.get(peer.name)
        path = f", {paths[peer.name]}" if proof and proof.works and paths.get(peer.name) else ""
        show(f"{peer.name} through the tunnel ({peer.overlay_addr}): {_describe_proof(proof)}{path}")
    if wanted and peers[0].gossip_addr and not peers[0].is_hidden:
        outer = peers[0].gossip_addr.ip
        answer = Proof(measure_round_trip(outer) or peers[0].rtt_ms)
        result = _describe_proof(answer) if answer.works or can_ping(outer) else f"not tested: {describe_ping_ban()}"
        show(f"{wanted} outside the tunnel ({outer}): {result}")
    broken = [name for name, proof in proofs.items() if proof.answer_ms is None]
    if broken:
        raise ProblemFound(
            f"no answer through the tunnel from {abbreviate_list(broken)}; to see why, run: sudo wesher why "
            f"{broken[0].argument}"
        )


def _describe_proof(proof: Proof | None) -> str:
    if proof is None:
        return "not tested because too many nodes are not responding"
    if proof.answer_ms is not None:
        return f"answer in {proof.answer_ms:.1f} ms"
    return "no answer, but packets are arriving at both ends" if proof.works else "no answer"
