"""Work out what a change of settings comes to on this node, and whether it is safe. applying.py carries it out.

The caller holds the lock of the settings file from the plan to the change.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from hashlib import sha256
from typing import Final, NamedTuple

from privhelper.addressing import Address
from privhelper.options import AccessRule
from wesher.admin.control.answers import NodeStatus
from wesher.admin.control.command_answers import MemberList
from wesher.admin.control.daemon import Daemon
from wesher.admin.diagnosis.host.conntrack import find_small_table
from wesher.admin.settings.access import (
    describe_closed_ports,
    describe_forbidden,
    describe_forbidden_guests,
    find_unmatched_rules,
    leave_out_former_guests,
)
from wesher.admin.settings.clients import Client, is_outsider, list_clients, list_listening_ports, list_tracked_clients
from wesher.admin.settings.dependents import find_port_conflict, find_relay_conflict
from wesher.admin.settings.file import SettingsFile
from wesher.common.access import policy
from wesher.common.admission.own_certificate import has_token_certificate
from wesher.common.config.changes import (
    SETTABLE,
    Change,
    add_resets,
    apply_changes,
    check_changes,
    check_settings,
    list_changes,
    list_marked,
    mark,
)
from wesher.common.config.guests import list_admitted
from wesher.common.config.options import GUESTS_FILE, NOBODY, NODE_NAME_OPTION, describe_value
from wesher.common.config.start_options import StartOptions
from wesher.common.host.addresses import find_source_address
from wesher.common.host.files import read_text
from wesher.common.mesh_file.parser import ALLOW
from wesher.common.metadata.node import check_room_for_token
from wesher.common.output.messages import CommandError, NeedsForce, UserError
from wesher.common.service.instance import Settings, read_variables
from wesher.common.service.systemd import Service, can_run_services, is_installed, read_service
from wesher.common.state.file import EMPTY_STATE, StateFile
from wesher.common.state.saved_state import SavedState, StateError
from wesher.gateway.guests import read_guests, read_port, select_rules
from wesher.launcher.node_name import read_recorded_name
from wesher.launcher.wireguard.blocking import has_record
from wesher.launcher.wireguard.trusted_links import find_untrusted_bridges

_DHCP_CLIENT_PORTS: Final = (68, 546)


class CutsConnections(NeedsForce):
    pass


class UnknownConnections(NeedsForce):
    """The agent doesn't say which node has which address."""


class SettingsPlan(NamedTuple):
    service: Service | None
    settings: Settings  # as they are
    options: StartOptions  # as they will be
    changes: Sequence[Change]
    text: str  # of the new settings file

    @property
    def is_running(self) -> bool:
        return self.service is not None and self.service.settings["ActiveState"] not in ("inactive", "failed")

    @property
    def changed(self) -> list[str]:
        """The variables that get another value."""
        return [one.option.env_var for one in self.changes if one.old != one.new]

    @property
    def new_settings(self) -> Settings:
        return Settings({**self.settings.variables, **{one.option.env_var: one.new for one in self.changes}})

    @property
    def turns_filtering_off(self) -> bool:
        old = self.settings.parse_if_valid("allow")
        if not old and self.settings.get_explicit("allow"):  # an invalid rule was meant to filter too
            old = (NOBODY,)
        return policy.turns_filtering_off(old or (), self.options.allow)

    @property
    def digest(self) -> str:
        """The same only for the same change to the same settings."""
        present = sorted(self.settings.variables.items())
        return sha256(repr((present, self.text)).encode("utf-8", "surrogateescape")).hexdigest()


def plan_changes(
    unit: str, file: SettingsFile, changes: Mapping[str, str], from_mesh_file: Mapping[str, str] | None = None
) -> SettingsPlan:
    """Check `changes` and work out the new settings, without writing them. `from_mesh_file` is all that such a file has
    for this node, so what it no longer has returns to its default. Raises ValueError or CommandError."""
    service, previous = find_service(unit), file.read()
    settings = read_settings(service, file)
    marked = now_marked = list_marked(previous)
    if from_mesh_file is not None:
        changes = {**add_resets(from_mesh_file, marked), **changes}
        now_marked = [variable for variable, value in from_mesh_file.items() if value]
    if service is not None:
        refuse_overridden(service, file, changes)
    options = check_changes(settings.variables, changes)
    if options.owner and options.routes and _is_admitted_by_token(settings, options):
        check_room_for_token([route.network for route in options.routes])
    found = list_changes(settings.variables, changes)
    for option in SETTABLE.values():
        has_new_origin = (option.env_var in now_marked) != (option.env_var in marked)
        if has_new_origin and all(one.option is not option for one in found):
            found.append(Change(option, changes[option.env_var], changes[option.env_var]))
    return SettingsPlan(service, settings, options, found, mark(apply_changes(previous, changes), now_marked))


def review(
    plan: SettingsPlan, may_relay: Callable[[str], bool], *, force: bool, cut_off: Collection[str] = ()
) -> Iterator[str]:
    """Yield warnings about the plan. Unless forced, raise CommandError if it would cut off another node, or an open
    connection whose source isn't in `cut_off`, by name or address. `may_relay` is as in `find_relay_conflict`."""
    if plan.changed and plan.is_running and not force:
        _protect_dependents(plan, may_relay)
    yield from review_rules(plan, cut_off, force=force)


def review_rules(plan: SettingsPlan, cut_off: Collection[str], *, force: bool) -> Iterator[str]:
    """Like `review`, for the access rules alone."""
    yield from review_first_rules(plan)
    if ALLOW in plan.changed and plan.options.allow:
        yield from map(str, find_untrusted_bridges(plan.options.overlay_net.version).values())
        if plan.is_running:
            yield from _review_access_rules(plan, cut_off, force=force)


def review_first_rules(plan: SettingsPlan) -> Iterator[str]:
    """Yield a warning if the plan turns on connection tracking, and this host has little room for that."""
    if plan.options.allow and not plan.settings.get_explicit("allow"):
        yield from map(str, find_small_table())


def get_daemon(settings: Settings) -> Daemon:
    return Daemon(settings.get_text("runtime-dir"), settings.get_text("interface"))


def find_own_name(settings: Settings) -> str:
    """The agent has no say in this."""
    name = get_daemon(settings).settings.find("node-name") or settings.variables.get(NODE_NAME_OPTION.env_var)
    name = name or read_recorded_name(settings.get_text("key-dir"), settings.get_text("interface"))
    return name or os.uname().nodename


def is_member(settings: Settings) -> bool:
    """Return whether this host belongs to a mesh. The agent could delete its state file, but only `wesher leave`
    deletes the helper's record."""
    if get_daemon(settings).settings.find("interface") is not None or _read_state(settings).cluster_key is not None:
        return True
    return has_record(settings.get_text("key-dir"), settings.get_text("interface"))


def _protect_dependents(plan: SettingsPlan, may_relay: Callable[[str], bool]) -> None:
    daemon = get_daemon(plan.settings)
    try:
        status, old = daemon.get(NodeStatus), check_settings(plan.settings.variables)
    except (UserError, ValueError):  # a broken node must remain repairable
        return
    if conflict := find_port_conflict(daemon, status, plan.options):
        raise CommandError(conflict)
    stops_relaying = old.can_relay and not plan.options.can_relay
    if stops_relaying and (conflict := find_relay_conflict(status, _read_state(plan.settings).nodes, may_relay)):
        raise NeedsForce(conflict, ", or add --force")


def _is_admitted_by_token(settings: Settings, options: StartOptions) -> bool:
    """Ask the state file, because the service may not be running."""
    return has_token_certificate(_read_state(settings).statements, options.overlay_net)


def _read_state(settings: Settings) -> SavedState:
    try:
        return StateFile(settings.state_file).load() or EMPTY_STATE
    except StateError:
        return EMPTY_STATE


def _review_access_rules(plan: SettingsPlan, cut_off: Collection[str], *, force: bool) -> Iterator[str]:
    rules, admitted, old = plan.options.allow, plan.options.guests, plan.settings
    admitted_names: dict[Address, str] = {one.address: one.name for one in admitted}
    served = read_guests(read_text(GUESTS_FILE))
    guests = [one for one in served if not one.is_from_file or one.address in admitted_names]
    for guest in (one for one in guests if not one.is_from_file):
        if not select_rules(guest, rules):
            yield f"no rule names the guest {guest.name}, so it reaches no port on this node or in its subnets"
    daemon = get_daemon(old)
    try:
        overlay_addr, members = daemon.get(NodeStatus).node.overlay_addr, daemon.get(MemberList).members
    except UserError as error:
        if force:
            return
        raise UnknownConnections(
            f"cannot tell which connections these rules would cut off: {error}", "; to set them anyway, add --force"
        ) from None
    for rule in find_unmatched_rules(rules, members):
        if not list_admitted([rule], admitted) and not any(select_rules(guest, [rule]) for guest in served):
            yield f"the rule {describe_value((rule,))} matches no node yet; `sudo wesher members` lists their names"
    yield from _list_closed_ports(rules, old, overlay_addr)
    clients = [client for client in (*list_clients(), *list_tracked_clients()) if client.address != overlay_addr]
    clients = leave_out_former_guests(clients, old, plan.new_settings, overlay_addr)
    through_tunnels = [
        client
        for client in clients
        if str(client.port) != old.get_text("cluster-port") and find_source_address(client.address) == overlay_addr
    ]
    # Only the first rules change anything for these. Later, such a socket is a leftover, as of a former guest.
    unfiltered = () if daemon.settings.find("allow") else clients
    around_tunnels = [client for client in unfiltered if client.local == overlay_addr and is_outsider(client)]
    names = {one.overlay_addr: one.name.raw for one in members} | {one.address: one.name for one in guests}
    names.update(admitted_names.items())

    def describe(ignored: Collection[str]) -> str:
        def select(found: Sequence[Client]) -> list[Client]:
            # The address always counts, because the agent could give it a new name every time.
            unnamed = [client for client in found if names.get(client.address) not in ignored]
            return [client for client in unnamed if str(client.address) not in ignored]

        of_nodes = describe_forbidden(rules, members, select([*through_tunnels, *around_tunnels]), admitted)
        return ", ".join([*of_nodes, *describe_forbidden_guests(rules, guests, select(clients), overlay_addr)])

    if not force and (protected := describe(cut_off)):
        raise CutsConnections(
            f"these rules would cut off open connections: {protected}; allow them", ", or add --force"
        )
    if forbidden := describe(()):
        yield f"the rules forbid these open connections, but some may survive until they are closed: {forbidden}"


def _list_closed_ports(rules: Sequence[AccessRule], old: Settings, overlay_addr: Address) -> Iterator[str]:
    own = {old.parse("cluster-port"), old.parse("wireguard-port"), read_port(read_text(GUESTS_FILE))}
    listening = {protocol: ports - own for protocol, ports in list_listening_ports(overlay_addr).items()}
    listening["udp"] -= {*_DHCP_CLIENT_PORTS}
    if closed := describe_closed_ports(old.parse("allow") or (), rules, listening):
        yield f"these rules close listening ports to every other node: {', '.join(closed)}"


def find_service(unit: str) -> Service | None:
    """Return None if wesher has to be started by hand on this host."""
    return read_service(unit) if can_run_services() and is_installed(unit) else None


def read_settings(service: Service | None, file: SettingsFile) -> Settings:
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
