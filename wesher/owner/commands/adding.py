"""`add`: take a host from no wesher at all to a working tunnel.

A node has no tunnel until it is approved, and it is only approved once it runs with its settings from the file. So no
forbidden port ever answers.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Final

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
from wesher.owner.commands import census, effects, firewalls
from wesher.owner.commands.guests.serving import NEW_CONFIG_HINT
from wesher.owner.commands.invitations import Inviter
from wesher.owner.commands.reach import describe_reach
from wesher.owner.commands.releases import UPLOAD_TIMEOUT_S, Release, fetch_installer
from wesher.owner.commands.signing import Signing, check_is_owner
from wesher.owner.commands.status import list_drift
from wesher.owner.commands.tunnels import read_tunnels
from wesher.owner.local.project import Project, list_logins, parse_hosts, write_logins
from wesher.owner.remote.session import Session, check_name, read_running, require_running, retry
from wesher.owner.remote.ssh import CHANGE_TIMEOUT_S, Host, HostError, InContainer, NotInstalled
from wesher.owner.terminal import noting

START_TIMEOUT_S: Final = 30.0  # for a node that is restarting
GOSSIP_TIMEOUT_S: Final = 90.0  # for a change to reach every node

_MAX_INSTALLATIONS: Final = 4  # at a time


@dataclass(frozen=True, slots=True)
class Choices:
    """The options that `add` and `init` share."""

    releases: Sequence[str] = ()
    installer_from: str = ""
    inviter: Inviter = field(default_factory=Inviter)
    may_open: Sequence[str] = ()
    yes: bool = False

    def read_release(self, project: Project, inventory: Inventory) -> Release | None:
        """Return the release from --release, if any. Raises CommandError if --installer-from is not allowed."""
        if self.installer_from and (inventory.publisher or self.releases):
            reason = "the mesh file names a publisher" if inventory.publisher else "you have passed --release"
            raise CommandError(f"{reason}, so no node's copy is installed; leave out --installer-from")
        return Release.read(project, self.releases, inventory.publisher) if self.releases else None

    def find_default_release(self, found: Mapping[str, Facts | None]) -> Release | None:
        """Return this computer's own if any host needs one. Raises CommandError if there is none."""
        bare = [name for name, facts in found.items() if not facts]
        if not bare or self.installer_from:
            return None
        if (release := Release.pack_own()) is None:
            raise CommandError(
                f"wesher is not installed on {abbreviate_list(bare)}; pass a release file, as in --release "
                "~/Downloads/wesher-*.run, or run a node's own copy there as root, with --installer-from NODE"
            )
        return release


def add(project: Project, words: Sequence[str], choices: Choices) -> None:
    hosts = parse_hosts(project.read_trusted().inventory, words)
    file = project.read_trusted(write_logins(hosts))
    check_is_owner(project.key, file.inventory)
    release = choices.read_release(project, file.inventory)
    with project.open_session() as session:
        session.log_in(hosts)
        found = session.each("looking for wesher", inspect_host, hosts)
        session.require(hosts, "nothing was changed")
        release = release or choices.find_default_release(found)
        with noting("add did not finish. Run the same command again."):
            Adding(project, session, file, choices, release).run(found)


def inspect_host(host: Host) -> Facts | None:
    """Return None if wesher isn't installed. A member that is only restarting must not be taken for a new host."""
    ask = partial(host.ask, GetFacts(with_statements=True), Facts)
    try:
        facts = ask()
    except NotInstalled:
        return None
    return retry(START_TIMEOUT_S, ask, lambda one: one.running) if facts.is_member and not facts.running else facts


def explain_failed_join(errors: Iterable[str], at: str) -> Iterator[str]:
    """Yield the `errors` of `wesher join`. It advises a new token if it can't reach a node, but our user has never
    handled one, so that fix is replaced."""
    first = "if --at is right," if at else "if the node has another, public address, pass it to --at; otherwise"
    fixes = {
        "no node responded (": f"{first} check the firewalls at both ends. To see which ports to open, run this on "
        "that node: sudo wesher check",
        "route to any node": "pass --at with an address of a node that this host has a route to",
    }
    for line in errors:
        cause, _, advice = line.partition("); ")
        fix = next((fix for words, fix in fixes.items() if words in cause), None)
        yield from [f"{cause})", fix] if fix and "token" in advice else [line]


@dataclass(eq=False)
class Adding:
    project: Project
    session: Session
    file: MeshFile  # with the new nodes
    choices: Choices
    release: Release | None
    _addresses: dict[str, Address] = field(default_factory=dict)

    def run(self, found: Mapping[str, Facts | None], founder: str = "") -> None:
        """`found` are the new hosts. If there is no mesh yet, the `founder` among them starts it."""
        session, inventory, names = self.session, self.file.inventory, [*found]
        session.log_in(list_logins(inventory))
        others = session.survey([one for one in session.hosts if one not in found], with_statements=True)
        members = census.list_running(others)
        present = census.list_running({name: facts for name, facts in found.items() if facts})
        signing = Signing.open(self.project.key, inventory, members | present)
        # These only get a login. Anything else would be a change without a trial.
        joined = [name for name, node in present.items() if signing.find_certificate(name, node.public_key)]
        members |= {name: present[name] for name in joined}
        census.require_current_owners(members, inventory)
        if not founder:
            signing.check_is_obeyed(members.values())
        reach: Sequence[terminal.Shown] = ()
        if new := {name: facts for name, facts in found.items() if name not in joined}:
            in_mesh = others | {name: facts for name, facts in found.items() if facts and name in joined}
            reach = self._prepare(signing, new, describe_reach([*new], self.file, in_mesh))
            self._install([name for name, facts in new.items() if facts is None], members)
            others |= session.each(
                "reading its firewall", lambda host: host.ask(GetFacts(net=inventory.net), Facts), names
            )
            session.require(names, "nothing was signed")
            firewalls.confirm_lost_logins(self.file, session.hosts, others, new)
            self._bring_up(new, members, founder)
        facts = session.each("checking its settings", partial(self._check, new=new), names)
        session.require(names, "nothing was signed")
        firewalls.quote_closed_ports(self.file, facts, with_notes=True)
        signing.nodes = members | census.list_running(facts)
        for name, node in census.list_running(facts).items():
            if name in joined and (free := signing.resolve_conflict(name, node.address)):
                self._addresses[name] = free
            if name not in self._addresses:
                signing.approve_in_place(name, node)
            else:
                signing.approve(name, node.public_key or b"", node.gossip_key or b"", self._addresses[name])
        signed = signing.sign(reach=reach, yes=self.choices.yes)
        self.project.edit(write_logins({name: session.hosts[name].login for name in names}))
        signing.deliver(session, signed)
        self._await_tunnels(facts, is_alone=len(signing.nodes) == 1)

    def _prepare(
        self, signing: Signing, new: Mapping[str, Facts | None], reach: Sequence[terminal.Shown]
    ) -> Sequence[terminal.Shown]:
        """Refuse what can't work, and ask about the settings. No node's text is among what is shown. What the new hosts
        will `reach` belongs to the first question, so return it if there are no settings to ask about."""
        file, owners = self.file, self.file.inventory.owner_keys
        for name, facts in new.items():
            signing.ledger.check_name(name)
            self._addresses[name] = signing.choose_address(name, self._addresses.values())
            if facts and facts.running and facts.running.owners and not {*facts.running.owners} & {*owners}:
                login = self.session.hosts[name].login
                fix = login.adapt_commands(f"sudo wesher set --force owner={describe_value(owners)}")
                raise CommandError(f"{name} has other owners. If it belongs to this mesh, run this on it first: {fix}")
        updates = {name: effects.Update.between({}, file.select(name)) for name in new}
        if any(one.changes for one in updates.values()):
            shown = effects.describe_changes(updates, file, census.list_names(signing.nodes.values(), file.inventory))
            question = f"Set up {abbreviate_list([*new])} with these settings?"
            terminal.confirm(question, *shown, "", *reach, is_given=self.choices.yes, no="nothing was changed")
            reach = ()
        overlooked = [name for name in new if file.overlooks(name)]
        problem = "the file has access rules, but none for"
        effects.confirm_opening(overlooked, self.choices.may_open, problem, yes=self.choices.yes)
        return reach

    def _install(self, bare: Sequence[str], members: Collection[str]) -> None:
        session = self.session
        if self.release is not None:
            session.each(f"installing wesher {self.release.version}", self.release.install, bare, _MAX_INSTALLATIONS)
        elif bare:
            if (source := self.choices.installer_from) not in members:
                raise CommandError(f"{source} is not a node of the mesh that answers; see: wesher-owner status")
            installer = session.one("packing its wesher", fetch_installer, source, "nothing was changed")
            install = partial(Host.run_ok, words=["sh"], data=installer, timeout_s=UPLOAD_TIMEOUT_S)
            session.each(f"installing the wesher of {source}", install, bare, _MAX_INSTALLATIONS)
        session.require(bare, "nothing was signed")

    def _bring_up(self, new: Collection[str], members: Mapping[str, Running], founder: str) -> None:
        session, consequence = self.session, "nothing was signed"
        if founder in new:
            members = {founder: session.one("starting the mesh", self._found, founder, consequence)}
        if others := [name for name in new if name != founder]:
            invitation = self.choices.inviter.fetch(session, self.file, members)
            session.each("joining", partial(self._join, invitation=invitation), others)
            session.require(others, consequence)

    def _found(self, host: Host) -> Running:
        facts = host.ask(GetFacts(), Facts)
        self._enrol(host, facts)
        if facts.running is None:
            host.run_ok(["systemctl", "enable", "--now", host.login.unit])
        return retry(START_TIMEOUT_S, lambda: read_running(host))

    def _join(self, host: Host, invitation: Invitation) -> None:
        """`wesher join` refuses to take a host out of another mesh, so one that may be in any gets that first."""
        facts = host.ask(GetFacts(), Facts)
        node, values = facts.running, self.file.select(host.name)
        if facts.is_container:
            if node is None or not node.owners:
                raise InContainer(
                    "it runs in containers; start them with a token from `wesher-owner invite`, as described in "
                    "docs/guides/containers.md#add-a-node, and run this command again"
                )
            self._enrol(host, facts)
            return
        is_unattached = not facts.is_member or (node is not None and not node.owners and not node.members)
        if is_unattached:
            self._enrol(host, facts)
        token = encode_token(
            replace(invitation, hosts_suffix=values.get("WESHER_HOSTS_SUFFIX", invitation.hosts_suffix))
        )
        done = host.run(
            ["wesher", "join", f"--owner={describe_value(invitation.owners)}"], token.encode(), CHANGE_TIMEOUT_S
        )
        if done.status and "revoked the token that admitted" not in done.errors:  # then it only lacks an approval
            raise HostError(*explain_failed_join(done.error_lines, self.choices.inviter.at))
        facts = host.ask(GetFacts(), Facts)
        if facts.running is None:  # without systemd, `join` says how to start it
            raise HostError(*done.output.decode("latin-1").splitlines(), "once wesher runs, repeat this command")
        if not is_unattached:
            if facts.running.is_approved:
                check_name(host, facts)
            self._enrol(host, facts)

    def _enrol(self, host: Host, facts: Facts) -> None:
        inventory, name, address = self.file.inventory, host.name, self._addresses[host.name]
        assert inventory.net is not None  # noqa: S101 - the ledger has it
        identity = {
            "WESHER_OWNER": describe_value(inventory.owner_keys),
            "WESHER_OVERLAY_NET": str(inventory.net),
            "WESHER_ADDRESS": "" if is_derived(inventory.net, name.encode(), address) else str(address),
            "WESHER_UNSIGNED": "" if dict(facts.settings).get("WESHER_UNSIGNED") == "all" else None,
            "WESHER_NODE_NAME": None if facts.name.raw == name else name,
        }
        request = Enrol(
            values=tuple(self.file.select(name).items()),
            identity=tuple((variable, value) for variable, value in identity.items() if value is not None),
            may_open=name in self.choices.may_open,
        )
        terminal.quote(name, host.ask(request, Done, CHANGE_TIMEOUT_S).warnings)

    def _check(self, host: Host, new: Collection[str]) -> Facts:
        """Return the facts of a node that runs as it must before it may have a tunnel."""
        inventory, request = self.file.inventory, GetFacts(with_statements=True)
        facts = retry(START_TIMEOUT_S, lambda: host.ask(request, Facts), lambda one: one.running)
        node = require_running(check_name(host, facts))
        owners = describe_value(inventory.owner_keys)
        if not node.owners and dict(facts.settings).get("WESHER_OWNER") == owners:  # it was started by hand
            raise HostError("it does not run with its new settings yet; restart wesher there, and repeat this command")
        if (
            not node.owners
            or not {*node.owners} <= {*inventory.owner_keys}
            or None in (node.public_key, node.gossip_key)
        ):
            raise HostError(
                f"its owners are not those in the file; run this there: sudo wesher set --force owner={owners}"
            )
        if node.net != inventory.net:
            raise HostError(f"its overlay net is {node.net}, and the file's is {inventory.net}")
        if node.unsigned == "all":
            raise HostError("it admits anyone with the cluster key; run this there: sudo wesher set --force unsigned=")
        rules = self.file.select(host.name).get(ALLOW)
        if host.name in new and rules and parse_rules(rules) != parse_rules(node.allow):
            raise HostError("it does not run with its access rules yet; restart wesher there, and repeat this command")
        return facts

    def _await_tunnels(self, facts: Mapping[str, Facts], *, is_alone: bool) -> None:
        def await_tunnel(host: Host) -> None:
            if is_alone:
                works = retry(GOSSIP_TIMEOUT_S, lambda: read_running(host).is_approved)
            else:
                works = bool(retry(GOSSIP_TIMEOUT_S, lambda: read_tunnels(host).working))
            if not works:
                raise HostError(f"it has no working tunnel; see: wesher-owner run {host.name} status --check")

        for name in self.session.each("waiting for its first tunnel", await_tunnel, facts):
            node = require_running(facts[name])
            rules = "" if node.allow else f"; it has no access rules, so {effects.WIDE_OPEN} of it"
            terminal.show(f"{name} is in the mesh, at {self._addresses.get(name, node.address)}{rules}")
            census.quote_unsigned({name: node})
            if (guests := self.file.inventory.list_guests_of(name)) and facts[name].guest_interface is None:
                self._warn_of_guests(name, [*guests])
            elif list_drift(self.file, facts[name]):
                terminal.warn(f"the settings of {name} differ from the file; run: wesher-owner apply {name}")
        self.session.require(facts, "the approval is out, but the command has failed")

    def _warn_of_guests(self, name: str, guests: Sequence[str]) -> None:
        if self.file.inventory.guest_nets[name].key:
            terminal.warn(f"{name} lacks the key that its guests know; to give it that, run: wesher-owner apply")
        else:
            terminal.warn(
                f"{name} serves its guests again once you run `wesher-owner apply`, but with a new key, so the "
                f"configuration on {abbreviate_list(guests)} must then be edited; {NEW_CONFIG_HINT}"
            )
