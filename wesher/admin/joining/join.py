"""Make this host a node of a mesh, and start its service.

    1   Look at the mesh through a contact (preflight.py), and run `wesher check` on this host.
    2   Write the state file and the settings, and start the service.
    3   If the token admits machines, sign this node with it (self_signing.py).
    4   Wait until another node answers through its tunnel (first_tunnel.py).

The first step changes nothing, and the second is all or nothing. A host that has already joined skips the first two.
A host that can't run the systemd units stops after writing the files. On a copy of another node's disk, the second step
also deletes the node key (identity.py).
"""

from __future__ import annotations

import shlex
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field, replace

from wesher.admin.control.answers import NodeStatus
from wesher.admin.diagnosis.host.ingress_rules import read_configured_ingress
from wesher.admin.joining.errors import ForeignKey
from wesher.admin.joining.first_tunnel import (
    WAIT_S,
    Joined,
    await_first_tunnel,
    find_missing_approval,
    find_working_tunnel,
)
from wesher.admin.joining.identity import (
    check_invited_name,
    choose_node,
    delete_node_key,
    make_set_command,
    read_settled_status,
)
from wesher.admin.joining.invited_settings import select_invited_settings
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
from wesher.common.admission.token import Invitation
from wesher.common.config.changes import NEW_MESH_MARK
from wesher.common.config.options import describe_value, parse_join
from wesher.common.findings import CHECK_LEVELS, Severity
from wesher.common.host.clock import seconds_since_2020
from wesher.common.host.programs import make_start_command
from wesher.common.output.messages import CommandError, warn
from wesher.common.output.screen import progress
from wesher.common.policy.policy import Policy
from wesher.common.service.instance import read_env_file, read_variables
from wesher.common.state.cluster_keys import ClusterKeys, merge_record
from wesher.common.state.saved_state import SavedNode, SavedState
from wesher.common.wire.extensions import KeyPhase, KeyRecord
from wesher.common.wording.advice import adapt_commands, update_setup
from wesher.common.wording.text import replace_unprintable
from wesher.launcher.routing.blocking import has_record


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


def open_service(unit: str) -> InstalledService:
    """Return the service that is to join. Raises UserError for a mistake in its settings, so call this before you ask
    for a secret."""
    settle_trial(unit, warn)
    service = find_service(unit)
    update_setup(interface=service.interface, service="" if isinstance(service, ManualService) else unit)
    read_env_file(service.settings_file)
    return service


def join_with_key(service: InstalledService, host: str, cluster_key: bytes, note: Callable[[str], None]) -> Joined:
    """Join the mesh of `host`. `note` gets what the user should know along the way.

    Raises UserError or ValueError if the input is invalid, or if one of the steps at the top of this module fails.
    """
    contacts = MeshContacts(parse_join(host), service.unit.options.parse("cluster-port"))
    return _join(service, _Mesh(contacts, cluster_key, variables={"WESHER_JOIN": host}, invitation=None), note)


def join_with_token(
    service: InstalledService, token: Invitation, pinned_owners: tuple[bytes, ...], note: Callable[[str], None]
) -> Joined:
    """Like `join_with_key`, for a token. If there are `pinned_owners`, it must come from them."""
    invitation = settle_owners(token, pinned_owners)

    # A signed token vouches only for its signer, who may be one of several owners that a mesh file has set.
    configured_owners = service.unit.options.parse("owner") or ()
    if invitation.grant is not None and set(invitation.owners).issubset(configured_owners):
        invitation = replace(invitation, owners=configured_owners)

    if invitation.node_name:
        check_invited_name(service, invitation)
    if invitation.settings:
        service = service.with_pending(select_invited_settings(service, invitation, note))
    _require_access_rules(service, invitation)
    if not set(invitation.owners).issubset(token.owners):
        warn("this host has an owner that the token lacks; if they have left the mesh, its mesh file is too old")

    contacts = MeshContacts.from_token(invitation)
    return _join(service, _Mesh(contacts, invitation.cluster_key, list_mesh_settings(invitation), invitation), note)


def _require_access_rules(service: InstalledService, invitation: Invitation) -> None:
    """Raise CommandError if the mesh uses access rules, and this host has no WESHER_ALLOW.

    An empty variable will do, because it says that the node is meant to be open.
    """
    if not invitation.needs_rules or service.unit.options.has("allow"):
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


def _join(service: InstalledService, mesh: _Mesh, note: Callable[[str], None]) -> Joined:
    try:
        return _take_missing_steps(mesh, _examine_host(service, mesh), note)
    except ForeignKey:
        # This host has another node's key, which only a running daemon can detect. The first attempt has started the
        # daemon. The second attempt finds the fault in the daemon's status, and replaces the key.
        return _take_missing_steps(mesh, _examine_host(service, mesh), note)


def _examine_host(service: InstalledService, mesh: _Mesh) -> _Candidate:
    """Read this host's state and settings, and choose the node that it is to become. This changes nothing.

    Raises CommandError if the host obeys other owners than the token's, or can't join under its name.
    """
    saved_state = service.load_state()
    former_settings = service.read_settings()
    own_settings = strip_join_settings(former_settings)  # without what an earlier join has written

    own_contacts = parse_join(service.find_setting("WESHER_JOIN", own_settings))
    for contact in mesh.contacts.with_other_port:
        if own_contacts and contact not in own_contacts:
            command = f"sudo wesher set {shlex.quote(f'join+={contact}')}"
            warn(f"this host has its own join setting, which lacks {contact}; to use that port, run: {command}")

    variables = mesh.variables
    if mesh.invitation is not None:
        # The owners of an earlier join count until the host has left that mesh. The agent could empty its state file,
        # but only `wesher leave` deletes the helper's record of addresses.
        key_dir = service.unit.options.get_text("key-dir")
        has_left = saved_state.cluster_key is None and not has_record(key_dir, service.interface)
        owners = service.find_setting("WESHER_OWNER", own_settings if has_left else former_settings)
        check_owner(service.settings_file, owners, variables["WESHER_OWNER"])
        if own_contacts:
            variables = {**variables, "WESHER_JOIN": ""}  # the administrator's own contacts take precedence

    is_same_mesh = has_held_key(saved_state, mesh.cluster_key)
    status = read_settled_status(service) if is_same_mesh else None
    name, needs_new_key = choose_node(service, former_settings, status, mesh.invitation, has_joined=is_same_mesh)
    signing = None if mesh.invitation is None else SelfSigning.prepare(service, mesh.invitation, name)

    return _Candidate(
        service=service,
        saved_state=saved_state,
        former_settings=former_settings,
        has_own_contacts=bool(own_contacts),
        is_same_mesh=is_same_mesh,
        status=status,
        name=name,
        needs_new_key=needs_new_key,
        variables=variables,
        signing=signing,
    )


def _take_missing_steps(mesh: _Mesh, candidate: _Candidate, note: Callable[[str], None]) -> Joined:
    """Make this host a node of the `mesh`, skipping any step that an earlier join has completed.

    A ManualService is one that systemd can't run, so this command can't start or restart it. The administrator is told
    to start the daemon and to repeat the join, which then continues where this run has stopped.
    """
    service = candidate.service
    signing = candidate.signing
    is_manual = isinstance(service, ManualService)
    if is_manual and candidate.status is not None and candidate.needs_new_key:
        delete_node_key(service)
        text = (
            f"deleted the other node's key; restart wesher and repeat this join, and this host will be {candidate.name}"
        )
        return Joined(text, needs_start=True)

    if candidate.needs_new_key or not candidate.is_same_mesh:
        candidate = _discard_former_node(candidate)

    needs_restart = False
    if signing is not None:
        needs_restart = signing.is_other_range()
        # Signing succeeds here only if a daemon already runs with the token's settings. Otherwise, the node is signed
        # once the service has started.
        is_signed = signing.sign(candidate.status)
        if is_signed and is_manual:  # an earlier join wrote the settings, and the administrator has started the daemon
            return await_first_tunnel(service, WAIT_S, note)
    if candidate.status is not None and is_partitioned(service, candidate.status, mesh.contacts, mesh.cluster_key):
        needs_restart = True

    # A host that has already joined, and needs no changes, only gets a report.
    needs_changes = needs_restart or candidate.needs_new_key or _offers_new_contacts(mesh, candidate)
    if candidate.is_same_mesh and not needs_changes:
        joined = find_missing_approval(service) if signing is None else None
        joined = joined or find_working_tunnel(service)
        if joined is not None:
            return joined._replace(warnings=[*joined.warnings, *_review_firewall(candidate)])

    # A daemon that already runs with the right settings may only need more time.
    configured = {variable: service.get_option(variable) for variable in candidate.variables}
    settings = merge_settings(service.settings_file, candidate.former_settings, candidate.variables, configured)
    if settings == candidate.former_settings and not needs_restart:
        wait_s = _allow_time_for_daemon(candidate)
        if wait_s is not None:
            return await_first_tunnel(service, wait_s, note)

    return _set_up(mesh, candidate, settings, note)


def _discard_former_node(candidate: _Candidate) -> _Candidate:
    """Return the `candidate` without the status and the address range of the node that this host used to be."""
    variables = {"WESHER_ADDRESS_RANGE": ""}  # an empty value removes the range that an earlier token has set
    if not candidate.is_same_mesh and NEW_MESH_MARK in candidate.former_settings:
        variables["WESHER_OVERLAY_NET"] = ""  # and the net that the service chose for a mesh of its own
    variables.update(candidate.variables)  # the new token may have a range of its own
    return replace(candidate, status=None, variables=variables)


def _offers_new_contacts(mesh: _Mesh, candidate: _Candidate) -> bool:
    """Return whether a token, or a HOST with a port of its own, would give this host another WESHER_JOIN."""
    if candidate.has_own_contacts:
        return False
    if mesh.invitation is None and not mesh.contacts.with_other_port:
        return False
    former_contacts = read_variables(candidate.former_settings).get("WESHER_JOIN")
    return candidate.variables["WESHER_JOIN"] not in ("", former_contacts)


def _allow_time_for_daemon(candidate: _Candidate) -> float | None:
    """Return how long to wait for the running daemon's first tunnel, or None if it has to be started or restarted."""
    status = candidate.status
    if status is None or status.node.name.raw != candidate.name:
        return None

    # A daemon that has only just started may need a few more seconds, especially if it has to fall back to TCP.
    wait_s = max(0.0, WAIT_S - status.node.uptime_s)
    has_found_mesh = status.mesh.size != 1  # the size includes this node

    # A daemon that hasn't found the mesh is better restarted than waited for. But this command can't restart a
    # ManualService, so such a daemon may use the remaining time to try its saved nodes.
    is_manual = isinstance(candidate.service, ManualService)
    may_yet_find_mesh = is_manual and bool(candidate.saved_state.nodes) and wait_s > 0
    return wait_s if has_found_mesh or may_yet_find_mesh else None


def _set_up(mesh: _Mesh, candidate: _Candidate, settings: str, note: Callable[[str], None]) -> Joined:
    """Take all the steps at the top of this module. `settings` is the new text of the service's file."""
    service = candidate.service
    signing = candidate.signing

    with progress("contacting the mesh, and checking this host", is_logged=True):
        view = probe_mesh(service, mesh.contacts, mesh.cluster_key, candidate.name, candidate.status, signing)
        if not candidate.is_same_mesh:
            check_previous_mesh(service, candidate.saved_state, view)
        check_configured_key(service, mesh.cluster_key)

        assert view.cluster_key is not None  # noqa: S101 - a member has answered
        variables = {**candidate.variables, "WESHER_JOIN": mesh.contacts.list_for_check(view)}
        findings = service.check_start(variables, view.cluster_key)
    for finding in findings:
        note(replace_unprintable(f"{CHECK_LEVELS[finding.severity]}: {finding.check}: {finding.text}"))
    if any(finding.severity is Severity.PROBLEM for finding in findings):
        raise CommandError("this host cannot join yet, and nothing was changed; fix the errors above and try again")
    for warning in _review_firewall(candidate):
        warn(warning)

    cluster_keys = None  # a member keeps its saved ones
    if not candidate.is_same_mesh:
        # The mesh may have rotated its key since the user got theirs. So add the key that the members use now.
        key_in_use = KeyRecord(view.cluster_key, view.epoch, view.grace, KeyPhase.USED)
        cluster_keys = merge_record(ClusterKeys.from_key(mesh.cluster_key), key_in_use, seconds_since_2020())
    if candidate.needs_new_key:
        delete_node_key(service)
        note(f"deleted the node key of another name, so {candidate.name} joins as a new node")
    members = tuple(SavedNode(contact.name.raw, str(contact.addr), meta=None) for contact in view.contacts)
    service.start(settings, members, cluster_keys)

    if isinstance(service, ManualService):
        then = "" if signing is None else ", and then repeat this join so that the token can sign the node"
        text = (
            f"{candidate.name} has the mesh's settings and key, but has not joined yet, because systemd cannot run "
            f"wesher here. Run this, or have your init system run it{then}:\n    {adapt_commands(make_start_command())}"
        )
        return Joined(text, needs_start=True)

    with progress(f"starting {service.name}.service"):
        if signing is None:
            service.await_start()  # so that a slow start doesn't count against WAIT_S
        else:
            signing.sign_once_running()
    return await_first_tunnel(service, WAIT_S, note)


def _review_firewall(candidate: _Candidate) -> Iterator[str]:
    """Yield warnings about what this host's own firewall will drop when it arrives through the tunnels."""
    # Judge by the settings that the service has after the join. An empty value in `candidate.variables` sets nothing.
    new_variables = {variable: text for variable, text in candidate.variables.items() if text}
    settings = candidate.service.unit.options | new_variables
    cluster_port = settings.parse("cluster-port")
    ingress = read_configured_ingress(settings)

    policy = Policy.of(settings)
    for finding in ingress.judge(
        policy, has_owner=bool(settings.get_explicit("owner")), is_gateway=bool(settings.routes)
    ):
        yield finding.text
    if policy.is_filtering:  # gossip needs its port even with allow=none, for which `judge` reports no closed ports
        yield from map(str, ingress.find_closed_gossip(cluster_port))

    # Suppose that the user has logged in with `ssh NAME` from another node. After the join, that node resolves NAME to
    # this host's overlay address. The next login then arrives through a tunnel, and the firewall drops it. A
    # hosts-suffix prevents this, because the plain NAME then keeps its old address.
    ports_in_use = {client.port for client in list_clients()} - {cluster_port}
    for port in sorted(ports_in_use):
        if ingress.list_dropping(port) and not settings.get_text("hosts-suffix"):
            yield (
                f"port {port} is in use, perhaps for your login, but other nodes will not reach it by the name "
                f"{candidate.name}, which points into the mesh, until the firewall accepts it from there"
            )
