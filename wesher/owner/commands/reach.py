"""Show what a name will reach, before a command admits it to the mesh.

Rules go by names, so an approval can open ports although no setting changes: `weber-laptop` matches `web*`. The mesh
file, and the settings that a node has saved or runs with, may all differ, and a right counts if any of them gives it.

All this comes before a question, where a node must not choose any words (terminal.py). Of its settings, we therefore
show only ports, subnets, and those patterns that match the name which the user has typed, or that are in the file.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from privhelper.addressing import Network
from privhelper.options import AccessRule
from wesher.common.access.policy import describe_target
from wesher.common.config.guests import leave_out_guests
from wesher.common.mesh_file.inventory import Inventory, matches, overlaps
from wesher.common.mesh_file.parser import MeshFile
from wesher.common.rpc.protocol import Facts
from wesher.common.service.instance import Settings
from wesher.common.wording.text import Name, abbreviate_list
from wesher.owner import terminal
from wesher.owner.commands import census
from wesher.owner.commands.effects import Exposure
from wesher.owner.commands.members import list_tokens
from wesher.owner.guests.rights import drop_guest_nets, read_settings_in_force

_MAX_UNLISTED_NAMES: Final = 20  # in one cell, besides those of the file's nodes; a node can invent any number


class Destination(NamedTuple):
    """A node, or a pattern for the nodes that a token admits. It has no `facts` if we are not logged in there."""

    name: str
    label: str  # safe to show
    facts: Facts | None = None
    advertised: Sequence[Network] = ()


class Right(NamedTuple):
    """What a node grants to the names that match `pattern`. That is None if its settings restrict nothing."""

    pattern: str | None
    target: str  # ports, or the subnet for which such a name may be the gateway
    subnets: tuple[Network, ...] = ()  # in which those ports are open too
    is_gateway: bool = False


Rights = dict[Right, Sequence[str]]
"""Each right, with all the names and patterns in the rule that grants it."""


class Row(NamedTuple):
    """A right as it is shown. `origin` says how the node differs from the file, if it does."""

    right: Right
    groups: tuple[str, ...]
    origin: str
    is_in_file: bool


def describe_reach(
    newcomers: Sequence[str], file: MeshFile, facts: Mapping[str, Facts], *, formerly: str = ""
) -> list[terminal.Shown]:
    """Return a table of what the other nodes open to the `newcomers`, and why. A newcomer is a name, or the pattern of
    a token. `facts` must include the statements, and `formerly` is a name that is about to leave the mesh."""
    destinations = [node for node in _list_destinations(newcomers, file, facts) if node.name != formerly]
    if not any(_is_other(newcomer, node.name) for newcomer in newcomers for node in destinations):
        return []

    labels_by_line: dict[tuple[str, str], list[str]] = {}
    for destination in destinations:
        for line in _list_lines(destination, newcomers, file):
            labels_by_line.setdefault(line, []).append(destination.label)

    max_names = len(file.inventory.nodes) + _MAX_UNLISTED_NAMES
    rows = [(abbreviate_list(labels, max_names), *line) for line, labels in labels_by_line.items()]
    shown: list[terminal.Shown] = [terminal.Table(("NODES", "EFFECT", "REASON"), rows)]
    if not rows:
        shown = [f"No node opens a port to {abbreviate_list(newcomers)}."]
    if unchecked := [node.label for node in destinations if node.facts is None and node.name not in newcomers]:
        shown.append(f"This goes by the file for {abbreviate_list(unchecked)}, whose own settings were not read.")
    return [*shown, ""]


def _is_other(newcomer: str, destination: str) -> bool:
    """Return whether the two stand for different machines, as they do if both are the pattern of one token."""
    return newcomer.endswith("*") or newcomer.lower() != destination.lower()


def _list_destinations(newcomers: Sequence[str], file: MeshFile, facts: Mapping[str, Facts]) -> list[Destination]:
    """Return the file's nodes, the tokens, and the remaining members."""
    inventory = file.inventory
    nodes = census.list_running(facts).values()
    members = {member.name.raw: member for member in census.list_others(nodes, facts)}

    tokens = list_tokens(nodes, inventory)
    tokens += [newcomer for newcomer in newcomers if newcomer.endswith("*")]
    narrower_sections = [pattern for pattern in file.patterns if matches(tokens, pattern)]
    labels = {name: name for name in (*inventory.nodes, *tokens, *narrower_sections)}
    for name, member in members.items():
        if member.subnets or not matches(tokens, name):  # otherwise its token stands for it
            labels.setdefault(name, str(Name(name)))

    return [
        Destination(name, label, facts.get(name), members[name].subnets if name in members else ())
        for name, label in labels.items()
    ]


def _list_lines(destination: Destination, newcomers: Sequence[str], file: MeshFile) -> list[tuple[str, str]]:
    """Return the effect and the reason of each right that a newcomer has there."""
    lines = []
    for row in _list_rows(destination, file):
        pattern = row.right.pattern or "*"
        holders = [newcomer for newcomer in newcomers if overlaps([pattern], newcomer)]
        # A destination that is new itself stays among several holders, so that all of them can share one line.
        if any(_is_other(holder, destination.name) for holder in holders):
            lines.append((_describe_effect(row.right, holders), _describe_reason(row, holders)))
    return list(dict.fromkeys(lines))


def _list_rows(destination: Destination, file: MeshFile) -> Iterator[Row]:
    """Yield the rights that the destination grants now, and those that it will after a restart or the next `apply`."""
    inventory = file.inventory
    facts = destination.facts
    from_file = file.select(destination.name)
    written = _read_rights(from_file, destination.advertised, inventory)
    if facts is None:
        in_force = coming = written
    else:
        saved = dict(facts.settings)
        applied = saved | dict.fromkeys(facts.from_file, "") | from_file
        in_force = _read_rights(read_settings_in_force(facts), (), inventory)
        coming = _read_rights(saved, (), inventory) | _read_rights(applied, (), inventory)

    for right, names in (in_force | coming).items():
        if right not in in_force:
            origin = "not in force yet"
        elif right not in written:
            origin = "in force, but not in the file"
        else:
            origin = ""
        yield Row(right, _find_groups(right.pattern, names, inventory), origin, is_in_file=right in written)


def _read_rights(settings: Mapping[str, str], advertised: Sequence[Network], inventory: Inventory) -> Rights:
    """Return what these settings grant to other nodes. Invalid rules grant nothing, since wesher won't start."""
    try:
        exposure = Exposure.read(settings)
    except ValueError:
        return {}
    subnets = tuple(drop_guest_nets(dict.fromkeys((*exposure.subnets, *advertised)), inventory))

    rights: Rights = {}
    if not exposure.rules:
        rights[Right(None, describe_target(AccessRule("*")), subnets)] = ()
    for rule in leave_out_guests(exposure.rules, exposure.guests):
        for pattern in filter(None, rule.names):
            rights[Right(pattern, describe_target(rule), () if rule.destination else subnets)] = rule.names

    for accepted in Settings(settings).parse_if_valid("accept-routes") or ():
        for gateway in accepted.gateways or [None]:
            rights[Right(gateway, str(accepted.network), is_gateway=True)] = ()
    return rights


def _find_groups(pattern: str | None, names: Collection[str], inventory: Inventory) -> tuple[str, ...]:
    """Return the groups that contain `pattern`, and whose members are all among a rule's `names`."""
    groups = []
    for group, members in inventory.groups.items():
        patterns = {member.lower() for member in members}
        if pattern in patterns and patterns.issubset(names):
            groups.append(group)
    return tuple(groups)


def _describe_effect(right: Right, holders: Sequence[str]) -> str:
    who = ", ".join(holders)
    if _is_narrower(right, holders):
        who = f"some of {who}"
    if right.is_gateway:
        return f"accepts {who} as a gateway to {right.target}"
    effect = f"opens {right.target} to {who}"
    if right.subnets:
        effect += f", also in {', '.join(map(str, right.subnets))}"
    return effect


def _describe_reason(row: Row, holders: Sequence[str]) -> str:
    """Return words such as `matches web* (@servers) in allow`."""
    right = row.right
    if right.pattern is None:
        reason = "accept-routes names no gateway" if right.is_gateway else "no access rules"
    else:
        is_chosen_by_node = _is_narrower(right, holders) and not row.is_in_file
        pattern = "a narrower pattern" if is_chosen_by_node else right.pattern
        if row.groups:
            pattern += f" ({', '.join(row.groups)})"
        setting = "accept-routes" if right.is_gateway else "allow"
        reason = f"matches {pattern} in {setting}"
    return f"{reason}; {row.origin}" if row.origin else reason


def _is_narrower(right: Right, holders: Sequence[str]) -> bool:
    """Return whether the right is only for some of the names that a token admits."""
    return right.pattern is not None and not all(matches([right.pattern], holder) for holder in holders)
