"""`plan --against`: what a pull request would change. It reads two files and runs nothing, so both may be hostile."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace

from privhelper.addressing import Network
from wesher.common.access.policy import describe_target, list_gains
from wesher.common.config.changes import BY_VARIABLE
from wesher.common.config.options import NOBODY
from wesher.common.mesh_file.inventory import Inventory, matches
from wesher.common.mesh_file.parser import ALLOW, MeshFile
from wesher.common.output.messages import CommandError, ProblemFound
from wesher.owner import terminal
from wesher.owner.commands.effects import WIDE_OPEN, Update, describe_effects, describe_settings
from wesher.owner.guests.subnets import describe_new_subnets, select_guest_routes
from wesher.owner.local.project import Project
from wesher.owner.local.trust import list_regrouped, list_untrusted


def compare(project: Project, old_path: str, *, as_json: bool) -> None:
    """Raises ProblemFound if the files differ, or CommandError if they can't be compared.
    The old one's assertions may fail, since the change may be their fix."""
    new, old = project.read(), replace(project, path=old_path).read(check_assertions=False)
    inventory, names = new.inventory, [*new.inventory.nodes]
    updates = dict(list_updates(old, new))
    entries = list(_list_resets(old, new))
    entries += _compare_guests_routes(old, new)
    entries += _compare_inventories(old.inventory, inventory)  # last, because it has a key for each new guest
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
        shown = terminal.join_paragraphs(
            describe_effects(updates, new, names),
            [terminal.Table(("NODES", "DELETED ASSERTION"), assertions)],
            [terminal.Table(("WHAT", "NOW", "NEW"), entries)],
            describe_settings(updates, inventory),
        )
        terminal.show(*shown)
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
    """Yield how the routes change on the devices that are in both files, and what those gain by that."""
    old_routes, new_routes = _select_all_routes(old), _select_all_routes(new)
    rerouted: dict[tuple[str, str], list[str]] = {}
    gaining: dict[str, list[str]] = {}
    for name, entry in new.inventory.guests.items():
        old_name = _find_old_name(old.inventory, name, entry.public_key)
        if old_name is None:
            continue
        before, after = old_routes[old_name], new_routes[name]
        if set(before) != set(after) and not entry.has_exit:  # a device with an exit routes everything anyway
            rerouted.setdefault((_format_networks(before), _format_networks(after)), []).append(name)
        for target in describe_new_subnets(new, name, before, after):
            gaining.setdefault(target, []).append(name)

    for (now, then), names in rerouted.items():
        yield f"routes to edit on {', '.join(names)}", now, then
    for target, names in gaining.items():
        yield f"access of {', '.join(names)}", "-", f"opens {target}"


def _select_all_routes(file: MeshFile) -> dict[str, tuple[Network, ...]]:
    routes: dict[str, tuple[Network, ...]] = {}
    for node in file.inventory.guest_nets:
        routes |= select_guest_routes(file, node)
    return routes


def _format_networks(networks: Sequence[Network]) -> str:
    return ", ".join(sorted(map(str, networks)))


def _find_old_name(old: Inventory, name: str, public_key: bytes) -> str | None:
    """Return what the old file calls the guest that has this key or, failing that, this name."""
    for old_name, entry in old.guests.items():
        if entry.public_key == public_key:
            return old_name
    return name if name in old.guests else None


def list_updates(old: MeshFile, new: MeshFile) -> Iterator[tuple[str, Update]]:
    """Yield the kinds of node whose settings differ between the files, each with a label."""
    for label, pattern in _list_nodes(old, new):
        update = Update.between(old.select(pattern), new.select(pattern))
        if update.changes:
            yield label, update


def _list_resets(old: MeshFile, new: MeshFile) -> Iterator[tuple[str, str, str]]:
    """Yield the keys that appear or disappear with an empty value. Such a key resets whatever has been set by hand,
    whereas a setting that the file doesn't mention is left alone."""
    nodes: dict[tuple[str, str, str], list[str]] = {}
    for label, pattern in _list_nodes(old, new):
        before, after = old.select_written(pattern), new.select_written(pattern)
        for variable in sorted(before.keys() ^ after.keys()):
            if before.get(variable) or after.get(variable):
                continue
            reset = f"reset, so {WIDE_OPEN}" if variable == ALLOW else "reset to its default"
            states = ("left as it is", reset) if variable in after else (reset, "left as it is")
            nodes.setdefault((BY_VARIABLE[variable].name, *states), []).append(label)
    for (setting, now, then), labels in nodes.items():
        yield f"{setting} of {', '.join(labels)}", now, then


def _list_nodes(old: MeshFile, new: MeshFile) -> Iterator[tuple[str, str]]:
    """Yield a label and a name for each kind of node that either file tells apart. A pattern stands for the nodes that
    neither file lists, such as those of a token."""
    patterns = sorted(dict.fromkeys((*new.patterns, *old.patterns)), key=lambda one: (one.endswith("*"), one == "*"))
    for pattern in patterns:
        has_narrower = pattern.endswith("*") and any(one != pattern and matches([pattern], one) for one in patterns)
        if has_narrower:
            yield f"other {'nodes' if pattern == '*' else pattern}", pattern
        else:
            yield pattern, pattern


def _list_deleted_assertions(old: MeshFile, new: MeshFile) -> Iterator[tuple[str, str]]:
    """Yield the nodes and the text of whatever is no longer asserted, even if only a group has shrunk."""
    for section in old.sections:
        for pattern in section.patterns if section.assertions else ():
            remaining = [one for other in new.sections if matches(other.patterns, pattern) for one in other.assertions]
            for kind, assertion in section.assertions:
                same = [rule for its_kind, rule in remaining if its_kind == kind]
                for lost in list_gains(same or [NOBODY], [assertion]):
                    yield pattern, f"{kind}: {describe_target(lost)} from {', '.join(lost.names)}"
