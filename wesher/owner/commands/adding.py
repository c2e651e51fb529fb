"""`add`: take a host from no wesher at all to a working tunnel.

A node has no tunnel until it is approved, and it is only approved once it runs with its settings from the file. So no
forbidden port ever answers.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Final, NamedTuple

from privhelper.addressing import Address, is_derived
from wesher.common.access.policy import parse_rules
from wesher.common.admission.token import Invitation, encode_token
from wesher.common.config.options import describe_value
from wesher.common.mesh_file.inventory import Inventory
from wesher.common.mesh_file.parser import ALLOW, MeshFile
from wesher.common.output.messages import CommandError
from wesher.common.rpc.protocol import Done, Enrol, Facts, GetFacts, Running
from wesher.common.wording.text import abbreviate_list
from wesher.owner import terminal
from wesher.owner.changes.hubs import list_drift
from wesher.owner.commands.invitations import Inviter
from wesher.owner.fleet import census
from wesher.owner.local.project import Project, list_logins, parse_hosts, write_logins
from wesher.owner.remote.session import Session, check_name, read_running, require_running, retry
from wesher.owner.remote.ssh import CHANGE_TIMEOUT_S, Host, HostError, InContainer, NotInstalled
from wesher.owner.rollout.exits import close_new_addresses
from wesher.owner.rollout.hubs import NEW_CONFIG_HINT
from wesher.owner.rollout.releases import UPLOAD_TIMEOUT_S, Release, fetch_installer
from wesher.owner.rollout.signing import Signing, check_is_owner
from wesher.owner.rollout.tunnels import read_tunnels
from wesher.owner.terminal import noting
from wesher.owner.views import effects, firewalls
from wesher.owner.views.reach import describe_reach

START_TIMEOUT_S: Final = 30.0  # for a node that is restarting
GOSSIP_TIMEOUT_S: Final = 90.0  # for a change to reach every node

_MAX_INSTALLATIONS: Final = 4  # at a time


@dataclass(frozen=True, slots=True)
class Choices:
    """The options that `add` and `init` share."""

    releases: Sequence[str] = ()  # the paths of release files
    installer_from: str = ""  # the node whose own copy of wesher is installed instead
    inviter: Inviter = field(default_factory=Inviter)
    may_open: Sequence[str] = ()  # the nodes that may join without access rules
    yes: bool = False

    def read_release(self, project: Project, inventory: Inventory) -> Release | None:
        """Return the release from --release, if any. Raises CommandError if --installer-from is not allowed."""
        if self.installer_from and (inventory.publisher or self.releases):
            reason = "the mesh file names a publisher" if inventory.publisher else "you have passed --release"
            raise CommandError(f"{reason}, so no node's copy is installed; leave out --installer-from")
        if not self.releases:
            return None
        return Release.read(project, self.releases, inventory.publisher)

    def find_default_release(self, facts: Mapping[str, Facts | None]) -> Release | None:
        """Return this computer's own release if any host lacks wesher, unless that is to come from a node. Raises
        CommandError if this computer has none."""
        bare_hosts = _list_bare_hosts(facts)
        if not bare_hosts or self.installer_from:
            return None

        release = Release.pack_own()
        if release is None:
            raise CommandError(
                f"wesher is not installed on {abbreviate_list(bare_hosts)}; pass a release file, as in --release "
                "~/Downloads/wesher-*.run, or run a node's own copy there as root, with --installer-from NODE"
            )
        return release


def _list_bare_hosts(facts: Mapping[str, Facts | None]) -> list[str]:
    """Return the hosts on which wesher isn't installed."""
    return [name for name, host_facts in facts.items() if host_facts is None]


def add(project: Project, words: Sequence[str], choices: Choices) -> None:
    """Add the hosts in `words` to the mesh and to its file. Raises CommandError if any of them fails."""
    hosts = parse_hosts(project.read_trusted().inventory, words)
    file = project.read_trusted(write_logins(hosts))
    check_is_owner(project.key, file.inventory)
    release = choices.read_release(project, file.inventory)

    with project.open_session() as session:
        session.log_in(hosts)
        facts = session.each("looking for wesher", inspect_host, hosts)
        session.require(hosts, "nothing was changed")
        if release is None:
            release = choices.find_default_release(facts)
        with noting("add did not finish. Run the same command again."):
            Adding(project, session, file, choices, release).run(facts)


def inspect_host(host: Host) -> Facts | None:
    """Return the host's facts, or None if wesher isn't installed."""
    try:
        facts = host.ask(GetFacts(with_statements=True), Facts)
    except NotInstalled:
        return None
    if facts.is_member and not facts.running:  # a member that is only restarting must not be taken for a new host
        return _await_start(host)
    return facts


def _await_start(host: Host) -> Facts:
    """Return the host's facts as soon as wesher runs there, or as they are when time is up."""
    ask_for_facts = partial(host.ask, GetFacts(with_statements=True), Facts)
    return retry(START_TIMEOUT_S, ask_for_facts, is_good=lambda facts: facts.running)


def explain_failed_join(errors: Iterable[str], at: str) -> Iterator[str]:
    """Yield the `errors` of `wesher join`. It advises a new token if it can't reach a node, but our user has never
    handled one, so that fix is replaced. `at` is the value of --at."""
    for line in errors:
        cause, _, advice = line.partition("); ")
        fix = _find_join_fix(cause, at)
        if fix and "token" in advice:
            yield f"{cause})"
            yield fix
        else:
            yield line


def _find_join_fix(cause: str, at: str) -> str | None:
    """Return our own fix if the `cause` of a failed join is that no node could be reached."""
    if "no node responded (" in cause:
        opening = "if --at is right," if at else "if the node has another, public address, pass it to --at; otherwise"
        return (
            f"{opening} check the firewalls at both ends. To see which ports to open, run this on that node: "
            "sudo wesher check"
        )
    if "route to any node" in cause:
        return "pass --at with an address of a node that this host has a route to"
    return None


class _Mesh(NamedTuple):
    """The mesh as it is before any host is added."""

    signing: Signing
    other_facts: dict[str, Facts]  # of the nodes that the user hasn't named
    approved_facts: dict[str, Facts]  # of the named hosts that are approved already
    nodes: dict[str, Running]  # the running ones among both


@dataclass(eq=False)
class Adding:
    """Installs wesher on new hosts, has them join, and approves them. `init` uses this too."""

    project: Project
    session: Session
    file: MeshFile  # with the new nodes
    choices: Choices
    release: Release | None
    _addresses: dict[str, Address] = field(default_factory=dict)  # those that this command has chosen

    def run(self, hosts: Mapping[str, Facts | None], founder: str = "") -> None:
        """Install wesher on the `hosts`, have them join, and approve them. Raises CommandError if any of them fails.

        `hosts` maps each name to the result of `inspect_host`. If there is no mesh yet, `founder` names the host that
        starts it.
        """
        session = self.session
        mesh = self._survey_mesh(hosts)
        census.require_current_owners(mesh.nodes, self.file.inventory)
        does_mesh_exist = not founder
        if does_mesh_exist:
            mesh.signing.check_is_obeyed(mesh.nodes.values())

        # For a host that is approved already, we only add its login to the file. Its settings are left alone, because
        # this command, unlike `apply`, doesn't try a change out and undo it if it fails.
        new_hosts = {name: facts for name, facts in hosts.items() if name not in mesh.approved_facts}

        reach_for_signing: Sequence[terminal.Shown] = ()
        if new_hosts:
            # This table shows what the new hosts will be able to reach. The user sees it once: when asked about their
            # settings or, if they have none, when asked to sign.
            reach = describe_reach(list(new_hosts), self.file, mesh.other_facts | mesh.approved_facts)
            self._choose_addresses(mesh, new_hosts)
            has_settings = self._confirm_settings(new_hosts, mesh, reach)
            if not has_settings:
                reach_for_signing = reach
            self._confirm_missing_rules(new_hosts)

            self._install(_list_bare_hosts(new_hosts), mesh.nodes)
            self._confirm_lost_logins(mesh, hosts, new_hosts)
            self._bring_up(new_hosts, mesh.nodes, founder)

        facts = session.each("checking its settings", partial(self._check, new_hosts=new_hosts), hosts)
        session.require(hosts, "nothing was signed")
        firewalls.quote_closed_ports(self.file, facts, with_notes=True)

        self._approve(mesh, census.list_running(facts))
        signed = mesh.signing.sign(reach=reach_for_signing, yes=self.choices.yes)
        self.project.edit(write_logins({name: session.hosts[name].login for name in hosts}))
        mesh.signing.deliver(session, signed)
        self._await_tunnels(facts, is_alone=len(mesh.signing.nodes) == 1)
        if new_hosts:
            close_new_addresses(session, self.file, mesh.other_facts | facts, new_hosts)

    def _survey_mesh(self, hosts: Mapping[str, Facts | None]) -> _Mesh:
        """Log in to the file's other nodes, read their state, and see which of the `hosts` are approved already."""
        inventory = self.file.inventory
        self.session.log_in(list_logins(inventory))
        other_names = [name for name in self.session.hosts if name not in hosts]
        other_facts = self.session.survey(other_names, with_statements=True)
        signing = Signing.open(self.project.key, inventory, census.list_running({**other_facts, **hosts}))

        approved_facts = {}
        for name, facts in hosts.items():
            if facts and facts.running and signing.find_certificate(name, facts.running.public_key):
                approved_facts[name] = facts
        return _Mesh(signing, other_facts, approved_facts, nodes=census.list_running(other_facts | approved_facts))

    def _choose_addresses(self, mesh: _Mesh, new_hosts: Mapping[str, Facts | None]) -> None:
        """Choose an address for each new host. Raises CommandError if its name or its owners rule it out."""
        for name, facts in new_hosts.items():
            mesh.signing.ledger.check_name(name)
            self._addresses[name] = mesh.signing.choose_address(name, self._addresses.values())
            if facts and facts.running:
                self._refuse_other_owners(name, facts.running)

    def _refuse_other_owners(self, name: str, node: Running) -> None:
        """Raise CommandError if the host has owners, and none of them is in the file."""
        owner_keys = self.file.inventory.owner_keys
        if node.owners and set(node.owners).isdisjoint(owner_keys):
            login = self.session.hosts[name].login
            fix = login.adapt_commands(f"sudo wesher set --force owner={describe_value(owner_keys)}")
            raise CommandError(f"{name} has other owners. If it belongs to this mesh, run this on it first: {fix}")

    def _confirm_settings(self, new_hosts: Collection[str], mesh: _Mesh, reach: Sequence[terminal.Shown]) -> bool:
        """If the file has settings for the new hosts, show them with the `reach` table, and ask the user. Return
        whether it has any. Raises CommandError unless the user agrees. No node's text is among what is shown."""
        updates = {name: effects.Update.between({}, self.file.select(name)) for name in new_hosts}
        if not any(update.changes for update in updates.values()):
            return False

        known_names = census.list_names(mesh.signing.nodes.values(), self.file.inventory)
        changes = effects.describe_changes(updates, self.file, known_names)
        question = f"Set up {abbreviate_list(list(updates))} with these settings?"
        terminal.confirm(question, *changes, "", *reach, is_given=self.choices.yes, no="nothing was changed")
        return True

    def _confirm_missing_rules(self, new_hosts: Collection[str]) -> None:
        """Raise CommandError if the file's access rules leave out a new host, unless the user wants it wide open.
        Likewise if the file has no rules at all, but guests."""
        hosts_without_rules = [name for name in new_hosts if self.file.overlooks(name)]
        problem = "the file has access rules, but none for"  # the names follow
        effects.confirm_opening(hosts_without_rules, self.choices.may_open, problem, yes=self.choices.yes)
        if self.file.inventory.guests and not self.file.has_rules:
            effects.confirm_opening_to_guests(list(new_hosts), self.choices.may_open, yes=self.choices.yes)

    def _install(self, bare_hosts: Sequence[str], nodes: Collection[str]) -> None:
        """Install wesher from the release or, without one, from the node that --installer-from names."""
        session = self.session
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

    def _confirm_lost_logins(self, mesh: _Mesh, hosts: Collection[str], new_hosts: Collection[str]) -> None:
        """Read the firewalls of the `hosts`, and ask the user about each login that the new ones would break."""
        request = GetFacts(net=self.file.inventory.net)
        facts = self.session.each("reading its firewall", lambda host: host.ask(request, Facts), hosts)
        self.session.require(hosts, "nothing was signed")
        firewalls.confirm_lost_logins(self.file, self.session.hosts, mesh.other_facts | facts, new_hosts)

    def _bring_up(self, new_hosts: Collection[str], nodes: Mapping[str, Running], founder: str) -> None:
        """Start the mesh on the `founder`, if there is one, and have the other new hosts join it."""
        session = self.session
        consequence = "nothing was signed"
        if founder in new_hosts:
            nodes = {founder: session.one("starting the mesh", self._start_mesh, founder, consequence)}

        joiners = [name for name in new_hosts if name != founder]
        if joiners:
            invitation = self.choices.inviter.fetch(session, self.file, nodes)
            session.each("joining", partial(self._join, invitation=invitation), joiners)
            session.require(joiners, consequence)

    def _start_mesh(self, host: Host) -> Running:
        facts = host.ask(GetFacts(), Facts)
        self._send_settings(host, facts)
        if facts.running is None:
            host.run_ok(["systemctl", "enable", "--now", host.login.unit])
        return retry(START_TIMEOUT_S, lambda: read_running(host))

    def _join(self, host: Host, invitation: Invitation) -> None:
        """Give a host its settings, and have it join the mesh. Raises HostError if that fails."""
        facts = host.ask(GetFacts(), Facts)

        # A container joins by itself when it is started with a token, so it only needs its settings.
        if facts.is_container:
            has_joined = facts.running is not None and bool(facts.running.owners)
            if not has_joined:
                raise InContainer(
                    "it runs in containers; start them with a token from `wesher-owner invite`, as described in "
                    "docs/guides/containers.md#add-a-node in wesher's source, and run this command again"
                )
            self._send_settings(host, facts)
            return

        # A host that is certainly in no mesh gets its settings first, and then joins.
        if _is_unattached(facts):
            self._send_settings(host, facts)
            self._run_join(host, invitation)
            return

        # Any other host joins first. If it is in another mesh, `wesher join` refuses before a setting has changed.
        facts_after_join = self._run_join(host, invitation)
        if require_running(facts_after_join).is_approved:
            # It is a node of our mesh already. Fail if it has another name, because `_send_settings` would rename it.
            check_name(host, facts_after_join)
        self._send_settings(host, facts_after_join)

    def _run_join(self, host: Host, invitation: Invitation) -> Facts:
        """Run `wesher join`, and return the host's new facts. Raises HostError unless wesher then runs."""
        hosts_suffix = self.file.select(host.name).get("WESHER_HOSTS_SUFFIX", invitation.hosts_suffix)
        token = encode_token(replace(invitation, hosts_suffix=hosts_suffix))
        command = ["wesher", "join", f"--owner={describe_value(invitation.owners)}"]
        outcome = host.run(command, token.encode(), CHANGE_TIMEOUT_S)

        lacks_only_approval = "revoked the token that admitted" in outcome.errors
        if outcome.status and not lacks_only_approval:
            raise HostError(*explain_failed_join(outcome.error_lines, self.choices.inviter.at))

        facts = host.ask(GetFacts(), Facts)
        if facts.running is None:  # without systemd, `join` says how to start it
            raise HostError(*outcome.output.decode("latin-1").splitlines(), "once wesher runs, repeat this command")
        return facts

    def _send_settings(self, host: Host, facts: Facts) -> None:
        """Send a host its settings from the file, and its identity: its owners, overlay net, address and name."""
        inventory = self.file.inventory
        assert inventory.net is not None  # noqa: S101 - the ledger has it
        name = host.name
        address = self._addresses[name]

        # The address is left empty if it is the one that the node derives from its name anyway.
        identity = {
            "WESHER_OWNER": describe_value(inventory.owner_keys),
            "WESHER_OVERLAY_NET": str(inventory.net),
            "WESHER_ADDRESS": "" if is_derived(inventory.net, name.encode(), address) else str(address),
        }
        admits_any_unapproved_node = dict(facts.settings).get("WESHER_UNSIGNED") == "all"
        if admits_any_unapproved_node:
            identity["WESHER_UNSIGNED"] = ""
        if facts.name.raw != name:
            identity["WESHER_NODE_NAME"] = name

        request = Enrol(
            values=tuple(self.file.select(name).items()),
            identity=tuple(identity.items()),
            may_open=name in self.choices.may_open,
        )
        answer = host.ask(request, Done, CHANGE_TIMEOUT_S)
        terminal.quote(name, answer.warnings)

    def _check(self, host: Host, new_hosts: Collection[str]) -> Facts:
        """Return a node's facts. Raises HostError unless the node is ready to be approved.

        It must run with the file's name, owners and overlay net, and without `unsigned=all`. If it is one of the
        `new_hosts`, it must also run with the file's access rules.
        """
        inventory = self.file.inventory
        facts = check_name(host, _await_start(host))
        node = require_running(facts)

        owners = describe_value(inventory.owner_keys)
        are_owners_configured = dict(facts.settings).get("WESHER_OWNER") == owners
        if are_owners_configured and not node.owners:  # it was started by hand, so nothing has restarted it
            raise HostError("it does not run with its new settings yet; restart wesher there, and repeat this command")

        has_our_owners = bool(node.owners) and set(node.owners).issubset(inventory.owner_keys)
        has_keys = node.public_key is not None and node.gossip_key is not None  # an approval lists both
        can_be_approved = has_our_owners and has_keys
        if not can_be_approved:
            raise HostError(
                f"its owners are not those in the file; run this there: sudo wesher set --force owner={owners}"
            )

        if node.net != inventory.net:
            raise HostError(f"its overlay net is {node.net}, and the file's is {inventory.net}")
        if node.unsigned == "all":
            raise HostError("it admits anyone with the cluster key; run this there: sudo wesher set --force unsigned=")

        file_rules = self.file.select(host.name).get(ALLOW, "")
        needs_file_rules = host.name in new_hosts and bool(file_rules)
        if needs_file_rules and parse_rules(file_rules) != parse_rules(node.allow):
            raise HostError("it does not run with its access rules yet; restart wesher there, and repeat this command")
        return facts

    def _approve(self, mesh: _Mesh, named_nodes: Mapping[str, Running]) -> None:
        """Add an approval for each node that the user has named to the batch that is about to be signed. One that is
        approved already keeps its address, unless that is approved for another node too."""
        signing = mesh.signing
        signing.nodes = {**mesh.nodes, **named_nodes}
        for name, node in named_nodes.items():
            if name in mesh.approved_facts:
                free_address = signing.resolve_conflict(name, node.address)
                if free_address is not None:
                    self._addresses[name] = free_address

            if name in self._addresses:
                signing.approve(name, node.public_key or b"", node.gossip_key or b"", self._addresses[name])
            else:
                signing.approve_in_place(name, node)

    def _await_tunnels(self, facts: Mapping[str, Facts], *, is_alone: bool) -> None:
        """Wait until each node has a working tunnel, and report on it. Raises CommandError if one gets none."""
        wait = partial(_await_tunnel, is_alone=is_alone)
        for name in self.session.each("waiting for its first tunnel", wait, facts):
            self._report(name, facts[name])
        self.session.require(facts, "the approval is out, but the command has failed")

    def _report(self, name: str, facts: Facts) -> None:
        """Say that a node is in the mesh, and what is left to do for it."""
        node = require_running(facts)
        address = self._addresses.get(name, node.address)
        message = f"{name} is in the mesh, at {address}"
        if not node.allow:
            message += f"; it has no access rules, so {effects.WIDE_OPEN} of it"
        terminal.show(message)
        census.quote_unsigned({name: node})

        guests = list(self.file.inventory.list_guests_of(name))
        if guests and facts.guest_interface is None:
            self._warn_of_guests(name, guests)
        elif list_drift(self.file, facts):
            terminal.warn(f"the settings of {name} differ from the file; run: wesher-owner apply {name}")

    def _warn_of_guests(self, name: str, guests: Sequence[str]) -> None:
        """Say what it takes for a rebuilt node to serve its guests again."""
        if self.file.inventory.guest_nets[name].key:
            terminal.warn(f"{name} lacks the key that its guests know; to give it that, run: wesher-owner apply")
        else:
            terminal.warn(
                f"{name} serves its guests again once you run `wesher-owner apply`, but with a new key, so the "
                f"configuration on {abbreviate_list(guests)} must then be edited; {NEW_CONFIG_HINT}"
            )


def _is_unattached(facts: Facts) -> bool:
    """Return whether the host is certainly in no mesh: it isn't a member, or runs alone and without an owner."""
    if not facts.is_member:
        return True
    node = facts.running
    return node is not None and not node.owners and not node.members


def _await_tunnel(host: Host, *, is_alone: bool) -> None:
    """Raise HostError unless the node gets a working tunnel in time. The mesh's only node merely needs its approval."""
    if is_alone:
        is_ready = retry(GOSSIP_TIMEOUT_S, lambda: read_running(host).is_approved)
    else:
        is_ready = bool(retry(GOSSIP_TIMEOUT_S, lambda: read_tunnels(host).working))
    if not is_ready:
        raise HostError(f"it has no working tunnel; see: wesher-owner run {host.name} status --check")
