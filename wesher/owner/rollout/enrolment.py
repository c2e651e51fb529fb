"""Take hosts from no wesher at all to a working tunnel, for `add` and `init`.

A node has no tunnel until it is approved, and it is only approved once it runs with its settings from the file. So no
forbidden port ever answers.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from privhelper.bounds import Address
from wesher.common.config.options import describe_value
from wesher.common.config.settings import Settings
from wesher.common.host import clock
from wesher.common.mesh_file.inventory import Inventory
from wesher.common.mesh_file.parser import MeshFile
from wesher.common.output.messages import CommandError
from wesher.common.rpc.protocol import Facts, GetFacts, Running
from wesher.common.wording.text import abbreviate_list
from wesher.owner import terminal
from wesher.owner.changes.desired import list_drift, list_exit_nodes
from wesher.owner.changes.plan import Scope
from wesher.owner.changes.settings import SettingsChange
from wesher.owner.fleet import census
from wesher.owner.fleet.gateways import describe_implied_gains
from wesher.owner.local.project import Project, list_logins, write_logins
from wesher.owner.remote.bypass import suggest_login_through_mesh
from wesher.owner.remote.session import Session, read_running, require_running, retry
from wesher.owner.remote.ssh import Host, HostError
from wesher.owner.rollout.joining import Joining
from wesher.owner.rollout.lost_logins import confirm_lost_logins
from wesher.owner.rollout.opening import confirm_opening, confirm_opening_to_guests
from wesher.owner.rollout.releases import UPLOAD_TIMEOUT_S, Release, fetch_installer
from wesher.owner.rollout.rollout import Rollout, select_affected
from wesher.owner.rollout.signing import Signing
from wesher.owner.rollout.tunnels import read_tunnels
from wesher.owner.survey.hosts import GOSSIP_TIMEOUT_S
from wesher.owner.survey.requirements import require_current_owners
from wesher.owner.survey.tokens import Inviter
from wesher.owner.views import effects, firewalls
from wesher.owner.views.members import quote_unsigned
from wesher.owner.views.plan import NEW_CONFIG_HINT
from wesher.owner.views.reach import describe_reach

_MAX_INSTALLATIONS: Final = 4  # at a time
_MAX_EXAMPLES: Final = 3


@dataclass(frozen=True, slots=True)
class Choices:
    """The options that `add` and `init` share."""

    releases: Sequence[str] = ()  # the paths of release files
    installer_from: str = ""  # the node whose own copy of wesher is installed instead
    inviter: Inviter = field(default_factory=Inviter)
    may_open: Sequence[str] = ()  # the nodes that may join without access rules
    yes: bool = False

    def read_release(self, project: Project, inventory: Inventory) -> Release | None:
        """Return the release from --release, or None without that option.

        Raises CommandError if --installer-from is combined with --release, or with a publisher in the mesh file.
        """
        if self.installer_from and (inventory.publisher or self.releases):
            reason = "the mesh file names a publisher" if inventory.publisher else "you have passed --release"
            raise CommandError(f"{reason}, so no node's copy is installed; leave out --installer-from")
        if not self.releases:
            return None
        return Release.read(project, self.releases, inventory.publisher)

    def find_default_release(self, facts: Mapping[str, Facts | None]) -> Release | None:
        """Return the release to install if the user has passed no --release: a copy of this computer's own wesher.

        Return None if every host has wesher already, or if --installer-from names a node to copy it from. Raises
        CommandError if a copy is needed, but this program didn't come from a release file.
        """
        bare_hosts = [name for name, host_facts in facts.items() if host_facts is None]
        if not bare_hosts or self.installer_from:
            return None

        release = Release.pack_own()
        if release is None:
            raise CommandError(
                f"wesher is not installed on {abbreviate_list(bare_hosts)}; pass a release file, as in --release "
                "~/Downloads/wesher-*.run, or run a node's own copy there as root, with --installer-from NODE"
            )
        return release


@dataclass(eq=False)
class Enrolment:
    """Installs wesher on the `hosts`, has them join, and approves them. Call `run`.

    `hosts` maps each name to the host's facts, or to None if it lacks wesher. A host that is approved already only gets
    its login written to the file. Its settings are left to `apply`, which can try them out and undo them.
    The others are the *new hosts*. If there is no mesh yet, the host named `founder` starts it.
    """

    project: Project
    session: Session
    file: MeshFile  # with the logins of the hosts
    hosts: Mapping[str, Facts | None]
    choices: Choices
    release: Release | None
    founder: str = ""  # the host that starts the mesh, if there is none yet

    def run(self) -> None:
        """Bring the hosts into the mesh and its file. Raises CommandError if the user declines, or a host fails."""
        session = self.session
        inventory = self.file.inventory

        # Read the mesh as it is, and see which of the hosts are new to it.
        session.log_in(list_logins(inventory))
        mesh_facts = session.survey([name for name in session.hosts if name not in self.hosts], with_statements=True)
        signing = Signing.open(self.project.key, inventory, census.list_running({**mesh_facts, **self.hosts}))
        # A host that has a certificate for its present key is a node already, and so isn't new.
        for name, host_facts in self.hosts.items():
            if host_facts and host_facts.running and signing.find_certificate(name, host_facts.running.public_key):
                mesh_facts[name] = host_facts
        mesh_nodes = census.list_running(mesh_facts)
        new_hosts = [name for name in self.hosts if name not in mesh_facts]

        require_current_owners(mesh_nodes, inventory)
        for name in new_hosts:
            host_facts = self.hosts[name]
            if host_facts and (gains := describe_implied_gains(host_facts, self.file.select_policy(name), inventory)):
                raise CommandError(f"{name} has a wesher that is too old for {gains}; install this release there")
        if not self.founder:  # an existing mesh needs a node that accepts our signatures
            signing.check_is_obeyed(mesh_nodes.values())

        # Set up the new hosts. The table of what they will be able to reach is shown only once: with the question about
        # their settings or, if the file has no settings for them, with the question whether to sign.
        new_addresses = self._choose_addresses(signing, new_hosts)
        joining = Joining(self.file, new_addresses, self.choices.may_open, self.choices.inviter.at)
        reach_to_show_at_signing: Sequence[terminal.Shown] = ()
        if new_hosts:
            reach = describe_reach(new_hosts, self.file, mesh_facts)
            has_shown_reach = self._confirm_settings(new_hosts, signing.nodes, reach)
            if not has_shown_reach:
                reach_to_show_at_signing = reach
            self._confirm_missing_rules(new_hosts)
            self._install(mesh_nodes)
            self._confirm_lost_logins(mesh_facts, new_hosts)
            self._start_and_join(joining, new_hosts, mesh_nodes)

        # Check the hosts' settings, and warn where a host's own firewall closes a port that the file's rules open.
        facts = session.each("checking its settings", joining.check, self.hosts)
        session.require(self.hosts, "nothing was signed")
        firewalls.quote_closed_ports(self.file, facts, with_notes=True)

        # Approve the hosts, write their logins to the file, and wait until their tunnels work.
        signing.update_nodes({**mesh_nodes, **census.list_running(facts)})
        addresses = self._queue_approvals(signing, new_addresses)
        signed = signing.sign(reach=reach_to_show_at_signing, yes=self.choices.yes)
        self.project.edit(write_logins({name: session.hosts[name].login for name in self.hosts}))
        signing.deliver(session, signed)

        await_tunnel = partial(_await_tunnel, is_alone=len(signing.nodes) == 1)
        for name in session.each("waiting for its first tunnel", await_tunnel, facts):
            self._announce_node(facts[name], addresses[name])
        session.require(facts, "the approval is out, but the command has failed")

        # A guest could reach a new node's public address through an exit node, so the exit nodes must enforce the new
        # node's rules too. The user has already agreed to those rules, and isn't asked again.
        if new_hosts and list_exit_nodes(self.file):
            selection = select_affected(inventory, lambda _: False)  # no node's own settings are to change
            with terminal.noting("An exit may still let guests reach the new nodes' public addresses."):
                rollout = Rollout.prepare(self.project, session, self.file, selection, Scope(new_nodes=new_hosts))
                rollout.carry_out(rollout.confirm(may_open=(), yes=True))

        has_added_this_computer = any(session.hosts[name].login.is_personal for name in new_hosts)
        if has_added_this_computer:
            self._suggest_logins_through_mesh(addresses)

    def _choose_addresses(self, signing: Signing, new_hosts: Iterable[str]) -> dict[str, Address]:
        """Return an overlay address for each new host.

        Raises CommandError if a host's name can't be approved, or if the host already runs with owners and none of them
        is in the file.
        """
        owner_keys = self.file.inventory.owner_keys
        addresses: dict[str, Address] = {}
        for name in new_hosts:
            signing.ledger.check_name(name)
            addresses[name] = signing.choose_address(name, reserved=addresses.values())

            node = signing.nodes.get(name)
            if node and node.owners and set(node.owners).isdisjoint(owner_keys):
                login = self.session.hosts[name].login
                fix = login.adapt_commands(f"sudo wesher set --force owner={describe_value(owner_keys)}")
                raise CommandError(f"{name} has other owners. If it belongs to this mesh, run this on it first: {fix}")
        return addresses

    def _confirm_settings(
        self, new_hosts: Collection[str], nodes: Mapping[str, Running], reach: Sequence[terminal.Shown]
    ) -> bool:
        """If the file has settings for the new hosts, show them and ask the user. Return whether it has any.

        `reach` is the table of what the new hosts will be able to connect to, and is shown along with the settings.
        Raises CommandError if the user declines.
        """
        defaults = Settings()
        updates = {name: SettingsChange.between(defaults, self.file.select(name)) for name in new_hosts}
        if not any(update.changes for update in updates.values()):
            return False

        known_names = census.list_names(nodes.values(), self.file.inventory)
        changes = effects.describe_changes(updates, self.file, known_names)
        question = f"Set up {abbreviate_list(list(updates))} with these settings?"
        terminal.confirm(question, *changes, "", *reach, is_given=self.choices.yes, no="nothing was changed")
        return True

    def _confirm_missing_rules(self, new_hosts: Collection[str]) -> None:
        """Have the user confirm that a new host without access rules is to have every port open.

        We ask if the file has rules for other nodes but none for that host, as after a typo, or if it has guests but no
        rules at all. We don't ask about a host that was passed to --open. Raises CommandError unless the user agrees.
        """
        hosts_without_rules = [name for name in new_hosts if self.file.overlooks(name)]
        problem = "the file has access rules, but none for"  # the names follow
        confirm_opening(hosts_without_rules, self.choices.may_open, problem, yes=self.choices.yes)
        if self.file.inventory.guests and not self.file.has_rules:
            confirm_opening_to_guests(list(new_hosts), self.choices.may_open, yes=self.choices.yes)

    def _install(self, nodes: Collection[str]) -> None:
        """Install wesher where it is missing: from the release or else from one of the `nodes` (--installer-from)."""
        session = self.session
        bare_hosts = [name for name, facts in self.hosts.items() if facts is None]
        if self.release is not None:
            activity = f"installing wesher {self.release.version}"
            session.each(activity, self.release.install, bare_hosts, _MAX_INSTALLATIONS)
        elif bare_hosts:
            source = self.choices.installer_from
            if source not in nodes:
                raise CommandError(f"{source} is not a node of the mesh that answers; see: wesher-owner status")
            installer = session.one("packing its wesher", fetch_installer, source, "nothing was changed")
            install = partial(Host.run_ok, words=["sh"], data=installer, timeout_s=UPLOAD_TIMEOUT_S)
            session.each(f"installing the wesher of {source}", install, bare_hosts, _MAX_INSTALLATIONS)
        session.require(bare_hosts, "nothing was signed")

    def _confirm_lost_logins(self, mesh_facts: Mapping[str, Facts], new_hosts: Collection[str]) -> None:
        """Ask the user about each of our ssh logins that would stop working once the new hosts are nodes. That depends
        on the hosts' firewalls, so read those first."""
        request = GetFacts(net=self.file.inventory.net)  # asks what its firewall would let in from the overlay net
        facts = self.session.each("reading its firewall", lambda host: host.ask(request, Facts), self.hosts)
        self.session.require(self.hosts, "nothing was signed")
        confirm_lost_logins(self.file, self.session.hosts, {**mesh_facts, **facts}, new_hosts)

    def _start_and_join(self, joining: Joining, new_hosts: Collection[str], nodes: Mapping[str, Running]) -> None:
        """Start the mesh on the founder, if there is one, and have the other new hosts join with an invitation from the
        founder or from one of the mesh's running `nodes`."""
        session = self.session
        inviter = self.choices.inviter
        if self.founder in new_hosts:
            first_node = session.one("starting the mesh", joining.start_mesh, self.founder, "nothing was signed")
            nodes = {self.founder: first_node}

        joiners = [name for name in new_hosts if name != self.founder]
        if not joiners:
            # Save the address in --at for later tokens. If there are joiners, `fetch` saves it.
            inviter.remember_address(self.project.key, nodes)
            return
        invitation = inviter.fetch(session, self.project.key, self.file, nodes)
        session.each("joining", partial(joining.join, invitation=invitation), joiners)
        session.require(joiners, "nothing was signed")

    def _queue_approvals(self, signing: Signing, new_addresses: Mapping[str, Address]) -> dict[str, Address]:
        """Queue an approval for each host in `signing`, and return the overlay address of every node by its name.

        A new host is approved at its address in `new_addresses`. A host that is approved already keeps its address,
        unless another node has been approved at that address too, in which case the host gets a free one.
        """
        addresses = {name: node.address for name, node in signing.nodes.items()}
        for name in self.hosts:
            node = signing.nodes[name]
            new_address = new_addresses.get(name) or signing.resolve_conflict(name, node.address)
            if new_address:
                signing.approve(name, node.public_key or b"", node.gossip_key or b"", new_address)
                addresses[name] = new_address
            else:
                signing.approve_in_place(name, node)
        return addresses

    def _announce_node(self, facts: Facts, address: Address) -> None:
        """Say that a node is in the mesh, and what is left to do for it."""
        name = facts.name.raw
        node = require_running(facts)
        message = f"{name} is in the mesh, at {address}"
        if not node.allow:
            message += f"; it has no access rules, so {effects.WIDE_OPEN} of it"
        terminal.show(message)
        quote_unsigned({name: node})  # warn if it admits some names without an approval

        guests = list(self.file.inventory.list_guests_of(name))
        is_rebuilt_hub = bool(guests) and facts.guest_interface is None
        if is_rebuilt_hub and self.file.inventory.guest_nets[name].key:
            terminal.warn(f"{name} lacks the key that its guests know; to give it that, run: wesher-owner apply")
        elif is_rebuilt_hub:
            terminal.warn(
                f"{name} serves its guests again once you run `wesher-owner apply`, but with a new key, so the "
                f"configuration on {abbreviate_list(guests)} must then be edited; {NEW_CONFIG_HINT}"
            )
        elif list_drift(self.file, facts, clock.wall()):
            terminal.warn(f"the settings of {name} differ from the file; run: wesher-owner apply {name}")

    def _suggest_logins_through_mesh(self, addresses: Mapping[str, Address]) -> None:
        """Now that this computer is a node, tell the user for which nodes `ssh NAME` still goes around the mesh."""
        remote_nodes = [name for name in addresses if not self.session.hosts[name].login.is_local]
        commands, _ = self.session.try_each(
            lambda host: suggest_login_through_mesh(host.name, addresses[host.name]), remote_nodes
        )
        bypassed = [name for name in commands if commands[name]]
        if bypassed:
            terminal.say(
                f"Your ssh configuration has a HostName or a proxy for {abbreviate_list(bypassed)}, so a plain ssh "
                "still goes around the mesh there. To go through it, log in like this:",
                terminal.Verbatim([f"    {commands[name]}" for name in bypassed[:_MAX_EXAMPLES]]),
            )


def _await_tunnel(host: Host, *, is_alone: bool) -> None:
    """Wait until a node has a working tunnel or, if it is the only one, its approval. Raises HostError on timeout."""
    if is_alone:
        is_ready = retry(GOSSIP_TIMEOUT_S, lambda: read_running(host).is_approved)
    else:
        is_ready = bool(retry(GOSSIP_TIMEOUT_S, lambda: read_tunnels(host).working))
    if not is_ready:
        raise HostError(f"it has no working tunnel; see: wesher-owner run {host.name} status --check")
