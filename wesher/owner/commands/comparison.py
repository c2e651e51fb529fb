"""`plan --against`: what a pull request would change. It reads two files and runs nothing, so both may be hostile."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

from wesher.common.access.policy import describe_target, list_gains
from wesher.common.config.options import NOBODY
from wesher.common.mesh_file.inventory import Inventory, matches
from wesher.common.mesh_file.parser import MeshFile
from wesher.common.output.messages import CommandError, ProblemFound
from wesher.owner import terminal
from wesher.owner.commands.effects import Update, describe_changes
from wesher.owner.guests.changes import list_reach
from wesher.owner.local.project import Project
from wesher.owner.local.trust import list_regrouped, list_untrusted


def compare(project: Project, old_path: str, *, as_json: bool) -> None:
    """Raises ProblemFound if the files differ, or CommandError if they can't be compared.
    The old one's assertions may fail, since the change may be their fix."""
    new, old = project.read(), replace(project, path=old_path).read(check_assertions=False)
    inventory, names = new.inventory, [*new.inventory.nodes]
    entries, updates = [*_compare_inventories(old.inventory, inventory)], dict(_list_updates(old, new))
    entries += _compare_guests_routes(old, new)
    assertions = [*dict.fromkeys(_list_deleted_assertions(old, new))]
    # Only the nodes know the tokens, so whatever a section or a rule names may exist.
    named = {name for pattern in new.patterns for rule in new.select_rules(pattern) for name in rule.names}
    named.update(*(one.patterns for one in new.sections))
    for mistake in new.list_idle_assertions(sorted(named - {"*", ""})) if names else ():
        raise CommandError(mistake)
    for doubt in dict.fromkeys(new.list_doubts(())):
        terminal.warn(doubt)
    if as_json:
        result = {
            "nodes": [{"name": name, **one.to_json(new, names)} for name, one in updates.items()],
            "inventory": [{"what": what, "old": before, "new": after} for what, before, after in entries],
            "deleted_assertions": [{"nodes": nodes, "text": text} for nodes, text in assertions],
        }
        terminal.show_json(result)
    else:
        terminal.show(terminal.Table(("WHAT", "NOW", "NEW"), entries), *[""] * bool(entries and updates))
        terminal.show(*describe_changes(updates, new, names), *[""] * bool(assertions and (entries or updates)))
        terminal.show(terminal.Table(("NODES", "DELETED ASSERTION"), assertions))
    if entries or updates or assertions:
        raise ProblemFound
    terminal.say(f"{project.path} is valid, its assertions hold, and it changes nothing from {old_path}.")


def _compare_inventories(old: Inventory, new: Inventory) -> Iterator[tuple[str, str, str]]:
    yield from list_untrusted(old, new)
    yield from list_regrouped(old, new)
    for name in {**old.addresses, **new.addresses}:
        if (before := old.addresses.get(name, "-")) != (after := new.addresses.get(name, "-")):
            yield f"address of {name}", str(before), str(after)


def _compare_guests_routes(old: MeshFile, new: MeshFile) -> Iterator[tuple[str, str, str]]:
    for node in (one for one in new.inventory.guest_nets if old.inventory.list_guests_of(one)):
        before, after = (", ".join(sorted(map(str, list_reach(file, node)))) for file in (old, new))
        if before != after:
            yield f"routes to edit on each guest of {node}", before, after


def _list_updates(old: MeshFile, new: MeshFile) -> Iterator[tuple[str, Update]]:
    """A pattern stands for the nodes that neither file lists, such as those of a token."""
    patterns = sorted(dict.fromkeys((*new.patterns, *old.patterns)), key=lambda one: (one.endswith("*"), one == "*"))
    guests = {*old.inventory.guests, *new.inventory.guests}.difference(map(str.lower, new.inventory.nodes))
    for pattern in (one for one in patterns if one not in guests):
        if (update := Update.between(old.select(pattern), new.select(pattern))).changes:
            has_narrower = pattern.endswith("*") and any(one != pattern and matches([pattern], one) for one in patterns)
            yield f"other {'nodes' if pattern == '*' else pattern}" if has_narrower else pattern, update


def _list_deleted_assertions(old: MeshFile, new: MeshFile) -> Iterator[tuple[str, str]]:
    """Yield the nodes and the text of whatever is no longer asserted, even if only a group has shrunk."""
    for section in old.sections:
        for pattern in section.patterns if section.assertions else ():
            remaining = [one for other in new.sections if matches(other.patterns, pattern) for one in other.assertions]
            for kind, assertion in section.assertions:
                same = [rule for its_kind, rule in remaining if its_kind == kind]
                for lost in list_gains(same or [NOBODY], [assertion]):
                    yield pattern, f"{kind}: {describe_target(lost)} from {', '.join(lost.names)}"
