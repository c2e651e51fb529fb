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
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Final

import click

from wesher.admin.control.answers import ListedPeer, NodeStatus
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
from wesher.admin.joining.mesh_view import MeshView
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
from wesher.admin.joining.service import InstalledService, ManualService, find_service
from wesher.admin.joining.settings import check_owner, list_mesh_settings, merge_settings, strip_join_settings
from wesher.admin.settings.clients import list_clients
from wesher.admin.settings.service import settle_trial
from wesher.cli.options import complete_service
from wesher.cli.setup.secret import read_secret
from wesher.cli.terminal import say, show
from wesher.common.admission.token import Invitation, decode_token, is_token
from wesher.common.config.changes import NEW_MESH_MARK
from wesher.common.config.options import describe_value, parse_cluster_key, parse_join, parse_owners
from wesher.common.config.settings import Settings
from wesher.common.findings import CHECK_LEVELS, Finding, Severity
from wesher.common.firewalls.ingress import Ingress
from wesher.common.host.clock import seconds_since_2020
from wesher.common.host.programs import make_start_command
from wesher.common.output.messages import CommandError, UserError, warn
from wesher.common.output.screen import progress
from wesher.common.service.instance import read_env_file, read_variables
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


@dataclass(frozen=True, slots=True)
class _Mesh:
    """The mesh to join, as far as the token or the command line describes it."""

    contacts: MeshContacts
    cluster_key: bytes = field(repr=False)
    variables: Mapping[str, str]  # its settings, as WESHER_ variables
    invitation: Invitation | None  # None if the user has entered the cluster key instead of a token


@dataclass(frozen=True, slots=True)
class _Candidate:
    """This host as it is before the join, and the node that it is to become."""

    service: InstalledService
    saved_state: SavedState
    former_settings: str  # the text of the service's settings file
    has_own_contacts: bool  # whether the administrator has set --join
    is_same_mesh: bool  # whether the saved state belongs to the mesh that it is to join
    status: NodeStatus | None  # None unless its daemon is running in that mesh

    name: str
    needs_new_key: bool  # whether its node key is another node's
    variables: Mapping[str, str]  # the settings to write; an empty value removes what an earlier join wrote
    signing: SelfSigning | None  # None unless the token can sign the node in the owner's place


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
def join(*, target: str | None, unit: str, files: str | None, pod: bool, owner: str) -> None:
    """Prompts for the token that `wesher invite` prints on an existing node. If you pass HOST, the name or address of
    such a node, it prompts for the cluster key instead. The input is hidden, and can also be piped in. A token works as
    the argument too, but then other users and your shell's history can see it.

    The command checks the mesh and this host first, and changes nothing if it finds an error or there is nothing to
    update. It succeeds only once another node answers through its tunnel. Needs root.

    If the mesh has an owner, they must approve each new node. The command then prints the line for the owner to run,
    and exits with status 0 without waiting. An autoscaling token needs no approval: the command signs this node with
    it, and stores nothing that could sign another. The node then obeys only the owner who signed the token, or those in
    --owner or its settings, one of whom must have signed it.

    If the token is for a mesh with access rules, first give the host its own with `sudo wesher set`, or leave it open
    on purpose with `sudo wesher set allow=`.

    If the token has a name for the node, that replaces the host name. A mesh file's settings go by the name, so run
    `sudo wesher set node-name=NAME` before you take them from the file.

    An approved node keeps its name and key, even if its host has been renamed. But if `wesher status` reports that this
    host is a copy of another node, it gets a new key and joins under its own name.

    On a host that can't run the systemd units, it writes the settings and the key, and prints the command to run.

    With --files, nothing is contacted or started. The token's contents are written to helper.env, agent.env and
    cluster-key, the last of which is only for the agent's container.

    A pod runs the command twice with --pod: with --files to write `settings` and `cluster-key` before wesher starts,
    and then without, to sign the node and wait for its tunnels.
    """
    if os.geteuid() != 0 and not pod:
        raise CommandError("only root can start the service; use sudo")

    host = None
    token = None
    if target and is_token(target):
        token = target
    else:
        host = target

    try:
        # If a space splits a pasted --owner key, its second half arrives as HOST. Parse the key before checking for
        # HOST, so that the error is about the broken key.
        owners = parse_owners(owner) if owner else ()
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
    """Prompt for a token, or decode the one from the command line and warn that it is exposed. Raises ValueError if it
    is invalid."""
    if token is None:
        return read_secret("Token: ", decode_token)
    warn("other users and your shell's history can see a token on the command line; next time, paste it at the prompt")
    return decode_token(token)


def _join_pod(directory: str | None, invitation: Invitation) -> None:
    """Write a pod's files to `directory` or, without one, sign its node and wait for the tunnels."""
    if directory is None:
        _report_success(admit_pod(invitation, os.environ))
    else:
        write_pod_files(directory, invitation, os.environ, os.uname().nodename)
        show(f"wrote settings and cluster-key to {directory}")


def _join(service: InstalledService, host: str | None, token: str | None, owners: tuple[bytes, ...]) -> None:
    """Join the mesh of `host` or of a token, prompting for the secret unless there is a `token`.

    Raises UserError or ValueError if the input is invalid, or if one of the steps at the top of this module fails.
    """
    update_setup(interface=service.interface)
    read_env_file(service.settings_file)  # report a mistake before asking for a secret
    if host:
        contacts = MeshContacts(parse_join(host), service.unit.options.parse("cluster-port"))
        cluster_key = read_secret("Cluster key: ", parse_cluster_key)
        mesh = _Mesh(contacts, cluster_key, variables={"WESHER_JOIN": host}, invitation=None)
    else:
        invitation = _accept_invitation(service, _read_invitation(token), owners)
        contacts = MeshContacts.from_token(invitation)
        mesh = _Mesh(contacts, invitation.cluster_key, list_mesh_settings(invitation), invitation)

    try:
        _join_mesh(service, mesh)
    except _ForeignKey:
        # This host has another node's key, which only a running daemon can detect. The first attempt has started the
        # daemon. The second attempt finds the fault in the daemon's status, and replaces the key.
        _join_mesh(service, mesh)


def _accept_invitation(service: InstalledService, original: Invitation, pinned_owners: tuple[bytes, ...]) -> Invitation:
    """Return the invitation with the owners that this host is to obey. Raises CommandError if it doesn't fit --owner,
    or if this host's name or its lack of access rules stands in the way."""
    invitation = settle_owners(original, pinned_owners)
    invitation = _add_configured_owners(service, invitation)

    _require_access_rules(service, invitation)
    if invitation.node_name:
        check_invited_name(service, invitation.node_name)
    if not set(invitation.owners).issubset(original.owners):
        warn("this host has an owner that the token lacks; if they have left the mesh, its mesh file is too old")
    return invitation


def _add_configured_owners(service: InstalledService, invitation: Invitation) -> Invitation:
    """Return `invitation` with all of this host's configured owners, if it is signed and its owners are among them.

    A signed token vouches only for its signer, who may be one of several owners that a mesh file has set.
    """
    owner_option = service.get_option("WESHER_OWNER")
    configured_owners = parse_owners(owner_option) if owner_option else ()
    is_signed = invitation.grant is not None
    if is_signed and set(invitation.owners).issubset(configured_owners):
        return replace(invitation, owners=configured_owners)
    return invitation


def _require_access_rules(service: InstalledService, invitation: Invitation) -> None:
    """Raise CommandError if the mesh uses access rules, and this host has no WESHER_ALLOW.

    An empty variable will do, because it says that the node is meant to be open.
    """
    if not invitation.needs_rules or "WESHER_ALLOW" in service.unit.options.variables:
        return

    command = make_set_command(service)
    set_name_first = ""
    if invitation.node_name:  # a mesh file's settings go by the node's name
        set_name_first = f"`{command} node-name={invitation.node_name}`, and then "
    owners = describe_value(invitation.owners)  # rules can't be set without an owner
    raise CommandError(
        f"this mesh uses access rules, and this host has none, so nothing was changed; first run {set_name_first}"
        f"`{command} --file mesh.toml` with the mesh file, or `{command} owner={owners} "
        f"allow=none` to accept no connections, or `{command} allow=` to accept all"
    )


def _join_mesh(service: InstalledService, mesh: _Mesh) -> None:
    """Make this host a node of the `mesh`, skipping any step that an earlier join has completed.

    A ManualService is one that systemd can't run, so this command can't start or restart it. The administrator is told
    to start the daemon and to repeat the join, which then continues where this run has stopped.
    """
    candidate = _examine_host(service, mesh)
    is_manual = isinstance(service, ManualService)
    is_running_in_mesh = candidate.status is not None
    runs_with_foreign_key = is_running_in_mesh and candidate.needs_new_key
    if is_manual and runs_with_foreign_key:
        delete_node_key(service)
        name = candidate.name
        show(f"deleted the other node's key; restart wesher and repeat this join, and this host will be {name}")
        return

    becomes_new_node = candidate.needs_new_key or not candidate.is_same_mesh
    if becomes_new_node:
        candidate = _discard_former_node(candidate)

    has_new_contacts = _offers_new_contacts(mesh, candidate)
    has_new_range = False  # whether the token's address range differs from the helper's
    signing = candidate.signing
    if signing is not None:  # the token can approve this node
        has_new_range = signing.is_other_range()

        # Signing succeeds here only if a daemon already runs with the token's settings. Otherwise, the node is signed
        # once the service has started.
        is_signed = signing.sign(candidate.status)
        if is_signed and is_manual:
            # An earlier join wrote the settings, and the administrator has started the daemon. Only the wait remains.
            _wait_for_tunnel(service, WAIT_S)
            return

    _set_up_unless_joined(mesh, candidate, has_new_contacts=has_new_contacts, has_new_range=has_new_range)


def _discard_former_node(candidate: _Candidate) -> _Candidate:
    """Return the `candidate` without the status and the address range of the node that this host used to be."""
    variables = {"WESHER_ADDRESS_RANGE": ""}  # an empty value removes the range that an earlier token has set
    if not candidate.is_same_mesh and NEW_MESH_MARK in candidate.former_settings:
        variables["WESHER_OVERLAY_NET"] = ""  # and the net that the service chose for a mesh of its own
    variables.update(candidate.variables)  # the new token may have a range of its own
    return replace(candidate, status=None, variables=variables)


def _set_up_unless_joined(mesh: _Mesh, candidate: _Candidate, *, has_new_contacts: bool, has_new_range: bool) -> None:
    """Get this host into the mesh, with no more steps than it needs.

    has_new_contacts    whether joining would change the host's WESHER_JOIN
    has_new_range       whether the token's address range differs from the helper's
    """
    needs_restart = _is_cut_off(mesh, candidate) or has_new_range
    needs_changes = needs_restart or has_new_contacts or candidate.needs_new_key

    # A host that has already joined, and needs no changes, only gets a report.
    if candidate.is_same_mesh and not needs_changes:
        is_done = _report_if_joined(candidate)
        if is_done:
            _warn_of_closed_ingress(candidate)
            return

    # A daemon that already runs with the right settings may only need more time.
    settings = _make_settings_text(candidate)
    if settings == candidate.former_settings and not needs_restart:
        is_done = _wait_if_daemon_may_join(candidate)
        if is_done:
            return

    # Any other host needs the whole setup.
    view = _check_mesh_and_host(mesh, candidate)
    _warn_of_closed_ingress(candidate)
    _start_service(mesh, candidate, view, settings)
    _finish_join(candidate.service, candidate.name, candidate.signing)


def _examine_host(service: InstalledService, mesh: _Mesh) -> _Candidate:
    """Read this host's state and settings, and choose the node that it is to become. This changes nothing.

    Raises CommandError if the host obeys other owners than the token's, or can't join under its name.
    """
    saved_state = service.load_state()
    former_settings = read_env_file(service.settings_file)
    has_own_contacts = _check_own_contacts(service, former_settings, mesh.contacts)

    variables = mesh.variables
    if mesh.invitation is not None:
        _require_same_owners(service, saved_state, former_settings, variables["WESHER_OWNER"])
        if has_own_contacts:
            variables = {**variables, "WESHER_JOIN": ""}  # the administrator's own contacts take precedence

    is_same_mesh = has_held_key(saved_state, mesh.cluster_key)
    status = read_settled_status(service) if is_same_mesh else None
    name, needs_new_key = choose_node(service, former_settings, status, mesh.invitation, has_joined=is_same_mesh)
    signing = None if mesh.invitation is None else SelfSigning.prepare(service, mesh.invitation, name)

    return _Candidate(
        service=service,
        saved_state=saved_state,
        former_settings=former_settings,
        has_own_contacts=has_own_contacts,
        is_same_mesh=is_same_mesh,
        status=status,
        name=name,
        needs_new_key=needs_new_key,
        variables=variables,
        signing=signing,
    )


def _require_same_owners(service: InstalledService, saved: SavedState, settings: str, invited_owners: str) -> None:
    """Raise CommandError if this host obeys other owners than the token's. Those that an earlier join has written to
    `settings` count too, unless the host has left that mesh."""
    if _has_left_for_good(service, saved):
        settings = strip_join_settings(settings)
    check_owner(service.settings_file, service.find_setting("WESHER_OWNER", settings), invited_owners)


def _has_left_for_good(service: InstalledService, saved: SavedState) -> bool:
    """Return whether this host is in no mesh, and so is no longer bound to the owner of an earlier one.

    The agent could empty its state file, but only `wesher leave` deletes the helper's record of addresses.
    """
    return saved.cluster_key is None and not has_record(service.unit.options.get_text("key-dir"), service.interface)


def _is_cut_off(mesh: _Mesh, candidate: _Candidate) -> bool:
    """Return whether the daemon is running, but in another partition of the mesh than the contacts."""
    if candidate.status is None:
        return False
    return is_partitioned(candidate.service, candidate.status, mesh.contacts, mesh.cluster_key)


def _report_if_joined(candidate: _Candidate) -> bool:
    """If a tunnel works, or the node only lacks an approval that the token can't give, say so and return True."""
    if candidate.signing is None and _report_if_awaiting_approval(candidate.service):
        return True
    return _test_tunnels_and_report_success(candidate.service)


def _make_settings_text(candidate: _Candidate) -> str:
    """Return the text of the settings file with the mesh's settings added. Raises CommandError if one conflicts with
    the administrator's, or is too risky to accept from a token."""
    service = candidate.service
    configured = {variable: service.get_option(variable) for variable in candidate.variables}
    return merge_settings(service.settings_file, candidate.former_settings, candidate.variables, configured)


def _wait_if_daemon_may_join(candidate: _Candidate) -> bool:
    """If a daemon runs under the candidate's name, and has found the mesh or may yet find it, wait for its first tunnel
    and return True. Raises CommandError if no tunnel works in time.

    Otherwise, return False at once. The caller must then start or restart the service.
    """
    status = candidate.status
    if status is None or status.node.name.raw != candidate.name:
        return False

    # A daemon that has only just started may need a few more seconds, especially if it has to fall back to TCP.
    wait_s = max(0.0, WAIT_S - status.node.uptime_s)
    has_found_mesh = status.mesh.size != 1  # the size includes this node

    # A daemon that hasn't found the mesh is better restarted than waited for. But this command can't restart a
    # ManualService, so such a daemon may use the remaining time to try its saved nodes.
    is_manual = isinstance(candidate.service, ManualService)
    has_nodes_to_try = bool(candidate.saved_state.nodes)
    may_yet_find_mesh = is_manual and has_nodes_to_try and wait_s > 0
    if has_found_mesh or may_yet_find_mesh:
        _wait_for_tunnel(candidate.service, wait_s)
        return True
    return False


def _check_mesh_and_host(mesh: _Mesh, candidate: _Candidate) -> MeshView:
    """Return the mesh as a contact sees it, after running `wesher check` with its settings. This changes nothing, and
    raises CommandError if the host can't join."""
    service = candidate.service
    with progress("contacting the mesh, and checking this host", is_logged=True):
        view = probe_mesh(service, mesh.contacts, mesh.cluster_key, candidate.name, candidate.status, candidate.signing)
        if not candidate.is_same_mesh:
            check_previous_mesh(service, candidate.saved_state, view)
        check_configured_key(service, mesh.cluster_key)

        assert view.cluster_key is not None  # noqa: S101 - a member has answered
        variables = {**candidate.variables, "WESHER_JOIN": mesh.contacts.list_for_check(view)}
        _print_findings_and_fail_on_error(service.check_start(variables, view.cluster_key))
    return view


def _start_service(mesh: _Mesh, candidate: _Candidate, view: MeshView, settings: str) -> None:
    """Delete the node key if it is another node's, write the `settings` and the state file, and start the service if
    systemd can run it."""
    assert view.cluster_key is not None  # noqa: S101 - a member has answered
    key_in_use = KeyRecord(view.cluster_key, view.epoch, view.grace, KeyPhase.USED)
    if candidate.is_same_mesh:
        cluster_keys = None  # the saved ones stay
    else:
        # The mesh may have rotated its key since the user got theirs. So add the key that the members use now.
        keys_from_user = ClusterKeys.from_key(mesh.cluster_key)
        cluster_keys = merge_record(keys_from_user, key_in_use, seconds_since_2020())

    if candidate.needs_new_key:
        delete_node_key(candidate.service)
        say(f"deleted the node key of another name, so {candidate.name} joins as a new node")

    members = tuple(SavedNode(contact.name.raw, str(contact.addr), meta=None) for contact in view.contacts)
    candidate.service.start(settings, members, cluster_keys)


def _finish_join(service: InstalledService, name: str, signing: SelfSigning | None) -> None:
    """Wait for the service that has just been started, or say how to start it."""
    if isinstance(service, ManualService):
        then = "" if signing is None else ", and then repeat this join so that the token can sign the node"
        command = adapt_commands(make_start_command())
        show(
            f"{name} has the mesh's settings and key, but has not joined yet, because systemd cannot run wesher "
            f"here. Run this, or have your init system run it{then}:\n    {command}"
        )
    else:
        with progress(f"starting {service.name}.service"):
            if signing is None:
                service.await_start()  # so that a slow start doesn't count against WAIT_S
            else:
                signing.sign_once_running()
        _wait_for_tunnel(service, WAIT_S)


def _check_own_contacts(service: InstalledService, settings: str, contacts: MeshContacts) -> bool:
    """Return whether the administrator has set --join. If so, warn of each port in `contacts` that it lacks."""
    own_contacts = parse_join(service.find_setting("WESHER_JOIN", strip_join_settings(settings)))
    for contact in contacts.with_other_port:
        if own_contacts and contact not in own_contacts:
            change = shlex.quote(f"join+={contact}")
            command = adapt_commands(f"sudo wesher set {change}")
            warn(f"this host has its own join setting, which lacks {contact}; to use that port, run: {command}")
    return bool(own_contacts)


def _offers_new_contacts(mesh: _Mesh, candidate: _Candidate) -> bool:
    """Return whether a token, or a HOST with a port of its own, would give this host another WESHER_JOIN."""
    if candidate.has_own_contacts:
        return False
    if mesh.invitation is None and not mesh.contacts.with_other_port:
        return False
    former_contacts = read_variables(candidate.former_settings).get("WESHER_JOIN")
    return candidate.variables["WESHER_JOIN"] not in ("", former_contacts)


def _print_findings_and_fail_on_error(findings: Sequence[Finding]) -> None:
    """Print the findings of `wesher check`, and raise CommandError if any of them is an error."""
    for finding in findings:
        say(replace_unprintable(f"{CHECK_LEVELS[finding.severity]}: {finding.check}: {finding.text}"))
    if any(finding.severity is Severity.PROBLEM for finding in findings):
        raise CommandError("this host cannot join yet, and nothing was changed; fix the errors above and try again")


def _warn_of_closed_ingress(candidate: _Candidate) -> None:
    """Warn about what this host's own firewall will drop when it arrives through the tunnels."""
    # Judge by the settings that the service has after the join. An empty value in `candidate.variables` sets nothing.
    new_variables = {variable: text for variable, text in candidate.variables.items() if text}
    settings = Settings({**candidate.service.unit.options.variables, **new_variables})
    ingress = read_configured_ingress(settings)
    rules = settings.parse("allow") or ()

    has_owner = bool(settings.parse("owner"))
    is_gateway = bool(settings.parse("routes"))
    for finding in ingress.judge(rules, has_owner=has_owner, is_gateway=is_gateway):
        warn(finding.text)
    if rules:  # gossip needs its port even with allow=none, for which `judge` reports no closed ports
        for text in ingress.find_closed_gossip(settings.parse("cluster-port")):
            warn(text)
    _warn_of_lost_login(candidate, settings, ingress)


def _warn_of_lost_login(candidate: _Candidate, settings: Settings, ingress: Ingress) -> None:
    """Warn about each port that a client is using now, but that the firewall closes to the tunnels.

    Suppose that the user has logged in with `ssh NAME` from another node. After the join, that node resolves NAME to
    this host's overlay address. The next login then arrives through a tunnel, and the firewall drops it. A hosts-suffix
    prevents this, because the plain NAME then keeps its old address.
    """
    ports_in_use = {client.port for client in list_clients()}
    ports_in_use.discard(settings.parse("cluster-port"))
    for port in sorted(ports_in_use):
        if ingress.list_dropping(port) and not settings.get_text("hosts-suffix"):
            warn(
                f"port {port} is in use, perhaps for your login, but other nodes will not reach it by the name "
                f"{candidate.name}, which points into the mesh, until the firewall accepts it from there"
            )


def _wait_for_tunnel(service: InstalledService, wait_s: float) -> None:
    """Wait until a node answers through its tunnel or only the owner's approval is missing, and print which. After
    `wait_s`, print why no tunnel works and raise CommandError. Raises _ForeignKey if the node key is another node's."""
    deadline = time.monotonic() + wait_s
    with progress("waiting for the first tunnel", is_logged=True):
        while time.monotonic() < deadline:
            if _report_if_awaiting_approval(service) or _test_tunnels_and_report_success(service):
                return
            if FOREIGN_KEY_FAULTS & list_faults(service.read_status()):
                raise _ForeignKey("this host still has another node's key; see: sudo wesher status")
            time.sleep(_STATUS_INTERVAL_S)

    try:
        for line in _explain_missing_tunnel(service):
            say(line)
    except (DaemonNotRunning, ControlSocketError):
        raise CommandError(
            f"the service is not responding but will keep trying; see: journalctl -u {service.name}"
        ) from None
    raise CommandError(
        "no node has responded through its tunnel yet; fix the cause above, and the service will keep trying"
    )


def _explain_missing_tunnel(service: InstalledService) -> list[str]:
    """Return the faults in the daemon's status or, failing that, the first one in the tunnel to the first live peer."""
    examiner = TunnelExaminer(service.daemon)
    faults = examiner.explain_status()
    if faults:
        return faults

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


def _report_if_awaiting_approval(service: InstalledService) -> bool:
    """If this node has found the mesh but awaits approval, print the owner's command and return True."""
    status = service.read_status()
    if status is None or any(problem.fault in _NO_CONTACT for problem in status.problems):
        # Too early to tell. The owner may have approved this node already, and a contact would then pass that on.
        return False

    status = complete_remedies(status, service.daemon)
    # A problem with a `command` value is a missing approval. The value is the command that the owner must run.
    approval_problems = [problem for problem in status.problems if "command" in problem.values]
    if not approval_problems:
        return False

    values = approval_problems[0].values
    if "approval" in values:  # the short form, with a fingerprint instead of the keys
        how = f"this:\n    wesher-owner {values['approval']}"
    else:
        how = f"`wesher-owner add NAME` for this host, or this:\n    {values['command']}"
    show(f"{status.node.name} has reached the mesh and is waiting for approval. The owner must run {how}")
    return True


def _test_tunnels_and_report_success(service: InstalledService) -> bool:
    """If a peer answers, print that we have joined, with any warning about our firewall, and return True."""
    live_peers = _list_live_peers(service)
    try:
        proofs = prove_tunnels(live_peers[:_MAX_TESTED_TUNNELS], service.daemon)
    except UserError:  # the daemon has just stopped, or is restarting
        return False
    answering = [name for name, proof in proofs.items() if proof.works]
    if not answering:
        return False

    # The user's next command may connect to these peers by name. Reading the status gives the daemon time to write the
    # names to the hosts file, because the daemon waits for that before it answers.
    status = service.read_status()
    if status is None:
        return False

    _report_success(status)
    for name in answering:
        if proofs[name].is_mute:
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
