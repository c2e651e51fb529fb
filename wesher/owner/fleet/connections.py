"""The nodes' records of who connected, as one answer about the mesh."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property

from privhelper.bounds import Address, Network
from wesher.common.connections.entries import Connection, Excerpt, Gap, SearchRecord, Seen, Visit
from wesher.common.mesh_file.inventory import Inventory
from wesher.common.wording.text import Name
from wesher.owner.fleet.former_nodes import UNKNOWN_NODE


@dataclass(frozen=True)
class MeshRecord:
    """What the nodes have recorded from `since` to `until`, by their names. A node that couldn't be asked has an
    excerpt too, which is one gap. The `other_gaps` are those that no present node's excerpt has."""

    since: int
    until: int
    excerpts: Mapping[str, Excerpt]
    other_gaps: Sequence[tuple[str, Gap]] = ()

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
        pairs = [(node, gap) for node, excerpt in self.excerpts.items() for gap in excerpt.gaps]
        return [*pairs, *self.other_gaps]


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


def list_masquerades(
    inventory: Inventory, guests: Collection[Address], answers: Mapping[str, Excerpt], question: SearchRecord, now: int
) -> Iterator[tuple[str, Gap]]:
    """Yield a gap for each source in question that other nodes may have taken for its hub or gateway: a guest that was
    added by hand, or an address that is neither a node's nor one of the file's `guests`."""
    for address in question.addresses:
        if address not in guests and inventory.net is not None and address not in inventory.net:
            yield UNKNOWN_NODE, Gap(first=question.since, last=now, address=address, reason="masquerade")

    for hub, excerpt in answers.items():
        if not question.sources or Name(hub) in question.sources or excerpt.surroundings is None:
            continue
        for sighting in excerpt.surroundings.select(Seen.GUEST):
            gap = Gap(source=sighting.name, address=sighting.network.network_address, reason="masquerade")
            if question.selects(gap):
                yield hub, replace(gap, first=max(sighting.first, question.since), last=min(sighting.last or now, now))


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
