"""The output of `wesher ping`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from wesher.admin.control.answers import ListedPeer, NodeStatus
from wesher.admin.control.daemon import Daemon, drop_root
from wesher.admin.diagnosis.echo import can_ping, describe_ping_ban, measure_round_trip
from wesher.admin.diagnosis.paths import describe_path
from wesher.admin.diagnosis.proof import Proof, prove_tunnels
from wesher.admin.diagnosis.targets import try_direct_path
from wesher.cli.terminal import show
from wesher.common.host.root_calls import FOR_DIAGNOSIS
from wesher.common.output.messages import CommandError, ProblemFound
from wesher.common.output.screen import progress
from wesher.common.wording.text import Name, abbreviate_list


def show_pings(daemon: Daemon, node: str | None) -> None:
    """Test the tunnel to `node`, or all tunnels, and print the results. Raises ProblemFound if a node is silent."""
    drop_root(daemon, *FOR_DIAGNOSIS)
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
