"""The last step of a join: wait until another node answers through its tunnel, or only an approval is missing."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

from wesher.admin.control.answers import ListedPeer, NodeStatus
from wesher.admin.control.client import ControlSocketError, DaemonNotRunning
from wesher.admin.diagnosis.examiner import TunnelExaminer
from wesher.admin.diagnosis.proof import prove_tunnels
from wesher.admin.diagnosis.remedies import complete_remedies
from wesher.admin.diagnosis.status_faults import find_admission_fault
from wesher.admin.joining.errors import ForeignKey, JoinError
from wesher.admin.joining.identity import (
    FOREIGN_KEY_FAULTS,
    list_faults,
)
from wesher.admin.joining.service import InstalledService
from wesher.common.output.messages import CommandError, UserError
from wesher.common.output.screen import progress
from wesher.common.waiting import poll
from wesher.common.wording.faults import Fault

WAIT_S: Final = 30.0  # until the command gives up and explains why no tunnel works

_MAX_TESTED_TUNNELS: Final = 5

_NO_CONTACT: Final = (Fault.NO_ANSWER, Fault.OTHER_KEY)


class Joined(NamedTuple):
    """What to tell the user after a join. If it `needs_start`, the text asks them to start or restart wesher."""

    text: str
    warnings: Sequence[str] = ()
    needs_start: bool = False


def await_first_tunnel(service: InstalledService, wait_s: float, note: Callable[[str], None]) -> Joined:
    """Wait until a node answers through its tunnel, or only the owner's approval is missing.

    After `wait_s`, `note` why no tunnel works, and raise CommandError. Raises ForeignKey if the node key is another
    node's.
    """
    with progress("waiting for the first tunnel", is_logged=True):
        for _ in poll(wait_s):
            if joined := find_missing_approval(service) or find_working_tunnel(service):
                return joined
            if FOREIGN_KEY_FAULTS & list_faults(service.read_status()):
                raise ForeignKey("this host still has another node's key; see: sudo wesher status")

    try:
        admission = find_admission_fault(service.daemon.get(NodeStatus))
        for line in _explain_missing_tunnel(service):
            note(line)
    except (DaemonNotRunning, ControlSocketError):
        raise CommandError(
            f"the service is not responding but will keep trying; see: sudo journalctl -u {service.name}"
        ) from None
    raise JoinError(
        "no node has responded through its tunnel yet",
        "fix the cause above, and the service will keep trying",
        admission.fault if admission else None,
    )


def _explain_missing_tunnel(service: InstalledService) -> list[str]:
    """Return the faults in the daemon's status or, failing that, the first one in the tunnel to the first live peer."""
    examiner = TunnelExaminer(service.daemon)
    findings = examiner.check_tunnels()
    if findings:
        return [finding.text for finding in findings]

    live_peers = _list_live_peers(service)
    if not live_peers:
        return []
    steps = examiner.examine_tunnel(examiner.own_name, live_peers[0].name)
    for step in steps.values():
        if step.fault is not None:
            return [f"{step.text}; {step.fault.remedy}"]
    return []


def _list_live_peers(service: InstalledService) -> list[ListedPeer]:
    """Return the peers that the daemon considers alive, or none if it doesn't answer."""
    status = service.read_status()
    if status is None:
        return []
    return [peer for peer in status.peers if peer.state == "alive"]


def find_missing_approval(service: InstalledService) -> Joined | None:
    """Return the owner's command if this node has found the mesh, but awaits approval."""
    status = service.read_status()
    if status is None or any(problem.fault in _NO_CONTACT for problem in status.problems):
        # Too early to tell. The owner may have approved this node already, and a contact would then pass that on.
        return None

    status = complete_remedies(status, service.daemon)
    # A problem with a `command` value is a missing approval. The value is the command that the owner must run.
    approval_problems = [problem for problem in status.problems if "command" in problem.values]
    if not approval_problems:
        return None

    values = approval_problems[0].values
    if "approval" in values:  # the short form, with a fingerprint instead of the keys
        how = f"this:\n    wesher-owner {values['approval']}"
    else:
        how = f"`wesher-owner add NAME` for this host, or this:\n    {values['command']}"
    return Joined(f"{status.node.name} has reached the mesh and is waiting for approval. The owner must run {how}")


def find_working_tunnel(service: InstalledService) -> Joined | None:
    """Test a few tunnels. If a peer answers, return that we have joined, with any warnings about firewalls."""
    try:
        proofs = prove_tunnels(_list_live_peers(service)[:_MAX_TESTED_TUNNELS], service.daemon)
    except UserError:  # the daemon has just stopped, or is restarting
        return None
    answering = [name for name, proof in proofs.items() if proof.works]
    if not answering:
        return None

    # The user's next command may connect to these peers by name. Reading the status gives the daemon time to write the
    # names to the hosts file, because the daemon waits for that before it answers.
    status = service.read_status()
    if status is None:
        return None

    mute_peers = [name for name in answering if proofs[name].is_mute]
    warnings = [str(Fault.TUNNELLED_DROPPED(name=name, interface=service.interface)) for name in mute_peers]

    # Gossip only reaches a node behind NAT through the tunnels. If its firewall drops that, it counts as failed.
    if status.node.hidden:
        with suppress(UserError):
            examiner = TunnelExaminer(service.daemon)
            step = examiner.examine_tunnel(examiner.own_name, answering[0]).get("return path")
            if step is not None and step.fault is not None:
                warnings.append(f"firewall: {step.fault}")
    return Joined(describe_membership(status), warnings)


def describe_membership(status: NodeStatus) -> str:
    return f"{status.node.name} is in the mesh: {status.node.overlay_addr}, {status.mesh.size} nodes"
