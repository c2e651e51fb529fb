"""Carry out a proposal (planning.py): save the settings, and put them in force if the service is running."""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Sequence
from typing import NamedTuple

from privhelper.bounds import Address
from wesher.admin.approvals.identity import refuse_unsigned_change
from wesher.admin.control.answers import NodeStatus
from wesher.admin.control.daemon import Daemon
from wesher.admin.settings.access import leave_out_former_guests
from wesher.admin.settings.baseline import take_baseline
from wesher.admin.settings.clients import Client, list_clients
from wesher.admin.settings.file import SettingsFile
from wesher.admin.settings.identity import IdentityBaseline, IdentityTrial, check_is_free, prepare_record
from wesher.admin.settings.identity_record import Identity
from wesher.admin.settings.journal import read_messages
from wesher.admin.settings.planning import Proposal, get_daemon
from wesher.admin.settings.reloading import change_in_place
from wesher.admin.settings.service import GATEWAY_UNIT, list_units, restart
from wesher.admin.settings.trial import try_settings
from wesher.admin.settings.verdict import NAMESAKE_FAULTS
from wesher.common.config.options import GUESTS_FILE, NODE_NAME_OPTION
from wesher.common.config.settings import Settings
from wesher.common.config.start_options import StartOptions
from wesher.common.host.signals import ignore_signals
from wesher.common.mesh_file.parser import ALLOW
from wesher.common.output.messages import CommandError, UserError
from wesher.launcher.routing.overlaps import SubnetSettings, find_overlaps


class Outcome(NamedTuple):
    """What to tell the user after a change.

    If it `affects_forwarding`, the caller should run `wesher gateway`. A restart sets forwarding up too, but only that
    command shows the result, and guests would keep the previous access rules until the watcher notices.
    """

    text: str
    warnings: Sequence[str] = ()
    affects_forwarding: bool = False


def apply_proposal(
    unit: str, file: SettingsFile, proposal: Proposal, note: Callable[[str], None], *, force: bool
) -> Outcome:
    """Save the proposal's settings. If the service is running and a value has changed, reload its rules or restart it.

    Unless forced, a restart is a trial, which is rolled back if it does harm. `note` gets what the user should know
    before it. Raises CommandError if the change is refused or fails, and OSError if a file can't be written.
    """
    if not proposal.changed:
        file.write(proposal.text)
        if proposal.is_running:
            file.note_in_force()
        return Outcome(f"saved in {file.path}")

    if proposal.reload is not None:
        change_in_place(unit, file, proposal.text, proposal.reload)
        return describe_reload(proposal)

    warnings = []
    if not {"WESHER_ACCEPT_ROUTES", "WESHER_INSIDE", "WESHER_ROUTES"}.isdisjoint(proposal.changed):
        warnings = _describe_local_overlaps(proposal.options)

    if not proposal.is_running:
        file.write(proposal.text)
        if proposal.service is None:
            fix = "systemd doesn't run wesher here, so restart it yourself with these variables"
            return Outcome(f"saved in {file.path}; {fix}", warnings)
        return Outcome(f"saved; {unit}.service is not running, and will use the settings when it starts", warnings)

    began = time.time()
    if force:
        ignore_signals()
        file.write(proposal.text)
        if fault := restart(unit, list_other_units(proposal)):
            raise CommandError(f"the settings are saved, but {fault}")
        is_tested = False
    else:
        is_tested = _restart_on_trial(unit, file, proposal, list_other_units(proposal), note)
    return describe_restart(unit, proposal, began, warnings, is_tested=is_tested)


def list_other_units(proposal: Proposal) -> list[str]:
    """Return the units that have to start along with the agent's and the helper's."""
    return [GATEWAY_UNIT] if "WESHER_ROUTES" in proposal.changed else []


def describe_reload(proposal: Proposal) -> Outcome:
    return Outcome(
        "the change is in force, and nothing was restarted", affects_forwarding=_affects_forwarding(proposal)
    )


def describe_restart(
    unit: str, proposal: Proposal, began: float, warnings: Sequence[str], *, is_tested: bool
) -> Outcome:
    """Return the outcome of a restart that `began` at this Unix time."""
    text = f"restarted {unit}.service"
    if is_tested:
        text += ", and other nodes still answer"

    # A start can succeed only in part: a service carries on without its metrics, for example.
    logged_warnings = []
    for name in list_units(unit):
        for line in read_messages(name, "warning", began):
            logged_warnings.append(f"{name} has logged a warning: {line}")

    return Outcome(text, [*logged_warnings, *warnings], affects_forwarding=_affects_forwarding(proposal))


def _affects_forwarding(proposal: Proposal) -> bool:
    """The forwarding rules depend on the subnets of this node and, if it has guests, on the access rules."""
    if "WESHER_ROUTES" in proposal.changed or "WESHER_FORWARD_FROM" in proposal.changed:
        return True
    return ALLOW in proposal.changed and os.path.exists(GUESTS_FILE)


def _describe_local_overlaps(options: StartOptions) -> list[str]:
    """Return warnings about the accepted subnets that overlap a network of this host, unless it is inside them."""
    accepted = [subnet.network for subnet in options.accept_routes]
    inside = [*options.inside, *(route.network for route in options.routes)]
    return [str(overlap) for overlap in find_overlaps(SubnetSettings(accepted, inside))]


def _restart_on_trial(
    unit: str, file: SettingsFile, proposal: Proposal, other_units: Sequence[str], note: Callable[[str], None]
) -> bool:
    """Restart the service with the proposal's settings, and roll them back if they do harm.

    Return whether the node had a tunnel beforehand, since only then could the settings be tested against other nodes.
    Raises CommandError if the settings are refused or rolled back.
    """
    old = proposal.settings
    new = proposal.options
    daemon = get_daemon(old)

    # The open connections must survive the change, except for gossip and those that are meant to lose their access.
    gossip_port = old.get_text("cluster-port")
    clients = [client for client in list_clients() if str(client.port) != gossip_port]
    clients = [client for client in clients if proposal.protects(client) or not proposal.drops_subnet_of(client)]
    guest_nets = [*proposal.old_policy.guest_nets, *proposal.new_policy.guest_nets]
    if guest_nets:
        clients = leave_out_former_guests(clients, proposal.old_policy, proposal.new_policy, _find_overlay_addr(daemon))

    is_mtu_new = str(new.mtu) != old.get_text("mtu")
    mtu_to_test = new.mtu if is_mtu_new else 0  # 0 skips the test with large packets

    # A new name or address needs a special kind of trial.
    identity_trial = _plan_identity_change(unit, file, daemon, clients, old, new)
    if identity_trial is not None:
        if identity_trial.before.overlay_clients:
            note("this node's overlay address may change; if your login through the mesh then hangs, open a new one")
        identity_trial.run(proposal.text, other_units, mtu_to_test)
        return identity_trial.before.observation.has_tunnel

    baseline = take_baseline(daemon, clients, guest_nets)
    try_settings(unit, file, proposal.text, baseline, other_units, mtu_to_test)
    return baseline.observation.has_tunnel


def _find_overlay_addr(daemon: Daemon) -> Address | None:
    try:
        return daemon.get(NodeStatus).node.overlay_addr
    except UserError:
        return None


def _plan_identity_change(
    unit: str, file: SettingsFile, daemon: Daemon, clients: Sequence[Client], old: Settings, new: StartOptions
) -> IdentityTrial | None:
    """Return the trial that gives the node its new name or address.

    Return None if an ordinary trial will do: neither changes, the node is down, or the mesh has an owner. Raises
    CommandError for a name or address that the node can't have.
    """
    old_address_setting = old.get_text("address")
    new_address_setting = str(new.address or "")
    is_address_new = new_address_setting != old_address_setting

    old_name_setting = old.variables.get(NODE_NAME_OPTION.env_var, "")
    new_name_setting = new.node_name or ""
    is_name_setting_new = new_name_setting != old_name_setting
    if not is_name_setting_new and not is_address_new:
        return None

    try:
        status = daemon.get(NodeStatus)
    except UserError:  # a node that is down has nothing to lose
        return None
    if new.owner:
        # An approved node may only take a name and address that an owner has signed. Those need no special trial.
        refuse_unsigned_change(daemon, status, new)
        return None

    # The setting can change while the name stays the same, because the default is the host name.
    former_name = daemon.settings.recall("node-name") or status.node.name.raw
    new_name = new.node_name or os.uname().nodename
    if new_name == former_name and not is_address_new:
        return None
    check_is_free(daemon, new_name, new.address)

    # Once the trial is over, the mesh is told to forget each recorded name that the node doesn't have. If another node
    # has the former name too, that must not happen, so the new name is recorded in its place.
    before = IdentityBaseline.take(daemon, clients)
    if NAMESAKE_FAULTS.intersection(before.observation.problems):
        former_name = new_name
    record = prepare_record(file, old, old=Identity(former_name), new=Identity(new_name))
    return IdentityTrial(unit, file, daemon, before, record)
