"""`wesher why` explains why two nodes cannot talk, and `wesher ping` tests tunnels."""

from __future__ import annotations

import json
import sys
from collections.abc import Mapping, Sequence

import click

from wesher.admin.connections.search import describe_recent_refusal
from wesher.admin.control.answers import ListedPeer, NodeStatus
from wesher.admin.control.daemon import Daemon
from wesher.admin.diagnosis.echo import can_ping, describe_ping_ban, measure_round_trip
from wesher.admin.diagnosis.paths import describe_path
from wesher.admin.diagnosis.proof import Proof, prove_tunnels
from wesher.admin.diagnosis.question import Examination, examine_path
from wesher.admin.diagnosis.steps import find_cause, format_steps
from wesher.admin.diagnosis.targets import try_direct_path
from wesher.cli.options import complete_member, pass_daemon
from wesher.cli.terminal import render, show, show_text
from wesher.common.findings import STEP_STATES, Finding, Severity
from wesher.common.host.reader import enable
from wesher.common.host.root_calls import FOR_DEVICES, FOR_DIAGNOSIS, RootCall
from wesher.common.output.messages import CommandError, ProblemFound
from wesher.common.output.screen import progress
from wesher.common.wording.faults import Diagnosis
from wesher.common.wording.text import Name, abbreviate_list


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
    enable(*FOR_DEVICES, RootCall.LIST_GUESTS, RootCall.READ_INGRESS)
    refusals = describe_recent_refusal(daemon.interface, node.partition(":")[0])  # before root is dropped
    examination = examine_path(daemon, node, other)
    cause = find_cause(examination.steps)

    if as_json:
        _print_as_json(examination.steps, cause)
    else:
        show_text(render(examination.steps, format_steps))
        show("\n".join(["", _conclude(examination, cause), *examination.notes, *refusals]))

    if cause is not None:
        sys.exit(ProblemFound.exit_status)


def _print_as_json(steps: Mapping[str, Finding], cause: Diagnosis | None) -> None:
    remedy = None if cause is None else cause.remedy
    rows = [{"step": name, "state": STEP_STATES[step.severity], "text": step.text} for name, step in steps.items()]
    click.echo(json.dumps({"steps": rows, "fix": remedy}, indent=2))


def _conclude(examination: Examination, cause: Diagnosis | None) -> str:
    """Return the line that follows the steps: the fix for `cause`, or that nothing is broken."""
    if cause is not None:
        return f"What to do: {cause.remedy}"
    if any(step.severity is Severity.UNKNOWN for step in examination.steps.values()):
        return "No broken step was found, but those marked ? could not be tested."
    return f"No step is broken between {examination.near} and {examination.far}."


@click.command()
@click.argument("node", required=False, shell_complete=complete_member)
@pass_daemon
def ping(node: str | None, daemon: Daemon) -> None:
    """With NODE, it also tests the path outside the tunnel, and tries for a direct path if the tunnel is relayed.

    Needs root or the agent's group. The exit status is 4 if a node does not answer.
    """
    enable(*FOR_DIAGNOSIS)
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
