"""Mistakes about guests that only show when the mesh file is held against the nodes."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from privhelper.addressing import Network
from wesher.common.config.changes import SETTABLE
from wesher.common.mesh_file.parser import ROUTE_SETTINGS, MeshFile
from wesher.common.rpc.protocol import Facts
from wesher.common.service.instance import Settings


def list_conflicts(file: MeshFile, facts: Mapping[str, Facts]) -> Iterator[str]:
    """Yield an error for each. All nodes remember the revoked guests, since a serving node may be rebuilt."""
    for node, own in facts.items():
        yield from _list_reused(file, node, own)
        yield from _list_route_conflicts(file, node, own)


def list_routes(settings: Mapping[str, str], name: str) -> list[Network]:
    """Return the networks in one of the ROUTE_SETTINGS."""
    return [one.network for one in Settings(settings).parse_if_valid(name) or ()]


def _list_reused(file: MeshFile, node: str, facts: Facts) -> Iterator[str]:
    """A node that is offline still gives an address the rights of the guest that had it."""
    keys, addresses = {*facts.retired.keys}, {*facts.retired.addresses}
    holders = {one.address: one for one in facts.guests}
    for name, entry in file.inventory.guests.items():
        holder = holders.get(entry.address) if entry.via == node else None
        if entry.public_key in keys:
            yield f"{node} says that the guest {name} was revoked; update your copy of the file, or delete that section"
        elif entry.address in addresses or (
            holder and holder.name.raw != name and holder.public_key != entry.public_key
        ):
            yield f"{node} says that another guest has had {entry.address}; give {name} an address that was never used"


def _list_route_conflicts(file: MeshFile, node: str, facts: Facts) -> Iterator[str]:
    if not file.inventory.guest_nets:
        return
    selected, written = file.select(node), file.select_written(node)
    for setting in ROUTE_SETTINGS:
        variable = SETTABLE[setting].env_var
        present, wanted = list_routes(dict(facts.settings), setting), list_routes(selected, setting)
        if wanted and variable not in (*written, *facts.from_file) and {*present} - {*wanted}:
            yield (
                f"{setting} was set by hand on {node}, and the guests' network would replace that; first copy it into "
                f"the file, from: wesher-owner run {node} set"
            )
        for via, (net, _) in file.inventory.guest_nets.items():
            if net in wanted and net not in present and (local := next(filter(net.overlaps, facts.networks), None)):
                yield f"the guest-net of {via}, {net}, overlaps {local}, where {node} is; choose another"
