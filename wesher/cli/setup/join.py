"""`wesher join`: make this host a node of a mesh, and start its service.

    1   Look at the mesh through a contact (joining/preflight.py), and run `wesher check` on this host.
    2   Write the state file and the settings, and start the service.
    3   If the token admits machines, sign this node with it (joining/self_signing.py).
    4   Wait until another node answers through its tunnel.

The first step changes nothing, and the second is all or nothing. A host that has already joined skips the first two.
A host that can't run the systemd units stops after writing the files. On a copy of another node's disk, the second step
also deletes the node key (joining/identity.py).
"""

from __future__ import annotations

import os
import shlex
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Final

import click

from wesher.admin.control.answers import NodeStatus
from wesher.admin.control.client import ControlSocketError, DaemonNotRunning
from wesher.admin.diagnosis.examiner import TunnelExaminer
from wesher.admin.diagnosis.host.ingress_rules import read_configured_ingress
from wesher.admin.diagnosis.proof import prove_tunnels
from wesher.admin.diagnosis.remedies import complete_remedies
from wesher.admin.joining.containers import write_container_files
from wesher.admin.joining.identity import (
    FOREIGN_KEY_FAULTS,
    check_invited_name,
    choose_node,
    delete_node_key,
    list_faults,
    make_set_command,
    read_settled_status,
)
from wesher.admin.joining.pod import admit_pod, write_pod_files
from wesher.admin.joining.preflight import (
    MeshContacts,
    check_configured_key,
    check_previous_mesh,
    has_held_key,
    is_partitioned,
    probe_mesh,
)
from wesher.admin.joining.self_signing import SelfSigning, settle_owners
from wesher.admin.joining.service import Finding, InstalledService, ManualService, find_service
from wesher.admin.joining.settings import check_owner, list_mesh_settings, merge_settings, strip_join_settings
from wesher.admin.settings.clients import list_clients
from wesher.admin.settings.service import settle_trial
from wesher.cli.options import complete_service
from wesher.cli.setup.secret import read_secret
from wesher.cli.terminal import say, show
from wesher.common.admission.token import Invitation, decode_token, is_token
from wesher.common.config.options import describe_value, parse_cluster_key, parse_join, parse_owners
from wesher.common.host.clock import seconds_since_2020
from wesher.common.host.files import read_text
from wesher.common.host.programs import make_start_command
from wesher.common.output.messages import CommandError, UserError, warn
from wesher.common.output.screen import progress
from wesher.common.service.instance import Settings, read_variables
from wesher.common.state.cluster_keys import ClusterKeys, merge_record
from wesher.common.state.saved_state import SavedNode, SavedState
from wesher.common.wire.extensions import KeyPhase, KeyRecord
from wesher.common.wording.advice import adapt_commands, update_setup
from wesher.common.wording.faults import Fault
from wesher.common.wording.text import Name, replace_unprintable
from wesher.launcher.wireguard.blocking import has_record

WAIT_S: Final = 30.0  # until the command gives up and explains why no tunnel works

_STATUS_INTERVAL_S: Final = 0.2  # between two queries to the new daemon

_MAX_TESTED_TUNNELS: Final = 5

_NO_CONTACT: Final = (Fault.NO_ANSWER, Fault.OTHER_KEY)


class _ForeignKey(CommandError):
    """The daemon has found that its key is another node's."""


@click.command()
@click.argument("target", metavar="[HOST[:PORT]]", required=False)
@click.option(
    "--unit",
    default="wesher",
    show_default=True,
    metavar="NAME",
    help="The installed service to start.",
    shell_complete=complete_service,
)
@click.option("--files", metavar="DIR", help="Only write the settings for containers to this directory.")
@click.option("--pod", is_flag=True, help="Run as an init container of a Kubernetes pod.")
@click.option("--owner", metavar="KEY,...", default="", help="Refuse a token unless it comes from these owners.")
def join(target: str | None, unit: str, files: str | None, pod: bool, owner: str) -> None:
    """Prompts for the token that `wesher invite` prints on an existing node. If you pass HOST, the name or address of
    such a node, it prompts for the cluster key instead. The input is hidden, and can also be piped in. A token works as
    the argument too, but then other users and your shell's history can see it.

    The command checks the mesh and this host first, and changes nothing if it finds an error or the host has already
    joined. It succeeds only once another node answers through its tunnel. Needs root.

    If the mesh has an owner, they must approve each new node. The command then prints the line for the owner to run,
    and exits with status 0 without waiting. An autoscaling token needs no approval: the command signs
    this node with it, and stores nothing that could sign another. The node then obeys only the owner who signed the
    token, or those in --owner, one of whom must have signed it.

    If the token is for a mesh with access rules, first give the host its own with `sudo wesher set`, or leave it open
    on purpose with `sudo wesher set allow=`.

    If the token has a name for the node, that replaces the host name. A mesh file's settings go by the name, so run
    `sudo wesher set node-name=NAME` before you take them from the file.

    An approved node keeps its name and key, even if its host has been renamed. But if `wesher status` reports that this
    host is a copy of another node, it gets a new key and joins under its own name.

    On a host that can't run the systemd units, it writes the settings and the key, and prints the command to run.

    With --files, nothing is checked or started. The token's contents are written to helper.env, agent.env and
    cluster-key, the last of which is only for the agent's container.

    A pod runs the command twice with --pod: with --files to write `settings` and `cluster-key` before wesher starts,
    and then without, to sign the node and wait for its tunnels.
    """
    if os.geteuid() != 0 and not pod:
        raise CommandError("only root can start the service; use sudo")
    host, token = (None, target) if target and is_token(target) else (target, None)
    try:
        owners = parse_owners(owner) if owner else ()  # first, because half of a pasted key looks like a HOST
        if owners and (host or files):
            raise click.UsageError("--owner cannot be used with HOST or --files; leave it out")
        if pod and (host or owners):
            raise click.UsageError("--pod cannot be used with HOST or --owner; set WESHER_JOIN or WESHER_OWNER instead")
        if pod:
            _join_pod(files, _read_invitation(token))
        elif files is None:
            settle_trial(unit, warn)
            _join(find_service(unit), host, token, owners)
        elif host is None:
            write_container_files(files, _read_invitation(token))
            show(f"wrote agent.env, helper.env and cluster-key to {files}")
        else:
            raise click.UsageError("--files needs a token and cannot be used with HOST; pass only one of them")
    except ValueError as error:
        raise CommandError(str(error)) from None


def _read_invitation(token: str | None) -> Invitation:
    """Prompt for a token, or decode the one from the command line and warn that it is exposed. Raises ValueError."""
    if token is None:
        return read_secret("Token: ", decode_token)
    warn("other users and your shell's history can see a token on the command line; next time, paste it at the prompt")
    return decode_token(token)


def _join_pod(directory: str | None, invitation: Invitation) -> None:
    if directory is None:
        _report_success(admit_pod(invitation, os.environ))
    else:
        write_pod_files(directory, invitation, os.environ, os.uname().nodename)
        show(f"wrote settings and cluster-key to {directory}")


def _join(service: InstalledService, host: str | None, token: str | None, owners: tuple[bytes, ...]) -> None:
    """Run the steps above, with `token` or a secret from the prompt. Raises UserError or ValueError."""
    update_setup(interface=service.interface)
    invitation = None
    if host:
        contacts = MeshContacts(parse_join(host), service.unit.options.parse("cluster-port"))
        key, variables = read_secret("Cluster key: ", parse_cluster_key), {"WESHER_JOIN": host}
    else:
        original = _read_invitation(token)
        invitation = _add_configured_owners(service, settle_owners(original, owners))
        _require_access_rules(service, invitation)
        if invitation.node_name:
            check_invited_name(service, invitation.node_name)
        if not {*invitation.owners} <= {*original.owners}:
            warn("this host has an owner that the token lacks; if they have left the mesh, its mesh file is too old")
        contacts = MeshContacts.from_token(invitation)
        key, variables = invitation.cluster_key, list_mesh_settings(invitation)
    try:
        _join_mesh(service, contacts, key, variables, invitation)
    except _ForeignKey:  # only a running daemon can tell, and now there is one
        _join_mesh(service, contacts, key, variables, invitation)


def _add_configured_owners(service: InstalledService, invitation: Invitation) -> Invitation:
    """A signed token vouches only for its signer, who may be one of several owners that a mesh file has set."""
    configured = parse_owners(text) if (text := service.get_option("WESHER_OWNER")) else ()
    is_among = invitation.grant is not None and {*invitation.owners} <= {*configured}
    return replace(invitation, owners=configured) if is_among else invitation


def _require_access_rules(service: InstalledService, invitation: Invitation) -> None:
    """An empty variable says that the node is meant to be open. Rules can't be set without an owner."""
    if invitation.needs_rules and "WESHER_ALLOW" not in service.unit.options.variables:
        command = make_set_command(service)
        naming = f"`{command} node-name={invitation.node_name}`, and then " if invitation.node_name else ""
        raise CommandError(
            f"this mesh uses access rules, and this host has none, so nothing was changed; first run {naming}"
            f"`{command} --file mesh.toml` with the mesh file, or `{command} owner={describe_value(invitation.owners)} "
            f"allow=none` to accept no connections, or `{command} allow=` to accept all"
        )


def _join_mesh(
    service: InstalledService,
    contacts: MeshContacts,
    key: bytes,
    variables: Mapping[str, str],
    invitation: Invitation | None,
) -> None:
    """`variables` are the mesh's settings, and `invitation` is None if the user has entered the cluster key."""
    saved, former = service.load_state(), read_text(service.settings_file)
    has_own_contacts = _check_own_contacts(service, former, contacts)
    if invitation is not None:
        binding = strip_join_settings(former) if _has_left_for_good(service, saved) else former
        check_owner(service.settings_file, service.find_setting("WESHER_OWNER", binding), variables["WESHER_OWNER"])
        if has_own_contacts:
            variables = {**variables, "WESHER_JOIN": ""}  # the administrator's own contacts take precedence

    is_same_mesh = has_held_key(saved, key)
    status = read_settled_status(service) if is_same_mesh else None
    name, needs_new_key = choose_node(service, former, status, invitation, has_joined=is_same_mesh)
    signing = None if invitation is None else SelfSigning.prepare(service, invitation, name)
    if needs_new_key and status is not None and isinstance(service, ManualService):
        delete_node_key(service)
        show(f"deleted the other node's key; restart wesher and repeat this join, and this host will be {name}")
        return
    if needs_new_key or not is_same_mesh:  # the status and an earlier token's range belong to the node that it was
        status, variables = None, {"WESHER_ADDRESS_RANGE": "", **variables}

    # A host that has already joined is left alone, unless the token has something new to offer.
    can_add_contacts = not has_own_contacts and bool(invitation or contacts.with_other_port)
    has_new_contacts = can_add_contacts and _offers_new_contacts(former, variables)
    has_new_range = signing is not None and signing.is_other_range()
    if signing is not None and signing.sign(status) and isinstance(service, ManualService):
        _wait_for_tunnel(service, WAIT_S)
        return
    is_split = status is not None and is_partitioned(service, status, contacts, key)
    if (
        is_same_mesh
        and not (has_new_contacts or has_new_range or is_split or needs_new_key)
        and ((signing is None and _report_if_awaiting_approval(service)) or _test_tunnels_and_report_success(service))
    ):
        _warn_of_closed_ingress(service, name, variables)
        return

    others = {name: service.get_option(name) for name in variables}
    settings = merge_settings(service.settings_file, former, variables, others)
    if status is not None and status.node.name.raw == name and settings == former and not (is_split or has_new_range):
        # A daemon that has only just started may need a few more seconds, especially if it has to fall back to TCP.
        wait_s = max(0.0, WAIT_S - status.node.uptime_s)
        if status.mesh.size != 1 or (wait_s and saved.nodes and isinstance(service, ManualService)):
            _wait_for_tunnel(service, wait_s)  # a restart wouldn't help, or is up to the administrator
            return

    with progress("contacting the mesh, and checking this host", is_logged=True):
        view = probe_mesh(service, contacts, key, name, status, signing)
        if not is_same_mesh:
            check_previous_mesh(service, saved, view)
        check_configured_key(service, key)
        assert view.cluster_key is not None  # noqa: S101 - a member has answered
        checked = {**variables, "WESHER_JOIN": contacts.list_for_check(view)}
        _print_findings_and_fail_on_error(service.check_start(checked, view.cluster_key))
    _warn_of_closed_ingress(service, name, variables)

    record = KeyRecord(view.cluster_key, view.epoch, view.grace, KeyPhase.USED)
    keys = None if is_same_mesh else merge_record(ClusterKeys.from_key(key), record, seconds_since_2020())
    if needs_new_key:
        delete_node_key(service)
        say(f"deleted the node key of another name, so {name} joins as a new node")
    service.start(settings, tuple(SavedNode(one.name.raw, str(one.addr), None) for one in view.contacts), keys)
    _finish_join(service, name, signing)


def _has_left_for_good(service: InstalledService, saved: SavedState) -> bool:
    """That releases the owner. The agent could empty its state file, but only `wesher leave` deletes the record."""
    return saved.cluster_key is None and not has_record(service.unit.options.get_text("key-dir"), service.interface)


def _finish_join(service: InstalledService, name: str, signing: SelfSigning | None) -> None:
    """Wait for the service that has just been started, or say how to start it."""
    if isinstance(service, ManualService):
        then = "" if signing is None else ", and then repeat this join so that the token can sign the node"
        command = adapt_commands(make_start_command(service.settings_file))
        show(
            f"{name} has the mesh's settings and key, but has not joined yet, because systemd cannot run wesher "
            f"here. Run this, or have your init system run it{then}:\n    {command}"
        )
    else:
        with progress(f"starting {service.name}.service"):
            if signing is None:
                service.await_start()  # or a slow host would use up the time for its first tunnel
            else:
                signing.sign_once_running()
        _wait_for_tunnel(service, WAIT_S)


def _check_own_contacts(service: InstalledService, settings: str, contacts: MeshContacts) -> bool:
    """Return whether the administrator has set --join. If so, warn of each port in `contacts` that it lacks."""
    own = parse_join(service.find_setting("WESHER_JOIN", strip_join_settings(settings)))
    for contact in contacts.with_other_port:
        if own and contact not in own:
            command = adapt_commands(f"sudo wesher set {shlex.quote(f'join+={contact}')}")
            warn(f"this host has its own join setting, which lacks {contact}; to use that port, run: {command}")
    return bool(own)


def _offers_new_contacts(settings: str, variables: Mapping[str, str]) -> bool:
    return variables["WESHER_JOIN"] not in ("", read_variables(settings).get("WESHER_JOIN"))


def _print_findings_and_fail_on_error(findings: Sequence[Finding]) -> None:
    """Print the findings of `wesher check`, and raise CommandError if any of them is an error."""
    for finding in findings:
        say(replace_unprintable(f"{finding.level}: {finding.what}: {finding.text}"))
    if any(finding.level == "error" for finding in findings):
        raise CommandError("this host cannot join yet, and nothing was changed; fix the errors above and try again")


def _warn_of_closed_ingress(service: InstalledService, name: str, variables: Mapping[str, str]) -> None:
    """Any open connection may be the user's login, from a computer that is a node or will become one."""
    settings = Settings({**service.unit.options.variables, **{key: text for key, text in variables.items() if text}})
    ingress, rules = read_configured_ingress(settings), settings.parse("allow") or ()
    for _, text in ingress.judge(
        rules, has_owner=bool(settings.parse("owner")), is_gateway=bool(settings.parse("routes"))
    ):
        warn(text)
    if rules:  # with allow=none, that has said nothing
        for text in ingress.find_closed_gossip(settings.parse("cluster-port")):
            warn(text)
    for port in sorted({one.port for one in list_clients()} - {settings.parse("cluster-port")}):
        if ingress.list_dropping(port) and not settings.get_text("hosts-suffix"):
            warn(
                f"port {port} is in use, perhaps for your login, but other nodes will not reach it by the name {name}, "
                "which points into the mesh, until the firewall accepts it from there"
            )


def _wait_for_tunnel(service: InstalledService, wait_s: float) -> None:
    """Wait until a node answers through its tunnel or only the owner's approval is missing, and print which. After
    `wait_s`, print why no tunnel works and raise CommandError."""
    deadline = time.monotonic() + wait_s
    with progress("waiting for the first tunnel", is_logged=True):
        while time.monotonic() < deadline:
            if _report_if_awaiting_approval(service) or _test_tunnels_and_report_success(service):
                return
            if FOREIGN_KEY_FAULTS & list_faults(service.read_status()):
                raise _ForeignKey("this host still has another node's key; see: sudo wesher status")
            time.sleep(_STATUS_INTERVAL_S)
    try:
        examiner = TunnelExaminer(service.daemon)
        for line in examiner.explain_status() or _explain_missing_tunnel(service, examiner):
            say(line)
    except (DaemonNotRunning, ControlSocketError):
        raise CommandError(
            f"the service is not responding but will keep trying; see: journalctl -u {service.name}"
        ) from None
    raise CommandError(
        "no node has responded through its tunnel yet; fix the cause above, and the service will keep trying"
    )


def _explain_missing_tunnel(service: InstalledService, examiner: TunnelExaminer) -> Iterator[str]:
    """Test the tunnel to the first live peer, and yield its first fault, if any."""
    status = service.read_status()
    names = [peer.name for peer in status.peers if peer.state == "alive"] if status else []
    steps = examiner.examine_tunnel(examiner.own_name, names[0]) if names else {}
    yield from [f"{step.text}; {step.fault.remedy}" for step in steps.values() if step.fault is not None][:1]


def _report_if_awaiting_approval(service: InstalledService) -> bool:
    """If this node has found the mesh but awaits approval, print the owner's command and return True."""
    status = service.read_status()
    if status is None or any(problem.fault in _NO_CONTACT for problem in status.problems):
        return False  # a contact may yet hand this node a certificate that it was given earlier
    status = complete_remedies(status, service.daemon)
    values = next((one.values for one in status.problems if "command" in one.values), None)
    if values is None:
        return False
    if "approval" in values:
        how = f"this:\n    wesher-owner {values['approval']}"
    else:
        how = f"`wesher-owner add NAME` for this host, or this:\n    {values['command']}"
    show(f"{status.node.name} has reached the mesh and is waiting for approval. The owner must run {how}")
    return True


def _test_tunnels_and_report_success(service: InstalledService) -> bool:
    """If a peer answers, print that we have joined, with any warning about our firewall, and return True."""
    status = service.read_status()
    alive = [peer for peer in status.peers if peer.state == "alive"] if status else []
    try:
        proofs = prove_tunnels(alive[:_MAX_TESTED_TUNNELS], service.daemon)
    except UserError:  # the daemon has just stopped, or is restarting
        return False
    answering = [name for name, proof in proofs.items() if proof.works]
    # The new status only comes once the names of the working tunnels resolve, which the next command may rely on.
    if not answering or (status := service.read_status()) is None:
        return False
    _report_success(status)
    for name in (one for one in answering if proofs[one].is_mute):
        warn(str(Fault.TUNNELLED_DROPPED(name=name, interface=service.interface)))
    if status.node.hidden:
        _warn_of_own_firewall(service, answering[0])
    return True


def _report_success(status: NodeStatus) -> None:
    show(f"{status.node.name} is in the mesh: {status.node.overlay_addr}, {status.mesh.size} nodes")


def _warn_of_own_firewall(service: InstalledService, member: Name) -> None:
    """Warn if this host's firewall drops gossip that arrives through the tunnels. That is the only way to reach a node
    behind NAT, so the others would consider it failed."""
    with suppress(UserError):
        examiner = TunnelExaminer(service.daemon)
        step = examiner.examine_tunnel(examiner.own_name, member).get("return path")
        if step is not None and step.fault is not None:
            warn(f"firewall: {step.fault}")
