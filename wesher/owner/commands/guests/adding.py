"""`guest add` and `guest config`.

The private key only exists in this process, so the mesh file gets the new section last, together with the output.
An interrupted run leaves at most a public key that nobody can use, and the next one cuts that off.
"""

from __future__ import annotations

import os
import secrets
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from ipaddress import IPv4Address, IPv4Network
from typing import Final

from nacl.public import PrivateKey

from privhelper.addressing import Address, Network
from wesher.common.admission.encoding import encode_key
from wesher.common.config.expiry import format_expiry
from wesher.common.config.guests import DOMAIN, parse_guests
from wesher.common.config.options import Contact, is_dns_name
from wesher.common.host.files import write_file
from wesher.common.mesh_file.guests import GuestEntry, GuestNet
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
from wesher.owner import terminal
from wesher.owner.changes.conflicts import list_key_conflicts, list_routes
from wesher.owner.changes.hubs import ServingPlan
from wesher.owner.commands.comparison import list_updates
from wesher.owner.fleet import census
from wesher.owner.fleet.guest_history import GuestHistory
from wesher.owner.fleet.guest_routes import select_guest_routes
from wesher.owner.fleet.guests import can_have_guests, find_expiry_problem
from wesher.owner.local.editor import Editor
from wesher.owner.local.project import Project, list_logins, select_logins
from wesher.owner.local.repository import is_in_repository
from wesher.owner.remote.session import read_facts, uninterrupted
from wesher.owner.remote.ssh import Host
from wesher.owner.rollout.guest_keys import GuestKeys
from wesher.owner.rollout.rollout import Rollout
from wesher.owner.rollout.signing import require_net
from wesher.owner.survey.endpoints import find_endpoint, is_inside_mesh, verify_endpoints
from wesher.owner.terminal import noting
from wesher.owner.views.effects import Update, confirm_opening_to_guests, describe_changes

_POOLS: Final = (IPv4Network("10.63.0.0/16"), IPv4Network("172.27.0.0/16"), IPv4Network("192.168.192.0/20"))
"""Where a new guest-net comes from, in order of preference. Docker takes parts of the last two on a host with many
networks."""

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
    may_open: Sequence[str]


def add_guest(project: Project, new: NewGuest, *, yes: bool) -> None:
    """Add a guest to the mesh file and, unless it `is_file_only`, to the nodes, and show its configuration once.

    Raises CommandError if an argument is unusable, the user declines, or a node fails. Raises ProblemFound if the guest
    has been added, but its endpoint is dead.
    """
    before = project.read_trusted()
    _check_can_add(before, new.name)
    via = _choose_serving_node(before.inventory, new)
    _check_output(project, new)
    public_key, private_key = _choose_keys(new)

    with project.open_session() as session:
        session.log_in(list_logins(before.inventory))
        facts = session.survey()
        session.require([via], "nothing was changed")
        _check_is_no_member(new.name, facts)

        after = _add_section(project, before, new, public_key, session.hosts[via], facts)
        # Format a trial configuration and discard it, so that we fail now if the terminal is too narrow for the QR
        # code. The guest's public key stands in for the node's, which may not exist yet.
        _format(new, _make_settings(after, new.name, private_key, peer_key=public_key))
        _advise(new.name, before, after, facts)

        rollout = Rollout.of_edit(project, session, before, after)
        addition = _Addition(project, new, rollout, private_key)
        if new.is_file_only:
            addition.write(before, facts, yes=yes)
        else:
            addition.apply(yes=yes)


def _choose_keys(new: NewGuest) -> tuple[bytes, str]:
    """Return the guest's public key, and its encoded private key, which is "" if the device has made its own."""
    generated_key = PrivateKey.generate()
    if new.public_key:
        return new.public_key, ""
    return bytes(generated_key.public_key), encode_key(bytes(generated_key))


def _add_section(
    project: Project, before: MeshFile, new: NewGuest, public_key: bytes, via: Host, facts: Mapping[str, Facts]
) -> MeshFile:
    """Return the mesh file with the guest in it, without writing that to disk.

    This chooses the guest's address and, for the first guest of the node `via`, that node's guest-net and endpoint.
    """
    served = before.inventory.guest_nets.get(via.name)
    if served is None:
        net = new.net or _choose_net(before, via.name, facts)
        record = project.key.read_record(require_net(before.inventory))
        endpoint = new.endpoint or find_endpoint(via, facts[via.name], record)
        served = GuestNet(net, endpoint)
    if is_inside_mesh(served.endpoint, before.inventory):
        raise CommandError(
            f"the endpoint {served.endpoint} is inside the mesh, where no device reaches it; use the public address or "
            f"name of {via.name}"
        )

    entry = GuestEntry(
        via=via.name,
        public_key=public_key,
        address=_choose_address(served.net, before.inventory, facts),
        has_names=new.has_names,
        has_exit=new.has_exit,
        expires_at=new.expires_at,
    )
    return project.read_trusted(partial(Editor.add_guest, name=new.name, entry=entry, served=served))


def _advise(name: str, before: MeshFile, after: MeshFile, facts: Mapping[str, Facts]) -> None:
    """Point out what the user may regret later, while there is still time to decline."""
    nodes = census.list_names(census.list_running(facts).values(), after.inventory)
    if not any(_is_admitted(name, node, after) for node in nodes):
        terminal.warn(f"no node admits {name}, so it reaches no port until you add it to a rule or a group")

    via = after.inventory.guests[name].via
    host = after.inventory.guest_nets[via].endpoint.host
    if via not in before.inventory.guest_nets and not is_dns_name(host):
        terminal.say(
            f"Every device will connect to {host}. Unless you can move that address to another machine, pass a DNS "
            f"name to --endpoint, or losing {via} would mean editing them all."
        )


def _is_admitted(name: str, node: str, file: MeshFile) -> bool:
    return any(guest.name == name for guest in file.select_guests(node))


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
        """Add the guest to the nodes, and then to the file, and hand out its configuration.

        Raises CommandError if the user declines or a node fails, or ProblemFound if the endpoint is dead.
        """
        rollout = self.rollout
        via = self._entry.via
        rollout.prepare()
        opened_nodes = rollout.confirm(self.new.may_open, yes=yes)
        with noting(f"{self.new.name} is not in {self.project.path} yet. Run the same command again."):
            rollout.carry_out(opened_nodes)
            rollout.session.require([via], "stopped")
        terminal.show_remarks()
        rollout.show_members(on_stderr=True)

        self._save_and_hand_out_configuration(rollout.facts)
        with noting(_ADDED_ANYWAY.format(self.new.name)):
            is_reachable = verify_endpoints(rollout.session, self._file.inventory, [via])
            rollout.require_match()
            if not is_reachable:
                raise ProblemFound

    def write(self, before: MeshFile, facts: Mapping[str, Facts], *, yes: bool) -> None:
        """Save the guest in the mesh file, but on no node. If the serving node's key is known, also hand out the
        guest's configuration.

        Raises CommandError if the user declines or `apply` would refuse, or ProblemFound if the endpoint is dead.
        """
        new = self.new
        via = self._entry.via
        interface = facts[via].guest_interface
        is_node_key_known = self._served.key is not None or interface is not None

        # The configuration includes the node's key. It can't wait if the user has asked for it with --output, or if we
        # have generated the guest's private key, which is stored nowhere else.
        has_generated_key = not new.public_key
        needs_configuration_now = new.output or has_generated_key
        if needs_configuration_now and not is_node_key_known:
            raise CommandError(
                f"{via} only gets its key with its first guest, so there is no configuration yet; add this one "
                "without --no-apply, or with --public-key and no --output"
            )
        self._check_is_applicable(facts)
        self._confirm_edit(before, facts, yes=yes)

        if not is_node_key_known:
            self._save(node_key=None, configuration="")
            _say_next_steps(new, via, self._served, has_configuration=False)
            return

        self._save_and_hand_out_configuration(facts)

        # The endpoint can only be tested if the node serves the file's guests already.
        is_serving = interface and interface.is_from_file and not interface.is_dormant
        if is_serving:
            with noting(_ADDED_ANYWAY.format(new.name)):
                if not verify_endpoints(self.rollout.session, self._file.inventory, [via]):
                    raise ProblemFound

    def _confirm_edit(self, before: MeshFile, facts: Mapping[str, Facts], *, yes: bool) -> None:
        """Show what the guest will change once the file is applied. Raises CommandError if the user declines."""
        nodes = census.list_names(census.list_running(facts).values(), self._file.inventory)
        updates = dict(list_updates(before, self._file))
        changes = describe_changes(updates, self._file, nodes)
        question = f"Add {self.new.name} to {self.project.path}?"
        terminal.confirm(question, *changes, is_given=yes, no="nothing was changed")

        opened = []
        for name, node in facts.items():
            settings = dict(node.settings)
            if Update.between(settings, settings | self._file.select(name)).opens_to_guests:
                opened.append(name)
        confirm_opening_to_guests(opened, self.new.may_open, yes=yes)

    def _check_is_applicable(self, facts: Mapping[str, Facts]) -> None:
        """Raise CommandError if `apply` would refuse the file. If the node lacks programs, merely say so."""
        inventory = self._file.inventory
        via = self._entry.via
        history = GuestHistory.pool(facts, self.project.list_revoked_guests(inventory))

        source = history.find_witness(self._entry)  # who says that the guest's key or address is revoked
        if source:
            raise CommandError(f"according to {source}, this key was revoked for good; have the device make a new one")
        conflicts = list(list_key_conflicts(inventory, facts, history))
        if conflicts:
            raise CommandError(conflicts[0])
        expiry_problem = find_expiry_problem(inventory, facts[via])
        if expiry_problem:
            raise CommandError(expiry_problem)

        if facts[via].missing_guest_programs:
            terminal.quote(via, [facts[via].missing_guest_programs])

    def _save_and_hand_out_configuration(self, facts: Mapping[str, Facts]) -> None:
        """Save the guest and its node's key in the mesh file, hand out the configuration, and back up that key."""
        via = self._entry.via
        keys = self.rollout.keys
        node_key = self._served.key or _get_key(facts[via])
        settings = _make_settings(self._file, self.new.name, self.private_key, node_key)
        configuration = _format(self.new, settings)

        key_for_file = self._served.key or _prove_key(keys, facts[via])
        self._save(key_for_file, configuration)
        _say_next_steps(self.new, via, self._served, has_configuration=True)
        _keep_copy(self.project, keys, via, facts)

    def _save(self, node_key: bytes | None, configuration: str) -> None:
        """Write the file and hand out the configuration, so that Ctrl-C can't come between them."""
        new = self.new
        served = self._served._replace(key=node_key)
        with uninterrupted():
            if new.output:
                write_file(os.path.abspath(new.output), configuration.encode(), overwrite=False)
            self.project.edit(partial(Editor.add_guest, name=new.name, entry=self._entry, served=served))
            if configuration and not new.output:
                print(configuration, flush=True)


def _prove_key(keys: GuestKeys, node: Facts) -> bytes | None:
    """Return the public key by which the guests know a node, or None unless it can hand over the private one.

    Without that proof, the node could name a key that it never had, and later be given our copy of that.
    """
    public_key = _get_key(node)
    try:
        keys.fetch_into_memory(public_key, {node.name.raw: node})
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
    """Print a guest's configuration, without a private key.

    Raises CommandError unless its node serves it as the file says, or ProblemFound if its endpoint is dead.
    """
    file = project.read_trusted()
    entry = file.inventory.guests.get(name)
    if entry is None:
        raise CommandError(f"the mesh file has no guest {name}{suggest(name, file.inventory.guests)}")

    with project.open_session() as session:
        session.log_in(select_logins(file.inventory, [entry.via]))
        facts = session.one("reading its state", read_facts, entry.via, "its key is unknown")
        if not any(guest.public_key == entry.public_key for guest in facts.guests):
            raise CommandError(f"{entry.via} does not serve {name}; see: wesher-owner plan")
        if ServingPlan.of(file, facts).missing_key:
            raise CommandError(f"{entry.via} does not have the guest-key that is in the file; see: wesher-owner plan")

        settings = _make_settings(file, name, private_key="", peer_key=_get_key(facts))
        terminal.show_verbatim(*settings.format().splitlines())
        if not verify_endpoints(session, file.inventory, [entry.via]):
            raise ProblemFound


def _check_can_add(file: MeshFile, name: str) -> None:
    """Raise CommandError if the file can't have guests, or has this name already."""
    if not can_have_guests(file.inventory):
        raise CommandError("guests in the file need an owner and IPv4; on a node, see: wesher guest add --help")
    if name in file.inventory.guests:
        raise CommandError(f"the guest {name} exists already; for a new key, first run: wesher-owner revoke {name}")
    if any(section.title.lower() == name for section in file.sections):
        raise CommandError(f"{name} is the name of a node; choose another, such as {name}-phone")


def _choose_serving_node(inventory: Inventory, new: NewGuest) -> str:
    """Return the node in --via, or else the only one that has a guest-net.

    Raises CommandError if there is no such node, it can't serve guests, or it does so with another net or endpoint.
    """
    if new.via:
        word = new.via
    elif len(inventory.guest_nets) == 1:
        [word] = inventory.guest_nets
    else:
        raise CommandError("choose a public node to serve the guest, and pass it to --via")

    via, *further_matches = select_logins(inventory, [word])
    if further_matches or inventory.logins[via].wrapper:
        raise CommandError("--via must be a single node that does not run in containers")

    served = inventory.guest_nets.get(via)
    if served is None:
        return via
    has_other_net = new.net and new.net != served.net
    has_other_endpoint = new.endpoint and new.endpoint != served.endpoint
    if has_other_net or has_other_endpoint:
        raise CommandError(
            f"all guests of {via} have {served.net} at {served.endpoint}; leave out --net and --endpoint, or change "
            "the file"
        )
    return via


def _check_output(project: Project, new: NewGuest) -> None:
    """Raise CommandError if the configuration can't go where the user wants it, or its private key would leak there."""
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


def _check_is_no_member(name: str, facts: Mapping[str, Facts]) -> None:
    members = census.list_others(census.list_running(facts).values(), ())
    if any(member.name.raw.lower() == name for member in members):
        raise CommandError(f"the mesh has a node called {name}; choose another name")


def _choose_net(file: MeshFile, via: str, facts: Mapping[str, Facts]) -> IPv4Network:
    """Return an unused network for the guests of the node `via`, at random. Raises CommandError if there is none.

    The network comes from the first pool that has room. If an interrupted run has already given the node one of that
    pool's free networks, that one is returned. Any other network that the node reports is ignored, so that the node
    can't make us choose one outside the pools.
    """
    interface = facts[via].guest_interface
    present_net = interface.net if interface else None
    used_nets = _list_used_nets(file, facts, present_net)

    for pool in _POOLS:
        free_nets = _list_free_nets(pool, used_nets)
        for net in free_nets:
            if net == present_net:  # left by an interrupted run
                return net
        if free_nets:
            return secrets.choice(free_nets)
    raise CommandError("the mesh uses all the usual ranges; pass an unused one to --net")


def _list_used_nets(file: MeshFile, facts: Mapping[str, Facts], present_net: Network | None) -> set[Network]:
    """Return the networks that the nodes or the file use. Routes to the serving node's `present_net` don't count."""
    used_nets: set[Network] = set()
    for node in facts.values():
        for setting in ROUTE_SETTINGS:
            routes = list_routes(dict(node.settings), setting)
            used_nets.update(net for net in routes if net != present_net)
        used_nets.update(node.networks)

    for pattern in file.patterns:
        used_nets.update(file.select_subnets(pattern))
    used_nets.add(require_net(file.inventory))
    used_nets.update(served.net for served in file.inventory.guest_nets.values())
    return used_nets


def _list_free_nets(pool: IPv4Network, used_nets: set[Network]) -> list[IPv4Network]:
    free_nets = []
    for net in pool.subnets(new_prefix=_PREFIX_LENGTH):
        if not any(net.overlaps(used_net) for used_net in used_nets):
            free_nets.append(net)
    return free_nets


def _choose_address(net: IPv4Network, inventory: Inventory, facts: Mapping[str, Facts]) -> IPv4Address:
    """Return an address in `net` that no guest has ever had. Raises CommandError if none is left.

    It is random, so that two colleagues rarely choose the same.
    """
    taken: set[Address | None] = {net[1]}  # the serving node's own
    taken.update(entry.address for entry in inventory.guests.values())
    for node in facts.values():
        taken |= _list_guest_addresses(node)

    free = [address for address in net.hosts() if address not in taken]
    if not free:
        raise CommandError(f"every address in {net} has been used; widen the guest-net in the file, and apply that")
    return secrets.choice(free)


def _list_guest_addresses(node: Facts) -> set[Address | None]:
    """Return the addresses of the guests that a node has retired, serves, remembers or admits."""
    addresses: set[Address | None] = set(node.retired.addresses)
    addresses.update(guest.address for guest in node.guests)
    addresses.update(guest.address for guest in node.known_guests)
    if node.running:
        addresses.update(guest.address for guest in parse_guests(node.running.guests))
    return addresses


def _get_key(facts: Facts) -> bytes:
    """Return the public key of the node's interface for guests. Raises CommandError if it has no such interface."""
    if facts.guest_interface is None:
        raise CommandError(f"{facts.name} has no interface for guests; see: wesher-owner plan")
    return facts.guest_interface.public_key


def _make_settings(file: MeshFile, name: str, private_key: str, peer_key: bytes) -> AppSettings:
    """Return the configuration for a guest's WireGuard app. `peer_key` is the serving node's public key.

    Everything but the keys comes from the mesh file. A hostile serving node must not supply any text, because wg-quick
    runs the commands that it finds in a configuration.
    """
    entry = file.inventory.guests[name]
    served = file.inventory.guest_nets[entry.via]
    serving_node_address = served.net[1]  # it takes the first host address of its guests' network
    return AppSettings(
        private_key=private_key,
        address=entry.address,
        peer_key=encode_key(peer_key),
        endpoint=str(served.endpoint),
        reach=select_guest_routes(file, entry.via)[name],
        name_server=serving_node_address if entry.has_names else None,
        has_exit=entry.has_exit,
    )


def _format(new: NewGuest, settings: AppSettings) -> str:
    """Return the configuration as text, with a QR code if it has the private key and goes to the terminal."""
    text = settings.format()
    if new.output or new.public_key:
        return text
    return f"\n{text}{draw_qr_code_for_terminal(text)}"


def _say_next_steps(new: NewGuest, via: str, served: GuestNet, *, has_configuration: bool) -> None:
    """Tell the user how to set up the device, and what to expect of it."""
    lines = [
        _describe_setup(new, has_configuration=has_configuration),
        f"The device connects to {served.endpoint}, so that UDP port must be open on {via}.",
    ]
    if new.has_names or new.has_exit:
        lines.append(f"It knows each node as NAME.{DOMAIN}.")
    terminal.say(*lines)

    if new.expires_at is not None:
        terminal.say(_describe_expiry(new, new.expires_at))
    if new.is_file_only:
        terminal.say(f"No node was changed, so {new.name} can only connect once the file has been applied.")
    else:
        terminal.say(f"To see what it can reach, run: wesher-owner access --from {new.name}")


def _describe_setup(new: NewGuest, *, has_configuration: bool) -> str:
    """Return the sentence that says how the configuration gets onto the device."""
    if not has_configuration:
        return f"Once the file is applied, get the device's configuration with: wesher-owner guest config {new.name}"
    if new.public_key:
        source = new.output or "this"
        return f"Copy {source} into the device's tunnel, and keep its private key."
    if new.output:
        return (
            f"Import {new.output} into the WireGuard app, and then delete it. It has the only copy of the private key."
        )
    return "Scan this with the WireGuard app. It is shown only once."


def _describe_expiry(new: NewGuest, expires_at: int) -> str:
    text = f"Its access expires at {format_expiry(expires_at)}."
    if new.has_exit:
        text += " From then on, the device has no Internet until its tunnel is switched off."
    elif new.has_names:
        text += " From then on, the device has no DNS until its tunnel is switched off."
    return text
