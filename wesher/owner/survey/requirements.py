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
    """Raise CommandError unless the file's owners are fit to give to a new node.

    An old checkout or a reverted commit needs no `trust`, and would bring back an owner who has left. So it is an error
    if even one node lacks an owner of the file, since the others may have missed the removal. An owner that the file
    lacks is only an error if all the nodes have them.
    """
    owned_nodes = {name: node for name, node in nodes.items() if node.owners}
    other_owners = list_other_owners(owned_nodes.values(), inventory)
    if list_unanimous_owners(other_owners, owned_nodes.values()):
        differences = list(compare_owners(owned_nodes, inventory))
    else:
        differences = list(describe_missing_owners(owned_nodes, inventory))
    if differences:
        raise CommandError(differences[0])
