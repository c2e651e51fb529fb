"""`access`: who can reach which ports, by the rules that the nodes really run with."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from ipaddress import ip_network
from typing import Final, NamedTuple

from privhelper.addressing import Network
from privhelper.options import AccessRule
from privhelper.rules import matches_name
from wesher.fleet import terminal
from wesher.fleet.commands import census, firewalls
from wesher.fleet.commands.effects import Exposure, describe_sources
from wesher.fleet.commands.members import MemberCheck, Verdict, check_members
from wesher.fleet.local.project import Project, Selection, list_logins
from wesher.fleet.protocol import Facts, Member, Running
from wesher.fleet.remote.session import read_facts, require_running
from wesher.fleet.remote.ssh import Host
from wesher.options import NOBODY, join_ports
from wesher.settings.inventory import Inventory
from wesher.settings.mesh_file import ALLOW
from wesher.text import Name, abbreviate_list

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


def access(project: Project, words: Sequence[str], *, as_json: bool) -> None:
    """Every node is asked, because each only knows its own guests."""
    file = project.read_trusted()
    selection, inventory = Selection.parse(file.inventory, words), file.inventory
    with project.open_session() as session:
        session.log_in(list_logins(inventory))
        facts = session.each("reading its state", _read_running_facts)
        nodes = census.list_running(facts)
        members = check_members(session, file, nodes, selection)
        targets = [_make_target(facts[name]) for name in selection.chosen if name in facts]
        targets += _list_member_targets(members, nodes)
        found = [one for target in targets for one in _list_permissions(target, facts, inventory)]
        if as_json:
            errors = {name: str(error) for name, error in session.failures.items()}
            rules = [one._asdict() for one in found]
            terminal.show_json({"rules": rules, "members": members.to_json(), "errors": errors})
        else:
            table = terminal.Table(("NODE", "DESTINATION", "PORTS", "RULE", "ADMITS"), [one.row for one in found])
            terminal.show(table, *members.describe())
        chosen = {name: facts[name] for name in selection.chosen if name in facts}
        firewalls.quote_closed_ports(file, chosen, with_notes=True)
        session.require(session.hosts, "rules and guests may be missing")
        if not words:
            census.require_all_listed(nodes.values(), inventory)


def _read_running_facts(host: Host) -> Facts:
    require_running(facts := read_facts(host, with_statements=True))
    return facts


def _make_target(facts: Facts) -> Target:
    node = require_running(facts)
    exposure = Exposure.read({**dict(facts.settings), ALLOW: node.allow})
    unclaimed = sorted({*node.unsigned.split(",")} - {"", "all", *(one.name.raw for one in node.members)})
    peers = [*node.members, *(Member(name=Name(name), state="left") for name in unclaimed)]
    return Target(facts.name.raw, exposure, [ip_network(node.address)], peers)


def _list_member_targets(members: MemberCheck, nodes: Mapping[str, Running]) -> Iterator[Target]:
    """A digest only reveals a member's rules if they are the file's, or wide open."""
    groups: dict[str, dict[Exposure, list[Member]]] = {}
    for one in members.findings:
        if one.verdict is Verdict.WIDE_OPEN or not (one.silence or "allow" in one.drift):
            rules = () if "allow" in one.drift else members.file.select_rules(one.member.name.raw)
            groups.setdefault(one.label, {}).setdefault(Exposure(rules, one.member.subnets), []).append(one.member)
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
            yield Target(text, exposure, [ip_network(one.address) for one in own if one.address], peers)


def _list_permissions(target: Target, facts: Mapping[str, Facts], inventory: Inventory) -> Iterator[Permission]:
    """A node that is offline counts, because it has its rights again when it returns. A guest has its own name on the
    node that serves it, and that node's rights everywhere else."""
    for rule in target.exposure.rules or [AccessRule("*")]:
        subnets = () if rule.destination or rule == NOBODY else target.exposure.subnets
        reached = [rule.destination] if rule.destination else [*target.addresses, *subnets]
        admitted = []
        for peer in (one for one in target.peers if one.state != "revoked" and matches_name(rule.names, one.name.raw)):
            is_unapproved = inventory.owners and not peer.signer and peer.state != "absent"
            admitted.append(f"{peer.name}" + (" (not approved)" if is_unapproved else ""))
            admitted += [f"{name} (guest of {peer.name})" for name in _list_guests(facts.get(peer.name.raw), reached)]
        own = _list_guests(facts.get(target.label), reached)
        admitted += [f"{name} (its own guest)" for name in own if matches_name(rule.names, name.raw)]
        text = (describe_sources(rule, inventory) or "none") if target.exposure.rules else None
        destination = None if rule.destination is None else str(rule.destination)
        yield Permission(
            target.label, destination, join_ports(rule.ports) or None, text, admitted, [*map(str, subnets)]
        )


def _list_guests(facts: Facts | None, networks: Sequence[Network]) -> list[Name]:
    """Return those of a node's guests that may reach any of the `networks`."""
    guests = facts.guests if facts else ()
    return [one.name for one in guests if any(own.overlaps(net) for own in one.reach for net in networks)]
