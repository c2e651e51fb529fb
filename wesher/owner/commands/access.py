"""`access`: who can reach which ports, by the rules that the nodes really run with."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from ipaddress import ip_network
from typing import Final, NamedTuple

from privhelper.addressing import Network
from privhelper.options import AccessRule
from privhelper.rules import matches_name
from wesher.common.config.expiry import format_expiry
from wesher.common.config.guests import list_admitted
from wesher.common.config.options import NOBODY, is_open_to, join_ports
from wesher.common.mesh_file.inventory import Inventory, matches, suggest
from wesher.common.mesh_file.parser import SHARED_PORTS, MeshFile
from wesher.common.output.messages import CommandError
from wesher.common.rpc.protocol import Facts, Guest, Member, Running
from wesher.common.service.instance import Settings
from wesher.common.wording.text import Name, abbreviate_list
from wesher.owner import terminal
from wesher.owner.commands import census, firewalls
from wesher.owner.commands.effects import Exposure, describe_sources
from wesher.owner.commands.members import MemberCheck, Verdict, check_members
from wesher.owner.commands.status import find_deviations, list_setting_drift
from wesher.owner.guests.expiry import find_expiry_problem
from wesher.owner.guests.rights import KnownGuests, ServedGuest, drop_guest_nets, list_served, read_settings_in_force
from wesher.owner.local.project import Project, Selection, expand_word, list_logins
from wesher.owner.remote.session import read_facts, require_running
from wesher.owner.remote.ssh import Host

_MAX_NAMES: Final = 400  # in one cell


class Permission(NamedTuple):
    """The fields are those of --json. `rule` is None if the node has no rules."""

    node: str
    destination: str | None
    ports: str | None
    rule: str | None
    admits: Sequence[str]
    subnets: Sequence[str]  # that a rule without a destination opens too

    @property
    def row(self) -> tuple[str, ...]:
        if self.rule == "none":
            return self.node, "", "none", "none", "nobody"
        who = abbreviate_list(self.admits, _MAX_NAMES) or "nobody yet"
        destination = self.destination or (f"itself, {', '.join(self.subnets)}" if self.subnets else "")
        return self.node, destination, self.ports or "all", self.rule or "no rules: wide open", who


class Target(NamedTuple):
    """A node, or those of a token that have the same rules. `peers` are the other members."""

    label: str
    exposure: Exposure
    addresses: Sequence[Network]
    peers: Sequence[Member]
    names: Sequence[str]
    guests: KnownGuests


class Sources(NamedTuple):
    """The devices that the question is about. `word` is the value of --from, if any."""

    word: str
    patterns: Sequence[str]
    guests: Sequence[ServedGuest]

    @classmethod
    def find(cls, word: str, inventory: Inventory, facts: Mapping[str, Facts]) -> Sources:
        """Raises CommandError if `word` matches no device, or a typo would pass for a proof."""
        patterns = expand_word(inventory, word or "*")
        guests = [one for one in list_served(facts) if matches(patterns, one.guest.name.raw)]
        known = [*census.list_names(census.list_running(facts).values(), inventory), *inventory.guests]
        if not guests and word not in inventory.groups and not any(matches(patterns, name) for name in known):
            raise CommandError(f"no node or guest matches {word}{suggest(word, (*known, *inventory.groups))}")
        return cls(word, patterns, guests)

    def list_notes(self, inventory: Inventory) -> Iterator[str]:
        for via in dict.fromkeys([*inventory.guest_nets, *(served.via for served in self.guests)]):
            own = [one.guest for one in self.guests if one.via == via]
            yield from _describe_expiries(own)
            if leaving := [one.name for one in own if one.has_exit and not one.is_expired]:
                yield (
                    f"{via} is the exit node of {abbreviate_list(leaving)}. An exit also leads to the other nodes' "
                    f"public addresses, where no access rule applies, and a firewall that trusts {via}'s address lets "
                    "these guests in too."
                )
            if own or (matches(self.patterns, via) and inventory.list_guests_of(via)):
                yield f"Root on {via} can pose as any guest that it serves."


def _describe_expiries(guests: Sequence[Guest]) -> Iterator[str]:
    if expired := [guest.name for guest in guests if guest.is_expired]:
        yield f"The access of {abbreviate_list(expired, _MAX_NAMES)} has expired."
    for guest in guests[:_MAX_NAMES]:
        if guest.expires_at is not None and not guest.is_expired:
            yield f"The access of {guest.name} expires at {format_expiry(guest.expires_at)}."


def access(project: Project, words: Sequence[str], source: str, *, as_json: bool) -> None:
    """Every node is asked, because each only knows its own guests."""
    file = project.read_trusted()
    questions = [*map(_split_port, words)] or [("*", None)]
    selection, inventory = Selection.parse(file.inventory, [word for word, _ in questions]), file.inventory
    with project.open_session() as session:
        session.log_in(list_logins(inventory))
        facts = session.each("reading its state", _read_running_facts)
        nodes = census.list_running(facts)
        sources = Sources.find(source, inventory, facts)
        members = check_members(session, file, facts, selection)
        targets = [_make_target(facts[name]) for name in selection.chosen if name in facts]
        targets += _list_member_targets(members, nodes)
        found, answers = list[Permission](), list[str]()
        for target in targets:
            asked = (
                port for word, port in questions if any(matches(selection.words[word], one) for one in target.names)
            )
            for port in [*dict.fromkeys(asked)] or [None]:
                permissions = [*_list_permissions(target, sources, inventory, port)]
                found += [one for one in permissions if one not in found]
                is_complete = not session.failures.keys() & inventory.guest_nets.keys()
                if port is not None and is_complete:
                    answers.append(_answer(target, port, permissions, facts, source))
        if source and targets and not (found or answers or session.failures):
            answers.append(f"No port of {abbreviate_list([one.label for one in targets])} is open to {source}.")
        if as_json:
            errors = {name: str(error) for name, error in session.failures.items()}
            rules = [one._asdict() for one in found]
            terminal.show_json({"rules": rules, "members": members.to_json(), "errors": errors})
        else:
            table = terminal.Table(("NODE", "DESTINATION", "PORTS", "RULE", "ADMITS"), [one.row for one in found])
            terminal.show(*answers, *[""] * bool(answers and found), table, *members.describe())
            if notes := [*sources.list_notes(inventory)]:
                terminal.show("", *notes)
        chosen = {name: facts[name] for name in selection.chosen if name in facts}
        _warn_of_other_holders(file, chosen)
        for node in facts.values():
            if problem := find_expiry_problem(inventory, node):
                terminal.warn(problem)
        firewalls.quote_closed_ports(file, chosen, with_notes=True)
        session.require(session.hosts, "rules and guests may be missing")
        if not words:
            census.require_all_listed(nodes.values(), inventory)


def _warn_of_other_holders(file: MeshFile, facts: Mapping[str, Facts]) -> None:
    """Warn of the nodes where somebody else may hold the rights that the table shows for a node or a guest."""
    for name, node in census.list_running(facts).items():
        if text := find_deviations(file.inventory, name, node).get("unsigned"):
            terminal.warn(text)
        if node.guests and {"guests", "accept-routes"}.intersection(list_setting_drift(file, facts[name])):
            terminal.warn(f"the guests of {name}, or their gateways, differ from the file; see: wesher-owner plan")


def _split_port(word: str) -> tuple[str, int | None]:
    name, colon, port = word.partition(":")
    if colon and not (re.fullmatch("[1-9][0-9]{0,4}", port) and int(port) <= 65535):
        raise CommandError("write NODE:PORT with a port number from 1 to 65535, such as db1:5432")
    return name, int(port) if colon else None


def _answer(
    target: Target, port: int, permissions: Sequence[Permission], facts: Mapping[str, Facts], source: str
) -> str:
    """Say who can reach one port. All nodes have the same ports for wesher itself."""
    subject, own = f"Port {port} of {target.label}", facts.get(target.label)
    admitted = abbreviate_list([*dict.fromkeys(name for one in permissions for name in one.admits)], _MAX_NAMES)
    if any(
        Settings(dict(one.settings)).parse_if_valid(name) == port for one in facts.values() for name in SHARED_PORTS
    ):
        return f"{subject} is one of wesher's own, to which no access rule applies."
    if not admitted:
        return f"{subject} is closed to {source or 'all other nodes'}."
    if dropping := own and own.ingress and own.ingress.list_dropping(port):
        return f"{subject} would be open to {admitted}, but its firewall ({dropping[0].name}) closes it for TCP."
    return f"{subject} is open to {admitted}."


def _read_running_facts(host: Host) -> Facts:
    require_running(facts := read_facts(host, with_statements=True))
    return facts


def _make_target(facts: Facts) -> Target:
    node = require_running(facts)
    name, settings = facts.name.raw, read_settings_in_force(facts)
    unclaimed = sorted({*node.unsigned.split(",")} - {"", "all", *(one.name.raw for one in node.members)})
    peers = [*node.members, *(Member(name=Name(one), state="left") for one in unclaimed)]
    return Target(
        name, Exposure.read(settings), [ip_network(node.address)], peers, [name], KnownGuests.read(name, settings)
    )


def _list_member_targets(members: MemberCheck, nodes: Mapping[str, Running]) -> Iterator[Target]:
    """A digest only reveals a member's rules if they are the file's, or wide open. Even the file's rules don't say who
    is admitted if a name in them, or a guest's address, may be somebody else's."""
    groups: dict[str, dict[Exposure, list[Member]]] = {}
    for one in members.findings:
        is_known = not one.silence and {"allow", "unsigned", "accept-routes"}.isdisjoint(one.drift)
        if one.verdict is Verdict.WIDE_OPEN or is_known:
            rules = () if "allow" in one.drift else members.file.select_rules(one.member.name.raw)
            # One that is wide open may know any guest, and otherwise the digest has shown which.
            guests = list_admitted(rules, members.file.inventory.guest_addresses)
            exposure = Exposure(rules, one.member.subnets, () if rules and "guests" in one.drift else tuple(guests))
            groups.setdefault(one.label, {}).setdefault(exposure, []).append(one.member)
    # No node lists itself, and there may be only one with a login.
    everyone = {
        Name(name): Member(name=Name(name), state="alive", signer=node.owners[0] if node.owners else None)
        for name, node in nodes.items()
    }
    everyone |= {one.name: one for one in census.list_others(nodes.values(), ())}
    for label, by_exposure in groups.items():
        for exposure, own in by_exposure.items():
            peers = [one for one in everyone.values() if [one] != own]
            text = f"{label} ({abbreviate_list([one.name for one in own], 3)})" if own[0].token else label
            addresses = [ip_network(one.address) for one in own if one.address]
            known = KnownGuests(label, {one.address: one.name for one in exposure.guests}, ())
            yield Target(text, exposure, addresses, peers, [one.name.raw for one in own], known)


def _list_permissions(target: Target, sources: Sources, inventory: Inventory, port: int | None) -> Iterator[Permission]:
    """A node that is offline counts, because it has its rights again when it returns. A `port` is one of the node
    itself."""
    own_addresses = [None, *(one.network_address for one in target.addresses)]
    for rule in target.exposure.rules or [AccessRule("*")]:
        if port and not any(is_open_to(rule, address, port) for address in own_addresses):
            continue
        subnets = (
            () if port or rule.destination or rule == NOBODY else drop_guest_nets(target.exposure.subnets, inventory)
        )
        reached = [rule.destination] if rule.destination else [*target.addresses, *subnets]
        admitted = [*_list_nodes(target, sources, rule, inventory), *_list_guests(target, sources, rule, reached)]
        if sources.word and not admitted:
            continue
        text = (describe_sources(rule, inventory) or "none") if target.exposure.rules else None
        destination = None if rule.destination is None else str(rule.destination)
        yield Permission(
            target.label, destination, join_ports(rule.ports) or None, text, admitted, [*map(str, subnets)]
        )


def _list_nodes(target: Target, sources: Sources, rule: AccessRule, inventory: Inventory) -> Iterator[str]:
    for peer in (one for one in target.peers if one.state != "revoked"):
        if matches_name(rule.names, peer.name.raw) and matches(sources.patterns, peer.name.raw):
            is_unapproved = inventory.owners and not peer.signer and peer.state != "absent"
            yield f"{peer.name}" + (" (not approved)" if is_unapproved else "")


def _list_guests(target: Target, sources: Sources, rule: AccessRule, reached: Sequence[Network]) -> Iterator[str]:
    for one in sources.guests:
        if (name := target.guests.identify(one)) and matches_name(rule.names, name) and one.is_routed_to(reached):
            yield f"{one.guest.name} ({'its own guest' if one.via == target.label else f'guest of {one.via}'})"
