"""`guest add` and `guest add-hub`: put a device's tunnels into the mesh file, apply that edit, and hand out their
configurations.

A private key only exists in this process, so the mesh file is written last, together with the output.
An interrupted run leaves at most a public key that nobody can use, and the next run cuts that off.

The hub's key is its guest-key, by which the devices know it. A hub's `GuestNet` is what the file says about all its
guests: their network, the endpoint that they connect to, and possibly the public half of that key.
"""

from __future__ import annotations

import os
import secrets
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from ipaddress import IPv4Network
from itertools import zip_longest
from typing import Final

from nacl.public import PrivateKey

from wesher.common.admission.encoding import encode_key
from wesher.common.config.expiry import format_expiry
from wesher.common.config.guests import DOMAIN
from wesher.common.config.options import Contact, is_dns_name
from wesher.common.host import clock
from wesher.common.host.deadlines import describe_deadline
from wesher.common.host.files import write_file
from wesher.common.mesh_file.guests import GuestEntry, GuestNet, Tunnel
from wesher.common.mesh_file.inventory import Inventory, suggest
from wesher.common.mesh_file.parser import MeshFile
from wesher.common.output.guest_app import (
    FILE_NAME_RULE,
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
from wesher.owner.changes.settings import SettingsChange
from wesher.owner.fleet.drift import predict_settings
from wesher.owner.fleet.fleet import Fleet, OwnRecords
from wesher.owner.fleet.gateways import describe_implied_gains
from wesher.owner.fleet.guests import can_have_guests, find_expiry_problem
from wesher.owner.invocation import word_for_colleague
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


@dataclass(frozen=True, slots=True)
class NewTunnel:
    """The options that concern one hub. Each is None unless the user has passed it."""

    via: str | None = None
    endpoint: Contact | None = None
    net: IPv4Network | None = None
    public_key: bytes | None = None
    output: str | None = None


def pair_options(
    hubs: Sequence[str],
    endpoints: Sequence[Contact],
    nets: Sequence[IPv4Network],
    public_keys: Sequence[bytes],
    outputs: Sequence[str],
) -> list[NewTunnel]:
    """Return a tunnel for each --via, with the values of the other options in the same order.

    Raises CommandError if their numbers don't fit.
    """
    if len(hubs) > 2:
        raise CommandError("a guest has at most two hubs; pass --via once or twice")
    options = {"--endpoint": endpoints, "--net": nets, "--public-key": public_keys, "--output": outputs}
    for option, values in options.items():
        if values and len(values) != max(len(hubs), 1):
            raise CommandError(f"each hub needs its own {option}; pass one for each --via, in the same order")
    return [NewTunnel(*values) for values in zip_longest(hubs, endpoints, nets, public_keys, outputs)] or [NewTunnel()]


@dataclass(frozen=True, slots=True, kw_only=True)
class NewGuest:
    """The arguments of `guest add`. For `guest add-hub`, the guest's name is in the file already."""

    name: str
    tunnels: Sequence[NewTunnel]
    has_names: bool
    has_exit: bool
    expires_at: int | None
    is_file_only: bool
    may_open: Sequence[str]


def add_guest(project: Project, new: NewGuest, *, yes: bool) -> None:
    """Add a guest to the mesh file and, unless it `is_file_only`, to the nodes, and show its configurations once.

    Raises CommandError if an argument is unusable, the user declines, or a node fails. Raises ProblemFound if the guest
    has been added, but an endpoint is dead.
    """
    before = project.read_trusted()
    if not can_have_guests(before.inventory):
        raise CommandError("guests in the file need an owner and IPv4; on a node, see: wesher guest add --help")
    if new.name in before.inventory.guests:
        raise CommandError(
            f"the guest {new.name} exists already; for a second hub, see `wesher-owner guest add-hub --help`, and for "
            f"a new key, first run: wesher-owner revoke {new.name}"
        )
    if any(section.title.lower() == new.name for section in before.sections):
        raise CommandError(f"{new.name} is the name of a node; choose another, such as {new.name}-phone")
    _add_tunnels(project, before, new, yes=yes)


def add_hub(
    project: Project, name: str, tunnel: NewTunnel, may_open: Sequence[str], *, is_file_only: bool, yes: bool
) -> None:
    """Give a guest a tunnel to a second hub, even while its first is down.

    Raises CommandError if the file lacks the guest or gives it two hubs already, and otherwise as `add_guest` does.
    """
    before = project.read_trusted()
    entry = before.inventory.guests.get(name)
    if entry is None:
        raise CommandError(f"the mesh file has no guest {name}{suggest(name, before.inventory.guests)}")
    if len(entry.tunnels) > 1:
        raise CommandError(
            f"{name} has two hubs already, {' and '.join(entry.hubs)}; to replace the second, delete its three "
            f"second-* lines in {project.path}, and apply that"
        )

    new = NewGuest(
        name=name,
        tunnels=[tunnel],
        has_names=entry.has_names,
        has_exit=entry.has_exit,
        expires_at=entry.expires_at,
        is_file_only=is_file_only,
        may_open=may_open,
    )
    _add_tunnels(project, before, new, yes=yes)


@dataclass(frozen=True, slots=True)
class _Draft:
    """A new tunnel, and what the file will say about its hub. `private_key` is "" if the device has made its own."""

    options: NewTunnel
    tunnel: Tunnel
    guest_net: GuestNet
    private_key: str = field(repr=False)

    @property
    def hub(self) -> str:
        return self.tunnel.via


def _add_tunnels(project: Project, before: MeshFile, new: NewGuest, *, yes: bool) -> None:
    """Add the `new` guest to the file as it was `before`, or only its tunnel if that file has the guest already."""
    entry = before.inventory.guests.get(new.name)
    present_hubs = entry.hubs if entry else []
    hubs: list[str] = []
    for options in new.tunnels:
        hubs.append(_choose_hub(before.inventory, options, taken=[*present_hubs, *hubs]))
        _check_output(project, options, suggested_name=hubs[-1] if entry or new.tunnels[1:] else new.name)
    outputs = [os.path.abspath(options.output) for options in new.tunnels if options.output]
    if len(set(outputs)) < len(outputs):
        raise CommandError("each tunnel needs a file of its own; pass two different names to --output")

    with project.open_session() as session:
        session.log_in(list_logins(before.inventory))
        revoked_guests = project.list_revoked_guests(before.inventory)
        facts = session.survey(with_statements=True)
        fleet = Fleet(file=before, now=clock.wall(), facts=facts, own=OwnRecords(revoked_guests=revoked_guests))
        session.require(hubs, "nothing was changed")
        if entry is None and any(name.lower() == new.name for name in fleet.seen):
            raise CommandError(f"the mesh has a node called {new.name}; choose another name")

        drafts: list[_Draft] = []
        for options, hub in zip(new.tunnels, hubs, strict=True):
            drafts.append(_draft_tunnel(project, fleet, options, session.hosts[hub], drafts))
        # Read the file again, with the edit made in memory only.
        after = project.read_trusted(partial(_write_tunnels, new=new, drafts=drafts, is_new_guest=entry is None))
        addition = _Addition(project, session, new, drafts, before, after)

        # Format trial configurations and discard them, so that we fail now if the terminal is too narrow for a QR
        # code. The guest's public key stands in for the hub's, which may not exist yet.
        for draft in drafts:
            addition.format_configuration(draft, hub_key=draft.tunnel.public_key)

        # Point out what the user may regret later, while there is still time to decline.
        if not any(new.name in after.select_policy(node).guest_names for node in fleet.names):
            terminal.warn(f"no node admits {new.name}, so it reaches no port until you add it to a rule or a group")
        for draft in drafts:
            host = draft.guest_net.endpoint.host
            if draft.hub not in before.inventory.guest_nets and not is_dns_name(host):
                terminal.say(
                    f"Every device will connect to {host}. Unless you can move that address to another machine, pass a "
                    f"DNS name to --endpoint, or losing {draft.hub} would mean editing them all."
                )

        if new.expires_at is not None:
            terminal.say(f"The access of {new.name} will last until {describe_deadline(new.expires_at)}.")

        if new.is_file_only:
            addition.write(fleet, yes=yes)
        else:
            addition.apply(fleet, yes=yes)


def _draft_tunnel(project: Project, fleet: Fleet, options: NewTunnel, hub: Host, others: Sequence[_Draft]) -> _Draft:
    """Return a new tunnel to `hub`. `others` are those that this command has drafted already.

    This chooses the tunnel's key and address and, for the hub's first guest, its guest-net and endpoint. The address
    and the guest-net are random, so that two colleagues rarely choose the same. Raises CommandError if no address or
    guest-net is free, or if the endpoint is unknown or lies inside the mesh.
    """
    inventory = fleet.inventory
    guest_net = inventory.guest_nets.get(hub.name)
    if guest_net is None:
        drafted_nets = [other.guest_net.net for other in others]
        free_nets = [options.net] if options.net else list_free_nets(fleet.file, hub.name, fleet.facts, drafted_nets)
        if not free_nets:
            raise CommandError("the mesh uses all the usual ranges; pass an unused one to --net")
        record = project.key.read_record(require_net(inventory))  # it may have the hub's address from an earlier --at
        endpoint = options.endpoint or find_endpoint(hub, fleet.facts[hub.name], record)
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

    generated_key = PrivateKey.generate()
    public_key = options.public_key or bytes(generated_key.public_key)
    private_key = "" if options.public_key else encode_key(bytes(generated_key))
    return _Draft(options, Tunnel(hub.name, public_key, secrets.choice(free_addresses)), guest_net, private_key)


def _write_tunnels(editor: Editor, new: NewGuest, drafts: Sequence[_Draft], *, is_new_guest: bool) -> None:
    for draft in drafts:
        editor.make_hub(draft.hub, draft.guest_net)
    if is_new_guest:
        tunnels = tuple(draft.tunnel for draft in drafts)
        editor.add_guest(new.name, GuestEntry(tunnels, new.has_names, new.has_exit, new.expires_at))
    else:
        editor.add_second_tunnel(new.name, drafts[0].tunnel)


@dataclass(frozen=True, slots=True)
class _Addition:
    """Adds the drafted tunnels, either to the nodes and the mesh file (`apply`), or to the mesh file alone (`write`).

    `before` is the mesh file without them, and `file` is the one with them, which isn't on disk yet.
    """

    project: Project
    session: Session
    new: NewGuest
    drafts: Sequence[_Draft]
    before: MeshFile
    file: MeshFile

    @property
    def _hubs(self) -> list[str]:
        return [draft.hub for draft in self.drafts]

    @property
    def _is_new_guest(self) -> bool:
        return self.new.name not in self.before.inventory.guests

    @property
    def _subject(self) -> str:
        """What is being added, for the messages."""
        return self.new.name if self._is_new_guest else f"{self.new.name}'s second tunnel"

    def apply(self, fleet: Fleet, *, yes: bool) -> None:
        """Add the tunnels to the nodes, and then to the file, and hand out their configurations.

        Raises CommandError if the user declines or a node fails, or ProblemFound if an endpoint is dead.
        """
        rollout = Rollout.prepare_edit(self.project, self.session, self.before, self.file, known_facts=fleet.facts)
        nodes_losing_filtering = rollout.confirm(may_open=self.new.may_open, yes=yes)
        with noting(f"{self._subject} is not in {self.project.path} yet. Run the same command again."):
            rollout.carry_out(nodes_losing_filtering)
            self.session.require(self._hubs, "stopped")
        terminal.show_remarks()
        rollout.show_members(on_stderr=True)  # standard output is for the configuration

        self._hand_out_configurations(rollout.keys, rollout.facts)
        with noting(_ADDED_ANYWAY.format(self._subject)):
            # A node that still differs from the file is an error, which takes precedence over a dead endpoint.
            is_reachable = verify_endpoints(self.session, self.file.inventory, self._hubs)
            rollout.require_match()
            if not is_reachable:
                raise ProblemFound

    def write(self, fleet: Fleet, *, yes: bool) -> None:
        """Save the tunnels in the mesh file, but on no node. If their hubs' keys are known, also hand out the
        configurations.

        Raises CommandError if the user declines or `apply` would refuse, or ProblemFound if an endpoint is dead.
        """
        new = self.new
        inventory = self.file.inventory
        interfaces = {hub: fleet.facts[hub].guest_interface for hub in self._hubs}

        # A configuration includes the hub's key. It can't wait if the user has asked for it with --output, or if we
        # have generated the guest's private key, which is stored nowhere else.
        keyless_hubs = [draft.hub for draft in self.drafts if not draft.guest_net.key and not interfaces[draft.hub]]
        if keyless_hubs and any(draft.options.output or draft.private_key for draft in self.drafts):
            raise CommandError(
                f"{keyless_hubs[0]} only gets its key with its first guest, so there is no configuration yet; add this "
                "one without --no-apply, or with --public-key and no --output"
            )
        self._refuse_as_apply_would(fleet)

        changes = describe_changes(compare_nodes(fleet.file, self.file), self.file, fleet.names)
        question = f"Add {self._subject} to {self.project.path}?"
        terminal.confirm(question, *changes, is_given=yes, no="nothing was changed")

        # A node without access rules would open every port to its first guest, which takes a separate consent.
        opened_nodes = []
        for name, node in fleet.facts.items():
            if SettingsChange.between(node.saved_settings, predict_settings(self.file, node)).opens_to_guests:
                opened_nodes.append(name)
        confirm_opening_to_guests(opened_nodes, new.may_open, yes=yes)

        if keyless_hubs:
            self._save(self.drafts, configurations={})
            return
        self._hand_out_configurations(GuestKeys(self.session, KeyCopies.find(self.project.key, inventory)), fleet.facts)

        # An endpoint can only be tested if its hub serves the file's guests already.
        serving_hubs = [hub for hub in self._hubs if fleet.configs[hub].hub.net is not None]
        with noting(_ADDED_ANYWAY.format(self._subject)):
            if not verify_endpoints(self.session, inventory, serving_hubs):
                raise ProblemFound

    def _refuse_as_apply_would(self, fleet: Fleet) -> None:
        """Raise CommandError if `apply` would refuse the new tunnels. If a hub merely lacks programs, only say so,
        because there is still time to install them."""
        inventory = self.file.inventory
        if source_of_revocation := fleet.guest_history.find_witness(inventory.guests[self.new.name]):
            raise CommandError(
                f"according to {source_of_revocation}, this key was revoked for good; have the device make a new one"
            )
        if key_conflict := next(list_key_conflicts(inventory, fleet.facts, fleet.guest_history), ""):
            raise CommandError(key_conflict)

        for name, node in fleet.facts.items():
            policy = self.file.select_policy(name)
            if self.new.name in policy.guest_names and (gains := describe_implied_gains(node, policy, inventory)):
                fix = f"first run: wesher-owner upgrade {name} FILE"
                raise CommandError(f"{name}: its wesher is too old for {gains}; {fix}")
        for hub in self._hubs:
            if expiry_problem := find_expiry_problem(inventory, fleet.facts[hub]):
                raise CommandError(expiry_problem)
            terminal.quote(hub, [fleet.facts[hub].missing_guest_programs])

    def format_configuration(self, draft: _Draft, hub_key: bytes) -> str:
        """Return a tunnel's configuration as text, with a QR code if it has the private key and goes to the
        terminal."""
        text = make_app_settings(self.file, self.new.name, draft.hub, draft.private_key, hub_key).format()
        if draft.options.output:
            return text
        heading = f"# The tunnel to {draft.hub}\n" if len(self.drafts) > 1 else ""
        if not draft.private_key:
            return f"{heading}{text}"
        return f"\n{heading}{text}{draw_qr_code_for_terminal(text)}"

    def _hand_out_configurations(self, keys: GuestKeys, facts: Mapping[str, Facts]) -> None:
        """Save the tunnels and their hubs' public keys in the mesh file, and hand out the device's configurations.
        Then, if the user is an owner, keep a copy of each hub's private key on this computer."""
        drafts = []
        configurations = {}
        for draft in self.drafts:
            hub_key = draft.guest_net.key or get_hub_key(facts[draft.hub])
            configurations[draft.hub] = self.format_configuration(draft, hub_key)

            # Before its public key goes into the file, the hub must prove that it has the private key, by handing it
            # over. A hostile hub could otherwise report another hub's public key, and later be sent our copy of the
            # private one.
            key_for_file: bytes | None = hub_key
            if draft.guest_net.key is None:
                try:
                    keys.fetch_into_memory(hub_key, {draft.hub: facts[draft.hub]})
                except CommandError as error:
                    terminal.warn(f"the file gets no guest-key, because {error}")
                    key_for_file = None
            drafts.append(replace(draft, guest_net=draft.guest_net._replace(key=key_for_file)))
        self._save(drafts, configurations)

        # The copies come last, so that trouble with the owner's passphrase can't cost the device its configuration.
        keys.keep_copies(self.project.trust_file.read(), facts)
        is_owner = keys.copies is not None
        for draft in drafts:
            has_private_key_in_memory = draft.guest_net.key and keys.is_held(draft.guest_net.key)
            if has_private_key_in_memory and not is_owner:
                terminal.warn(
                    f"only an owner can keep a copy of the guest-key of {draft.hub}; have one run: "
                    f"{word_for_colleague('apply')}"
                )

    def _save(self, drafts: Sequence[_Draft], configurations: Mapping[str, str]) -> None:
        """Write the `drafts` into the mesh file, hand out their `configurations`, and tell the user how to set up the
        device. The configurations are by hub, and there are none if a hub has no key yet."""
        new = self.new
        with uninterrupted():  # Ctrl-C must not come between the file and the configurations
            for draft in drafts:
                if output := draft.options.output:
                    write_file(os.path.abspath(output), configurations[draft.hub].encode(), overwrite=False)
            self.project.edit(partial(_write_tunnels, new=new, drafts=drafts, is_new_guest=self._is_new_guest))
            for draft in drafts:
                if configurations and not draft.options.output:
                    print(configurations[draft.hub], flush=True)

        if configurations:
            terminal.say(*dict.fromkeys(map(_describe_import, drafts)))
        else:
            terminal.say(
                f"Once the file is applied, get the device's configuration with: wesher-owner guest config {new.name}"
            )
        for draft in drafts:
            terminal.say(
                f"The device connects to {draft.guest_net.endpoint}, so that UDP port must be open on {draft.hub}."
            )
        if len(self.file.inventory.guests[new.name].tunnels) > 1:
            terminal.say("Its app then has two tunnels. Keep one switched on, and use the other when that hub is down.")
        if new.has_names or new.has_exit:
            terminal.say(f"It knows each node as NAME.{DOMAIN}.")

        if new.expires_at is not None:
            text = f"Its access expires at {format_expiry(new.expires_at)}."
            if new.has_exit or new.has_names:
                lost = "Internet" if new.has_exit else "DNS"
                text += f" From then on, the device has no {lost} until its tunnel is switched off."
            terminal.say(text)

        if new.is_file_only:
            terminal.say(f"No node was changed, so {self._subject} can only connect once the file has been applied.")
        else:
            terminal.say(f"To see what it can reach, run: wesher-owner access --from {new.name}")


def _describe_import(draft: _Draft) -> str:
    """Return how a tunnel's configuration gets into the device's app."""
    output = draft.options.output
    if not draft.private_key:
        return f"Copy {output or 'this'} into the device's tunnel, and keep its private key."
    if output:
        return f"Import {output} into the WireGuard app, and then delete it. It has the only copy of the private key."
    return "Scan this with the WireGuard app. It is shown only once."


def _choose_hub(inventory: Inventory, options: NewTunnel, taken: Sequence[str]) -> str:
    """Return the node that is to serve a tunnel: the one in --via, or else the only one that has a guest-net, apart
    from the guest's other hub, which is `taken`.

    Raises CommandError if there is no such node, if it can't serve guests, or if it already has a guest-net or an
    endpoint other than those in --net and --endpoint.
    """
    candidates = [hub for hub in inventory.guest_nets if hub not in taken]
    if options.via:
        word = options.via
    elif len(candidates) == 1:
        [word] = candidates
    else:
        raise CommandError("choose a public node to serve the guest, and pass it to --via")

    hub, *further_matches = select_logins(inventory, [word])  # the word may be a pattern or a group
    if further_matches or inventory.logins[hub].wrapper:  # only a login into a container has a wrapper
        raise CommandError("--via must be a single node that does not run in containers")
    if hub in taken:
        raise CommandError(f"{hub} is the guest's first hub; pass another node to --via")

    guest_net = inventory.guest_nets.get(hub)
    if guest_net is None:
        return hub
    has_other_net = options.net and options.net != guest_net.net
    has_other_endpoint = options.endpoint and options.endpoint != guest_net.endpoint
    if has_other_net or has_other_endpoint:
        raise CommandError(
            f"all guests of {hub} have {guest_net.net} at {guest_net.endpoint}; leave out --net and --endpoint, or "
            "change the file"
        )
    return hub


def _check_output(project: Project, options: NewTunnel, suggested_name: str) -> None:
    """Raise CommandError if a tunnel's configuration can't be written where the user wants it, or if its private key
    would leak there."""
    output = options.output
    has_private_key = not options.public_key
    fix = f"pass --output ~/{suggest_file_name(suggested_name)}"
    if not output:
        # Redirected output could end up in the repository, or in the log of a CI job.
        if has_private_key and not sys.stdout.isatty():
            raise CommandError(f"the configuration has a private key, so it is only shown on a terminal; {fix}")
        return

    if has_private_key and is_in_repository(output, project.path):
        raise CommandError(f"{output} would put a private key into the repository of {project.path}; {fix}")
    # A file with a private key is imported by an app, so its name matters. Other files are copied from by hand.
    if has_private_key and not is_importable(output):
        raise CommandError(f"not every WireGuard app imports {output}, as its name must be {FILE_NAME_RULE}; {fix}")

    directory = os.path.dirname(os.path.abspath(output))
    if os.path.lexists(output):
        raise CommandError(f"{output} exists already; choose another --output")
    if not os.path.isdir(directory) or not os.access(directory, os.W_OK):
        raise CommandError(f"{directory} is not a directory that you can write to; choose another --output")
