"""`wesher set`: show the settings of the installed service, or change them without cutting the node off."""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import BinaryIO, Final, NamedTuple

import click

from privhelper.addressing import Address
from privhelper.options import AccessRule
from privhelper.rules import matches_name
from wesher.advice import update_setup
from wesher.agent.state import EMPTY_STATE, StateFile
from wesher.cli.daemon.gateway import gateway
from wesher.cli.options import complete_service
from wesher.control.answers import NodeStatus
from wesher.control.command_answers import MemberList
from wesher.control.daemon import Daemon
from wesher.gateway.exits import find_local_overlaps
from wesher.gateway.guests import read_guests, read_port, select_rules
from wesher.host.addresses import find_source_address
from wesher.host.files import read_text
from wesher.host.instance import Settings, read_variables
from wesher.host.release import is_in_container
from wesher.host.signals import ignore_signals
from wesher.host.systemd import NoUnit, Service, can_run_services, is_installed, read_service
from wesher.launcher.node_name import read_recorded_name
from wesher.launcher.start_options import StartOptions
from wesher.mesh.metadata import check_room_for_token
from wesher.mesh.ownership import has_token_certificate
from wesher.mesh.saved_state import SavedState, StateError
from wesher.messages import CommandError, UserError, warn
from wesher.options import GUESTS_FILE, NODE_NAME_OPTION, describe_value
from wesher.owner.identity import refuse_unsigned_change
from wesher.settings.access import (
    describe_closed_ports,
    describe_forbidden,
    describe_forbidden_guests,
    find_unmatched_rules,
)
from wesher.settings.changes import (
    SETTABLE,
    apply_changes,
    check_changes,
    check_settings,
    describe_changes,
    list_marked,
    list_settings,
    mark,
    parse_changes,
)
from wesher.settings.clients import Client, is_outsider, list_clients, list_listening_ports, list_tracked_clients
from wesher.settings.container import read_container_settings, require_settings
from wesher.settings.dependents import can_relay, find_port_conflict, find_relay_conflict
from wesher.settings.file import SettingsFile
from wesher.settings.identity import Baseline, IdentityTrial, check_is_free, prepare_record
from wesher.settings.identity_record import Identity
from wesher.settings.journal import read_messages
from wesher.settings.mesh_file import MAX_FILE_BYTES, Section, parse_mesh_file, select_settings
from wesher.settings.service import GATEWAY_UNIT, list_units, restart, undo_abandoned_trial
from wesher.settings.trial import Trial, observe_baseline
from wesher.settings.verdict import NAMESAKE_FAULTS, find_witnesses

_note = partial(click.echo, err=True)

_UNCHANGED: Final = "nothing has changed"

_DHCP_CLIENT_PORTS: Final = (68, 546)


class _Plan(NamedTuple):
    service: Service | None
    settings: Settings  # as they are
    options: StartOptions  # as they will be
    changed: Sequence[str]  # the variables that get another value
    lines: Sequence[str]  # for the user; empty if there is nothing to do
    text: str  # of the new settings file

    @property
    def is_running(self) -> bool:
        return self.service is not None and self.service.settings["ActiveState"] not in ("inactive", "failed")


def _complete_setting(_ctx: click.Context, _param: click.Parameter, incomplete: str) -> list[str]:
    return [name for name in sorted(SETTABLE) if name.startswith(incomplete)]


@click.command(epilog=f"Settings: {', '.join(sorted(SETTABLE))}.")
@click.argument("words", nargs=-1, metavar="[NAME=VALUE]...", shell_complete=_complete_setting)
@click.option(
    "--file",
    "source",
    type=click.File("rb"),
    metavar="FILE",
    help="Take the settings from the sections of this mesh file that match the node's name; - is standard input.",
)
@click.option("--check", is_flag=True, help="Only show what would change, and exit with status 4 if anything would.")
@click.option("--force", is_flag=True, help="Keep the new settings even if they cut off this node or others.")
@click.option(
    "--unit",
    default="wesher",
    show_default=True,
    metavar="NAME",
    help="The installed service to change.",
    shell_complete=complete_service,
)
def set(words: Sequence[str], source: BinaryIO | None, check: bool, force: bool, unit: str) -> None:
    """NAME is one of the daemon's options without its dashes, and an empty VALUE restores its default. NAME+=VALUE
    adds to a list, and NAME-=VALUE removes from it. Without arguments, prints the settings that differ from the
    defaults.

    With --file, settings that the file doesn't mention are left alone, except that one which has been removed from it
    goes back to its default.

    If the service is running, it is restarted, which keeps the tunnels up. Should it then fail, lose a tunnel, report a
    new problem or cut off anyone who is connected to this host, the previous settings come back and the command exits
    with status 1. They also come back if the command is killed or the power fails. Needs root.
    """
    if source is not None and words:
        raise click.UsageError("pass either --file or NAME=VALUE")
    unit = unit.removesuffix(".service")
    file = SettingsFile.of_service(unit)
    try:
        sections = None if source is None else _read_mesh_file(source)
        if sections is None and not words:
            settings = read_container_settings() if is_in_container() else _read_settings(find_service(unit), file)
            for word in list_settings(settings.variables):
                click.echo(word)
        elif is_in_container():
            settings = read_container_settings()
            changes = parse_changes(words, settings.variables) if sections is None else _select(sections, settings)
            check_changes(settings.variables, changes)
            require_settings(settings, changes)
            click.echo(_UNCHANGED)
        elif os.geteuid() != 0:
            raise CommandError("only root can change the settings; use sudo")
        else:
            with file.locked(partial(_note, "waiting for another `wesher set` to finish")):
                undo_abandoned_trial(unit, file, _note)
                plan = _make_plan(unit, file, words, sections)
                if plan.changed and plan.is_running and not force:
                    _protect_dependents(plan, sections or ())
                if check:
                    _preview(plan, force=force)
                else:
                    _change(unit, file, plan, force=force)
    except (ValueError, NoUnit) as error:
        raise CommandError(str(error)) from None
    except OSError as error:
        raise CommandError(f"cannot change {file.path}: {error.strerror}; fix that and try again") from None


def _read_mesh_file(source: BinaryIO) -> list[Section]:
    try:
        return parse_mesh_file(source.read(MAX_FILE_BYTES + 1))
    except ValueError as error:
        raise CommandError(str(error) if source.name == "<stdin>" else f"{source.name}: {error}") from None


def _select(sections: Sequence[Section], settings: Settings) -> dict[str, str]:
    """Return this node's part of a mesh file, and warn about sections that are probably misspelled."""
    interface = settings.get_text("interface")
    daemon = Daemon(settings.get_text("runtime-dir"), interface)
    name = daemon.settings.find("node-name") or settings.variables.get(NODE_NAME_OPTION.env_var)
    name = name or read_recorded_name(settings.get_text("key-dir"), interface) or os.uname().nodename
    with suppress(UserError):
        names = [name, *(member.name.raw for member in daemon.get(MemberList).members)]
        for pattern, _ in sections:
            if not any(matches_name([pattern], one) for one in names):
                warn(f'the section ["{pattern}"] matches no node yet')
    return select_settings(sections, name)


def _make_plan(unit: str, file: SettingsFile, words: Sequence[str], sections: Sequence[Section] | None) -> _Plan:
    service, previous = find_service(unit), file.read()
    settings = _read_settings(service, file)
    marked = list_marked(previous)
    if sections is None:
        changes, from_file = parse_changes(words, settings.variables), marked
    else:
        selected = _select(sections, settings)
        changes = dict.fromkeys(marked, "") | selected
        from_file = [variable for variable, value in selected.items() if value]
    if service is not None:
        refuse_overridden(service, file, changes)
    options = check_changes(settings.variables, changes)
    if options.owner and options.routes and _is_admitted_by_token(settings, options):
        check_room_for_token([route.network for route in options.routes])
    changed = [variable for variable, value in changes.items() if settings.variables.get(variable, "") != value]
    lines = describe_changes(settings.variables, changes)
    for option in SETTABLE.values():
        if option.env_var not in changed and (option.env_var in from_file) != (option.env_var in marked):
            origin = "now" if option.env_var in from_file else "no longer"
            lines.append(f"{option.name}: stays as it is, and {origin} comes from the file")
    return _Plan(service, settings, options, changed, lines, mark(apply_changes(previous, changes), from_file))


def _protect_dependents(plan: _Plan, sections: Sequence[Section]) -> None:
    """Raise CommandError if other nodes depend on a setting that would change."""
    daemon = Daemon(plan.settings.get_text("runtime-dir"), plan.settings.get_text("interface"))
    try:
        status, old = daemon.get(NodeStatus), check_settings(plan.settings.variables)
    except (UserError, ValueError):  # a broken node must remain repairable
        return
    conflict = find_port_conflict(daemon, status, plan.options)
    if not conflict and can_relay(old) and not can_relay(plan.options):
        conflict = find_relay_conflict(status, _read_state(plan.settings).nodes, sections)
    if conflict:
        raise CommandError(conflict)


def _preview(plan: _Plan, *, force: bool) -> None:
    click.echo("\n".join(plan.lines) or _UNCHANGED)
    if plan.is_running and "WESHER_ALLOW" in plan.changed and plan.options.allow:
        _review_access_rules(plan.options.allow, plan.settings, force=force)
    if plan.lines:
        sys.exit(4)


def _change(unit: str, file: SettingsFile, plan: _Plan, *, force: bool) -> None:
    service, settings, options, changed, lines, text = plan

    def report(outcome: str) -> None:
        click.echo("\n".join([*lines, outcome]))

    if not lines:
        click.echo(_UNCHANGED)
    elif not changed:
        file.write(text)
        report(f"saved in {file.path}")
    elif service is None:
        file.write(text)
        report(f"saved in {file.path}; systemd doesn't run wesher here, so restart it yourself with these variables")
    elif not plan.is_running:
        file.write(text)
        report(f"saved; {unit}.service is not running, and will use the settings when it starts")
    else:
        has_new_routes, began = "WESHER_ROUTES" in changed, time.time()
        other_units = [GATEWAY_UNIT] if has_new_routes else []
        if "WESHER_ALLOW" in changed and options.allow:
            _review_access_rules(options.allow, settings, force=force)
        if force:
            _force(unit, file, text, other_units)
            is_tested = False
        else:
            is_tested = _try(unit, file, text, other_units, settings, options)
        report(f"restarted {unit}.service" + (", and other nodes still answer" if is_tested else ""))
        for name in list_units(unit):  # a service carries on without its metrics, for example
            for warning in read_messages(name, "warning", began):
                warn(f"{name} has logged a warning: {warning}")
        # The restart has set up forwarding, but only this shows the result and any warnings. The guests would otherwise
        # keep the previous helper's access rules until the watcher notices.
        if has_new_routes or ("WESHER_ALLOW" in changed and os.path.exists(GUESTS_FILE)):
            click.get_current_context().invoke(gateway, routes=None, interface=None, remove=False, watch=False)
    if "WESHER_ACCEPT_ROUTES" in changed:
        _warn_of_local_subnets(options)


def _warn_of_local_subnets(options: StartOptions) -> None:
    """A gateway is expected to be attached to its own subnets."""
    accepted = [one.network for one in options.accept_routes]
    foreign = [subnet for subnet in accepted if not any(subnet.overlaps(own.network) for own in options.routes)]
    for overlap in find_local_overlaps(foreign):
        warn(str(overlap))


def _is_admitted_by_token(settings: Settings, options: StartOptions) -> bool:
    """Ask the state file, because the service may not be running."""
    return has_token_certificate(_read_state(settings).statements, options.overlay_net)


def _read_state(settings: Settings) -> SavedState:
    try:
        return StateFile(settings.state_file).load() or EMPTY_STATE
    except StateError:
        return EMPTY_STATE


def _review_access_rules(rules: Sequence[AccessRule], old: Settings, *, force: bool) -> None:
    """Warn about guests, and rules that name no node. Unless forced, raise CommandError if a connection is cut off."""
    guests = read_guests(read_text(GUESTS_FILE))
    for guest in guests:
        if not select_rules(guest, rules):
            warn(f"no rule names the guest {guest.name}, so it reaches no port on this node or in its subnets")
    daemon = Daemon(old.get_text("runtime-dir"), old.get_text("interface"))
    try:
        overlay_addr, members = daemon.get(NodeStatus).node.overlay_addr, daemon.get(MemberList).members
    except UserError as error:
        if force:
            return
        raise CommandError(
            f"cannot tell which connections these rules would cut off, so they need --force: {error}"
        ) from None
    for rule in find_unmatched_rules(rules, members):
        if not any(select_rules(guest, [rule]) for guest in guests):
            warn(f"the rule {describe_value((rule,))} matches no node yet; `sudo wesher members` lists their names")
    _note_closed_ports(rules, old, overlay_addr)
    clients = [client for client in (*list_clients(), *list_tracked_clients()) if client.address != overlay_addr]
    through_tunnels = [
        client
        for client in clients
        if str(client.port) != old.get_text("cluster-port") and find_source_address(client.address) == overlay_addr
    ]
    around_tunnels = [client for client in clients if client.local == overlay_addr and is_outsider(client)]
    of_nodes = describe_forbidden(rules, members, [*through_tunnels, *around_tunnels])
    forbidden = ", ".join([*of_nodes, *describe_forbidden_guests(rules, guests, clients, overlay_addr)])
    if forbidden and not force:
        raise CommandError(f"these rules would cut off open connections: {forbidden}; allow them, or add --force")
    if forbidden:
        warn(f"the rules forbid these open connections, but some may survive until they are closed: {forbidden}")


def _note_closed_ports(rules: Sequence[AccessRule], old: Settings, overlay_addr: Address) -> None:
    own = {old.parse("cluster-port"), old.parse("wireguard-port"), read_port(read_text(GUESTS_FILE))}
    listening = {protocol: ports - own for protocol, ports in list_listening_ports(overlay_addr).items()}
    listening["udp"] -= {*_DHCP_CLIENT_PORTS}
    if closed := describe_closed_ports(old.parse("allow") or (), rules, listening):
        warn(f"these rules close listening ports to every other node: {', '.join(closed)}")


def _force(unit: str, file: SettingsFile, text: str, other_units: Sequence[str]) -> None:
    ignore_signals()
    file.write(text)
    if fault := restart(unit, other_units):
        raise CommandError(f"the settings are saved, but {fault}")


def _try(
    unit: str, file: SettingsFile, text: str, other_units: Sequence[str], old: Settings, new: StartOptions
) -> bool:
    """Return whether there were other nodes to test the new settings with."""
    daemon = Daemon(old.get_text("runtime-dir"), old.get_text("interface"))
    update_setup(interface=daemon.interface, service=unit)
    clients = [client for client in list_clients() if str(client.port) != old.get_text("cluster-port")]
    changed_mtu = 0 if str(new.mtu) == old.get_text("mtu") else new.mtu
    if (identity_trial := _plan_identity_change(unit, file, daemon, clients, old, new)) is not None:
        if identity_trial.before.inside:
            _note("this node's overlay address may change; if your login through the mesh then hangs, open a new one")
        identity_trial.run(text, other_units, changed_mtu)
        return identity_trial.before.observation.has_tunnel
    before = observe_baseline(daemon, clients)
    Trial(unit, file, daemon, clients, before, find_witnesses(daemon)).run(text, other_units, changed_mtu)
    return before.has_tunnel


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


def find_service(unit: str) -> Service | None:
    """Return None if wesher has to be started by hand on this host."""
    return read_service(unit) if can_run_services() and is_installed(unit) else None


def _read_settings(service: Service | None, file: SettingsFile) -> Settings:
    return Settings(read_variables(file.read())) if service is None else service.options


def refuse_overridden(service: Service, file: SettingsFile, changes: Mapping[str, str]) -> None:
    """Raise CommandError unless `file` alone decides the changed settings."""
    elsewhere = [*service.arguments]
    for unit in filter(None, (service.settings, service.helper)):
        paths = [os.path.realpath(path) for path, _ in unit["EnvironmentFiles"]]
        if file.path not in paths:
            raise CommandError(f"{unit['Id']} does not read {file.path}; see: systemctl cat {unit['Id']}")
        elsewhere += [assignment.partition("=")[0] for assignment in unit["Environment"]]
        elsewhere += [variable for path in paths if path != file.path for variable in read_variables(read_text(path))]
    for name, option in SETTABLE.items():
        if option.env_var in changes and option.env_var in elsewhere:
            units = " ".join(unit["Id"] for unit in (service.settings, service.helper) if unit)
            raise CommandError(f"{name} is set in a unit or a drop-in; remove it there first: systemctl cat {units}")
