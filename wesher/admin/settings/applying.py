"""Carry out a plan (planning.py): save the settings, and restart the service as a trial if it is running."""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

from privhelper.addressing import Address
from wesher.admin.approvals.identity import refuse_unsigned_change
from wesher.admin.control.answers import NodeStatus
from wesher.admin.control.daemon import Daemon
from wesher.admin.settings.access import leave_out_former_guests, list_guest_nets
from wesher.admin.settings.clients import Client, list_clients
from wesher.admin.settings.file import SettingsFile
from wesher.admin.settings.identity import Baseline, IdentityTrial, check_is_free, prepare_record
from wesher.admin.settings.identity_record import Identity
from wesher.admin.settings.journal import read_messages
from wesher.admin.settings.planning import SettingsPlan, get_daemon
from wesher.admin.settings.service import GATEWAY_UNIT, list_units, restart
from wesher.admin.settings.trial import Trial, observe_baseline
from wesher.admin.settings.verdict import NAMESAKE_FAULTS, find_witnesses
from wesher.common.config.options import GUESTS_FILE, NODE_NAME_OPTION
from wesher.common.config.start_options import StartOptions
from wesher.common.host.signals import ignore_signals
from wesher.common.mesh_file.parser import ALLOW
from wesher.common.output.messages import CommandError, UserError
from wesher.common.service.instance import Settings
from wesher.common.wording.advice import update_setup
from wesher.gateway.exits import find_local_overlaps


class Outcome(NamedTuple):
    """If it `affects_forwarding`, run `wesher gateway`. The restart has set that up, but only the command shows the
    result, and guests would keep the previous access rules until the watcher notices."""

    text: str
    warnings: Sequence[str] = ()
    affects_forwarding: bool = False


def apply_plan(
    unit: str, file: SettingsFile, plan: SettingsPlan, note: Callable[[str], None], *, force: bool
) -> Outcome:
    """`note` gets what the user should know before a restart. Raises CommandError or OSError."""
    changed = plan.changed
    warnings = [*_list_local_subnets(plan.options)] if "WESHER_ACCEPT_ROUTES" in changed else []
    if not changed or not plan.is_running:
        file.write(plan.text)
        if not changed:
            return Outcome(f"saved in {file.path}")
        if plan.service is None:
            fix = "systemd doesn't run wesher here, so restart it yourself with these variables"
            return Outcome(f"saved in {file.path}; {fix}", warnings)
        return Outcome(f"saved; {unit}.service is not running, and will use the settings when it starts", warnings)
    began, is_tested = time.time(), False
    if force:
        _force(unit, file, plan.text, list_other_units(plan))
    else:
        is_tested = _try(unit, file, plan, list_other_units(plan), note)
    return describe_restart(unit, plan, began, warnings, is_tested=is_tested)


def list_other_units(plan: SettingsPlan) -> list[str]:
    """Return the units that have to start along with the agent's and the helper's."""
    return [GATEWAY_UNIT] if "WESHER_ROUTES" in plan.changed else []


def describe_restart(
    unit: str, plan: SettingsPlan, began: float, warnings: Sequence[str], *, is_tested: bool
) -> Outcome:
    """Return the outcome of a restart that `began` at this Unix time."""
    # A service carries on without its metrics, for example.
    logged = ((name, line) for name in list_units(unit) for line in read_messages(name, "warning", began))
    return Outcome(
        f"restarted {unit}.service" + (", and other nodes still answer" if is_tested else ""),
        [*(f"{name} has logged a warning: {line}" for name, line in logged), *warnings],
        "WESHER_ROUTES" in plan.changed or (ALLOW in plan.changed and os.path.exists(GUESTS_FILE)),
    )


def _list_local_subnets(options: StartOptions) -> Iterator[str]:
    """A gateway is expected to be attached to its own subnets."""
    accepted = [one.network for one in options.accept_routes]
    foreign = [subnet for subnet in accepted if not any(subnet.overlaps(own.network) for own in options.routes)]
    return map(str, find_local_overlaps(foreign))


def _force(unit: str, file: SettingsFile, text: str, other_units: Sequence[str]) -> None:
    ignore_signals()
    file.write(text)
    if fault := restart(unit, other_units):
        raise CommandError(f"the settings are saved, but {fault}")


def _try(
    unit: str, file: SettingsFile, plan: SettingsPlan, other_units: Sequence[str], note: Callable[[str], None]
) -> bool:
    """Return whether there were other nodes to test the new settings with."""
    text, old, new = plan.text, plan.settings, plan.options
    daemon = get_daemon(old)
    update_setup(interface=daemon.interface, service=unit)
    clients = [client for client in list_clients() if str(client.port) != old.get_text("cluster-port")]
    if guest_nets := [*list_guest_nets(old), *list_guest_nets(plan.new_settings)]:
        clients = leave_out_former_guests(clients, old, plan.new_settings, _find_overlay_addr(daemon))
    changed_mtu = 0 if str(new.mtu) == old.get_text("mtu") else new.mtu
    if (identity_trial := _plan_identity_change(unit, file, daemon, clients, old, new)) is not None:
        if identity_trial.before.inside:
            note("this node's overlay address may change; if your login through the mesh then hangs, open a new one")
        identity_trial.run(text, other_units, changed_mtu)
        return identity_trial.before.observation.has_tunnel
    before = observe_baseline(daemon, clients, guest_nets)
    Trial(unit, file, daemon, clients, before, find_witnesses(daemon), guest_nets).run(text, other_units, changed_mtu)
    return before.has_tunnel


def _find_overlay_addr(daemon: Daemon) -> Address | None:
    try:
        return daemon.get(NodeStatus).node.overlay_addr
    except UserError:
        return None


def _plan_identity_change(
    unit: str, file: SettingsFile, daemon: Daemon, clients: Sequence[Client], old: Settings, new: StartOptions
) -> IdentityTrial | None:
    """Return None if an ordinary trial will do. Raises CommandError for a name or address that the node can't have."""
    is_address_new = str(new.address or "") != old.get_text("address")
    if (new.node_name or "") == old.variables.get(NODE_NAME_OPTION.env_var, "") and not is_address_new:
        return None
    try:
        status = daemon.get(NodeStatus)
    except UserError:  # a node that is down has nothing to lose
        return None
    if new.owner:
        refuse_unsigned_change(daemon, status, new)
        return None
    former, name = daemon.settings.recall("node-name") or status.node.name.raw, new.node_name or os.uname().nodename
    if name == former and not is_address_new:
        return None
    check_is_free(daemon, name, new.address)
    before = Baseline.take(daemon, clients)
    if NAMESAKE_FAULTS & before.observation.problems.keys():  # the former name stays in use
        former = name
    return IdentityTrial(unit, file, daemon, before, prepare_record(file, old, Identity(former), Identity(name)))
