"""Say in words what a change of settings opens and closes."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import Final, NamedTuple, TypeVar

from privhelper.addressing import Network
from privhelper.options import AccessRule
from wesher.common.access import policy
from wesher.common.access.policy import describe_target, list_gains, parse_rules
from wesher.common.access.rules import Rules
from wesher.common.config.changes import Change, list_changes
from wesher.common.config.guests import GuestAddress
from wesher.common.config.options import NOBODY, describe_value
from wesher.common.mesh_file.inventory import Inventory, matches, suggest
from wesher.common.mesh_file.parser import ALLOW, SHARED_PORTS, MeshFile
from wesher.common.output.messages import CommandError
from wesher.common.service.instance import Settings
from wesher.common.wording.text import Colour, Span, abbreviate_list, shorten
from wesher.owner import terminal
from wesher.owner.guests.rights import drop_guest_nets
from wesher.owner.guests.subnets import list_reach

WIDE_OPEN: Final = "every node can reach every port"

_MAX_PRESENT_CHARS: Final = 2000  # a node chooses this text

_T = TypeVar("_T")


class Exposure(NamedTuple):
    """A node's access rules, the subnets that they cover along with it, and the guests that they admit."""

    rules: Rules
    subnets: Sequence[Network]
    guests: Sequence[GuestAddress] = ()

    @classmethod
    def read(cls, settings: Mapping[str, str]) -> Exposure:
        """Raises ValueError if the rules are invalid."""
        routes, guests = (Settings(settings).parse_if_valid(name) or () for name in ("routes", "guests"))
        return cls(parse_rules(settings.get(ALLOW, "")), [one.network for one in routes], guests)


class Update(NamedTuple):
    """What would change on one node."""

    changes: Sequence[Change]
    old: Exposure
    new: Exposure

    @classmethod
    def of(cls, settings: Mapping[str, str], changes: Sequence[Change]) -> Update:
        """`settings` supply the values that stay. Raises ValueError."""
        old = {**settings, **{one.option.env_var: one.old for one in changes}}
        new = {**settings, **{one.option.env_var: one.new for one in changes}}
        return cls(changes, Exposure.read(old), Exposure.read(new))

    @classmethod
    def between(cls, old: Mapping[str, str], new: Mapping[str, str]) -> Update:
        """Both are what a mesh file has for the node."""
        return cls.of(old, list_changes(old, {**dict.fromkeys(old, ""), **new}))

    @property
    def turns_filtering_off(self) -> bool:
        return policy.turns_filtering_off(self.old.rules, self.new.rules)

    def to_json(self, file: MeshFile, names: Collection[str]) -> dict[str, object]:
        return {
            "changes": [{"setting": one.option.name, "old": one.old, "new": one.new} for one in self.changes],
            "effects": [one.strip() for one in list_effects(self, file, names)],
            "turns_filtering_off": self.turns_filtering_off,
        }


def list_effects(update: Update, file: MeshFile, names: Collection[str]) -> Iterator[str]:
    """`names` are those of the nodes in the mesh."""
    inventory, old, new = file.inventory, update.old.rules, update.new.rules
    names, subnets = [*names, *inventory.guests], drop_guest_nets(update.new.subnets, inventory)
    kept = [one for one in subnets if one in update.old.subnets]
    added = [one for one in subnets if one not in kept]
    also = _mention_subnets(kept)

    def describe(rule: AccessRule, preposition: str, before: Rules = (NOBODY,)) -> str:
        sources = ", ".join(_describe_source(one, rule, before, names, inventory) for one in rule.names)
        return f"{describe_target(rule)} {preposition} {sources}{'' if rule.destination else also}"

    if update.turns_filtering_off:
        yield f"TURNS FILTERING OFF: {WIDE_OPEN}{also}"
    elif new and not old:
        yield "closes every port" if NOBODY in new else "turns filtering on, and accepts only:"
        yield from (f"  {describe(one, 'from')}" for one in new if one != NOBODY)
    else:
        for gain in list_gains(old, new):
            nodes = "+".join(name for name in gain.names if name not in inventory.guests)
            if nodes and gain.destination not in added:  # guests and new subnets follow in full
                yield f"opens {describe(gain._replace(pattern=nodes), 'to', old)}"
        for lost in list_gains(new, old):
            yield f"no longer allows {describe_target(lost)} from {describe_sources(lost, inventory)}"
    yield from _list_guest_effects(update, file, kept)
    for subnet in added:
        rules = policy.restrict_to_subnet(new, subnet)
        yield f"opens the subnet {subnet}:" if rules else f"advertises the subnet {subnet}, which no rule opens"
        yield from (f"  {describe(one, 'to')}" for one in rules)
    for option, before, after in update.changes:
        if option.name in SHARED_PORTS and (port := after or option.default) != (before or option.default):
            yield f"opens port {port} to every node, because no rule applies to wesher's own ports"


def _mention_subnets(subnets: Sequence[Network]) -> str:
    return f", also in {', '.join(map(str, subnets))}" if subnets else ""


def _list_guest_effects(update: Update, file: MeshFile, subnets: Sequence[Network]) -> Iterator[str]:
    """A guest gains rights without any change to the rules if a pattern matches its name."""
    inventory = file.inventory
    known, gaining = {*update.old.guests}, dict[tuple[AccessRule, str], list[str]]()
    for guest in (one for one in update.new.guests if one.name in inventory.guests):
        if guest in known and update.old.rules == update.new.rules:
            continue
        rules = (rule for rule in update.new.rules or [AccessRule("*")] if matches(rule.names, guest.name))
        own = [rule._replace(pattern=guest.name) for rule in rules]
        for gain in dict.fromkeys(list_gains(update.old.rules if guest in known else [NOBODY], own)):
            gaining.setdefault((gain._replace(pattern=""), inventory.guests[guest.name].via), []).append(guest.name)
    for (rule, via), names in gaining.items():
        who = f"{', '.join(names)} ({'guest' if len(names) == 1 else 'guests'} of {via})"
        opening, reach = f"{describe_target(rule)} to {who}", list_reach(file, via)
        if rule.destination is None:
            yield f"opens {opening}{_mention_subnets([one for one in subnets if any(map(one.overlaps, reach))])}"
        elif any(map(rule.destination.overlaps, reach)):
            yield f"opens {opening}"
        else:
            yield f"would open {opening}, if {via} accepted that subnet"
    if gone := sorted({one.name for one in known} - {one.name for one in update.new.guests}):
        listed = abbreviate_list(gone, 20)
        yield (
            f"no longer admits {listed}"
            if update.new.rules
            else f"has no rules, so it is up to the serving node to keep out {listed}"
        )


def _describe_source(pattern: str, rule: AccessRule, old: Rules, names: Collection[str], inventory: Inventory) -> str:
    """Return one of the rule's names or patterns, with the nodes that lacked its rights under the `old` rules."""
    if not (matching := [name for name in names if matches([pattern], name)]):
        groups = (name for name, members in inventory.groups.items() if pattern not in members)
        nodes = (name for name in inventory.nodes if name not in rule.names)
        return f"{pattern} (no node yet{suggest(pattern, [*nodes, *groups])})"
    gaining = abbreviate_list([name for name in matching if not policy.allows_all(old, name, rule)])
    return f"{pattern} ({gaining or 'no other node yet'})" if pattern.endswith("*") else pattern


def describe_sources(rule: AccessRule, inventory: Inventory) -> str:
    """Return the name of the group that has exactly the rule's names, or else those."""
    groups = (group for group, members in inventory.groups.items() if {*map(str.lower, members)} == {*rule.names})
    return next(groups, rule.pattern) if len(rule.names) > 1 else rule.pattern


def _describe_value(change: Change, text: str, inventory: Inventory) -> str:
    if change.option.name != "allow" or not text:
        return change.describe(text).replace(",", ", ")
    rules = (rule._replace(pattern=describe_sources(rule, inventory)) for rule in parse_rules(text))
    return ", ".join(describe_value((rule,)) for rule in rules)


def describe_changes(updates: Mapping[str, Update], file: MeshFile, names: Collection[str]) -> list[terminal.Shown]:
    """Return the effects of the updates, followed by their settings."""
    return terminal.join_paragraphs(describe_effects(updates, file, names), describe_settings(updates, file.inventory))


def describe_effects(updates: Mapping[str, Update], file: MeshFile, names: Collection[str]) -> list[terminal.Shown]:
    """Return a table of what the updates open and close. Nodes share their rows if they have the same effects."""
    effects = _group({name: [tuple(list_effects(update, file, names))] for name, update in updates.items()})
    rows = []
    for texts, nodes in effects.items():
        for number, text in enumerate(texts):
            colour = Colour.WRONG if text.startswith("TURNS") else None
            rows.append((nodes if number == 0 else "", Span(text, colour)))
    return [terminal.Table(("NODES", "EFFECT"), rows)]


def describe_settings(updates: Mapping[str, Update], inventory: Inventory) -> list[terminal.Shown]:
    """Return a table of the settings that change. Those that merely follow from the guests are only named, because
    their effects say the same in words."""
    rows_by_node: dict[str, list[tuple[str, str, str]]] = {}
    derived_by_node: dict[str, list[str]] = {}
    for node, update in updates.items():
        for change in update.changes:
            if _follows_from_guests(change, inventory):
                derived_by_node.setdefault(node, []).append(change.option.name)
            else:
                rows_by_node.setdefault(node, []).append(_describe_change(change, inventory))

    rows = [(nodes, *row) for row, nodes in _group(rows_by_node).items()]
    shown: list[terminal.Shown] = [terminal.Table(("NODES", "SETTING", "NOW", "NEW"), rows)]
    if derived_by_node:
        settings = _group({node: [" and ".join(names)] for node, names in derived_by_node.items()})
        places = [f"{names} on {nodes}" for names, nodes in settings.items()]
        shown.append(f"Settings that change to match the guests: {'; '.join(places)}")
    return shown


def _follows_from_guests(change: Change, inventory: Inventory) -> bool:
    """Return whether all that is added or removed is something that the mesh file derives from its guests."""
    if change.option.name == "guests":
        return True
    if change.option.name == "routes":
        derived = {str(served.net) for served in inventory.guest_nets.values()}
    elif change.option.name == "accept-routes":
        derived = {f"{served.net}={via}" for via, served in inventory.guest_nets.items()}
    else:
        return False

    differing = set(change.old.split(",")) ^ set(change.new.split(","))
    differing.discard("")
    return bool(differing) and differing <= derived


def _describe_change(change: Change, inventory: Inventory) -> tuple[str, str, str]:
    """Return the setting's name, its present value and its new one."""
    old = shorten(_describe_value(change, change.old, inventory), _MAX_PRESENT_CHARS)
    if change.old != change.new:
        new = _describe_value(change, change.new, inventory)
    elif change.new:
        new = "the same, but from the file"
    else:
        new = "the same, but no longer from the file"
    return change.option.name, old, new


def _group(items: Mapping[str, Iterable[_T]]) -> dict[_T, str]:
    names: dict[_T, list[str]] = {}
    for name, own in items.items():
        for item in own:
            names.setdefault(item, []).append(name)
    return {item: ", ".join(holders) for item, holders in names.items()}


def confirm_opening(names: Sequence[str], consented: Collection[str], problem: str, *, yes: bool) -> None:
    """Raise CommandError unless the user agrees to these nodes having no filter. --yes only means not to ask."""
    if missing := [name for name in names if name not in consented]:
        listed, option = ", ".join(missing), " ".join(f"--open {name}" for name in missing)
        if yes or not terminal.has_terminal():
            raise CommandError(f"nothing was changed, because {problem} {listed}; if you want that, pass {option}")
        question = f"Let every node reach every port of {listed}?"
        terminal.confirm(question, f"WARNING: {problem} {listed}.", no="nothing was changed")
