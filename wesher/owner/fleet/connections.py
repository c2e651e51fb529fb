"""The nodes' records of who connected, as one answer about the mesh."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property

from privhelper.addressing import Address, Network
from wesher.common.connections.entries import Connection, Excerpt, Gap, Visit
from wesher.common.mesh_file.inventory import Inventory
from wesher.common.wording.text import Name


@dataclass(frozen=True)
class MeshRecord:
    """What the nodes have recorded from `since` to `until`, by their names. A node that couldn't be asked has an
    excerpt too, which is one gap."""

    since: int
    until: int
    excerpts: Mapping[str, Excerpt]

    @cached_property
    def connections(self) -> Sequence[tuple[str, Connection]]:
        pairs = [(node, entry) for node, excerpt in self.excerpts.items() for entry in excerpt.connections]
        return sorted(pairs, key=lambda pair: pair[1].span)

    @cached_property
    def visits(self) -> Sequence[tuple[str, Visit]]:
        pairs = [(node, entry) for node, excerpt in self.excerpts.items() for entry in excerpt.visits]
        return sorted(pairs, key=lambda pair: pair[1].span)

    @cached_property
    def gaps(self) -> Sequence[tuple[str, Gap]]:
        return [(node, gap) for node, excerpt in self.excerpts.items() for gap in excerpt.gaps]


def name_guests(excerpt: Excerpt, guests: Mapping[Address, str]) -> Excerpt:
    """Return the excerpt with the names of these `guests`. A node only knows the guests that its rules admit, so it has
    refused the others by their addresses, which no other guest ever gets."""
    connections = []
    for entry in excerpt.connections:
        if entry.source is None and entry.address is not None and entry.address in guests:
            connections.append(replace(entry, source=Name(guests[entry.address]), kind="guest"))
        else:
            connections.append(entry)
    return replace(excerpt, connections=tuple(connections))


def select_guest_nets(inventory: Inventory, addresses: Collection[Address]) -> dict[str, Network]:
    """Return the guests' network of each hub that has, or has had, a guest at one of the `addresses`."""
    return {
        hub: guest_net.net
        for hub, guest_net in inventory.guest_nets.items()
        if any(address in guest_net.net for address in addresses)
    }


def add_unrouted_gap(excerpt: Excerpt, guest_nets: Collection[Network], since: int, until: int) -> Excerpt:
    """Return the excerpt with a gap for as long as the node lacked a route to one of the `guest_nets`, as it does while
    its rules admit nobody from there."""
    if excerpt.routed_since is None:
        return excerpt

    routed_since = dict(excerpt.routed_since)
    last = max((routed_since.get(net, until) for net in guest_nets), default=since)
    if last <= since:
        return excerpt
    return replace(excerpt, gaps=(*excerpt.gaps, Gap(first=since, last=last, reason="unrouted")))
