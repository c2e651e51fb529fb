"""`wesher why` finds the reason why two members cannot talk. `wesher ping` tests the tunnel to one member."""

from __future__ import annotations

import json
import sys
from collections.abc import Sequence
from ipaddress import ip_address

import click

from wesher.cli.options import complete_member, pass_daemon
from wesher.cli.status import EXIT_DEGRADED
from wesher.cli.terminal import show_text, style_line
from wesher.control.answers import ListedMember, ListedPeer, MemberList, NodeStatus
from wesher.control.daemon import Daemon
from wesher.diagnosis.examiner import TunnelExaminer, examine_service, examine_target, resolve
from wesher.diagnosis.health import is_unused_by_choice
from wesher.diagnosis.proof import Proof, measure_round_trip, prove_tunnels
from wesher.diagnosis.steps import Step, StepState, find_cause, format_steps
from wesher.messages import CommandError
from wesher.options import parse_join
from wesher.swim.io import Endpoint
from wesher.text import Name, abbreviate_list


@click.command()
@click.argument("node", shell_complete=complete_member)
@click.argument("other", required=False, shell_complete=complete_member)
@click.option("--json", "as_json", is_flag=True, help="Print the answer as JSON.")
@pass_daemon
def why(node: str, other: str | None, as_json: bool, daemon: Daemon) -> None:
    """The command follows the chain from gossip to the tunnel, and also asks NODE. It ends with the remedy for the
    first broken step. With OTHER, it looks at the tunnel between these two members. NODE can also be the address of a
    machine that is no member, or that is in a network behind one. With NODE:PORT, the command also connects to that TCP
    port.

    This takes a few seconds. The command needs root or the agent's group. If a step is broken, the exit status is 4.
    """
    status = daemon.get(NodeStatus)
    examiner = TunnelExaminer(daemon, status)
    if other is None:
        near, (far, steps) = examiner.own_name, _examine(examiner, status, node, daemon)
    else:
        near, far = Name(node), Name(other)
        steps = _examine_tunnel(examiner, near, far)
    cause = find_cause(steps)
    remedy = None if cause is None else cause.remedy
    if as_json:
        rows = [{"step": name, "state": step.state, "text": step.text} for name, step in steps.items()]
        click.echo(json.dumps({"steps": rows, "remedy": remedy}, indent=2))
    else:
        end = f"No step is broken between {near} and {far}."
        if remedy is not None:
            end = f"What to do: {remedy}"
        elif any(step.state is StepState.UNKNOWN for step in steps.values()):
            end = "No broken step was found. Those with a ? could not be tested."
        show_text("\n".join(map(style_line, [*format_steps(steps), "", end])))
    if cause is not None:
        sys.exit(EXIT_DEGRADED)


def _examine(examiner: TunnelExaminer, status: NodeStatus, target: str, daemon: Daemon) -> tuple[Name, dict[str, Step]]:
    """Return the name of `target` and the steps from this node to it. It is a member, a host in a subnet, or neither,
    and may have a port."""
    members = daemon.get(MemberList).members
    by_name = {member.name.raw: member for member in members}
    host, port = (target, 0) if target in by_name else _split_port(target)
    member, steps = by_name.get(host), {}
    if member is None and (address := resolve(host)) is not None:
        endpoint = Endpoint(ip_address(address), port)
        member, steps = _find_member(members, endpoint), examine_target(examiner, status, members, endpoint)
    far = Name(target) if member is None else member.name
    if steps and far != examiner.own_name:
        return far, steps
    steps = _examine_tunnel(examiner, examiner.own_name, far)
    if port and member is not None and member.overlay_addr is not None and "tunnel" in steps:
        steps["connection"] = examine_service(far, Endpoint(member.overlay_addr, port))
    return far, steps


def _examine_tunnel(examiner: TunnelExaminer, near: Name, far: Name) -> dict[str, Step]:
    if near == far:
        raise CommandError(f"{far} has no tunnel to itself; name another member")
    return examiner.examine_tunnel(near, far)


def _split_port(target: str) -> tuple[str, int]:
    """Return the host of `target`, and its port or 0."""
    try:
        (contact,) = parse_join(target)
    except ValueError:
        return target, 0
    return contact


def _find_member(members: Sequence[ListedMember], target: Endpoint) -> ListedMember | None:
    """Return the member that has this address, inside the overlay or outside. If several share it, the port decides."""
    found = [one for one in members if target.ip in (one.overlay_addr, one.gossip_addr and one.gossip_addr.ip)]
    return min(found, key=lambda one: one.gossip_addr != target, default=None)


@click.command()
@click.argument("node", required=False, shell_complete=complete_member)
@pass_daemon
def ping(node: str | None, daemon: Daemon) -> None:
    """With NODE, the path outside the tunnel is tested too.

    The command needs root or the agent's group. If a tunnel does not work, the exit status is 1.
    """
    status = daemon.get(NodeStatus)
    wanted = node and Name(node)
    refused = {one.name for one in status.refused if one.peer_reason}
    named = [peer for peer in status.peers if peer.name == wanted and wanted not in refused]
    peers = named if wanted else _list_expected_peers(status)
    if wanted and not peers:
        raise CommandError(f"{wanted} has no tunnel here; to find out why, run: sudo wesher why {wanted.argument}")
    if not peers:
        raise CommandError("this node has no tunnel to test; see: sudo wesher status")
    proofs = prove_tunnels(peers, daemon)
    for peer in peers:
        click.echo(f"{peer.name} through the tunnel ({peer.overlay_addr}): {_describe_proof(proofs.get(peer.name))}")
    if wanted and peers[0].gossip_addr and not peers[0].is_hidden:
        outer = peers[0].gossip_addr.ip
        answer = Proof(measure_round_trip(outer) or peers[0].rtt_ms)
        click.echo(f"{wanted} outside the tunnel ({outer}): {_describe_proof(answer)}")
    broken = [name for name, proof in proofs.items() if not proof.works]
    if broken:
        raise CommandError(
            f"the tunnel to {abbreviate_list(broken)} does not work; to find out why, run: sudo wesher why "
            f"{broken[0].argument}"
        )


def _list_expected_peers(status: NodeStatus) -> list[ListedPeer]:
    """Return the members that should answer through a tunnel. --peers at one end leaves some out."""
    left_out = status.names_not_in_peers
    there = [peer for peer in status.peers if peer.state != "left" and peer.name not in left_out]
    return [peer for peer in there if not is_unused_by_choice(peer)]


def _describe_proof(proof: Proof | None) -> str:
    if proof is None:
        return "not tested, because too many do not answer"
    if proof.answer_ms is not None:
        return f"answer after {proof.answer_ms:.1f} ms"
    return "no answer, but packets arrive at both ends" if proof.works else "no answer"
