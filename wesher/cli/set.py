"""`wesher set`: show the settings of the installed service, or change them without cutting the node off."""

from __future__ import annotations

import os
import time
from collections.abc import Mapping, Sequence
from functools import partial

import click

from privhelper.options import AccessRule
from wesher.agent.state import StateFile
from wesher.cli.gateway import gateway
from wesher.cli.options import complete_service
from wesher.control.answers import MemberList, NodeStatus
from wesher.control.daemon import Daemon
from wesher.faults import use_interface, use_service
from wesher.gateway.exits import find_local_overlaps
from wesher.gateway.guests import read_guests, select_rules
from wesher.host.addresses import find_source_address
from wesher.host.files import read_text
from wesher.host.instance import Settings, read_variables
from wesher.host.signals import ignore_signals
from wesher.host.systemd import NoUnit, Service, can_run_services, is_installed, read_service
from wesher.launcher.start_options import StartOptions
from wesher.mesh.metadata import check_room_for_token
from wesher.mesh.ownership import has_token_certificate
from wesher.mesh.saved_state import StateError
from wesher.messages import CommandError, UserError, warn
from wesher.options import GUESTS_FILE, describe_value
from wesher.settings.access import describe_forbidden, describe_forbidden_guests, find_unmatched_rules
from wesher.settings.changes import (
    SETTABLE,
    apply_changes,
    check_changes,
    describe_changes,
    list_settings,
    parse_changes,
)
from wesher.settings.clients import is_outsider, list_clients, list_tracked_clients
from wesher.settings.file import SettingsFile
from wesher.settings.journal import read_messages
from wesher.settings.service import GATEWAY_UNIT, list_units, restart, undo_abandoned_trial
from wesher.settings.trial import Trial, observe_baseline

_note = partial(click.echo, err=True)


def _complete_setting(_ctx: click.Context, _param: click.Parameter, incomplete: str) -> list[str]:
    return [name for name in sorted(SETTABLE) if name.startswith(incomplete)]


@click.command(epilog=f"Settings: {', '.join(sorted(SETTABLE))}.")
@click.argument("words", nargs=-1, metavar="[NAME=VALUE]...", shell_complete=_complete_setting)
@click.option("--force", is_flag=True, help="Keep the new settings even if they cut this node off.")
@click.option(
    "--unit",
    default="wesher",
    show_default=True,
    metavar="NAME",
    help="The installed service to change.",
    shell_complete=complete_service,
)
def set(words: Sequence[str], force: bool, unit: str) -> None:
    """NAME is one of the daemon's options without its dashes, and an empty VALUE restores its default. NAME+=VALUE
    adds to a list. Without arguments, prints the settings that differ from the defaults.

    If the service is running, it is restarted, which keeps the tunnels up. Should it then fail, lose the mesh, report a
    new problem or cut off anyone who is connected to this host, the previous settings come back and the command exits
    with status 1. They also come back if the command is killed or the power fails. Needs root.
    """
    unit = unit.removesuffix(".service")
    file = SettingsFile.of_service(unit)
    try:
        if not parse_changes(words):
            for word in list_settings(_read_settings(_find_service(unit), file).variables):
                click.echo(word)
            return
        if os.geteuid() != 0:
            raise CommandError("only root can change the settings; use sudo")
        with file.locked(partial(_note, "waiting for another `wesher set` to finish")):
            undo_abandoned_trial(unit, file, _note)
            _change(unit, file, words, force=force)
    except (ValueError, NoUnit) as error:
        raise CommandError(str(error)) from None
    except OSError as error:
        raise CommandError(f"cannot change {file.path}: {error.strerror}; fix that and try again") from None


def _change(unit: str, file: SettingsFile, words: Sequence[str], *, force: bool) -> None:
    service, previous = _find_service(unit), file.read()
    if service is not None:
        _refuse_overridden(service, file, parse_changes(words))
    settings = _read_settings(service, file)
    changes = parse_changes(words, settings.variables)
    options = check_changes(settings.variables, changes)
    if options.owner and options.routes and _is_admitted_by_token(settings, options):
        check_room_for_token([route.network for route in options.routes])
    text = apply_changes(previous, changes)
    changed = [variable for variable, value in changes.items() if settings.variables.get(variable, "") != value]

    def report(outcome: str) -> None:
        click.echo("\n".join([*describe_changes(settings.variables, changes), outcome]))

    if not changed:
        click.echo("nothing has changed")
    elif service is None:
        file.write(text)
        report(f"saved in {file.path}; systemd doesn't run wesher here, so restart it yourself with these variables")
    elif service.settings["ActiveState"] in ("inactive", "failed"):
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
    try:
        saved = StateFile(settings.state_file).load()
    except StateError:
        return False
    return saved is not None and has_token_certificate(saved.statements, options.overlay_net)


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
    use_interface(daemon.interface)
    use_service(unit)
    clients = [client for client in list_clients() if str(client.port) != old.get_text("cluster-port")]
    before = observe_baseline(daemon, clients)
    changed_mtu = 0 if str(new.mtu) == old.get_text("mtu") else new.mtu
    Trial(unit, file, daemon, clients, before).run(text, other_units, changed_mtu)
    return before.has_tunnel


def _find_service(unit: str) -> Service | None:
    """Return None if wesher has to be started by hand on this host."""
    return read_service(unit) if can_run_services() and is_installed(unit) else None


def _read_settings(service: Service | None, file: SettingsFile) -> Settings:
    return Settings(read_variables(file.read())) if service is None else service.options


def _refuse_overridden(service: Service, file: SettingsFile, changes: Mapping[str, str]) -> None:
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
