"""`plan --against`: what a pull request would change. It only reads two mesh files and runs nothing, so it is safe even
if both are hostile."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import NamedTuple

from privhelper.addressing import Network
from privhelper.options import AccessRule
from wesher.common.access.policy import describe_target, list_gains
from wesher.common.config.changes import BY_VARIABLE
from wesher.common.config.options import NOBODY, join_ports
from wesher.common.mesh_file.inventory import Inventory, matches
from wesher.common.mesh_file.parser import ALLOW, MeshFile
from wesher.common.output.messages import CommandError, ProblemFound
from wesher.owner import terminal
from wesher.owner.fleet.guest_routes import describe_new_subnets, select_guest_routes
from wesher.owner.local.project import Project
from wesher.owner.local.trust import list_regrouped, list_untrusted
from wesher.owner.views.effects import WIDE_OPEN, Update, describe_effects, describe_settings


class _Difference(NamedTuple):
    """A row of the table of what changes apart from the nodes' settings. The fields are those of --json."""

    what: str
    old: str
    new: str


def compare(project: Project, old_path: str, *, as_json: bool) -> None:
    """Show how the project's mesh file differs from the one at `old_path`. Raises ProblemFound if they differ, or
    CommandError if they can't be compared."""
    new = project.read()
    # The old file may have a failing assertion, which the new file is meant to fix.
    old = replace(project, path=old_path).read(check_assertions=False)
    names = list(new.inventory.nodes)

    updates = dict(list_updates(old, new))
    differences = list(_list_resets(old, new))
    differences += _compare_guests_routes(old, new)
    differences += _compare_public(old, new)
    # Show these rows last. They have details that matter less to the user, such as the public key of each new guest.
    differences += _compare_inventories(old.inventory, new.inventory)
    deleted_assertions = list(dict.fromkeys(_list_deleted_assertions(old, new)))

    _refuse_idle_assertions(new)
    for doubt in dict.fromkeys(new.list_doubts(())):
        terminal.warn(doubt)

    if as_json:
        updates_json = [{"name": name, **update.to_json(new, names)} for name, update in updates.items()]
        result = {
            "nodes": updates_json,
            "inventory": [difference._asdict() for difference in differences],
            "deleted_assertions": [{"nodes": nodes, "text": text} for nodes, text in deleted_assertions],
        }
        terminal.show_json(result)
    else:
        paragraphs = terminal.join_paragraphs(
            describe_effects(updates, new, names),
            [terminal.Table(("NODES", "DELETED ASSERTION"), deleted_assertions)],
            [terminal.Table(("WHAT", "NOW", "NEW"), differences)],
            describe_settings(updates, new.inventory),
        )
        terminal.show(*paragraphs)

    if differences or updates or deleted_assertions:
        raise ProblemFound
    terminal.say(f"{project.path} is valid, its assertions hold, and it changes nothing from {old_path}.")


def _refuse_idle_assertions(file: MeshFile) -> None:
    """Raise CommandError if an assertion matches no node, and so can't fail. A file without nodes isn't checked."""
    if not file.inventory.nodes:
        return

    # A token can admit nodes that the file doesn't list, and this command asks no node which tokens there are. So
    # assume that every name or pattern in a rule or in a section's title stands for a node.
    possible_names: set[str] = set()
    for pattern in file.patterns:
        for rule in file.select_rules(pattern):
            possible_names.update(rule.names)
    for section in file.sections:
        possible_names.update(section.patterns)
    possible_names -= {"*", ""}  # "everybody" and "nobody" name no particular node

    mistakes = list(file.list_idle_assertions(sorted(possible_names)))
    if mistakes:
        raise CommandError(mistakes[0])


def _compare_inventories(old: Inventory, new: Inventory) -> Iterator[_Difference]:
    """Yield the changes that would need `trust`, then those to the groups, and then those to the nodes' addresses."""
    for row in list_untrusted(old, new):
        yield _Difference(*row)
    for row in list_regrouped(old, new):
        yield _Difference(*row)

    for name in {**old.addresses, **new.addresses}:
        before = old.addresses.get(name, "-")
        after = new.addresses.get(name, "-")
        if before != after:
            yield _Difference(f"address of {name}", str(before), str(after))


def _compare_public(old: MeshFile, new: MeshFile) -> Iterator[_Difference]:
    """Yield the changes to the nodes' public ports and addresses."""
    for label, pattern in _list_kinds_of_node(old, new):
        old_ports = join_ports(old.select_public_ports(pattern)) or "none"
        new_ports = join_ports(new.select_public_ports(pattern)) or "none"
        if old_ports != new_ports:
            yield _Difference(f"public-ports of {label}", old_ports, new_ports)

    old_addresses = old.public_addresses
    new_addresses = new.public_addresses
    for name in {**old_addresses, **new_addresses}:
        before = ", ".join(map(str, old_addresses.get(name, ()))) or "-"
        after = ", ".join(map(str, new_addresses.get(name, ()))) or "-"
        if before != after:
            yield _Difference(f"public-addresses of {name}", before, after)


def _compare_guests_routes(old: MeshFile, new: MeshFile) -> Iterator[_Difference]:
    """Yield a row for each change to the routes of guests, and then a row for each new access to a subnet.

    Guests with the same change share a row. Only the guests that are in both files are compared.
    """
    old_routes = _select_all_routes(old)
    new_routes = _select_all_routes(new)
    guests_by_route_change: dict[tuple[str, str], list[str]] = {}
    guests_by_new_access: dict[str, list[str]] = {}
    for name, entry in new.inventory.guests.items():
        old_name = _find_old_name(old.inventory, name, entry.public_key)
        if old_name is None:  # the guest is new
            continue

        before = old_routes[old_name]
        after = new_routes[name]
        have_routes_changed = set(before) != set(after)
        if have_routes_changed and not entry.has_exit:  # a guest with an exit node routes everything anyway
            route_change = _format_networks(before), _format_networks(after)
            guests_by_route_change.setdefault(route_change, []).append(name)
        for new_access in describe_new_subnets(new, name, before, after):
            guests_by_new_access.setdefault(new_access, []).append(name)

    for (old_text, new_text), names in guests_by_route_change.items():
        yield _Difference(f"routes to edit on {', '.join(names)}", old_text, new_text)
    for new_access, names in guests_by_new_access.items():
        yield _Difference(f"access of {', '.join(names)}", "-", f"opens {new_access}")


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
    for label, pattern in _list_kinds_of_node(old, new):
        update = Update.between(old.select(pattern), new.select(pattern))
        if update.changes:
            yield label, update


def _list_resets(old: MeshFile, new: MeshFile) -> Iterator[_Difference]:
    """Yield a row for each reset that only one of the two files has, with the nodes that it applies to.

    A reset is a setting with an empty value. It undoes whatever has been set by hand, whereas a setting that the file
    doesn't mention is left alone.
    """
    labels_by_reset: dict[_Difference, list[str]] = {}  # a label describes nodes, such as "db1" or "other web*"
    for label, pattern in _list_kinds_of_node(old, new):
        before = old.select_written(pattern)
        after = new.select_written(pattern)
        in_one_file_only = before.keys() ^ after.keys()
        for variable in sorted(in_one_file_only):
            has_value = before.get(variable) or after.get(variable)
            if not has_value:
                reset = _describe_reset(variable, is_added=variable in after)
                labels_by_reset.setdefault(reset, []).append(label)

    for reset, labels in labels_by_reset.items():
        yield _Difference(f"{reset.what} of {', '.join(labels)}", reset.old, reset.new)


def _describe_reset(variable: str, *, is_added: bool) -> _Difference:
    """Return the row for an empty key that is added to the file, or else deleted from it."""
    setting = BY_VARIABLE[variable].name
    reset = f"reset, so {WIDE_OPEN}" if variable == ALLOW else "reset to its default"
    if is_added:
        return _Difference(setting, "left as it is", reset)
    return _Difference(setting, reset, "left as it is")


def _list_kinds_of_node(old: MeshFile, new: MeshFile) -> Iterator[tuple[str, str]]:
    """Yield a label, and a name or pattern, for each kind of node that either file tells apart. A pattern stands for
    the nodes that neither file lists, such as those of a token."""
    patterns = list(dict.fromkeys((*new.patterns, *old.patterns)))
    patterns.sort(key=lambda pattern: (pattern.endswith("*"), pattern == "*"))  # names first, and "*" last

    for pattern in patterns:
        if not _has_narrower(pattern, patterns):
            yield pattern, pattern
        elif pattern == "*":
            yield "other nodes", pattern
        else:
            yield f"other {pattern}", pattern


def _has_narrower(pattern: str, patterns: Sequence[str]) -> bool:
    """Return whether another of the `patterns` stands for some of this one's nodes."""
    if not pattern.endswith("*"):
        return False
    return any(other != pattern and matches([pattern], other) for other in patterns)


def _list_deleted_assertions(old: MeshFile, new: MeshFile) -> Iterator[tuple[str, str]]:
    """Yield the nodes and the text of whatever is no longer asserted, even if only a group has shrunk."""
    for section in old.sections:
        for pattern in section.patterns:
            for kind, assertion in section.assertions:
                remaining = _select_assertions(new, pattern, kind)
                # Assertions have the form of access rules, so `list_gains` finds the part that no remaining one covers.
                for lost in list_gains(remaining or [NOBODY], [assertion.to_rule()]):
                    yield pattern, f"{kind}: {describe_target(lost)} from {', '.join(lost.names)}"


def _select_assertions(file: MeshFile, pattern: str, wanted_kind: str) -> list[AccessRule]:
    """Return the assertions of one kind, must-allow or must-deny, that apply to all the nodes of `pattern`."""
    assertions = []
    for section in file.sections:
        if section.assertions and matches(section.patterns, pattern):
            assertions += [rule.to_rule() for kind, rule in section.assertions if kind == wanted_kind]
    return assertions
