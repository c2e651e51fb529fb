"""Say in words what a change of settings opens and closes."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import Final, TypeVar

from privhelper.options import AccessRule
from wesher.fleet import terminal
from wesher.messages import CommandError
from wesher.options import describe_value
from wesher.settings import policy
from wesher.settings.changes import Change
from wesher.settings.inventory import Inventory, matches, suggest
from wesher.settings.policy import Rules, describe_target, list_gains, parse_rules
from wesher.text import Colour, Span, abbreviate_list, shorten

WIDE_OPEN: Final = "every node can reach every port"

_MAX_PRESENT_CHARS: Final = 2000  # a node chooses this text

_T = TypeVar("_T")


def find_rules(changes: Iterable[Change]) -> tuple[Rules, Rules] | None:
    """Return the old access rules and the new ones, if they change. Raises ValueError."""
    found = (one for one in changes if one.option.name == "allow" and one.old != one.new)
    return next(((parse_rules(one.old), parse_rules(one.new)) for one in found), None)


def turns_filtering_off(changes: Iterable[Change]) -> bool:
    rules = find_rules(changes)
    return rules is not None and policy.turns_filtering_off(*rules)


def list_effects(changes: Sequence[Change], inventory: Inventory, names: Collection[str]) -> Iterator[str]:
    """`names` are those of the nodes in the mesh."""
    if (rules := find_rules(changes)) is not None:
        old, new = rules
        if turns_filtering_off(changes):
            yield f"TURNS FILTERING OFF: {WIDE_OPEN}"
        elif not old:
            yield "turns filtering on, and accepts only:" if any(one.pattern for one in new) else "closes every port"
            yield from (
                f"  {describe_target(one)} from {_list_sources(one, names, inventory)}" for one in new if one.pattern
            )
        else:
            yield from (
                f"opens {describe_target(one)} to {_list_sources(one, names, inventory)}"
                for one in list_gains(old, new)
            )
            for lost in list_gains(new, old):
                yield f"no longer allows {describe_target(lost)} from {describe_sources(lost, inventory)}"
    for change in (one for one in changes if one.option.name == "routes"):
        for route in (one for one in change.new.split(",") if one and one not in change.old.split(",")):
            yield f"opens the subnet {route.partition('=')[0]} to the mesh, as far as its access rules allow"


def _list_sources(rule: AccessRule, names: Collection[str], inventory: Inventory) -> str:
    """No pattern is left out, or a long group could hide one."""
    words, known = [], [*inventory.nodes, *inventory.groups]
    for pattern in rule.names:
        matching = abbreviate_list([name for name in names if matches([pattern], name)])
        is_plain = "*" not in pattern and matching
        words.append(pattern if is_plain else f"{pattern} ({matching or f'no node yet{suggest(pattern, known)}'})")
    return ", ".join(words)


def describe_sources(rule: AccessRule, inventory: Inventory) -> str:
    """Return the name of the group that has exactly the rule's names, or else those."""
    groups = (group for group, members in inventory.groups.items() if {*map(str.lower, members)} == {*rule.names})
    return next(groups, rule.pattern) if len(rule.names) > 1 else rule.pattern


def _describe_value(change: Change, text: str, inventory: Inventory) -> str:
    if change.option.name != "allow" or not text:
        return change.describe(text).replace(",", ", ")
    rules = (rule._replace(pattern=describe_sources(rule, inventory)) for rule in parse_rules(text))
    return ", ".join(describe_value((rule,)) for rule in rules)


def describe_changes(
    changes: Mapping[str, Sequence[Change]], inventory: Inventory, names: Collection[str]
) -> list[terminal.Shown]:
    """Return a table of the settings, and one of their effects. Nodes share a row if they have the same."""

    def list_rows(own: Sequence[Change]) -> Iterator[tuple[str, str, str]]:
        for one in own:
            old, new = (_describe_value(one, text, inventory) for text in (one.old, one.new))
            kept = "the same, but from the file" if one.new else "the same, but no longer from the file"
            yield one.option.name, shorten(old, _MAX_PRESENT_CHARS), new if one.old != one.new else kept

    rows = _group({name: list_rows(own) for name, own in changes.items()})
    effects = _group({name: [tuple(list_effects(own, inventory, names))] for name, own in changes.items()})
    lines = [
        (nodes if number == 0 else "", Span(text, Colour.WRONG if text.startswith("TURNS") else None))
        for texts, nodes in effects.items()
        for number, text in enumerate(texts)
    ]
    settings = terminal.Table(("NODES", "SETTING", "NOW", "NEW"), [(nodes, *row) for row, nodes in rows.items()])
    return [settings, *([""] if lines else []), terminal.Table(("NODES", "EFFECT"), lines)]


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
