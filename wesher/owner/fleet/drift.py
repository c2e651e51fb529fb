"""How a node with a login differs from the mesh file.

A node's setting `unsigned` lists the names under which it admits peers without an owner's approval, or is "all". It is
meant for *Go nodes*, which run the original wesher, written in Go, and can't be approved.
"""

from __future__ import annotations

from wesher.common.config.changes import BY_VARIABLE, add_resets, list_differences
from wesher.common.config.settings import Settings
from wesher.common.mesh_file.inventory import Inventory
from wesher.common.mesh_file.parser import MeshFile
from wesher.common.rpc.protocol import Facts, Running
from wesher.owner.fleet import census


def list_setting_drift(file: MeshFile, facts: Facts) -> list[str]:
    """Return the names of the node's settings that differ from the file.

    For its rules, guests and accepted routes, we compare the values that it is running with, and for the rest the saved
    ones.
    """
    wanted = select_changes(file, facts)
    changes = list_differences(facts.settings_in_force, wanted)
    return [change.option.name for change in changes]


def predict_settings(file: MeshFile, facts: Facts) -> Settings:
    """Return all the settings that the node has once the file is applied. Those that were set by hand stay, unless the
    file overrides them."""
    return facts.saved_settings | select_changes(file, facts)


def select_changes(file: MeshFile, facts: Facts) -> dict[str, str]:
    """Return what `apply` would write on the node, by variable, whether or not the node has those values already.

    That is the file's settings for it, and an empty value, which means the default, for each setting that the node took
    from an earlier version of the file and that this version lacks.
    """
    set_by_file = [variable for variable in facts.from_file if variable in BY_VARIABLE]
    return add_resets(file.select(facts.name.raw), set_by_file)


def find_deviations(inventory: Inventory, name: str, node: Running) -> dict[str, str]:
    """Return the differences between a node and the file that `apply` never fixes, as a message for each setting.

    The messages are safe to show. The only words in them that the node can choose are plain host names, in the command
    that removes those names from its setting `unsigned`.
    """
    texts = {}
    owner_differences = list(census.compare_owners({name: node}, inventory))
    if owner_differences:
        texts["owner"] = owner_differences[0]
    if node.owners and not node.is_approved:
        texts["approval"] = f"{name} is not approved, and may have been revoked; check that your file is up to date"

    unsigned_problem = _find_unsigned_problem(inventory, name, node)
    if unsigned_problem:
        texts["unsigned"] = unsigned_problem

    if inventory.net is not None and inventory.net != node.net:
        texts["overlay-net"] = f"{name} has the overlay net {node.net}, and the file has {inventory.net}"
    fixed_address = inventory.addresses.get(name.lower(), node.address)
    if fixed_address != node.address:
        texts["address"] = f"{name} is at {node.address}; to move it, run: wesher-owner address {name} {fixed_address}"
    return texts


def _find_unsigned_problem(inventory: Inventory, name: str, node: Running) -> str:
    """Return a text with the fix if the node admits anyone but Go nodes without approval, or else ""."""
    if not node.unsigned:
        return ""
    if node.unsigned == "all":
        return f"{name} admits anyone with the cluster key; to finish closing it, run: wesher-owner init"

    fix = census.make_unsigned_fix(node.unsigned.split(","), census.list_go_names([node], inventory))
    if not fix:  # every name in `unsigned` is a Go node's
        return ""
    return (
        f"{name} admits anyone with the cluster key under a name that is not a Go node's; run: "
        f"wesher-owner run {name} set {fix}"
    )
