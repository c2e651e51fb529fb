"""`guest add`: put a device into the mesh file, apply that edit, and hand out the device's configuration.

The private key only exists in this process, so the mesh file gets the new section last, together with the output.
An interrupted run leaves at most a public key that nobody can use, and the next run cuts that off.

The hub's key is its guest-key, by which the devices know it. A hub's `GuestNet` is what the file says about all its
guests: their network, the endpoint that they connect to, and possibly the public half of that key.
"""

from __future__ import annotations

import os
import secrets
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from ipaddress import IPv4Network
from typing import Final

from nacl.public import PrivateKey

from wesher.common.admission.encoding import encode_key
from wesher.common.config.expiry import format_expiry
from wesher.common.config.guests import DOMAIN
from wesher.common.config.options import Contact, is_dns_name
from wesher.common.host import clock
from wesher.common.host.deadlines import describe_deadline
from wesher.common.host.files import write_file
from wesher.common.mesh_file.guests import GuestEntry, GuestNet
from wesher.common.mesh_file.inventory import Inventory
from wesher.common.mesh_file.parser import MeshFile
from wesher.common.output.guest_app import (
    FILE_NAME_RULE,
    AppSettings,
    draw_qr_code_for_terminal,
    is_importable,
    suggest_file_name,
)
from wesher.common.output.messages import CommandError, ProblemFound
from wesher.common.rpc.protocol import Facts
from wesher.owner import terminal
from wesher.owner.changes.addresses import list_free_addresses, list_free_nets
from wesher.owner.changes.comparison import compare_nodes
from wesher.owner.changes.conflicts import list_key_conflicts
from wesher.owner.changes.nodes import NodeChange
from wesher.owner.fleet.drift import predict_settings
from wesher.owner.fleet.fleet import Fleet, OwnRecords
from wesher.owner.fleet.guests import can_have_guests, find_expiry_problem
from wesher.owner.local.editor import Editor
from wesher.owner.local.key_copies import KeyCopies
from wesher.owner.local.project import Project, list_logins, select_logins
from wesher.owner.local.repository import is_in_repository
from wesher.owner.remote.session import Session, uninterrupted
from wesher.owner.remote.ssh import Host
from wesher.owner.rollout.guest_keys import GuestKeys
from wesher.owner.rollout.opening import confirm_opening_to_guests
from wesher.owner.rollout.rollout import Rollout
from wesher.owner.rollout.signing import require_net
from wesher.owner.survey.endpoints import find_endpoint, is_inside_mesh, verify_endpoints
from wesher.owner.terminal import noting
from wesher.owner.views.effects import describe_changes
from wesher.owner.views.guest_config import get_hub_key, make_app_settings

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
    may_open: Sequence[str]


def add_guest(project: Project, new: NewGuest, *, yes: bool) -> None:
    """Add a guest to the mesh file and, unless it `is_file_only`, to the nodes, and show its configuration once.

    Raises CommandError if an argument is unusable, the user declines, or a node fails. Raises ProblemFound if the guest
    has been added, but its endpoint is dead.
    """
    before = project.read_trusted()
    if not can_have_guests(before.inventory):
        raise CommandError("guests in the file need an owner and IPv4; on a node, see: wesher guest add --help")
    if new.name in before.inventory.guests:
        raise CommandError(
            f"the guest {new.name} exists already; for a new key, first run: wesher-owner revoke {new.name}"
        )
    if any(section.title.lower() == new.name for section in before.sections):
        raise CommandError(f"{new.name} is the name of a node; choose another, such as {new.name}-phone")
    hub = _choose_hub(before.inventory, new)
    _check_output(project, new)

    generated_key = PrivateKey.generate()
    public_key = new.public_key or bytes(generated_key.public_key)
    private_key = "" if new.public_key else encode_key(bytes(generated_key))

    with project.open_session() as session:
        session.log_in(list_logins(before.inventory))
        revoked_guests = project.list_revoked_guests(before.inventory)
        facts = session.survey(with_statements=True)
        fleet = Fleet(file=before, now=clock.wall(), facts=facts, own=OwnRecords(revoked_guests=revoked_guests))
        session.require([hub], "nothing was changed")
        if any(name.lower() == new.name for name in fleet.seen):
            raise CommandError(f"the mesh has a node called {new.name}; choose another name")

        after = _draft_file_with_guest(project, fleet, new, public_key, session.hosts[hub])
        # Format a trial configuration and discard it, so that we fail now if the terminal is too narrow for the QR
        # code. The guest's public key stands in for the hub's, which may not exist yet.
        _format_configuration(new, make_app_settings(after, new.name, private_key, hub_key=public_key))

        # Point out what the user may regret later, while there is still time to decline.
        if not any(new.name in after.select_policy(node).guest_names for node in fleet.names):
            terminal.warn(f"no node admits {new.name}, so it reaches no port until you add it to a rule or a group")
        host = after.inventory.guest_nets[hub].endpoint.host
        if hub not in before.inventory.guest_nets and not is_dns_name(host):
            terminal.say(
                f"Every device will connect to {host}. Unless you can move that address to another machine, pass a DNS "
                f"name to --endpoint, or losing {hub} would mean editing them all."
            )

        if new.expires_at is not None:
            terminal.say(f"The access of {new.name} will last until {describe_deadline(new.expires_at)}.")

        addition = _Addition(project, session, new, after, hub, private_key)
        if new.is_file_only:
            addition.write(fleet, yes=yes)
        else:
            addition.apply(fleet, yes=yes)


def _draft_file_with_guest(project: Project, fleet: Fleet, new: NewGuest, public_key: bytes, hub: Host) -> MeshFile:
    """Return the fleet's file with the guest in it, without writing that to disk.

    This chooses the guest's address and, for the hub's first guest, its guest-net and endpoint. The address and the
    guest-net are random, so that two colleagues rarely choose the same. Raises CommandError if no address or guest-net
    is free, or if the endpoint is unknown or lies inside the mesh.
    """
    inventory = fleet.inventory
    guest_net = inventory.guest_nets.get(hub.name)
    if guest_net is None:
        free_nets = [new.net] if new.net else list_free_nets(fleet.file, hub.name, fleet.facts)
        if not free_nets:
            raise CommandError("the mesh uses all the usual ranges; pass an unused one to --net")
        record = project.key.read_record(require_net(inventory))  # it may have the hub's address from an earlier --at
        endpoint = new.endpoint or find_endpoint(hub, fleet.facts[hub.name], record)
        guest_net = GuestNet(secrets.choice(free_nets), endpoint)
    if is_inside_mesh(guest_net.endpoint, inventory):
        raise CommandError(
            f"the endpoint {guest_net.endpoint} is inside the mesh, where no device reaches it; use the public "
            f"address or name of {hub.name}"
        )

    free_addresses = list_free_addresses(guest_net.net, inventory, fleet.facts)
    if not free_addresses:
        raise CommandError(
            f"every address in {guest_net.net} has been used; widen the guest-net in the file, and apply that"
        )
    entry = GuestEntry(
        via=hub.name,
        public_key=public_key,
        address=secrets.choice(free_addresses),
        has_names=new.has_names,
        has_exit=new.has_exit,
        expires_at=new.expires_at,
    )
    # Read the file again, with the edit made in memory only.
    return project.read_trusted(partial(Editor.add_guest, name=new.name, entry=entry, served=guest_net))


@dataclass(frozen=True, slots=True)
class _Addition:
    """Adds the `new` guest, either to the nodes and the mesh file (`apply`), or to the mesh file alone (`write`).

    `file` is the mesh file with the guest in it, which isn't on disk yet. `private_key` is the key that we have
    generated for the guest, or "" if the device has its own.
    """

    project: Project
    session: Session
    new: NewGuest
    file: MeshFile
    hub: str
    private_key: str = field(repr=False)

    @property
    def _entry(self) -> GuestEntry:
        return self.file.inventory.guests[self.new.name]

    @property
    def _guest_net(self) -> GuestNet:
        return self.file.inventory.guest_nets[self.hub]

    def apply(self, fleet: Fleet, *, yes: bool) -> None:
        """Add the guest to the nodes, and then to the file, and hand out its configuration.

        Raises CommandError if the user declines or a node fails, or ProblemFound if the endpoint is dead.
        """
        rollout = Rollout.prepare_edit(self.project, self.session, fleet.file, self.file, known_facts=fleet.facts)
        nodes_losing_filtering = rollout.confirm(may_open=self.new.may_open, yes=yes)
        with noting(f"{self.new.name} is not in {self.project.path} yet. Run the same command again."):
            rollout.carry_out(nodes_losing_filtering)
            self.session.require([self.hub], "stopped")
        terminal.show_remarks()
        rollout.show_members(on_stderr=True)  # standard output is for the configuration

        self._hand_out_configuration(rollout.keys, rollout.facts)
        with noting(_ADDED_ANYWAY.format(self.new.name)):
            # A node that still differs from the file is an error, which takes precedence over a dead endpoint.
            is_reachable = verify_endpoints(self.session, self.file.inventory, [self.hub])
            rollout.require_match()
            if not is_reachable:
                raise ProblemFound

    def write(self, fleet: Fleet, *, yes: bool) -> None:
        """Save the guest in the mesh file, but on no node. If the hub's key is known, also hand out the configuration.

        Raises CommandError if the user declines or `apply` would refuse, or ProblemFound if the endpoint is dead.
        """
        new = self.new
        inventory = self.file.inventory
        hub_facts = fleet.facts[self.hub]
        interface = hub_facts.guest_interface

        # The configuration includes the hub's key. It can't wait if the user has asked for it with --output, or if we
        # have generated the guest's private key, which is stored nowhere else.
        is_hub_key_known = self._guest_net.key is not None or interface is not None
        if (new.output or self.private_key) and not is_hub_key_known:
            raise CommandError(
                f"{self.hub} only gets its key with its first guest, so there is no configuration yet; add this one "
                "without --no-apply, or with --public-key and no --output"
            )

        # Refuse what `apply` would. If the hub merely lacks programs, there is still time to install them.
        if source_of_revocation := fleet.guest_history.find_witness(self._entry):
            raise CommandError(
                f"according to {source_of_revocation}, this key was revoked for good; have the device make a new one"
            )
        key_conflict = next(list_key_conflicts(inventory, fleet.facts, fleet.guest_history), "")
        if error := key_conflict or find_expiry_problem(inventory, hub_facts):
            raise CommandError(error)
        terminal.quote(self.hub, [hub_facts.missing_guest_programs])

        changes = describe_changes(compare_nodes(fleet.file, self.file), self.file, fleet.names)
        terminal.confirm(f"Add {new.name} to {self.project.path}?", *changes, is_given=yes, no="nothing was changed")

        # A node without access rules would open every port to its first guest, which takes a separate consent.
        opened_nodes = []
        for name, node in fleet.facts.items():
            if NodeChange.between(node.saved_settings, predict_settings(self.file, node)).opens_to_guests:
                opened_nodes.append(name)
        confirm_opening_to_guests(opened_nodes, new.may_open, yes=yes)

        if not is_hub_key_known:
            self._save(hub_key=None, configuration="")
            return
        self._hand_out_configuration(GuestKeys(self.session, KeyCopies.find(self.project.key, inventory)), fleet.facts)

        # The endpoint can only be tested if the hub serves the file's guests already.
        if interface and interface.is_from_file and not interface.is_dormant:
            with noting(_ADDED_ANYWAY.format(new.name)):
                if not verify_endpoints(self.session, inventory, [self.hub]):
                    raise ProblemFound

    def _hand_out_configuration(self, keys: GuestKeys, facts: Mapping[str, Facts]) -> None:
        """Save the guest and its hub's public key in the mesh file, and hand out the device's configuration. Then, if
        the user is an owner, keep a copy of the hub's private key on this computer."""
        hub_key = self._guest_net.key or get_hub_key(facts[self.hub])
        settings = make_app_settings(self.file, self.new.name, self.private_key, hub_key)
        configuration = _format_configuration(self.new, settings)

        # Before its public key goes into the file, the hub must prove that it has the private key, by handing it over.
        # A hostile hub could otherwise report another hub's public key, and later be sent our copy of the private one.
        key_for_file: bytes | None = hub_key
        if self._guest_net.key is None:
            try:
                keys.fetch_into_memory(hub_key, {self.hub: facts[self.hub]})
            except CommandError as error:
                terminal.warn(f"the file gets no guest-key, because {error}")
                key_for_file = None
        self._save(key_for_file, configuration)

        # The copy comes last, so that trouble with the owner's passphrase can't cost the device its configuration.
        trusted_inventory = self.project.trust_file.read()
        keys.keep_copies(trusted_inventory, facts)
        is_owner = keys.copies is not None
        has_private_key_in_memory = key_for_file and keys.is_held(key_for_file)
        if has_private_key_in_memory and not is_owner:
            terminal.warn(
                f"only an owner can keep a copy of the guest-key of {self.hub}; have one run: wesher-owner apply"
            )

    def _save(self, hub_key: bytes | None, configuration: str) -> None:
        """Write the guest into the mesh file, hand out its `configuration`, and tell the user how to set up the device.

        `hub_key` is the public guest-key to put into the file, if any. The `configuration` is "" if the hub has no key
        yet.
        """
        new = self.new
        guest_net = self._guest_net._replace(key=hub_key)
        with uninterrupted():  # Ctrl-C must not come between the file and the configuration
            if new.output:
                write_file(os.path.abspath(new.output), configuration.encode(), overwrite=False)
            self.project.edit(partial(Editor.add_guest, name=new.name, entry=self._entry, served=guest_net))
            if configuration and not new.output:
                print(configuration, flush=True)

        if not configuration:
            setup = (
                f"Once the file is applied, get the device's configuration with: wesher-owner guest config {new.name}"
            )
        elif new.public_key:
            setup = f"Copy {new.output or 'this'} into the device's tunnel, and keep its private key."
        elif new.output:
            setup = (
                f"Import {new.output} into the WireGuard app, and then delete it. It has the only copy of the private "
                "key."
            )
        else:
            setup = "Scan this with the WireGuard app. It is shown only once."
        terminal.say(
            setup, f"The device connects to {guest_net.endpoint}, so that UDP port must be open on {self.hub}."
        )
        if new.has_names or new.has_exit:
            terminal.say(f"It knows each node as NAME.{DOMAIN}.")

        if new.expires_at is not None:
            text = f"Its access expires at {format_expiry(new.expires_at)}."
            if new.has_exit or new.has_names:
                lost = "Internet" if new.has_exit else "DNS"
                text += f" From then on, the device has no {lost} until its tunnel is switched off."
            terminal.say(text)

        if new.is_file_only:
            terminal.say(f"No node was changed, so {new.name} can only connect once the file has been applied.")
        else:
            terminal.say(f"To see what it can reach, run: wesher-owner access --from {new.name}")


def _choose_hub(inventory: Inventory, new: NewGuest) -> str:
    """Return the node that is to serve the guest: the one in --via, or else the only one that has a guest-net.

    Raises CommandError if there is no such node, if it can't serve guests, or if it already has a guest-net or an
    endpoint other than those in --net and --endpoint.
    """
    if new.via:
        word = new.via
    elif len(inventory.guest_nets) == 1:
        [word] = inventory.guest_nets
    else:
        raise CommandError("choose a public node to serve the guest, and pass it to --via")

    hub, *further_matches = select_logins(inventory, [word])  # the word may be a pattern or a group
    if further_matches or inventory.logins[hub].wrapper:  # only a login into a container has a wrapper
        raise CommandError("--via must be a single node that does not run in containers")

    guest_net = inventory.guest_nets.get(hub)
    if guest_net is None:
        return hub
    has_other_net = new.net and new.net != guest_net.net
    has_other_endpoint = new.endpoint and new.endpoint != guest_net.endpoint
    if has_other_net or has_other_endpoint:
        raise CommandError(
            f"all guests of {hub} have {guest_net.net} at {guest_net.endpoint}; leave out --net and --endpoint, or "
            "change the file"
        )
    return hub


def _check_output(project: Project, new: NewGuest) -> None:
    """Raise CommandError if the device's configuration can't be written where the user wants it, or if its private key
    would leak there."""
    has_private_key = not new.public_key
    fix = f"pass --output ~/{suggest_file_name(new.name)}"
    if not new.output:
        # Redirected output could end up in the repository, or in the log of a CI job.
        if has_private_key and not sys.stdout.isatty():
            raise CommandError(f"the configuration has a private key, so it is only shown on a terminal; {fix}")
        return

    if has_private_key and is_in_repository(new.output, project.path):
        raise CommandError(f"{new.output} would put a private key into the repository of {project.path}; {fix}")
    # A file with a private key is imported by an app, so its name matters. Other files are copied from by hand.
    if has_private_key and not is_importable(new.output):
        raise CommandError(f"not every WireGuard app imports {new.output}, as its name must be {FILE_NAME_RULE}; {fix}")

    directory = os.path.dirname(os.path.abspath(new.output))
    if os.path.lexists(new.output):
        raise CommandError(f"{new.output} exists already; choose another --output")
    if not os.path.isdir(directory) or not os.access(directory, os.W_OK):
        raise CommandError(f"{directory} is not a directory that you can write to; choose another --output")


def _format_configuration(new: NewGuest, settings: AppSettings) -> str:
    """Return the configuration as text, with a QR code if it has the private key and goes to the terminal."""
    text = settings.format()
    if new.output or new.public_key:
        return text
    return f"\n{text}{draw_qr_code_for_terminal(text)}"
