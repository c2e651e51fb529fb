"""Compare two mesh files without asking any node, as for a pull request."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from wesher.common.config.changes import check_changes
from wesher.common.config.options import describe_value
from wesher.common.config.patterns import NameIndex
from wesher.common.config.settings import Settings
from wesher.common.mesh_file.parser import MeshFile
from wesher.common.policy.grants import Grant
from wesher.common.policy.policy import Policy
from wesher.owner.changes.settings import SettingsChange

_UNKNOWN_OWNER: Final = bytes(32)
_UNKNOWN_NETS: Final = {4: "198.18.0.0/24", 6: "2001:db8::/64"}
"""Reserved for tests and examples, so that they conflict with no real subnet."""


def list_kinds_of_node(old: MeshFile, new: MeshFile) -> dict[str, str]:
    """Return the nodes and patterns that either file has a section for, by the labels under which a plan shows them.

    A pattern such as `web*` stands for the nodes that match it and have no narrower section. If there is such a
    section, its label is `other web*`.
    """
    patterns = list(dict.fromkeys((*new.patterns, *old.patterns)))
    patterns.sort(key=lambda pattern: (pattern.endswith("*"), pattern == "*"))  # names first, and "*" last
    index = NameIndex(patterns)

    kinds = {}
    for pattern in patterns:
        has_narrower_pattern = len(index.select([pattern])) > 1
        if not has_narrower_pattern:
            kinds[pattern] = pattern
        elif pattern == "*":
            kinds["other nodes"] = pattern
        else:
            kinds[f"other {pattern}"] = pattern
    return kinds


def compare_nodes(old: MeshFile, new: MeshFile) -> dict[str, SettingsChange]:
    """Return the change for each kind of node whose settings differ between the files, by its label."""
    changes = {}
    for label, pattern in list_kinds_of_node(old, new).items():
        before = old.select(pattern)
        after = new.select(pattern)
        if before != after and (change := SettingsChange.between(before, after)).changes:
            changes[label] = change
    return changes


def list_deleted_assertions(old: MeshFile, new: MeshFile) -> Iterator[tuple[str, str, Grant]]:
    """Yield whatever the `old` file asserts and the `new` one no longer does, even if only a group has shrunk, so that
    a reviewer notices.

    Each comes as the pattern of the nodes, `must-allow` or `must-deny`, and the access that it was about.
    """
    for section in old.sections:
        for kind, assertion in section.assertions:
            # An assertion has the form of an access rule, so we can compare assertions as policies. What the old one
            # "grants" beyond those that remain (`list_gains`) is the part that is no longer asserted.
            asserted = Policy.granting([assertion])
            for pattern in section.patterns:
                remaining = Policy.granting(new.select_assertions(pattern, kind))
                for lost in asserted.list_gains(since=remaining):
                    yield pattern, kind, lost


def list_idle_assertions(file: MeshFile) -> Iterator[str]:
    """Yield an error for each assertion that matches no node, and so can't fail. A file without nodes isn't checked."""
    if not file.inventory.nodes or not any(section.assertions for section in file.sections):
        return

    # A token can admit nodes that the file doesn't list, and no node is asked which tokens there are. So assume that
    # every name or pattern in a rule or in a section's title stands for a node.
    possible_names = {pattern for section in file.sections for pattern in section.patterns}
    for policy in {file.select_policy(pattern) for pattern in file.patterns}:
        possible_names.update(name for grant in policy.grants for name in grant.names)
    yield from file.list_idle_assertions(sorted(possible_names - {"*"}))


def list_refusals(file: MeshFile) -> Iterator[str]:
    """Yield an error for each node that would refuse its settings, by the check that the node itself makes.

    We assume that nothing was set by hand on the node. A pattern such as `web*` is checked through the file's nodes
    that match it. If there are none, it is checked like a node, since a token may admit machines with such names.
    """
    inventory = file.inventory
    named_nodes = NameIndex(pattern for pattern in file.patterns if not pattern.endswith("*"))
    checked: set[tuple[tuple[str, str], ...]] = set()

    for pattern in file.patterns:
        is_checked_through_nodes = pattern.endswith("*") and bool(named_nodes.select([pattern]))
        if pattern in inventory.guests or is_checked_through_nodes:
            continue

        wanted = file.select(pattern)

        # The check also needs the node's owners and overlay net. If the file names none, we use placeholders, and
        # choose the net with the same IP version as the node's subnets.
        subnets = file.select_subnets(pattern) + list(wanted.forward_from)
        net = inventory.net or _UNKNOWN_NETS[subnets[0].version if subnets else 4]
        identity = {"owner": describe_value(inventory.owner_keys or (_UNKNOWN_OWNER,)), "overlay-net": str(net)}
        if inventory.net and pattern in inventory.addresses:
            identity["address"] = str(inventory.addresses[pattern])

        all_settings = (*identity.items(), *wanted.items())
        if all_settings not in checked:  # of several nodes with equal settings, only the first is checked
            checked.add(all_settings)
            try:
                fresh_node_settings = Settings().with_values(identity)
                check_changes(fresh_node_settings, changes=wanted)
            except ValueError as error:
                yield f"{pattern} would refuse its settings: {error}"
