"""Show what a new name will be able to reach, before a command admits it to the mesh.

Rules go by names, so an approval can open ports although no setting changes: `weber-laptop` matches `web*`. The mesh
file, and the settings that a node has saved or runs with, may all differ, and a right counts if any of them gives it.
The names that are being admitted are the *newcomers*, and those to which a right applies are its *holders*.
A *destination* is a node that grants rights, or a pattern such as `web-*` that stands for the nodes of a token.

The user sees all this before a question, where a node must not choose any words (terminal.py). Of a node's settings, we
therefore show only ports, subnets, and the patterns that match the name which the user has typed or are in the file.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from privhelper.bounds import Network
from wesher.common.mesh_file.inventory import Inventory, matches, overlaps
from wesher.common.mesh_file.parser import MeshFile
from wesher.common.policy.grants import Target
from wesher.common.policy.policy import Policy
from wesher.common.rpc.protocol import Facts
from wesher.common.wording.text import Name, abbreviate_list
from wesher.owner import terminal
from wesher.owner.fleet import census
from wesher.owner.fleet.census import list_tokens
from wesher.owner.fleet.drift import predict_settings
from wesher.owner.fleet.gateways import read_policy
from wesher.owner.fleet.guests import drop_guest_nets

_MAX_UNLISTED_NAMES: Final = 20  # in one cell, besides those of the file's nodes; a node can invent any number


class Destination(NamedTuple):
    """A node, or a pattern for the nodes that a token admits. It has no `facts` if we are not logged in there."""

    name: str
    label: str  # safe to show
    facts: Facts | None = None
    advertised: Sequence[Network] = ()


class Right(NamedTuple):
    """Something that a node grants to the names that match `pattern`: access to ports, or being its gateway to a
    subnet.

    `pattern` is None if the node's settings don't restrict this to any names.
    """

    pattern: str | None
    target: str  # ports, or the subnet for which such a name may be the gateway
    subnets: tuple[Network, ...] = ()  # in which those ports are open too
    is_gateway: bool = False


Rights = dict[Right, Sequence[str]]
"""Each right, with all the names and patterns in the rule that grants it."""


class Row(NamedTuple):
    """A right as it is shown. `groups` are the file's groups through which the rule grants it. `deviation` says how the
    node differs from the file, and is "" if it doesn't."""

    right: Right
    groups: tuple[str, ...]
    deviation: str
    is_in_file: bool


def describe_reach(
    newcomers: Sequence[str], file: MeshFile, facts: Mapping[str, Facts], *, formerly: str = ""
) -> list[terminal.Shown]:
    """Return a table of what the other nodes open to the `newcomers`, and why.

    A newcomer is a name, or the pattern of a token. `facts` must include the signed statements, from which we learn the
    mesh's tokens. If a node is being renamed, `formerly` is its old name, which is left out of the table.
    """
    destinations = [node for node in _list_destinations(newcomers, file, facts) if node.name != formerly]
    if not any(_has_other_machine(newcomers, node.name) for node in destinations):
        return []  # a lone newcomer has nothing to reach but itself

    parts: list[terminal.Shown] = []
    table = _make_table(destinations, newcomers, file)
    if table.rows:
        parts.append(table)
    else:
        parts.append(f"No node opens a port to {abbreviate_list(newcomers)}.")

    unchecked = [node.label for node in destinations if node.facts is None and node.name not in newcomers]
    if unchecked:
        parts.append(f"This goes by the file for {abbreviate_list(unchecked)}, whose own settings were not read.")
    return [*parts, ""]


def _make_table(destinations: Sequence[Destination], newcomers: Sequence[str], file: MeshFile) -> terminal.Table:
    """Return the newcomers' rights. Destinations that grant the same right for the same reason share a row."""
    labels_by_right: dict[tuple[str, str], list[str]] = {}  # the destinations, by the cells EFFECT and REASON
    for destination in destinations:
        for effect, reason in _describe_rights(destination, newcomers, file):
            labels_by_right.setdefault((effect, reason), []).append(destination.label)

    # A row has room for as many names as the file has nodes, and for a limited number beyond those.
    max_names = len(file.inventory.nodes) + _MAX_UNLISTED_NAMES
    rows = []
    for (effect, reason), labels in labels_by_right.items():
        rows.append((abbreviate_list(labels, max_names), effect, reason))
    return terminal.Table(("NODES", "EFFECT", "REASON"), rows)


def _has_other_machine(newcomers: Sequence[str], destination: str) -> bool:
    """Return whether the `newcomers` include a machine other than the `destination` itself. A token's pattern always
    does, even if it is the destination too, because it stands for many machines."""
    return any(newcomer.endswith("*") or newcomer.lower() != destination.lower() for newcomer in newcomers)


def _list_destinations(newcomers: Sequence[str], file: MeshFile, facts: Mapping[str, Facts]) -> list[Destination]:
    """Return every destination that might grant a newcomer something.

    Those are the file's nodes, the patterns of the tokens, each section of the file that applies to only some of a
    token's nodes (such as `web-eu*` under the token `web-*`), and the other members that the nodes report.
    """
    inventory = file.inventory
    nodes = census.list_running(facts).values()
    # These are the members for which we have no `facts`, only what the nodes report about them.
    unsurveyed_members = {member.name.raw: member for member in census.list_others(nodes, known=facts)}

    new_tokens = [newcomer for newcomer in newcomers if newcomer.endswith("*")]
    tokens = list_tokens(nodes, inventory) + new_tokens  # patterns such as "web-*"

    # A section can give some of a token's nodes other settings than the rest, so it is a destination of its own.
    narrower_sections = [pattern for pattern in file.patterns if matches(tokens, pattern)]

    # `labels` maps each destination's name to the text that is shown for it.
    labels = {name: name for name in (*inventory.nodes, *tokens, *narrower_sections)}

    # A member needs an entry of its own if it advertises subnets, or if no token's pattern stands for it.
    for name, member in unsurveyed_members.items():
        if member.subnets or not matches(tokens, name):
            labels.setdefault(name, str(Name(name)))  # escaped, because the name comes from a node

    destinations = []
    for name, label in labels.items():
        advertised: Sequence[Network] = ()
        if name in unsurveyed_members:
            advertised = unsurveyed_members[name].subnets
        destinations.append(Destination(name, label, facts.get(name), advertised))
    return destinations


def _describe_rights(destination: Destination, newcomers: Sequence[str], file: MeshFile) -> list[tuple[str, str]]:
    """Return the cells EFFECT and REASON for each right that a newcomer has at the destination, without repetitions."""
    lines = []
    for row in _list_rows(destination, file):
        pattern = row.right.pattern or "*"
        holders = [newcomer for newcomer in newcomers if overlaps([pattern], newcomer)]
        # A newcomer can be a destination too, and we skip a right that it only grants to itself. If the right has other
        # holders, we list the destination among them, so that all destinations get the same text and can share a row.
        if _has_other_machine(holders, destination.name):
            lines.append((_describe_effect(row.right, holders), _describe_reason(row, holders)))
    return list(dict.fromkeys(lines))


def _list_rows(destination: Destination, file: MeshFile) -> Iterator[Row]:
    """Yield the rights that the destination grants now, and those that it will after a restart or the next `apply`."""
    inventory = file.inventory
    facts = destination.facts
    in_file = _read_rights(file.select_policy(destination.name), destination.advertised, inventory)

    if facts is None:  # we can only go by the file
        in_force = in_file
        upcoming = in_file
    else:
        in_force, after_restart, after_apply = (
            _read_rights(read_policy(facts, inventory, settings), advertised=(), inventory=inventory)
            for settings in (facts.settings_in_force, facts.saved_settings, predict_settings(file, facts))
        )
        upcoming = after_restart | after_apply

    all_rights = in_force | upcoming
    for right, names in all_rights.items():
        if right not in in_force:
            deviation = "not in force yet"
        elif right not in in_file:
            deviation = "in force, but not in the file"
        else:
            deviation = ""
        groups = _find_groups(right.pattern, names, inventory)
        yield Row(right, groups, deviation, is_in_file=right in in_file)


def _read_rights(policy: Policy, advertised: Sequence[Network], inventory: Inventory) -> Rights:
    """Return what this policy grants to other nodes: first ports, and then the right to be a gateway.

    `advertised` are the subnets that the node is known to advertise, in case the policy lacks them.
    """
    subnets = tuple(drop_guest_nets(dict.fromkeys((*policy.subnets, *advertised)), inventory))

    # Each right maps to all the names in the rule that grants it. A pattern of None means any name.
    rights: Rights = {}
    if not policy.is_filtering:  # every port is open, which is what an empty Target stands for
        rights[Right(None, str(Target()), subnets)] = ()
    else:
        for grant in policy.node_grants:
            for pattern in grant.names:
                rights[Right(pattern, str(grant.target))] = grant.names

    for route in policy.accepted:  # the setting `accept-routes`, which may name the gateways of each subnet
        if not route.gateways:
            rights[Right(None, str(route.network), is_gateway=True)] = ()
        for gateway in route.gateways:
            rights[Right(gateway, str(route.network), is_gateway=True)] = ()
    return rights


def _find_groups(pattern: str | None, names: Collection[str], inventory: Inventory) -> tuple[str, ...]:
    """Return the file's groups through which `pattern` may have got into a rule that has these `names`.

    A node's rules only have the groups' members, so we look for the groups that contain `pattern` and are wholly in the
    rule.
    """
    groups = []
    for group, members in inventory.groups.items():
        patterns = {member.lower() for member in members}
        if pattern in patterns and patterns.issubset(names):
            groups.append(group)
    return tuple(groups)


def _describe_effect(right: Right, holders: Sequence[str]) -> str:
    """Return words such as `accepts web1 as a gateway to 10.0.0.0/24`, for the newcomers that hold the right."""
    who = ", ".join(holders)
    if _is_narrower(right, holders):
        who = f"some of {who}"
    if right.is_gateway:
        return f"accepts {who} as a gateway to {right.target}"

    effect = f"opens {right.target} to {who}"
    if right.subnets:
        subnets = ", ".join(map(str, right.subnets))
        effect += f", also in {subnets}"
    return effect


def _describe_reason(row: Row, holders: Sequence[str]) -> str:
    """Return why the holders have a right, and how the node differs from the file, if it does."""
    if row.right.pattern is not None:
        reason = _describe_match(row, row.right.pattern, holders)
    elif row.right.is_gateway:
        reason = "accept-routes names no gateway"
    else:
        reason = "no access rules"
    return f"{reason}; {row.deviation}" if row.deviation else reason


def _describe_match(row: Row, pattern: str, holders: Sequence[str]) -> str:
    """Return words such as `matches web* (@servers) in allow`."""
    if _is_narrower(row.right, holders) and not row.is_in_file:
        # The user has neither typed this pattern nor written it in the file. It is a node's text, so we can't show it.
        pattern = "a narrower pattern"
    if row.groups:
        pattern += f" ({', '.join(row.groups)})"
    setting = "accept-routes" if row.right.is_gateway else "allow"
    return f"matches {pattern} in {setting}"


def _is_narrower(right: Right, holders: Sequence[str]) -> bool:
    """Return whether the right only applies to some of the names that the `holders` stand for.

    For example, a rule for `web-eu*` only covers some of the machines that the token `web-*` admits.
    """
    return right.pattern is not None and not all(matches([right.pattern], holder) for holder in holders)
