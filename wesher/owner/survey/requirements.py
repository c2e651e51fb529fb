"""Checks that stop a command unless the mesh file agrees with the nodes about who belongs to the mesh."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from wesher.common.mesh_file.inventory import Inventory
from wesher.common.output.messages import CommandError
from wesher.common.rpc.protocol import (
    Running,
)
from wesher.owner.fleet.census import (
    compare_owners,
    describe_missing_owners,
    describe_unlisted,
    list_other_owners,
    list_unanimous_owners,
    list_unlisted,
)


def require_all_listed(nodes: Iterable[Running], inventory: Inventory) -> None:
    """Raise CommandError if the file omits a node, because a check that skips one must not pass."""
    unlisted = list_unlisted(nodes, inventory)
    if unlisted:
        raise CommandError(describe_unlisted(unlisted))


def require_current_owners(nodes: Mapping[str, Running], inventory: Inventory) -> None:
    """Raise CommandError if the file's list of owners seems out of date, and so must not be given to a new node.

    An old checkout or a reverted commit can list an owner who has since been removed, and `trust` wouldn't catch that.
    So each owner in the file must be an owner of every node: a single node may be the only one to know of the removal.
    Conversely, an owner who is missing from the file is only an error if every node has that owner. Nodes without any
    owner are ignored.
    """
    owned_nodes = {name: node for name, node in nodes.items() if node.owners}
    owners_not_in_file = list_other_owners(owned_nodes.values(), inventory)
    file_lacks_common_owner = bool(list_unanimous_owners(owners_not_in_file, owned_nodes.values()))
    if file_lacks_common_owner:
        differences = list(compare_owners(owned_nodes, inventory))  # the owners that either side lacks
    else:
        differences = list(describe_missing_owners(owned_nodes, inventory))  # only the file's owners that a node lacks
    if differences:
        raise CommandError(differences[0])
