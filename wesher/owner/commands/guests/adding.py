"""`guest add` and `guest config`.

The private key only exists in this process, so the mesh file gets the new section last, together with the output.
An interrupted run leaves at most a public key that nobody can use, and the next one cuts that off.
"""

from __future__ import annotations

import os
import secrets
import socket
import sys
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from ipaddress import IPv4Address, IPv4Network
from typing import Final

from nacl.public import PrivateKey

from wesher.common.admission.encoding import encode_key
from wesher.common.config.expiry import format_expiry
from wesher.common.config.guests import DOMAIN, parse_guests
from wesher.common.config.options import Contact, is_dns_name
from wesher.common.host.files import write_file
from wesher.common.mesh_file.guests import DEFAULT_GUEST_PORT, GuestEntry, GuestNet
from wesher.common.mesh_file.inventory import Inventory, suggest
from wesher.common.mesh_file.parser import ROUTE_SETTINGS, MeshFile
from wesher.common.output.guest_app import (
    FILE_NAME_RULE,
    AppSettings,
    draw_qr_code_for_terminal,
    is_importable,
    suggest_file_name,
)
from wesher.common.output.messages import CommandError, ProblemFound
from wesher.common.rpc.protocol import Facts
from wesher.common.wire.endpoint import is_private
from wesher.owner import terminal
from wesher.owner.commands import census
from wesher.owner.commands.comparison import list_updates
from wesher.owner.commands.effects import describe_changes
from wesher.owner.commands.guests.endpoints import verify_endpoints
from wesher.owner.commands.guests.keys import GuestKeys
from wesher.owner.commands.invitations import find_public_address
from wesher.owner.commands.rollout import Rollout
from wesher.owner.commands.signing import require_net
from wesher.owner.guests.changes import ServingPlan, can_have_guests
from wesher.owner.guests.conflicts import list_key_conflicts, list_routes
from wesher.owner.guests.expiry import find_expiry_problem
from wesher.owner.guests.history import GuestHistory
from wesher.owner.guests.subnets import select_guest_routes
from wesher.owner.local.editor import Editor
from wesher.owner.local.project import Project, list_logins, select_logins
from wesher.owner.local.repository import is_in_repository
from wesher.owner.remote.session import read_facts, uninterrupted
from wesher.owner.remote.ssh import Host
from wesher.owner.terminal import noting

_POOLS: Final = tuple(map(IPv4Network, ("10.63.0.0/16", "172.27.0.0/16", "192.168.192.0/20")))
"""In order of preference. Docker takes parts of the last two on a host with many networks."""

_PREFIX_LENGTH: Final = 22  # no address is used twice, so there must be room for years of lost phones

_ADDED_ANYWAY: Final = "{} has been added all the same, and its configuration stays valid."


@dataclass(frozen=True, slots=True, kw_only=True)
class NewGuest:
    """The arguments of `guest add`."""

    name: str
    via: str
    endpoint: Contact | None
    net: IPv4Network | None
    has_names: bool
    has_exit: bool
    expires_at: int | None
    public_key: bytes | None
    output: str
    is_file_only: bool


def add_guest(project: Project, new: NewGuest, *, yes: bool) -> None:
    """Add a guest to the mesh file and, unless it `is_file_only`, to the nodes, and show its configuration once.

    Raises CommandError, or ProblemFound if the guest has been added, but its endpoint is dead.
    """
    before = project.read_trusted()
    via = _check_arguments(before, new)
    _check_output(project, new)
    key = PrivateKey.generate()
    public_key = new.public_key or bytes(key.public_key)
    private_key = "" if new.public_key else encode_key(bytes(key))

    with project.open_session() as session:
        session.log_in(list_logins(before.inventory))
        facts = session.survey()
        session.require([via], "nothing was changed")
        _check_is_no_member(new.name, facts)

        served = before.inventory.guest_nets.get(via)
        if served is None:
            net = new.net or _choose_net(before, via, facts)
            served = GuestNet(net, new.endpoint or _find_endpoint(session.hosts[via], facts[via]))
        address = _choose_address(served.net, before.inventory, facts)
        entry = GuestEntry(via, public_key, address, new.has_names, new.has_exit, new.expires_at)
        after = project.read_trusted(partial(Editor.add_guest, name=new.name, entry=entry, served=served))
        _format(new, _make_settings(after, new.name, private_key, public_key))  # the terminal may be too narrow
        _advise(new.name, before, after, facts)

        addition = _Addition(project, new, Rollout.of_edit(project, session, before, after), private_key)
        if new.is_file_only:
            addition.write(before, facts, yes=yes)
        else:
            addition.apply(yes=yes)


def _advise(name: str, before: MeshFile, after: MeshFile, facts: Mapping[str, Facts]) -> None:
    """Point out what the user may regret later, while there is still time to decline."""
    nodes = census.list_names(census.list_running(facts).values(), after.inventory)
    if not any(guest.name == name for node in nodes for guest in after.select_guests(node)):
        terminal.warn(f"no node admits {name}, so it reaches no port until you add it to a rule or a group")

    via = after.inventory.guests[name].via
    host = after.inventory.guest_nets[via].endpoint.host
    if via not in before.inventory.guest_nets and not is_dns_name(host):
        terminal.say(
            f"Every device will connect to {host}. Unless you can move that address to another machine, pass a DNS "
            f"name to --endpoint, or losing {via} would mean editing them all."
        )


@dataclass(frozen=True, slots=True)
class _Addition:
    """A guest that is in the rollout's file, but not yet on disk. `private_key` is "" if the device has its own."""

    project: Project
    new: NewGuest
    rollout: Rollout
    private_key: str = field(repr=False)

    @property
    def _file(self) -> MeshFile:
        return self.rollout.file

    @property
    def _entry(self) -> GuestEntry:
        return self._file.inventory.guests[self.new.name]

    @property
    def _served(self) -> GuestNet:
        return self._file.inventory.guest_nets[self._entry.via]

    def apply(self, *, yes: bool) -> None:
        """Change the nodes, and then the file. Raises CommandError or ProblemFound."""
        rollout, via = self.rollout, self._entry.via
        rollout.prepare()
        opened = rollout.confirm((), yes=yes)
        with noting(f"{self.new.name} is not in {self.project.path} yet. Run the same command again."):
            rollout.carry_out(opened)
            rollout.session.require([via], "stopped")
        terminal.show_remarks()
        rollout.show_members(on_stderr=True)

        self._hand_out(rollout.facts)
        with noting(_ADDED_ANYWAY.format(self.new.name)):
            is_reachable = verify_endpoints(rollout.session, self._file.inventory, [via])
            rollout.require_match()
            if not is_reachable:
                raise ProblemFound

    def write(self, before: MeshFile, facts: Mapping[str, Facts], *, yes: bool) -> None:
        """Change only the file. Raises CommandError or ProblemFound."""
        new, via = self.new, self._entry.via
        interface = facts[via].guest_interface
        has_key = self._served.key is not None or interface is not None
        if not has_key and (new.output or not new.public_key):
            raise CommandError(
                f"{via} only gets its key with its first guest, so there is no configuration yet; add this one "
                "without --no-apply, or with --public-key and no --output"
            )
        self._check_is_applicable(facts)

        nodes = census.list_names(census.list_running(facts).values(), self._file.inventory)
        shown = describe_changes(dict(list_updates(before, self._file)), self._file, nodes)
        terminal.confirm(f"Add {new.name} to {self.project.path}?", *shown, is_given=yes, no="nothing was changed")

        if not has_key:
            self._save(None, "")
            _say_next_steps(new, via, self._served, has_configuration=False)
            return

        self._hand_out(facts)
        if interface and interface.is_from_file and not interface.is_dormant:
            with noting(_ADDED_ANYWAY.format(new.name)):
                if not verify_endpoints(self.rollout.session, self._file.inventory, [via]):
                    raise ProblemFound

    def _check_is_applicable(self, facts: Mapping[str, Facts]) -> None:
        """Raise CommandError if `apply` would refuse the file."""
        inventory, via = self._file.inventory, self._entry.via
        history = GuestHistory.pool(facts, self.project.list_revoked_guests(inventory))
        if witness := history.find_witness(self._entry):
            raise CommandError(f"according to {witness}, this key was revoked for good; have the device make a new one")
        if conflicts := list(list_key_conflicts(inventory, facts, history)):
            raise CommandError(conflicts[0])
        if problem := find_expiry_problem(inventory, facts[via]):
            raise CommandError(problem)
        if missing := facts[via].missing_guest_programs:
            terminal.quote(via, [missing])

    def _hand_out(self, facts: Mapping[str, Facts]) -> None:
        """Write the guest's section along with the node's key, show the configuration, and keep a copy of that key."""
        via, keys = self._entry.via, self.rollout.keys
        node_key = self._served.key or _get_key(facts[via])
        configuration = _format(self.new, _make_settings(self._file, self.new.name, self.private_key, node_key))
        self._save(self._served.key or _prove_key(keys, facts[via]), configuration)
        _say_next_steps(self.new, via, self._served, has_configuration=True)
        _keep_copy(self.project, keys, via, facts)

    def _save(self, node_key: bytes | None, configuration: str) -> None:
        """Write the file and hand out the configuration, so that Ctrl-C can't come between them."""
        new, served = self.new, self._served._replace(key=node_key)
        with uninterrupted():
            if new.output:
                write_file(os.path.abspath(new.output), configuration.encode(), overwrite=False)
            self.project.edit(partial(Editor.add_guest, name=new.name, entry=self._entry, served=served))
            if configuration and not new.output:
                print(configuration, flush=True)


def _prove_key(keys: GuestKeys, node: Facts) -> bytes | None:
    """Return the public key of the node's guests if it can hand over the private one. Otherwise it could name a key
    that it never had, and later be given our copy of that."""
    public_key = _get_key(node)
    try:
        keys.fetch(public_key, {node.name.raw: node})
    except CommandError as error:
        terminal.warn(f"the file gets no guest-key, because {error}")
        return None
    return public_key


def _keep_copy(project: Project, keys: GuestKeys, via: str, facts: Mapping[str, Facts]) -> None:
    """Save a copy of the guest-key. This comes last, so that the passphrase can't cost a device its configuration."""
    inventory = project.trust_file.read()
    keys.keep_copies(inventory, facts)
    public_key = inventory.guest_nets[via].key
    if keys.copies is None and public_key and keys.is_held(public_key):
        terminal.warn(f"only an owner can keep a copy of the guest-key of {via}; have one run: wesher-owner apply")


def show_config(project: Project, name: str) -> None:
    """Print a guest's configuration, without a private key. Raises CommandError, or ProblemFound if its endpoint is
    dead."""
    file = project.read_trusted()
    if (entry := file.inventory.guests.get(name)) is None:
        raise CommandError(f"the mesh file has no guest {name}{suggest(name, file.inventory.guests)}")
    with project.open_session() as session:
        session.log_in(select_logins(file.inventory, [entry.via]))
        facts = session.one("reading its state", read_facts, entry.via, "its key is unknown")
        if all(one.public_key != entry.public_key for one in facts.guests):
            raise CommandError(f"{entry.via} does not serve {name}; see: wesher-owner plan")
        if ServingPlan.of(file, facts).missing_key:
            raise CommandError(f"{entry.via} does not have the guest-key that is in the file; see: wesher-owner plan")
        terminal.show_verbatim(*_make_settings(file, name, "", _get_key(facts)).format().splitlines())
        if not verify_endpoints(session, file.inventory, [entry.via]):
            raise ProblemFound


def _check_arguments(file: MeshFile, new: NewGuest) -> str:
    """Return the serving node."""
    inventory, name = file.inventory, new.name
    if not can_have_guests(inventory):
        raise CommandError("guests in the file need an owner and IPv4; on a node, see: wesher guest add --help")
    if name in inventory.guests:
        raise CommandError(f"the guest {name} exists already; for a new key, first run: wesher-owner revoke {name}")
    if any(one.title.lower() == name for one in file.sections):
        raise CommandError(f"{name} is the name of a node; choose another, such as {name}-phone")
    if not new.via and len(inventory.guest_nets) != 1:
        raise CommandError("choose a public node to serve the guest, and pass it to --via")
    via, *others = select_logins(inventory, [new.via or next(iter(inventory.guest_nets))])
    if others or inventory.logins[via].wrapper:
        raise CommandError("--via must be a single node that does not run in containers")
    served = inventory.guest_nets.get(via)
    if served and (new.net or served.net, new.endpoint or served.endpoint) != (served.net, served.endpoint):
        raise CommandError(
            f"all guests of {via} have {served.net} at {served.endpoint}; leave out --net and --endpoint, or change "
            "the file"
        )
    return via


def _check_output(project: Project, new: NewGuest) -> None:
    """Redirected output could end up in the repository, or in the log of a CI job."""
    fix = f"pass --output ~/{suggest_file_name(new.name)}"
    if not new.output:
        if not new.public_key and not sys.stdout.isatty():
            raise CommandError(f"the configuration has a private key, so it is only shown on a terminal; {fix}")
        return
    if not new.public_key and is_in_repository(new.output, project.path):
        raise CommandError(f"{new.output} would put a private key into the repository of {project.path}; {fix}")
    if not new.public_key and not is_importable(new.output):  # a file without a key is only copied from
        raise CommandError(f"not every WireGuard app imports {new.output}, as its name must be {FILE_NAME_RULE}; {fix}")
    directory = os.path.dirname(os.path.abspath(new.output))
    if os.path.lexists(new.output):
        raise CommandError(f"{new.output} exists already; choose another --output")
    if not os.path.isdir(directory) or not os.access(directory, os.W_OK):
        raise CommandError(f"{directory} is not a directory that you can write to; choose another --output")


def _check_is_no_member(name: str, facts: Mapping[str, Facts]) -> None:
    if any(one.name.raw.lower() == name for one in census.list_others(census.list_running(facts).values(), ())):
        raise CommandError(f"the mesh has a node called {name}; choose another name")


def _find_endpoint(host: Host, facts: Facts) -> Contact:
    """ssh knows where the node is, unless it gets there through a jump host or a private network."""
    address, name = find_public_address(host), host.configuration.get("hostname", "")
    if not address and not host.proxy and not host.login.is_local:
        with suppress(OSError, UnicodeError):
            if not is_private(found := IPv4Address(socket.gethostbyname(name))):
                address = name if is_dns_name(name) else str(found)
    if not address:
        raise CommandError(
            f"cannot tell where devices reach {host.name}; pass its public address or name to --endpoint"
        )
    return Contact(address, facts.guest_interface.port if facts.guest_interface else DEFAULT_GUEST_PORT)


def _choose_net(file: MeshFile, via: str, facts: Mapping[str, Facts]) -> IPv4Network:
    """An interrupted run may have chosen one already. No node can get us to go outside the pools."""
    inventory, interface = file.inventory, facts[via].guest_interface
    begun = interface and interface.net
    routed = {net for one in facts.values() for name in ROUTE_SETTINGS for net in list_routes(dict(one.settings), name)}
    used = {net for net in routed if net != begun} | {net for one in facts.values() for net in one.networks}
    used |= {net for pattern in file.patterns for net in file.select_subnets(pattern)}
    used |= {require_net(inventory), *(one.net for one in inventory.guest_nets.values())}
    for pool in _POOLS:
        if free := [net for net in pool.subnets(new_prefix=_PREFIX_LENGTH) if not any(map(net.overlaps, used))]:
            return next((net for net in free if net == begun), secrets.choice(free))
    raise CommandError("the mesh uses all the usual ranges; pass an unused one to --net")


def _choose_address(net: IPv4Network, inventory: Inventory, facts: Mapping[str, Facts]) -> IPv4Address:
    """It is random, so that two colleagues rarely choose the same."""
    taken: set[object] = {net[1], *(one.address for one in inventory.guests.values())}
    for own in facts.values():
        taken.update(own.retired.addresses, (one.address for one in own.guests))
        taken.update(guest.address for guest in own.known_guests)
        taken.update(one.address for one in parse_guests(own.running.guests if own.running else ""))
    if not (free := [address for address in net.hosts() if address not in taken]):
        raise CommandError(f"every address in {net} has been used; widen the guest-net in the file, and apply that")
    return secrets.choice(free)


def _get_key(facts: Facts) -> bytes:
    if facts.guest_interface is None:
        raise CommandError(f"{facts.name} has no interface for guests; see: wesher-owner plan")
    return facts.guest_interface.public_key


def _make_settings(file: MeshFile, name: str, private_key: str, peer_key: bytes) -> AppSettings:
    """wg-quick runs commands from this file, so the serving node contributes nothing but its key."""
    entry = file.inventory.guests[name]
    served = file.inventory.guest_nets[entry.via]
    reach = select_guest_routes(file, entry.via)[name]
    name_server = served.net[1] if entry.has_names else None
    return AppSettings(
        private_key, entry.address, encode_key(peer_key), str(served.endpoint), reach, name_server, entry.has_exit
    )


def _format(new: NewGuest, settings: AppSettings) -> str:
    text = settings.format()
    return text if new.output or new.public_key else f"\n{text}{draw_qr_code_for_terminal(text)}"


def _say_next_steps(new: NewGuest, via: str, served: GuestNet, *, has_configuration: bool) -> None:
    if not has_configuration:
        first = f"Once the file is applied, get the device's configuration with: wesher-owner guest config {new.name}"
    elif new.public_key:
        first = f"Copy {new.output or 'this'} into the device's tunnel, and keep its private key."
    elif new.output:
        first = (
            f"Import {new.output} into the WireGuard app, and then delete it. It has the only copy of the private key."
        )
    else:
        first = "Scan this with the WireGuard app. It is shown only once."
    terminal.say(
        first,
        f"The device connects to {served.endpoint}, so that UDP port must be open on {via}.",
        *[f"It knows each node as NAME.{DOMAIN}."] * (new.has_names or new.has_exit),
    )
    if new.expires_at is not None:
        terminal.say(_describe_expiry(new, new.expires_at))
    if new.is_file_only:
        terminal.say(f"No node was changed, so {new.name} can only connect once the file has been applied.")
    else:
        terminal.say(f"To see what it can reach, run: wesher-owner access --from {new.name}")


def _describe_expiry(new: NewGuest, expires_at: int) -> str:
    text = f"Its access expires at {format_expiry(expires_at)}."
    if new.has_exit:
        text += " From then on, the device has no Internet until its tunnel is switched off."
    elif new.has_names:
        text += " From then on, the device has no DNS until its tunnel is switched off."
    return text
