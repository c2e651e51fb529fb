"""`wesher join`: make this machine a member of a mesh, and start its service.

    1   A member in the token shows the mesh (wesher/joining/mesh_view.py), and `wesher check` tests this machine.
    2   The command writes the state file and the settings, and starts the service.
    3   The command waits until a member answers through its tunnel.

The first step changes nothing. The second one happens as a whole or not at all. If this machine is a member already,
only the last step happens.
"""

from __future__ import annotations

import os
import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Final

import click

from wesher.cli.options import complete_service
from wesher.cli.terminal import read_secret
from wesher.control.client import ControlSocketError, DaemonNotRunning
from wesher.diagnosis.examiner import TunnelExaminer
from wesher.diagnosis.proof import prove_tunnels
from wesher.diagnosis.remedies import complete_remedies
from wesher.faults import use_interface
from wesher.host.clock import seconds_since_2020
from wesher.host.files import read_text
from wesher.host.systemd import read_variables
from wesher.joining.containers import write_container_files
from wesher.joining.preflight import check_configured_key, check_previous_mesh, has_held_key, is_partitioned, probe_mesh
from wesher.joining.service import Finding, InstalledService
from wesher.joining.settings import check_owner, list_mesh_settings, merge_settings, remove_written
from wesher.joining.token import Invitation, decode_token, is_token
from wesher.mesh.cluster_keys import ClusterKeys, merge_record
from wesher.mesh.saved_state import SavedNode
from wesher.messages import CommandError, UserError, warn
from wesher.options import Contact, parse_cluster_key, parse_join
from wesher.text import Name, replace_unprintable
from wesher.wire.extensions import KeyPhase, KeyRecord

WAIT_S: Final = 30.0  # seconds until the command reports why no member answers

_STATUS_INTERVAL_S: Final = 0.2  # seconds between two looks at the status of the new node

_MAX_TESTED_TUNNELS: Final = 5


@click.command()
@click.argument("target", metavar="[HOST]", required=False)
@click.option(
    "--unit",
    default="wesher",
    show_default=True,
    metavar="NAME",
    help="Start this installed service.",
    shell_complete=complete_service,
)
@click.option("--files", metavar="DIR", help="Only write the settings for containers into this directory.")
def join(target: str | None, unit: str, files: str | None) -> None:
    """The command asks for the token that `wesher invite` prints on a member. If you give HOST, the name or address of
    a member, it asks for the cluster key instead. The input is not shown. It can also come from a pipe. A token works
    as the argument too, but there other users and your shell's history can see it.

    The command first looks at the mesh, and checks this machine. If it finds an error, nothing is changed. If the
    machine is a member already, nothing is changed either. The exit status is 0 only if a member answers through its
    tunnel. The command needs root.

    If the mesh has an owner, the owner must approve each new machine. The command then ends with the line for the owner
    and the exit status 0. It does not wait for the approval.

    With --files, the command starts and checks nothing. It writes the token's content into three files: helper.env,
    agent.env, and cluster-key, which only the agent's container gets.
    """
    if os.geteuid() != 0:
        raise CommandError("only root can start the service; use sudo")
    host, token = (None, target) if target and is_token(target) else (target, None)
    try:
        if files is None:
            _join(InstalledService.read(unit), host, token)
        elif host is None:
            write_container_files(files, _read_invitation(token))
            click.echo(f"{files} has the files agent.env, helper.env and cluster-key")
        else:
            raise click.UsageError("--files needs a token, and HOST has none; give only one of them")
    except ValueError as error:
        raise CommandError(str(error)) from None


def _read_invitation(token: str | None) -> Invitation:
    """Decode the `token` from the command line, or ask for one. Raises ValueError."""
    if token is None:
        return read_secret("Token: ", decode_token)
    warn("other users and your shell's history can see a token on the command line; next time, paste it at the prompt")
    return decode_token(token)


def _join(service: InstalledService, host: str | None, token: str | None) -> None:
    use_interface(service.interface)
    if not host:
        invitation = _read_invitation(token)
        key, variables = invitation.cluster_key, list_mesh_settings(invitation)
        contacts = [Contact(contact.address, invitation.cluster_port) for contact in invitation.contacts]
    else:
        port = int(service.get_value("WESHER_CLUSTER_PORT"))
        contacts = [Contact(contact.host, contact.port or port) for contact in parse_join(host)]
        key, variables = read_secret("Cluster key: ", parse_cluster_key), {"WESHER_JOIN": host}
    saved = service.load_state()
    is_same_mesh = has_held_key(saved, key)
    former = read_text(service.settings_file)
    if not host and (read_variables(remove_written(former)).get("WESHER_JOIN") or service.get_option("WESHER_JOIN")):
        variables["WESHER_JOIN"] = ""  # the administrator's own contacts take precedence over a token's
    has_new_names = not host and variables["WESHER_JOIN"] not in ("", read_variables(former).get("WESHER_JOIN"))
    status = service.read_status() if is_same_mesh else None
    is_split = status is not None and is_partitioned(service, status, contacts, key)
    if is_same_mesh and not (has_new_names or is_split) and (_report_approval(service) or _report_tunnel(service)):
        return
    if not host:  # a machine that has left its mesh may get another owner
        written = remove_written(former) if saved.cluster_key is None else former
        pinned = read_variables(written).get("WESHER_OWNER") or service.get_option("WESHER_OWNER")
        check_owner(service.settings_file, pinned, variables["WESHER_OWNER"])
    others = {name: service.get_option(name) for name in variables}
    settings = merge_settings(service.settings_file, former, variables, others)
    name = service.get_option("WESHER_NODE_NAME") or os.uname().nodename
    wait_s = 0.0  # if a start would not help, the user gets the reason at once
    if status is None or status.cluster.size == 1 or is_split or status.node.name.raw != name or settings != former:
        view = probe_mesh(service, contacts, key, name, status)
        if not is_same_mesh:
            check_previous_mesh(service, saved, view)
        check_configured_key(service, key)
        assert view.cluster_key is not None  # noqa: S101 - a member has answered
        record = KeyRecord(view.cluster_key, view.epoch, view.grace, KeyPhase.USED)
        keys = merge_record(ClusterKeys.from_key(key), record, seconds_since_2020())
        members = ",".join(f"[{contact.addr}]" for contact in view.contacts)
        _report_findings(service.check_start({**variables, "WESHER_JOIN": members}, view.cluster_key))
        nodes = tuple(SavedNode(contact.name.raw, str(contact.addr), None) for contact in view.contacts)
        service.start(settings, nodes, None if is_same_mesh else keys)
        wait_s = WAIT_S
    _wait_for_tunnel(service, wait_s)


def _report_findings(findings: Sequence[Finding]) -> None:
    """Print the findings of `wesher check`, and raise CommandError if any of them is an error."""
    for finding in findings:
        click.echo(replace_unprintable(f"{finding.level}: {finding.what}: {finding.text}"), err=True)
    if any(finding.level == "error" for finding in findings):
        raise CommandError("this machine cannot join yet, and nothing was changed; correct the errors, and try again")


def _wait_for_tunnel(service: InstalledService, wait_s: float) -> None:
    """Wait until a member answers through its tunnel, or until only an owner can continue. After `wait_s`, print why no
    member answers, and raise CommandError."""
    deadline = time.monotonic() + wait_s
    while time.monotonic() < deadline:
        if _report_approval(service) or _report_tunnel(service):
            return
        time.sleep(_STATUS_INTERVAL_S)
    try:
        examiner = TunnelExaminer(service.daemon)
        for line in examiner.explain_status() or _explain_missing_tunnel(service, examiner):
            click.echo(line, err=True)
    except (DaemonNotRunning, ControlSocketError):
        raise CommandError(f"the service does not answer; it keeps trying. See: journalctl -u {service.name}") from None
    raise CommandError("no member answers through its tunnel yet; correct the cause above. The service keeps trying")


def _explain_missing_tunnel(service: InstalledService, examiner: TunnelExaminer) -> Iterator[str]:
    """Yield the reason why there is no tunnel to a member. If --peers there leaves this node out, that is no problem in
    the status."""
    status = service.read_status()
    names = [peer.name for peer in status.peers if peer.state == "alive"] if status else []
    steps = examiner.examine_tunnel(examiner.own_name, names[0]) if names else {}
    yield from [f"{step.text}; {step.fault.remedy}" for step in steps.values() if step.fault is not None][:1]


def _report_approval(service: InstalledService) -> bool:
    """If this node knows the mesh, but an owner must approve it, print the command for the owner, and return True."""
    status = service.read_status()
    if status is None or status.cluster.size == 1:
        return False
    status = complete_remedies(status, service.daemon)
    commands = [one.values["command"] for one in status.problems if "command" in one.values]
    if commands:
        others = status.cluster.size - 1
        click.echo(
            f"{status.node.name} knows {others} member{'s' * (others > 1)}, and waits for the owner, who "
            f"runs this line on a member:\n    {commands[0]}"
        )
    return bool(commands)


def _report_tunnel(service: InstalledService) -> bool:
    """If a member answers through its tunnel, print that this node is in the mesh, and return True."""
    status = service.read_status()
    alive = [peer for peer in status.peers if peer.state == "alive"] if status else []
    try:
        proofs = prove_tunnels(alive[:_MAX_TESTED_TUNNELS], service.daemon)
    except UserError:  # the daemon has ended since, or is starting again
        return False
    answering = [name for name, proof in proofs.items() if proof.works]
    if status is None or not answering:
        return False
    click.echo(f"{status.node.name} is in the mesh: {status.node.overlay_addr}, {status.cluster.size} members")
    if status.node.hidden:
        _warn_of_own_firewall(service, answering[0])
    return True


def _warn_of_own_firewall(service: InstalledService, member: Name) -> None:
    """Print a warning if this host's firewall drops gossip that comes through the tunnels. Members reach a hidden node
    only there, and would consider it failed."""
    with suppress(UserError):
        examiner = TunnelExaminer(service.daemon)
        step = examiner.examine_tunnel(examiner.own_name, member).get("way back")
        if step is not None and step.fault is not None:
            click.echo(f"warning: firewall: {step.fault}", err=True)
