"""Which of the nodes' public addresses an exit node should filter, and how that differs from what it does.

An exit node never forgets an address by itself. The node may merely be unreachable, another owner's ssh may know it by
another address, and a machine that has left the mesh may still trust the exit node.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from ipaddress import IPv4Address
from typing import Final, NamedTuple

from privhelper.rules import matches_name
from wesher.common.access.rules import Rules, is_wide_open
from wesher.common.config.options import NO_RULES, describe_value
from wesher.common.mesh_file.parser import MeshFile
from wesher.common.policy.exit_filter import ExitFilter, PublicAddress
from wesher.common.policy.ports import ALL_TRAFFIC, describe_ports, intersect_ports, subtract_ports
from wesher.common.wording.text import abbreviate_list
from wesher.owner.changes.hubs import GuestChange

_MAX_NAMED_ADDRESSES: Final = 50  # in one row of a plan


class Sighting(NamedTuple):
    """What a command has learned about one of the file's nodes. `rules` is None if the node hasn't answered."""

    addresses: Collection[IPv4Address]
    rules: Rules | None


@dataclass(frozen=True, slots=True)
class ExitPlan:
    """The filter of the exit node `hub` as it is, and as it should be. `guests` use the exit now, or are about to."""

    hub: str
    guests: Sequence[str]
    present: ExitFilter
    wanted: ExitFilter

    @property
    def narrowed(self) -> ExitFilter:
        """The filter that only lets through what is open both before and after the change."""
        return self.present.restrict(self.wanted.entries)

    def list_changes(self) -> list[GuestChange]:
        """Return what the change opens and closes for each guest. The list is empty if there is nothing to do."""
        changes = []
        for guest in self.guests:
            changes += [GuestChange(self.hub, guest, text) for text in self._describe_effects(guest)]
        if not changes and _list_listings(self.present) != _list_listings(self.wanted):
            changes.append(GuestChange(self.hub, "", "updates the nodes' public addresses and ports for its exit"))
        return changes

    def _describe_effects(self, guest: str) -> Iterator[str]:
        before = self.present.find_open_ports(guest)
        after = self.wanted.find_open_ports(guest)

        addresses_by_effect: dict[str, list[IPv4Address]] = {}
        for address in {**before, **after}:
            old_ports = before.get(address, ALL_TRAFFIC)
            new_ports = after.get(address, ALL_TRAFFIC)
            if closed := subtract_ports(old_ports, new_ports):
                addresses_by_effect.setdefault(f"closes {describe_ports(closed)}", []).append(address)
            if opened := subtract_ports(new_ports, old_ports):
                addresses_by_effect.setdefault(f"OPENS {describe_ports(opened)}", []).append(address)

        both = self.narrowed
        for effect, addresses in addresses_by_effect.items():
            places = abbreviate_list([both.describe(address) for address in addresses], _MAX_NAMED_ADDRESSES)
            yield f"its exit {effect} at {places}"


def _list_listings(exit_filter: ExitFilter) -> set[PublicAddress]:
    """Return the entries without their rules, which only matter for what they open to the present guests."""
    return {replace(entry, allow=NO_RULES) for entry in exit_filter.entries}


def make_filter(
    file: MeshFile,
    guests: Collection[str],
    sightings: Mapping[str, Sighting],
    remembered: Sequence[PublicAddress],
) -> ExitFilter:
    """Return the filter for the `guests` of an exit node.

    `sightings` has each of the file's other nodes, and `remembered` the entries that must not simply be dropped.
    """
    remembered_by_node: dict[str, list[PublicAddress]] = {}
    for entry in remembered:
        remembered_by_node.setdefault(entry.node, []).append(entry)

    entries: list[PublicAddress] = []
    for node, sighting in sightings.items():
        entries += _list_entries(file, node, sighting, remembered_by_node.get(node, ()), guests)

    # A former node's address keeps only its public ports, until a node with rules turns up there, as after a rename.
    known_places = {(entry.node, entry.address) for entry in remembered}
    taken_over = {entry.address for entry in entries if (entry.node, entry.address) not in known_places}
    for entry in remembered:
        if entry.node not in sightings and entry.address not in taken_over:
            public_ports = intersect_ports(entry.public_ports, file.select_public_ports(entry.node))
            entries.append(replace(entry, allow=NO_RULES, public_ports=public_ports))
    return ExitFilter().restrict(entries)


def _list_entries(
    file: MeshFile, node: str, sighting: Sighting, remembered: Sequence[PublicAddress], guests: Collection[str]
) -> Sequence[PublicAddress]:
    """Return the entries for one of the file's nodes. There are none if it leaves every port open."""
    rules = sighting.rules
    if rules is None:
        rules = file.select_rules(node)
        if is_wide_open(rules):  # the node may still have rules, which were set by hand or earlier
            return remembered
    if is_wide_open(rules):
        return []

    rules_for_guests = []
    for rule in rules:
        names = [name for name in rule.names if name and any(matches_name([name], guest) for guest in guests)]
        if names and rule.destination is None:
            rules_for_guests.append(rule._replace(pattern="+".join(names)))
    allow = describe_value(tuple(rules_for_guests)) or NO_RULES

    addresses = sorted({*sighting.addresses, *(entry.address for entry in remembered)})
    public_ports = file.select_public_ports(node)
    return [PublicAddress(node=node, address=address, allow=allow, public_ports=public_ports) for address in addresses]
