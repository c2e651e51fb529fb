"""Limit what one node can add to the report, since a hostile node's answer has room for 200,000 invented members.

A *stranger* is a member that only one node knows of, or a guest that the mesh file lacks.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Container, Iterable
from dataclasses import dataclass, field, replace
from typing import Final, TypeVar

from wesher.common.config.options import MAX_PEERS_LIMIT
from wesher.common.mesh_file.inventory import Inventory
from wesher.common.metadata.advertised_subnets import MAX_ADVERTISED_SUBNETS
from wesher.common.rpc.protocol import Facts, Guest, Member

MAX_STRANGERS: Final = 250
"""How many members that only one node knows of are kept. The same goes for its guests that the file doesn't have."""

_MAX_REACHES: Final = 16  # distinct values of `Guest.reach` on one node, since each can add columns to the matrix
_MAX_REACHED_NETS: Final = 64  # per guest

_T = TypeVar("_T", Guest, Member)


@dataclass(slots=True)
class Limits:
    """Cuts the nodes' facts short, and remembers in `exceeded` the nodes to which that has happened."""

    exceeded: set[str] = field(default_factory=set)

    def restrict(self, inventory: Inventory, facts: dict[str, Facts]) -> dict[str, Facts]:
        """Return each node's facts without the members, guests and routes that exceed the limits."""
        known_names = _list_known_nodes(inventory, facts.values())
        restricted = {name: _restrict(node, known_names, inventory) for name, node in facts.items()}
        self.exceeded = {name for name in facts if restricted[name] != facts[name]}
        return restricted


def _list_known_nodes(inventory: Inventory, facts: Iterable[Facts]) -> set[str]:
    """Return the names of the nodes that no single node can have invented: those in the file, and those that several
    nodes list."""
    listing_counts: Counter[str] = Counter()
    for node in facts:
        if node.running:
            listing_counts.update({member.name.raw for member in node.running.members})

    names = set(inventory.nodes)
    for name, listing_count in listing_counts.most_common(MAX_PEERS_LIMIT):  # the highest --max-peers
        if listing_count > 1:
            names.add(name)
    return names


def _restrict(facts: Facts, known_names: set[str], inventory: Inventory) -> Facts:
    """Return one node's facts without the guests, members and routes that exceed the limits."""
    # A guest's `reach` is the list of networks to which the node forwards its packets. Each distinct list can add
    # columns to the report's access matrix, so only the guests with one of the most common lists are kept.
    reach_counts = Counter(guest.reach for guest in facts.guests if len(guest.reach) <= _MAX_REACHED_NETS)
    usual_reaches = dict(reach_counts.most_common(_MAX_REACHES))
    guests = [guest for guest in facts.guests if guest.reach in usual_reaches]
    guests_in_file = inventory.list_guests_of(facts.name.raw)
    facts = replace(facts, guests=_limit_strangers(guests, guests_in_file))

    node = facts.running
    if node is None:
        return facts
    members = [member for member in node.members if len(member.subnets) <= MAX_ADVERTISED_SUBNETS]
    node = replace(node, members=_limit_strangers(members, known_names), routes=node.routes[:MAX_ADVERTISED_SUBNETS])
    return replace(facts, running=node)


def _limit_strangers(devices: Iterable[_T], known_names: Container[str]) -> tuple[_T, ...]:
    """Return one device for each name, but at most MAX_STRANGERS whose names aren't known."""
    by_name = {device.name.raw: device for device in devices}
    kept_devices = []
    stranger_count = 0
    for name, device in by_name.items():
        if name in known_names:
            kept_devices.append(device)
        elif stranger_count < MAX_STRANGERS:
            kept_devices.append(device)
            stranger_count += 1
    return tuple(kept_devices)
