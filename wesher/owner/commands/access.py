"""`access`: who can reach which ports, by the rules that the nodes really run with."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from ipaddress import ip_network
from typing import Final, NamedTuple

from privhelper.addressing import Address, Network
from privhelper.options import AccessRule
from privhelper.rules import matches_name
from wesher.common.access.rules import is_wide_open
from wesher.common.config.expiry import format_expiry
from wesher.common.config.guests import list_admitted
from wesher.common.config.options import NOBODY, is_open_to, join_ports
from wesher.common.config.settings import Settings
from wesher.common.mesh_file.inventory import Inventory, matches, suggest
from wesher.common.mesh_file.parser import SHARED_PORTS, MeshFile
from wesher.common.output.messages import CommandError
from wesher.common.rpc.protocol import Facts, Guest, Member, Running
from wesher.common.wording.text import Name, abbreviate_list
from wesher.owner import terminal
from wesher.owner.fleet import census
from wesher.owner.fleet.drift import find_deviations, list_setting_drift
from wesher.owner.fleet.guests import (
    KnownGuests,
    ServedGuest,
    drop_guest_nets,
    find_expiry_problem,
    list_served,
    read_settings_in_force,
)
from wesher.owner.local.project import Project, Selection, expand_word, list_logins
from wesher.owner.remote.session import check_mesh, read_facts, require_running
from wesher.owner.remote.ssh import Host, HostError
from wesher.owner.survey.members import Finding, MemberCheck, Verdict, check_members
from wesher.owner.views import firewalls
from wesher.owner.views.effects import Exposure, describe_sources
from wesher.owner.views.exits import ExitView

_MAX_NAMES: Final = 400  # in one cell


class Permission(NamedTuple):
    """Whom one access rule of a node admits, and to what. The fields are those of --json."""

    node: str
    destination: str | None
    ports: str | None
    rule: str | None  # None if the node has no rules, and "none" if they admit nobody
    admits: Sequence[str]
    subnets: Sequence[str]  # that a rule without a destination opens too

    @property
    def row(self) -> tuple[str, ...]:
        """The cells of its row in the table."""
        if self.rule == "none":
            return self.node, "", "none", "none", "nobody"

        if self.destination:
            destination = self.destination
        elif self.subnets:
            destination = f"itself, {', '.join(self.subnets)}"
        else:
            destination = ""
        ports = self.ports or "all"
        rule = self.rule or "no rules: wide open"
        admitted = abbreviate_list(self.admits, _MAX_NAMES) or "nobody yet"
        return self.node, destination, ports, rule, admitted


class Target(NamedTuple):
    """What the question is about: one node, or all the nodes of a token that have the same rules."""

    label: str
    exposure: Exposure
    addresses: Sequence[Network]
    peers: Sequence[Member]  # the members that could connect to it
    names: Sequence[str]
    guests: KnownGuests


class Question(NamedTuple):
    """One argument of the command: a name, pattern or group, with the port that follows it, if any."""

    word: str
    port: int | None

    @classmethod
    def parse(cls, argument: str) -> Question:
        """Read NODE or NODE:PORT. Raises CommandError if the port is invalid."""
        word, colon, port = argument.partition(":")
        if not colon:
            return cls(word, None)
        if not re.fullmatch("[1-9][0-9]{0,4}", port) or int(port) > 65535:
            raise CommandError("write NODE:PORT with a port number from 1 to 65535, such as db1:5432")
        return cls(word, int(port))


class Sources(NamedTuple):
    """The devices whose access is shown: those that match `word`, which is the value of --from, or else all."""

    word: str
    patterns: Sequence[str]
    guests: Sequence[ServedGuest]

    @property
    def is_filtered(self) -> bool:
        """Whether --from was given."""
        return bool(self.word)

    @classmethod
    def find(cls, word: str, inventory: Inventory, facts: Mapping[str, Facts]) -> Sources:
        """Return the devices that `word` stands for. Raises CommandError if it is no group and matches no device,
        because a typo would otherwise pass for proof that nothing is open."""
        patterns = expand_word(inventory, word or "*")
        guests = [served for served in list_served(facts) if matches(patterns, served.guest.name.raw)]
        if guests or word in inventory.groups:
            return cls(word, patterns, guests)

        nodes = census.list_running(facts)
        names = [*census.list_names(nodes.values(), inventory), *inventory.guests]
        if not any(matches(patterns, name) for name in names):
            suggestion = suggest(word, (*names, *inventory.groups))
            raise CommandError(f"no node or guest matches {word}{suggestion}")
        return cls(word, patterns, guests)

    def list_notes(self, inventory: Inventory) -> Iterator[str]:
        """Yield the notes about guests that follow the table. For each node that serves guests, they say when those
        expire, and that root on it can pose as them."""
        serving_nodes = list(inventory.guest_nets)
        serving_nodes += [served.via for served in self.guests]
        for via in dict.fromkeys(serving_nodes):
            guests = [served.guest for served in self.guests if served.via == via]
            yield from _describe_expiries(guests)

            # The last note matters if --from selects one of the node's guests, or the serving node itself.
            is_node_selected = matches(self.patterns, via)
            is_selected_and_serving = is_node_selected and bool(inventory.list_guests_of(via))
            if guests or is_selected_and_serving:
                yield f"Root on {via} can pose as any guest that it serves."


def _describe_expiries(guests: Sequence[Guest]) -> Iterator[str]:
    expired = [guest.name for guest in guests if guest.is_expired]
    if expired:
        yield f"The access of {abbreviate_list(expired, _MAX_NAMES)} has expired."
    for guest in guests[:_MAX_NAMES]:
        if guest.expires_at is not None and not guest.is_expired:
            yield f"The access of {guest.name} expires at {format_expiry(guest.expires_at)}."


def access(project: Project, words: Sequence[str], source: str, *, as_json: bool) -> None:
    """Show who can reach the nodes in `words`, each of which is NODE or NODE:PORT. No words mean all nodes.

    `source` is the value of --from. If it is set, only the access of the devices that match it is shown. Every node is
    asked, because each knows only its own guests. Raises CommandError if the result may be incomplete.
    """
    file = project.read_trusted()
    inventory = file.inventory
    questions = [Question.parse(word) for word in words or ["*"]]
    selection = Selection.parse(inventory, [question.word for question in questions])

    with project.open_session() as session:
        session.log_in(list_logins(inventory))
        facts = session.each("reading its state", partial(_read_running_facts, inventory=inventory))
        nodes = census.list_running(facts)
        sources = Sources.find(source, inventory, facts)
        members = check_members(session, file, facts, selection)

        chosen_facts = {name: facts[name] for name in selection.chosen if name in facts}
        targets = [_make_target(node_facts) for node_facts in chosen_facts.values()]
        targets += _list_member_targets(members, nodes)

        report = _Report(inventory, facts, session.failures, sources, members)
        for target in targets:
            for port in _list_asked_ports(target, questions, selection):
                report.add(target, port)
        if as_json:
            terminal.show_json(report.to_json(targets))
        else:
            report.show(targets)

        _warn_of_other_holders(file, chosen_facts)
        _warn_of_expiry_problems(inventory, facts)
        firewalls.quote_closed_ports(file, chosen_facts, with_notes=True)
        session.require(session.hosts, "rules and guests may be missing")
        is_about_whole_mesh = not words
        if is_about_whole_mesh:
            census.require_all_listed(nodes.values(), inventory)


def _list_asked_ports(target: Target, questions: Sequence[Question], selection: Selection) -> list[int | None]:
    """Return the ports of the target that the user has asked about. None stands for all of them."""
    ports = []
    for question in questions:
        patterns = selection.words[question.word]
        is_about_target = any(matches(patterns, name) for name in target.names)
        if is_about_target and question.port not in ports:
            ports.append(question.port)
    return ports or [None]


@dataclass(eq=False)
class _Report:
    """Collects the rows of the table, and a sentence for each port that the user has asked about."""

    inventory: Inventory
    facts: Mapping[str, Facts]
    failures: Mapping[str, HostError]
    sources: Sources
    members: MemberCheck
    _permissions: list[Permission] = field(default_factory=list)
    _answers: list[str] = field(default_factory=list)
    _exits: ExitView = field(init=False)

    def __post_init__(self) -> None:
        self._exits = ExitView(self.facts, self.sources.guests)

    def add(self, target: Target, port: int | None) -> None:
        """Add who can reach this port of the target, or any of its ports."""
        permissions = list(_list_permissions(target, self.sources, self.inventory, port))
        new_permissions = [permission for permission in permissions if permission not in self._permissions]
        self._permissions += new_permissions

        # If a serving node has failed, its guests are missing, and a port could wrongly be called closed.
        knows_all_guests = set(self.failures).isdisjoint(self.inventory.guest_nets)
        if port is not None and knows_all_guests:
            self._answers.append(self._describe_port(target, port, permissions))
            self._answers += self._exits.describe_port(target.names, port)

    def _describe_port(self, target: Target, port: int, permissions: Sequence[Permission]) -> str:
        """Return a sentence that says who can reach one port."""
        subject = f"Port {port} of {target.label}"
        if _is_wesher_port(port, self.facts):
            return f"{subject} is one of wesher's own, to which no access rule applies."

        names: list[str] = []
        for permission in permissions:
            names += permission.admits
        admitted = abbreviate_list(list(dict.fromkeys(names)), _MAX_NAMES)
        if not admitted:
            source = self.sources.word or "all other nodes"
            return f"{subject} is closed to {source}."

        target_facts = self.facts.get(target.label)
        if target_facts and target_facts.ingress:
            dropping = target_facts.ingress.list_dropping(port)
            if dropping:
                firewall = dropping[0].name
                return f"{subject} would be open to {admitted}, but its firewall ({firewall}) closes it for TCP."
        return f"{subject} is open to {admitted}."

    def to_json(self, targets: Sequence[Target]) -> dict[str, object]:
        return {
            "rules": [permission._asdict() for permission in self._permissions],
            "exits": [access._asdict() for access in self._exits.list_access(_list_names(targets))],
            "members": self.members.to_json(),
            "errors": {name: str(error) for name, error in self.failures.items()},
        }

    def show(self, targets: Sequence[Target]) -> None:
        """Print a summary, the table of permissions, the members without a login, and the notes about guests."""
        sentences = self._summarize(targets)
        rows = [permission.row for permission in self._permissions]
        table = terminal.Table(("NODE", "DESTINATION", "PORTS", "RULE", "ADMITS"), rows)
        if sentences and rows:
            sentences.append("")
        terminal.show(*sentences, table, *self.members.describe())

        exit_rows = [access.row for access in self._exits.list_access(_list_names(targets))]
        if exit_rows:
            terminal.show("", terminal.Table(("NODE", "PUBLIC ADDRESS", "PORTS", "THROUGH", "OPEN TO"), exit_rows))

        filtering_targets = [target for target in targets if not is_wide_open(target.exposure.rules)]
        notes = list(self._exits.list_notes(_list_names(filtering_targets), self.inventory))
        notes += self.sources.list_notes(self.inventory)
        if notes:
            terminal.show("", *notes)

    def _summarize(self, targets: Sequence[Target]) -> list[str]:
        """Return a sentence for each port that the user has asked about. If there are none, and the devices in --from
        can reach none of the `targets`, return a sentence that says so."""
        if self._answers:
            return list(self._answers)

        is_all_closed = not self._permissions and not self.failures  # a node that has failed may have open ports
        if self.sources.is_filtered and targets and is_all_closed:
            labels = abbreviate_list([target.label for target in targets])
            place = " in the mesh" if any(served.guest.has_exit for served in self.sources.guests) else ""
            return [f"No port of {labels} is open to {self.sources.word}{place}."]
        return []


def _list_names(targets: Sequence[Target]) -> list[str]:
    return [name for target in targets for name in target.names]


def _is_wesher_port(port: int, facts: Mapping[str, Facts]) -> bool:
    """Return whether wesher itself uses the port. All nodes have the same two, so any node's settings will do."""
    for node_facts in facts.values():
        settings = Settings(dict(node_facts.settings))
        if any(settings.parse_if_valid(name) == port for name in SHARED_PORTS):
            return True
    return False


def _warn_of_other_holders(file: MeshFile, facts: Mapping[str, Facts]) -> None:
    """Warn of the nodes where somebody else may hold the rights that the table shows for a node or a guest."""
    for name, node in census.list_running(facts).items():
        deviations = find_deviations(file.inventory, name, node)
        warning = deviations.get("unsigned")
        if warning:
            terminal.warn(warning)
        if node.guests:
            drift = list_setting_drift(file, facts[name])
            if "guests" in drift or "accept-routes" in drift:
                terminal.warn(f"the guests of {name}, or their gateways, differ from the file; see: wesher-owner plan")


def _warn_of_expiry_problems(inventory: Inventory, facts: Mapping[str, Facts]) -> None:
    for node_facts in facts.values():
        if problem := find_expiry_problem(inventory, node_facts):
            terminal.warn(problem)


def _read_running_facts(host: Host, inventory: Inventory) -> Facts:
    facts = read_facts(host, with_statements=True)
    require_running(facts)
    check_mesh(host, facts, inventory)
    return facts


def _make_target(facts: Facts) -> Target:
    """Return the target for a running node that we are logged in to."""
    node = require_running(facts)
    name = facts.name.raw
    settings = read_settings_in_force(facts)

    # Anyone with the cluster key can join under a name in `unsigned`. So if no member has such a name at the moment,
    # make up an offline member for it, to show what that name would have access to.
    member_names = {member.name.raw for member in node.members}
    unclaimed_names = set(node.unsigned.split(",")) - {"", "all"} - member_names
    peers = list(node.members)
    peers += [Member(name=Name(unclaimed), state="left") for unclaimed in sorted(unclaimed_names)]

    return Target(
        label=name,
        exposure=Exposure.read(settings),
        addresses=[ip_network(node.address)],
        peers=peers,
        names=[name],
        guests=KnownGuests.read(name, settings),
    )


def _list_member_targets(members: MemberCheck, nodes: Mapping[str, Running]) -> Iterator[Target]:
    """Yield the targets for the members without a login whose rules are known. The nodes of a token share one if their
    rules, subnets and guests are the same."""
    groups: dict[str, dict[Exposure, list[Member]]] = {}
    for finding in members.findings:
        exposure = _infer_exposure(members.file, finding)
        if exposure is not None:
            members_by_exposure = groups.setdefault(finding.label, {})
            members_by_exposure.setdefault(exposure, []).append(finding.member)

    everyone = _list_everyone(nodes)
    for label, members_by_exposure in groups.items():
        for exposure, group in members_by_exposure.items():
            yield _make_member_target(label, exposure, group, everyone)


def _infer_exposure(file: MeshFile, finding: Finding) -> Exposure | None:
    """Return the rules, subnets and guests of a member without a login, or None if its report doesn't reveal them.

    Such a member reports only a digest of its rules and guests. We therefore know its rules in just two cases: it
    follows the file, or it has none (is wide open). `finding.drift` names the settings that differ from the file.
    """
    # To follow the file, the member needs more than the same `allow`. With a different `unsigned`, a stranger might use
    # a name in the rules. With different `accept-routes`, a stranger might use a guest's address.
    has_relevant_drift = any(setting in finding.drift for setting in ("allow", "unsigned", "accept-routes"))
    has_reported = finding.silence is None  # `silence` is the reason for a missing report
    follows_file = has_reported and not has_relevant_drift
    is_wide_open = finding.verdict is Verdict.WIDE_OPEN
    are_rules_known = follows_file or is_wide_open
    if not are_rules_known:
        return None

    member = finding.member
    if "allow" in finding.drift:  # it is wide open, although the file has rules for it
        rules: Sequence[AccessRule] = ()
    else:
        rules = file.select_rules(member.name.raw)

    # If a member has rules, drift in "guests" has just one meaning: the rules are right, but it has no guests at all.
    knows_no_guests = bool(rules) and "guests" in finding.drift
    if knows_no_guests:
        return Exposure(rules, member.subnets)

    # Take the file's guests that the rules admit. A wide-open member has no rules, and so admits all of them.
    guests = list_admitted(rules, file.inventory.guest_addresses)
    return Exposure(rules, member.subnets, tuple(guests))


def _list_everyone(nodes: Mapping[str, Running]) -> list[Member]:
    """Return all members of the mesh, including the `nodes`. No node lists itself, and there may be only one with a
    login, so each starts with an entry that is made up here."""
    everyone: dict[Name, Member] = {}
    for name, node in nodes.items():
        signer = node.owners[0] if node.owners else None
        everyone[Name(name)] = Member(name=Name(name), state="alive", signer=signer)
    for member in census.list_others(nodes.values(), ()):
        everyone[member.name] = member
    return list(everyone.values())


def _make_member_target(label: str, exposure: Exposure, group: Sequence[Member], everyone: Sequence[Member]) -> Target:
    """Return the target for a `group` of members without a login: a single one, or several that a token admitted."""
    names = [member.name for member in group]
    shown_label = label
    is_admitted_by_token = bool(group[0].token)
    if is_admitted_by_token:  # the label is the token's pattern, such as web*, so add some of the names
        shown_label += f" ({abbreviate_list(names, 3)})"

    if len(group) == 1:  # a node is not its own peer
        peers: Sequence[Member] = [member for member in everyone if member != group[0]]
    else:  # the nodes of the group are also peers of each other
        peers = everyone

    guest_names: dict[Address, str] = {guest.address: guest.name for guest in exposure.guests}
    # `unfiltered` is for the subnets that a node accepts, which aren't known for these members.
    known_guests = KnownGuests(node=label, names=guest_names, unfiltered=())
    return Target(
        label=shown_label,
        exposure=exposure,
        addresses=[ip_network(member.address) for member in group if member.address],
        peers=peers,
        names=[name.raw for name in names],
        guests=known_guests,
    )


def _list_permissions(target: Target, sources: Sources, inventory: Inventory, port: int | None) -> Iterator[Permission]:
    """Yield a permission for each of the target's rules: whom it admits, and to what.

    If the user asks about one `port`, only the rules that open it on the node itself are included. With --from, only
    the rules that admit one of the `sources` are included.
    """
    rules = target.exposure.rules or [AccessRule("*")]  # a node without rules admits everybody
    for rule in rules:
        if port and not _opens_port(rule, target, port):
            continue

        # A rule without a destination opens the whole node, and the subnets behind it.
        opens_subnets = rule.destination is None and rule != NOBODY
        subnets: list[Network] = []
        if opens_subnets and not port:  # a question about one port concerns the node alone
            subnets = drop_guest_nets(target.exposure.subnets, inventory)
        destinations = [rule.destination] if rule.destination else [*target.addresses, *subnets]

        admitted = list(_list_admitted_nodes(target, sources, rule, inventory))
        admitted += _list_admitted_guests(target, sources, rule, destinations)
        if sources.is_filtered and not admitted:
            continue

        yield Permission(
            node=target.label,
            destination=str(rule.destination) if rule.destination else None,
            ports=join_ports(rule.ports) or None,
            rule=_describe_rule(target, rule, inventory),
            admits=admitted,
            subnets=[str(subnet) for subnet in subnets],
        )


def _opens_port(rule: AccessRule, target: Target, port: int) -> bool:
    """Return whether the rule opens this port of the target itself, rather than only of a subnet behind it."""
    if is_open_to(rule, None, port):
        return True
    return any(is_open_to(rule, net.network_address, port) for net in target.addresses)


def _describe_rule(target: Target, rule: AccessRule, inventory: Inventory) -> str | None:
    """Return the value of `Permission.rule`."""
    if not target.exposure.rules:
        return None
    return describe_sources(rule, inventory) or "none"


def _list_admitted_nodes(target: Target, sources: Sources, rule: AccessRule, inventory: Inventory) -> Iterator[str]:
    """Yield the nodes among the `sources` that the rule admits. One that is offline counts, because it has its rights
    again when it returns."""
    for peer in target.peers:
        if peer.state == "revoked":
            continue
        if not matches_name(rule.names, peer.name.raw) or not matches(sources.patterns, peer.name.raw):
            continue

        is_unapproved = inventory.owners and not peer.signer and peer.state != "absent"
        if is_unapproved:
            yield f"{peer.name} (not approved)"
        else:
            yield str(peer.name)


def _list_admitted_guests(
    target: Target, sources: Sources, rule: AccessRule, reached: Sequence[Network]
) -> Iterator[str]:
    """Yield the guests among the `sources` that the rule admits, and that are routed to a network in `reached`."""
    for served in sources.guests:
        name = target.guests.identify(served)
        if not name or not matches_name(rule.names, name) or not served.is_routed_to(reached):
            continue

        if served.via == target.label:
            yield f"{served.guest.name} (its own guest)"
        else:
            yield f"{served.guest.name} (guest of {served.via})"
