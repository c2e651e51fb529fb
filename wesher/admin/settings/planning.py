"""Work out what a change of settings comes to on this node, and whether it is safe. applying.py carries it out.

The caller holds the lock of the settings file from the proposal to the change.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from hashlib import sha256
from typing import Final, NamedTuple

from privhelper.bounds import Address
from wesher.admin.control.answers import NodeStatus
from wesher.admin.control.command_answers import ListedMember, MemberList
from wesher.admin.control.daemon import Daemon
from wesher.admin.control.in_force import list_edits, read_in_force
from wesher.admin.diagnosis.host.conntrack import find_small_table
from wesher.admin.settings.access import (
    describe_closed_ports,
    describe_forbidden,
    describe_forbidden_guests,
    leave_out_former_guests,
)
from wesher.admin.settings.clients import (
    Client,
    find_answer_source,
    is_outsider,
    list_clients,
    list_listening_ports,
    list_tracked_clients,
)
from wesher.admin.settings.dependents import find_port_conflict, find_relay_conflict
from wesher.admin.settings.file import SettingsFile
from wesher.admin.settings.names import review_names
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
from wesher.common.config.options import GUESTS_FILE, NODE_NAME_OPTION
from wesher.common.config.settings import Settings
from wesher.common.config.start_options import StartOptions
from wesher.common.host.files import read_text
from wesher.common.mesh_file.parser import ALLOW
from wesher.common.metadata.node import check_room_for_token
from wesher.common.output.messages import CommandError, NeedsForce, UserError
from wesher.common.policy.grants import FromGuest, FromNode, Source
from wesher.common.policy.policy import Policy
from wesher.common.rpc.protocol import OwnLogin
from wesher.common.service.instance import OPTIONS_BY_VARIABLE, check_env_text, read_env_file, read_variables
from wesher.common.service.running_helper import RELOADABLE, find_helper
from wesher.common.service.systemd import (
    Service,
    can_run_services,
    is_installed,
    list_environment_files,
    read_command,
    read_service,
)
from wesher.common.state.file import EMPTY_STATE, StateFile
from wesher.common.state.saved_state import SavedState, StateError
from wesher.common.wording.advice import update_setup
from wesher.common.wording.text import abbreviate_list
from wesher.gateway.guests import Guest, read_guests, read_port
from wesher.launcher.firewall.trusted_links import find_untrusted_bridges
from wesher.launcher.helper.reload import Reload, plan_reload
from wesher.launcher.identity.node_name import read_recorded_name
from wesher.launcher.routing.blocking import has_record

_DHCP_CLIENT_PORTS: Final = (68, 546)


class CutsConnections(NeedsForce):
    """The new access rules forbid a connection that is open."""


class UnknownConnections(NeedsForce):
    """The agent doesn't say which node has which address."""


class Proposal(NamedTuple):
    """A change of this node's settings that has been checked, and not yet made."""

    service: Service | None
    settings: Settings  # as they are in force
    options: StartOptions  # as they will be
    changes: Sequence[Change]
    text: str  # of the new settings file
    fallback: str | None = None  # an earlier text, if the proposal starts from that instead of the file
    reload: Reload | None = None  # if the running helper can take the change without a restart
    edits: Sequence[Change] = ()  # those that root has made in the file, and that aren't in force
    own_logins: Collection[OwnLogin] | None = None  # of wesher-owner, if that has asked for the change and names them

    @property
    def is_running(self) -> bool:
        return self.service is not None and self.service.is_running

    @property
    def changed(self) -> list[str]:
        """The variables that get another value."""
        return [change.option.env_var for change in self.changes if change.old != change.new]

    @property
    def new_settings(self) -> Settings:
        new_values = {change.option.env_var: change.new for change in self.changes}
        return Settings({**self.settings.variables, **new_values})

    @property
    def old_policy(self) -> Policy:
        return Policy.of(self.settings)

    @property
    def new_policy(self) -> Policy:
        return Policy.of(self.new_settings)

    def protects(self, client: Client) -> bool:
        """Return whether this connection can stop the change from taking its access away. If wesher-owner has named its
        own logins, only those can, or whoever is losing access could hold that up."""
        return self.own_logins is None or OwnLogin(source=client.address, port=client.port) in self.own_logins

    def drops_subnet_of(self, client: Client) -> bool:
        """Return whether the client is connected to an address in a subnet that this node stops advertising."""
        return self.old_policy.advertises(client.local) and not self.new_policy.advertises(client.local)

    @property
    def turns_filtering_off(self) -> bool:
        return self.new_policy.turns_filtering_off(self.old_policy)

    @property
    def opens_on_purpose(self) -> bool:
        """Whether the proposal writes an empty WESHER_ALLOW where there was none, which marks the node as open."""
        return not self.settings.has("allow") and read_variables(self.text).get(ALLOW) == ""

    @property
    def digest(self) -> str:
        """A hash that is the same only for the same change to the same settings."""
        present = sorted(self.settings.variables.items())
        return sha256(repr((present, self.text)).encode("utf-8", "surrogateescape")).hexdigest()


def plan_changes(
    unit: str,
    file: SettingsFile,
    changes: Mapping[str, str],
    from_mesh_file: Mapping[str, str] | None = None,
    fallback: str | None = None,
) -> Proposal:
    """Check `changes` and work out the new settings, without writing them.

    `from_mesh_file` has all the settings that a mesh file gives this node, or is None if no mesh file is being applied.
    A setting that came from an earlier mesh file, and is missing from this one, returns to its default. With a
    `fallback`, which is an earlier text of the file, the proposal starts from that instead.

    The proposal compares with what is in force. So it includes any edit of the file that the running node hasn't read.

    Raises ValueError for invalid settings, BadSettingsFile for a mistake in `file` that they don't correct, and
    CommandError if the service wouldn't take them from there.
    """
    old_text = read_env_file(file.path, unchecked=OPTIONS_BY_VARIABLE) if fallback is None else fallback
    service = find_service(unit)
    settings = read_present_settings(service, file, fallback)
    edits = find_edits(service, file, old_text)
    if service is not None:  # so that the commands in warnings and errors are for this service
        update_setup(interface=settings.get_text("interface"), service=unit)

    # The settings file has a comment that marks which of its variables came from a mesh file.
    old_marked = list_marked(old_text)
    if from_mesh_file is None:
        new_marked = old_marked
        all_changes = changes
    else:
        new_marked = [variable for variable, value in from_mesh_file.items() if value]
        mesh_file_changes = add_resets(from_mesh_file, old_marked)  # also resets what the mesh file has dropped
        all_changes = {**mesh_file_changes, **changes}

    if service is not None:
        refuse_overridden(service, file, all_changes)
    check_env_text(file.path, old_text, unchecked=all_changes)
    new_values = {**{edit.option.env_var: edit.new for edit in edits}, **all_changes}
    options = check_changes(settings.variables, new_values)
    new_text = mark(apply_changes(old_text, all_changes), new_marked)
    check_env_text(f"{file.path} after this change", new_text)  # a line may have moved up to a backslash

    # A token's certificate is long, and has to fit in the node's metadata together with the routes.
    if options.owner and options.routes and _is_admitted_by_token(settings, options):
        check_room_for_token([route.network for route in options.routes])

    # The file changes for the variables that start or stop coming from the mesh file, and for an edit that is undone.
    rewritten = set(old_marked).symmetric_difference(new_marked) | {edit.option.env_var for edit in edits}
    proposal = Proposal(
        service=service,
        settings=settings,
        options=options,
        changes=_list_planned_changes(settings, new_values, rewritten),
        text=new_text,
        fallback=fallback,
        edits=edits,
    )
    return proposal._replace(reload=_find_reload(proposal, file))


def _find_reload(proposal: Proposal, file: SettingsFile) -> Reload | None:
    """Return how the running helper takes the proposal, or None unless that only changes what the helper can reload."""
    if not proposal.changed or not {SETTABLE[name].env_var for name in RELOADABLE}.issuperset(proposal.changed):
        return None
    if proposal.service is None or proposal.service.helper is None or not proposal.is_running:
        return None

    helper_unit = proposal.service.helper
    words, environment = read_command(helper_unit, unchecked=OPTIONS_BY_VARIABLE if proposal.fallback is None else ())
    new_values = {change.option.env_var: change.new for change in proposal.changes}
    if proposal.fallback is not None and file.read_fallback() is None:  # it discards an edit, which systemd sees
        for edit in find_edits(proposal.service, file, file.read()):
            new_values.setdefault(edit.option.env_var, edit.old)
    return plan_reload(helper_unit["Id"].removesuffix(".service"), words, environment | new_values)


def _list_planned_changes(settings: Settings, values: Mapping[str, str], rewritten: Collection[str]) -> list[Change]:
    """Return a Change for each setting that `values` alter, and then one for each of the `rewritten` variables that
    keeps its value."""
    changes = list_changes(settings.variables, values)
    for option in SETTABLE.values():
        is_listed = any(change.option is option for change in changes)
        if option.env_var in rewritten and not is_listed:
            value = values[option.env_var]
            changes.append(Change(option, old=value, new=value))
    return changes


def review(
    proposal: Proposal, may_relay: Callable[[str], bool], *, force: bool, cut_off: Collection[str] = ()
) -> Iterator[str]:
    """Yield warnings about the proposal. Unless forced, raise CommandError if it would cut off another node, or an open
    connection that the proposal `protects`, and whose source isn't in `cut_off`, by name or address. `may_relay` is as
    in `find_relay_conflict`."""
    if proposal.changed and proposal.is_running and not force:
        _protect_dependents(proposal, may_relay)
    unit = "" if proposal.service is None else proposal.service.settings["Id"]
    yield from review_names(proposal.settings, proposal.new_settings, find_own_name(proposal.settings), unit)
    yield from review_rules(proposal, cut_off, force=force)


def review_rules(proposal: Proposal, cut_off: Collection[str], *, force: bool) -> Iterator[str]:
    """Like `review`, for the access rules alone."""
    yield from review_first_rules(proposal)
    if proposal.is_running and proposal.own_logins is not None and proposal.settings.routes:
        stranded = [
            str(client)
            for client in list_clients()
            if proposal.drops_subnet_of(client) and not proposal.protects(client)
        ]
        if stranded:
            yield f"no longer advertising a subnet may cut off {abbreviate_list(stranded)}"
    if ALLOW in proposal.changed and proposal.new_policy.is_filtering:
        yield from map(str, find_untrusted_bridges(proposal.options.overlay_net.version).values())
        if proposal.is_running:
            yield from _review_access_rules(proposal, cut_off, force=force)


def review_first_rules(proposal: Proposal) -> Iterator[str]:
    """Yield a warning if the proposal turns on connection tracking, and this host has little room for that."""
    if proposal.new_policy.is_filtering and not proposal.old_policy.is_filtering:
        yield from map(str, find_small_table())


def get_daemon(settings: Settings) -> Daemon:
    return Daemon(settings.get_text("runtime-dir"), settings.get_text("interface"))


def find_own_name(settings: Settings) -> str:
    """Return this node's name, from the first source that has one. The agent isn't asked, because it could lie."""
    if running_name := get_daemon(settings).settings.find("node-name"):
        return running_name
    if configured_name := settings.variables.get(NODE_NAME_OPTION.env_var):
        return configured_name
    if recorded_name := read_recorded_name(settings.get_text("key-dir"), settings.get_text("interface")):
        return recorded_name
    return os.uname().nodename


def is_member(settings: Settings) -> bool:
    """Return whether this host belongs to a mesh. The agent could delete its state file, but only `wesher leave`
    deletes the helper's record."""
    if get_daemon(settings).settings.find("interface") is not None:
        return True
    if _read_state(settings).cluster_key is not None:
        return True
    return has_record(settings.get_text("key-dir"), settings.get_text("interface"))


def _protect_dependents(proposal: Proposal, may_relay: Callable[[str], bool]) -> None:
    """Refuse, with CommandError, to change a port that other nodes share, or to take their last relay away."""
    daemon = get_daemon(proposal.settings)
    try:
        status = daemon.get(NodeStatus)
        old_options = check_settings(proposal.settings.variables)
    except (UserError, ValueError):  # a broken node must remain repairable
        return

    if conflict := find_port_conflict(daemon, status, proposal.options):
        raise CommandError(conflict)
    if old_options.can_relay and not proposal.options.can_relay:
        conflict = find_relay_conflict(status, _read_state(proposal.settings).nodes, may_relay)
        if conflict:
            raise NeedsForce(conflict, ", or add --force")


def _is_admitted_by_token(settings: Settings, options: StartOptions) -> bool:
    """Return whether a token has signed this node. The state file tells, even if the service isn't running."""
    return has_token_certificate(_read_state(settings).statements, options.overlay_net)


def _read_state(settings: Settings) -> SavedState:
    try:
        return StateFile(settings.state_file).load() or EMPTY_STATE
    except StateError:
        return EMPTY_STATE


def _review_access_rules(proposal: Proposal, may_cut_off: Collection[str], *, force: bool) -> Iterator[str]:
    """Yield warnings about what the new rules would do on the running node.

    `may_cut_off` has the names and addresses whose connections the caller agrees to lose. Unless forced, raise
    CutsConnections if the rules forbid any other that the proposal `protects`, and UnknownConnections if the agent
    doesn't answer.
    """
    policy = proposal.new_policy
    served_guests = read_guests(read_text(GUESTS_FILE))
    for guest in served_guests:
        if not guest.is_from_file and not policy.admits(FromGuest(guest.name)):
            yield f"no rule names the guest {guest.name}, so it reaches no port on this node or in its subnets"

    daemon = get_daemon(proposal.settings)
    try:
        overlay_addr = daemon.get(NodeStatus).node.overlay_addr
        members = daemon.get(MemberList).members
    except UserError as error:
        if force:
            return
        raise UnknownConnections(
            f"cannot tell which connections these rules would cut off: {error}", "; to set them anyway, add --force"
        ) from None

    sources: list[Source] = [FromNode(member.name.raw) for member in members]
    sources += [FromGuest(guest.name) for guest in policy.guests]
    sources += [FromGuest(guest.name) for guest in served_guests]
    for grant, admitted in policy.group_by_grant(sources):
        if not admitted:
            yield f"the rule {grant} matches no node yet; `sudo wesher members` lists their names"

    wesher_ports = {*proposal.settings.own_ports, read_port(read_text(GUESTS_FILE))}
    listening = {protocol: ports - wesher_ports for protocol, ports in list_listening_ports(overlay_addr).items()}
    listening["udp"] -= set(_DHCP_CLIENT_PORTS)
    if closed := describe_closed_ports(proposal.old_policy, policy, listening):
        yield f"these rules close listening ports to every other node: {', '.join(closed)}"

    connections = _OpenConnections(proposal, daemon, overlay_addr, members, served_guests)

    def is_conflict(client: Client) -> bool:
        return proposal.protects(client) and not connections.is_from(client, may_cut_off)

    not_agreed = "" if force else connections.describe_forbidden(is_conflict)
    if not_agreed:
        raise CutsConnections(
            f"these rules would cut off open connections: {not_agreed}; allow them", ", or add --force"
        )

    # The caller accepts the losses, but is still told of all of them.
    forbidden = connections.describe_forbidden(lambda _: True)
    if forbidden and proposal.own_logins is not None:
        yield f"these rules cut off open connections: {forbidden}"
    elif forbidden:
        yield f"the rules forbid these open connections, but some may survive until they are closed: {forbidden}"


class _OpenConnections:
    """The connections to and through this host, as they are when this is created, and the names of their sources."""

    def __init__(
        self,
        proposal: Proposal,
        daemon: Daemon,
        overlay_addr: Address,
        members: Sequence[ListedMember],
        served_guests: Sequence[Guest],
    ) -> None:
        self._policy = proposal.new_policy
        self._overlay_addr = overlay_addr
        self._members = members

        # A client is the other end of an open connection, which either ends on this host or is forwarded by it.
        all_clients = list_clients() + list_tracked_clients()
        remote_clients = [client for client in all_clients if client.address != overlay_addr]
        # The connections of former guests are meant to be cut off, so they are no conflict.
        self._clients = leave_out_former_guests(remote_clients, proposal.old_policy, self._policy, overlay_addr)

        # The new rules are checked against the clients that come through the mesh, and against this node's own guests.
        self._mesh_clients = _select_mesh_clients(self._clients, proposal.settings, daemon, overlay_addr)
        guests_in_file = self._policy.guests_by_address
        self._own_guests = [
            guest for guest in served_guests if not guest.is_from_file or guest.address in guests_in_file
        ]

        # A connection may come from a member, a guest that this node serves, or any guest in the new settings.
        self._names_by_address = {member.overlay_addr: member.name.raw for member in members}
        for own_guest in self._own_guests:
            self._names_by_address[own_guest.address] = own_guest.name
        self._names_by_address.update(guests_in_file.items())

    def describe_forbidden(self, is_relevant: Callable[[Client], bool]) -> str:
        """List the relevant connections that the new rules forbid. Return "" if there are none."""
        mesh_clients = list(filter(is_relevant, self._mesh_clients))
        clients = list(filter(is_relevant, self._clients))

        from_mesh = describe_forbidden(self._policy, self._members, mesh_clients)
        from_own_guests = describe_forbidden_guests(self._policy, self._own_guests, clients, self._overlay_addr)
        return ", ".join(from_mesh + from_own_guests)

    def is_from(self, client: Client, sources: Collection[str]) -> bool:
        # The address always counts, because the agent could give it a new name every time.
        return self._names_by_address.get(client.address) in sources or str(client.address) in sources


def _select_mesh_clients(
    clients: Sequence[Client], old: Settings, daemon: Daemon, overlay_addr: Address
) -> list[Client]:
    """Return the `clients` that come through a tunnel, other than for gossip. If the node has no rules yet, add those
    that reach its overlay address from outside the mesh."""
    not_gossip = [client for client in clients if str(client.port) != old.get_text("cluster-port")]
    through_tunnels = [client for client in not_gossip if find_answer_source(client) == overlay_addr]

    # Only the first rules change anything for outsiders. Later, such a socket is a leftover, as of a former guest.
    if daemon.settings.find("allow"):
        return through_tunnels
    around_tunnels = [client for client in clients if client.local == overlay_addr and is_outsider(client)]
    return through_tunnels + around_tunnels


def find_service(unit: str) -> Service | None:
    """Return systemd's service `unit`, or None if wesher has to be started by hand on this host. It has the values in
    the settings file even if they are invalid, so that they can be corrected."""
    if can_run_services() and is_installed(unit):
        return read_service(unit, unchecked=OPTIONS_BY_VARIABLE)
    return None


def read_settings(service: Service | None, file: SettingsFile) -> Settings:
    """Return the settings that the `file` gives the `service`, or if there is none, just those in the file. They may be
    invalid."""
    return Settings(read_variables(file.read())) if service is None else service.options


def read_present_settings(service: Service | None, file: SettingsFile, fallback: str | None) -> Settings:
    """Return the settings that the node runs with. For a stopped node, that is `read_settings`, unless there is a
    `fallback` to take the place of a file with a mistake."""
    last_good = None if fallback is None else file.read_fallback()
    text = file.read() if last_good is None else last_good
    if last_good is None:
        saved = read_settings(service, file)
    elif service is None:
        saved = Settings(read_variables(last_good))
    else:
        saved = read_service(service.settings["Id"]).options

    variables = dict(saved)
    for edit in find_edits(service, file, text):
        variables.pop(edit.option.env_var, None)
        if edit.old:
            variables[edit.option.env_var] = edit.old
    return Settings(variables)


def find_edits(service: Service | None, file: SettingsFile, text: str) -> list[Change]:
    """Return how the `text` of the file differs from what the node runs with, or nothing if it isn't running."""
    if file.instance is None:
        return []
    if service is None:
        in_force = Settings(read_variables(read_in_force(file.instance) or ""))
        is_running = find_helper(in_force.get_text("interface")) is not None
    else:
        is_running = service.is_running
    return list_edits(file.instance, text) if is_running else []


def refuse_overridden(service: Service, file: SettingsFile, changes: Mapping[str, str]) -> None:
    """Check that `file` alone decides the changed settings. Raises CommandError if the agent's or the helper's unit
    doesn't read it, or gets one of them from elsewhere."""
    units = [unit for unit in (service.settings, service.helper) if unit]  # systemd's properties of each unit

    # A variable may also be set by an argument, by a unit's Environment=, or by another environment file.
    set_elsewhere = set(service.arguments)
    for unit in units:
        paths = [os.path.realpath(path) for path in list_environment_files(unit)]
        if file.path not in paths:
            raise CommandError(f"{unit['Id']} does not read {file.path}; see: systemctl cat {unit['Id']}")

        set_elsewhere.update(assignment.partition("=")[0] for assignment in unit["Environment"])
        for path in paths:
            if path != file.path:
                set_elsewhere.update(read_variables(read_text(path)))

    for name, option in SETTABLE.items():
        if option.env_var in changes and option.env_var in set_elsewhere:
            ids = " ".join(unit["Id"] for unit in units)
            raise CommandError(f"{name} is set in a unit or a drop-in; remove it there first: systemctl cat {ids}")
