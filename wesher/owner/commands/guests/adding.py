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
from dataclasses import dataclass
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
from wesher.owner.commands.invitations import find_public_address
from wesher.owner.commands.rollout import Rollout
from wesher.owner.commands.signing import require_net
from wesher.owner.guests.changes import can_have_guests
from wesher.owner.guests.conflicts import list_routes
from wesher.owner.guests.expiry import find_expiry_problem
from wesher.owner.guests.history import GuestHistory
from wesher.owner.guests.subnets import select_guest_routes
from wesher.owner.local.editor import Edit, Editor
from wesher.owner.local.project import Project, list_logins, select_logins
from wesher.owner.local.repository import is_in_repository
from wesher.owner.remote.session import Session, read_facts, uninterrupted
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
        served = before.inventory.guest_nets.get(via) or GuestNet(
            new.net or _choose_net(before, via, facts), new.endpoint or _find_endpoint(session.hosts[via], facts[via])
        )
        address = _choose_address(served.net, before.inventory, facts)
        entry = GuestEntry(via, public_key, address, new.has_names, new.has_exit, new.expires_at)
        edit = partial(Editor.add_guest, name=new.name, entry=entry, served=served)
        file = project.read_trusted(edit)

        def format_configuration(hub: Facts) -> str:
            return _format(new, _make_settings(file, new.name, private_key, _get_key(hub)))

        _format(new, _make_settings(file, new.name, private_key, public_key))  # the terminal may be too narrow
        names = census.list_names(census.list_running(facts).values(), file.inventory)
        if not any(new.name == guest.name for node in names for guest in file.select_guests(node)):
            terminal.warn(f"no node admits {new.name}, so it reaches no port until you add it to a rule or a group")

        if new.is_file_only:
            _confirm_for_file(project, new, before, file, facts, yes=yes)
            has_key = facts[via].guest_interface is not None
            _save(project, new, edit, format_configuration(facts[via]) if has_key else "")
            _say_next_steps(new, via, served, has_configuration=has_key)
            interface = facts[via].guest_interface
            if interface and interface.is_from_file and not interface.is_dormant:
                with noting(_ADDED_ANYWAY.format(new.name)):
                    _require_endpoint(session, file, via)
            return

        rollout = Rollout.of_edit(project, session, before, file)
        rollout.prepare()
        opened = rollout.confirm((), yes=yes)
        with noting(f"{new.name} is not in {project.path} yet. Run the same command again."):
            rollout.carry_out(opened)
            session.require([via], "stopped")
            text = format_configuration(rollout.facts[via])
        terminal.show_remarks()
        rollout.show_members(on_stderr=True)
        _save(project, new, edit, text)
        _say_next_steps(new, via, served, has_configuration=True)
        with noting(_ADDED_ANYWAY.format(new.name)):
            is_reachable = verify_endpoints(session, file.inventory, [via])
            rollout.require_match()
            if not is_reachable:
                raise ProblemFound


def _require_endpoint(session: Session, file: MeshFile, via: str) -> None:
    """Test the node's endpoint, and raise ProblemFound if it is dead. Hand out the configuration first."""
    if not verify_endpoints(session, file.inventory, [via]):
        raise ProblemFound


def _confirm_for_file(
    project: Project, new: NewGuest, before: MeshFile, after: MeshFile, facts: Mapping[str, Facts], *, yes: bool
) -> None:
    """Show what the guest will reach once the file is applied. Raises CommandError unless it can be added that way,
    and the user agrees."""
    entry = after.inventory.guests[new.name]
    if facts[entry.via].guest_interface is None and (new.output or not new.public_key):
        raise CommandError(
            f"{entry.via} only gets its key with its first guest, so there is no configuration yet; add this one "
            "without --no-apply, or with --public-key and no --output"
        )
    if witness := GuestHistory.pool(facts, project.list_revoked_guests(after.inventory)).find_witness(entry):
        raise CommandError(f"according to {witness}, this key was revoked for good; have the device make a new one")
    if problem := find_expiry_problem(after.inventory, facts[entry.via]):
        raise CommandError(problem)
    if missing := facts[entry.via].missing_guest_programs:
        terminal.quote(entry.via, [missing])

    names = census.list_names(census.list_running(facts).values(), after.inventory)
    shown = describe_changes(dict(list_updates(before, after)), after, names)
    terminal.confirm(f"Add {new.name} to {project.path}?", *shown, is_given=yes, no="nothing was changed")


def _save(project: Project, new: NewGuest, edit: Edit, configuration: str) -> None:
    """Write the guest's section, and hand out its configuration."""
    with uninterrupted():
        if new.output:
            write_file(os.path.abspath(new.output), configuration.encode(), overwrite=False)
        project.edit(edit)
        if configuration and not new.output:
            print(configuration, flush=True)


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
        terminal.show_verbatim(*_make_settings(file, name, "", _get_key(facts)).format().splitlines())
        _require_endpoint(session, file, entry.via)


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
    if served and (new.net or served.net, new.endpoint or served.endpoint) != served:
        raise CommandError(f"all guests of {via} have {served}; leave out --net and --endpoint, or change the file")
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
    net, endpoint = file.inventory.guest_nets[entry.via]
    reach, name_server = select_guest_routes(file, entry.via)[name], net[1] if entry.has_names else None
    return AppSettings(
        private_key, entry.address, encode_key(peer_key), str(endpoint), reach, name_server, entry.has_exit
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
