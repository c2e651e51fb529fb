"""`access`: who can reach which ports, by the rules that the nodes really run with."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping, Sequence
from ipaddress import ip_network
from typing import Final, NamedTuple

from privhelper.addressing import Network
from privhelper.options import AccessRule
from privhelper.rules import matches_name
from wesher.fleet import terminal
from wesher.fleet.commands import census
from wesher.fleet.commands.effects import describe_sources
from wesher.fleet.local.project import Project, list_logins, select_logins
from wesher.fleet.protocol import Facts, Guest, Member, Running
from wesher.fleet.remote.session import read_facts, require_running
from wesher.fleet.remote.ssh import Host
from wesher.options import join_ports
from wesher.settings.inventory import Inventory
from wesher.settings.policy import parse_rules
from wesher.text import abbreviate_list

_MAX_NAMES: Final = 400  # in one cell


class Permission(NamedTuple):
    """The fields are those of --json. `rule` is None if the node has no rules."""

    node: str
    destination: str | None
    ports: str | None
    rule: str | None
    admits: Sequence[str]

    @property
    def row(self) -> tuple[str, ...]:
        if self.rule == "none":
            return self.node, "", "none", "none", "nobody"
        who = abbreviate_list(self.admits, _MAX_NAMES) or "nobody yet"
        return self.node, self.destination or "", self.ports or "all", self.rule or "no rules: wide open", who


def access(project: Project, words: Sequence[str], *, as_json: bool) -> None:
    """Every node is asked, because each only knows its own guests."""
    inventory = project.read_trusted().inventory
    chosen = select_logins(inventory, words)
    with project.open_session() as session:
        session.log_in(list_logins(inventory))
        facts = session.each("reading its state", _read_running_facts)
        nodes = census.list_running(facts)
        found = [
            one for name in chosen if name in nodes for one in _list_permissions(name, nodes[name], facts, inventory)
        ]
        if as_json:
            errors = {name: str(error) for name, error in session.failures.items()}
            terminal.show(json.dumps({"rules": [one._asdict() for one in found], "errors": errors}))
        else:
            terminal.show(
                terminal.Table(("NODE", "DESTINATION", "PORTS", "RULE", "ADMITS"), [one.row for one in found])
            )
        session.require(session.hosts, "rules and guests may be missing")
        if not words:
            census.require_all_listed(nodes.values(), inventory)


def _read_running_facts(host: Host) -> Facts:
    require_running(facts := read_facts(host))
    return facts


def _list_permissions(
    name: str, node: Running, facts: Mapping[str, Facts], inventory: Inventory
) -> Iterator[Permission]:
    """A node that is offline counts, because it has its rights again when it returns. A guest has its own name on the
    node that serves it, and that node's rights everywhere else."""
    members = [one for one in node.members if one.state != "revoked"]
    for rule in parse_rules(node.allow) or [AccessRule("*")]:
        target = rule.destination or ip_network(node.address)
        admitted = []
        for member in (one for one in members if _is_named(rule, one)):
            admitted.append(f"{member.name}" + (" (not approved)" if node.owners and not member.signer else ""))
            guests = facts[member.name.raw].guests if member.name.raw in facts else ()
            admitted += [f"{one.name} (guest of {member.name})" for one in guests if _reaches(one, target)]
        own = (one for one in facts[name].guests if matches_name(rule.names, one.name.raw))
        admitted += [f"{one.name} (its own guest)" for one in own if _reaches(one, target)]
        text = (describe_sources(rule, inventory) or "none") if node.allow else None
        destination = None if rule.destination is None else str(rule.destination)
        yield Permission(name, destination, join_ports(rule.ports) or None, text, admitted)


def _is_named(rule: AccessRule, member: Member) -> bool:
    return matches_name(rule.names, member.name.raw)


def _reaches(guest: Guest, target: Network) -> bool:
    return any(one.version == target.version and one.overlaps(target) for one in guest.reach)
