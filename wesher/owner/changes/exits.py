"""Which of the nodes' public addresses an exit node should filter, and how that differs from what it does.

An exit node takes part in a change even if the user has only chosen other nodes, because it enforces their rules.

It never forgets an address by itself. The node may merely be unreachable, another owner's ssh may know it by another
address, and a machine that has left the mesh may still trust the exit node.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cache, cached_property
from ipaddress import IPv4Address
from typing import Final, NamedTuple

from privhelper.addressing import Address
from wesher.common.config.options import NO_RULES
from wesher.common.config.patterns import NameIndex
from wesher.common.findings import Finding, warning
from wesher.common.mesh_file.parser import MeshFile
from wesher.common.policy.exit_filter import ExitFilter, PublicAddress
from wesher.common.policy.policy import Policy
from wesher.common.policy.ports import ALL_TRAFFIC, describe_ports, intersect_ports, subtract_ports
from wesher.common.wire.endpoint import is_private
from wesher.common.wording.text import abbreviate_list
from wesher.owner.changes.hubs import GuestChange
from wesher.owner.fleet.drift import predict_settings
from wesher.owner.fleet.fleet import Fleet

_MAX_NAMED_ADDRESSES: Final = 50  # in one row of a plan
_MAX_REPORTED_ADDRESSES: Final = 256  # of one node, which may be hostile


@dataclass(frozen=True)
class ExitChange:
    """The filter of the exit node `hub` as it is, and as it should be.

    `guests` use the exit now, or are about to. The `spared` addresses are those of our own logins, which stay open
    while the rest closes.
    """

    hub: str
    guests: Sequence[str]
    present: ExitFilter
    wanted: ExitFilter
    spared: Collection[Address] = ()

    def sparing(self, addresses: Collection[Address]) -> ExitChange:
        return replace(self, spared=addresses)

    @cached_property
    def narrowed(self) -> ExitFilter:
        """The filter that only lets through what is open both before and after the change."""
        return self.present.restrict(self.wanted.entries)

    @cached_property
    def closing(self) -> ExitFilter | None:
        """The filter for the first step of a rollout, which closes all that the `wanted` one does, and opens nothing
        yet. It is None if there is nothing to close."""
        closing = self.present.restrict(entry for entry in self.wanted.entries if entry.address not in self.spared)
        if closing == self.present:
            return None
        is_stricter = any(
            closing.find_open_ports(guest) != self.present.find_open_ports(guest) for guest in self.guests
        )
        return closing if is_stricter else None

    @property
    def opens_nothing(self) -> bool:
        return all(self.wanted.find_open_ports(guest) == self.narrowed.find_open_ports(guest) for guest in self.guests)

    def list_changes(self) -> list[GuestChange]:
        """Return what the change opens and closes for each guest. The list is empty if there is nothing to do."""
        if self.present == self.wanted:
            return []

        changes = []
        for guest in self.guests:
            before = self.present.find_open_ports(guest)
            after = self.wanted.find_open_ports(guest)
            addresses_by_effect: dict[str, list[IPv4Address]] = {}
            for address in {**before, **after}:
                old_ports = before.get(address, ALL_TRAFFIC)
                new_ports = after.get(address, ALL_TRAFFIC)
                if old_ports == new_ports:
                    continue
                if closed := subtract_ports(old_ports, new_ports):
                    addresses_by_effect.setdefault(f"closes {describe_ports(closed)}", []).append(address)
                if opened := subtract_ports(new_ports, old_ports):
                    addresses_by_effect.setdefault(f"OPENS {describe_ports(opened)}", []).append(address)

            for effect, addresses in addresses_by_effect.items():
                places = abbreviate_list([self._places[address] for address in addresses], _MAX_NAMED_ADDRESSES)
                changes.append(GuestChange(self.hub, guest, f"its exit {effect} at {places}"))

        if not changes and _list_listings(self.present) != _list_listings(self.wanted):
            changes.append(GuestChange(self.hub, "", "updates the nodes' public addresses and ports for its exit"))
        return changes

    @cached_property
    def _places(self) -> Mapping[IPv4Address, str]:
        return self.narrowed.describe_addresses()


def _list_listings(exit_filter: ExitFilter) -> set[PublicAddress]:
    """Return a filter's nodes, addresses and public ports, without its rules. A change of rules only deserves a line in
    a plan if it opens or closes something for a present guest."""
    return {replace(entry, allow=NO_RULES) for entry in exit_filter.entries}


def list_exit_nodes(file: MeshFile) -> list[str]:
    return list(dict.fromkeys(entry.via for entry in file.inventory.guests.values() if entry.has_exit))


def list_exit_warnings(file: MeshFile, fleet: Fleet) -> Iterator[Finding]:
    """Yield a warning for each of the file's exit nodes that can't be given a filter."""
    for hub in list_exit_nodes(file):
        if not fleet.is_in_mesh(hub):
            yield warning(f"the exit of {hub} was not checked, and may let through what the rules close")
        elif fleet.facts[hub].exit_filter is None:
            yield warning(
                f"the exit of {hub} lets guests reach every port at the other nodes' public addresses, because its "
                "wesher is too old to filter them; upgrade it, and then run: wesher-owner apply"
            )


def compare_exits(
    file: MeshFile, fleet: Fleet, chosen: Collection[str], released: Collection[str] = (), *, only: Collection[str] = ()
) -> Iterator[ExitChange]:
    """Yield a change for each exit node whose filter is out of date.

    The filter must fit the rules that the `chosen` nodes are about to get, and the rules that the others have now.
    `released` are nodes' former addresses, which it may forget. With `only`, it merely gains the addresses of those
    nodes, so that nothing opens.
    """
    hubs = [hub for hub in list_exit_nodes(file) if fleet.is_in_mesh(hub) and fleet.facts[hub].exit_filter is not None]
    if not hubs:
        return
    sightings = _sight_nodes(file, fleet, set(chosen))

    for hub in hubs:
        entries = file.inventory.list_guests_of(hub)
        guests = {name for name, entry in entries.items() if entry.has_exit}
        guests.update(guest.name.raw for guest in fleet.facts[hub].guests if guest.has_exit and guest.is_from_file)

        # If the guests are moving here, the addresses that only their former exit node remembers come along.
        keys = {entry.public_key for entry in entries.values()}
        former_hubs = [served.via for served in fleet.guests if served.guest.public_key in keys]
        remembered = []
        for name in dict.fromkeys((hub, *former_hubs)):
            for entry in (fleet.facts[name].exit_filter or ExitFilter()).entries:
                if entry.node != hub and str(entry.address) not in released:
                    remembered.append(entry)

        others = {name: sighting for name, sighting in sightings.items() if name != hub}
        present = fleet.facts[hub].exit_filter or ExitFilter()
        wanted = _make_filter(file, NameIndex(guests), others, remembered)
        if only:
            wanted = present.restrict(entry for entry in wanted.entries if entry.node in only)
        change = ExitChange(hub, sorted(guests), present, wanted)
        if change.list_changes():
            yield change


class _Sighting(NamedTuple):
    """What a survey has learned about one of the file's nodes. `policy` is None if its rules are unknown."""

    addresses: Collection[IPv4Address]
    policy: Policy | None


def _sight_nodes(file: MeshFile, fleet: Fleet, chosen: Collection[str]) -> dict[str, _Sighting]:
    """Return the public addresses of each of the file's nodes, and the policy that it has after the change. An address
    counts if any source has it: ssh's configuration, the file, or the node itself."""
    net = file.inventory.net
    written = file.public_addresses
    sightings = {}
    for name in dict.fromkeys((*file.inventory.nodes, *written)):
        candidates = [*fleet.looked_up.get(name, ()), *map(str, written.get(name, ()))]
        settings = file.select_written(name)
        policy = None
        if fleet.is_in_mesh(name):
            facts = fleet.facts[name]
            is_changing = name in chosen and not facts.is_container
            settings = predict_settings(file, facts) if is_changing else facts.saved_settings
            candidates += map(str, facts.public_addresses[:_MAX_REPORTED_ADDRESSES])
            policy = None if settings.is_invalid("allow") else Policy.of(settings)
        candidates.append(settings.get_text("advertise-addr"))

        addresses = set()
        for text in candidates:
            with suppress(ValueError):  # an exit only carries IPv4
                address = IPv4Address(text)
                if not is_private(address) and not (net and address in net):
                    addresses.add(address)
        sightings[name] = _Sighting(addresses, policy)
    return sightings


def _make_filter(
    file: MeshFile, guests: NameIndex, sightings: Mapping[str, _Sighting], remembered: Sequence[PublicAddress]
) -> ExitFilter:
    """Return the filter that applies the other nodes' rules to an exit node's `guests`, at those nodes' public
    addresses.

    `sightings` has each node's addresses and policy. `remembered` are the entries of the present filter, whose
    addresses stay filtered even if no node is seen there now.
    """
    remembered_by_node: dict[str, list[PublicAddress]] = {}
    for entry in remembered:
        remembered_by_node.setdefault(entry.node, []).append(entry)

    @cache  # many nodes share a policy
    def select_rules(policy: Policy) -> str:
        """Return all that the exit node needs: the rules for the node itself, with only the names of its own guests."""
        grants = []
        for grant in policy.grants:
            if grant.target.destination is None:
                grants.append(grant.with_names(name for name in grant.names if guests.select([name])))
        return Policy.granting(grants).format_rules()

    entries: list[PublicAddress] = []
    for node, sighting in sightings.items():
        old_entries = remembered_by_node.get(node, [])
        policy = sighting.policy or file.select_policy(node)
        if policy.is_wide_open:
            if sighting.policy is None:  # the node may still have rules, which were set by hand or earlier
                entries += old_entries
            continue

        allow = select_rules(policy)
        public_ports = file.select_public_ports(node)
        for address in sorted({*sighting.addresses, *(entry.address for entry in old_entries)}):
            entries.append(PublicAddress(node=node, address=address, allow=allow, public_ports=public_ports))

    # A former node's address keeps only its public ports, until a node with rules turns up there, as after a rename.
    known_places = {(entry.node, entry.address) for entry in remembered}
    taken_over = {entry.address for entry in entries if (entry.node, entry.address) not in known_places}
    for entry in remembered:
        if entry.node not in sightings and entry.address not in taken_over:
            public_ports = intersect_ports(entry.public_ports, file.select_public_ports(entry.node))
            entries.append(replace(entry, allow=NO_RULES, public_ports=public_ports))
    return ExitFilter().restrict(entries)
