"""Which of the nodes' public addresses an exit node should filter, and how that differs from what it does.

An *exit node* is a hub through which guests reach the internet, including the other nodes' public addresses. Its
*filter* applies those nodes' access rules there, so that a guest can't get around them. Each *entry* of the filter has
a node, one of its addresses, its rules, and its *public ports*, which any guest may reach. Entries only ever close
ports: an address without one is open, and `ExitFilter.restrict` adds entries.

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

from privhelper.bounds import Address
from wesher.common.config.options import NO_RULES
from wesher.common.config.patterns import NameIndex
from wesher.common.config.ports import ALL_TRAFFIC
from wesher.common.findings import Finding, warning
from wesher.common.mesh_file.parser import MeshFile
from wesher.common.policy.exit_filter import ExitFilter, PublicAddress
from wesher.common.policy.policy import Policy
from wesher.common.ranges import intersect_ranges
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
        """The filter for the first step of a rollout, or None if that step would close nothing to any of the `guests`.

        It opens nothing yet, and closes everything that the `wanted` filter does, except at the `spared` addresses.
        """
        closing = self.present.restrict(entry for entry in self.wanted.entries if entry.address not in self.spared)
        if closing == self.present:
            return None
        # The added entries may only repeat what is closed already, so compare what each guest can reach.
        is_stricter = any(
            closing.find_open_ports(guest) != self.present.find_open_ports(guest) for guest in self.guests
        )
        return closing if is_stricter else None

    @property
    def opens_nothing(self) -> bool:
        return all(self.wanted.find_open_ports(guest) == self.narrowed.find_open_ports(guest) for guest in self.guests)

    def list_changes(self) -> list[GuestChange]:
        """Return the lines of a plan that say what the change opens and closes for each guest.

        If no guest is affected, but the filter's nodes, addresses or public ports change, a single line says so.
        Otherwise the list is empty, and there is nothing to do.
        """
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
                if closed := old_ports - new_ports:
                    addresses_by_effect.setdefault(f"closes {closed.describe()}", []).append(address)
                if opened := new_ports - old_ports:
                    addresses_by_effect.setdefault(f"OPENS {opened.describe()}", []).append(address)

            for effect, addresses in addresses_by_effect.items():
                labels = [self._address_labels[address] for address in addresses]
                places = abbreviate_list(labels, _MAX_NAMED_ADDRESSES)
                changes.append(GuestChange(self.hub, guest, f"its exit {effect} at {places}"))

        if not changes and _strip_rules(self.present) != _strip_rules(self.wanted):
            changes.append(GuestChange(self.hub, "", "updates the nodes' public addresses and ports for its exit"))
        return changes

    @cached_property
    def _address_labels(self) -> Mapping[IPv4Address, str]:
        return self.narrowed.describe_addresses()


def _strip_rules(exit_filter: ExitFilter) -> set[PublicAddress]:
    """Return a filter's nodes, addresses and public ports, without its rules. A change of rules only deserves a line in
    a plan if it opens or closes something for a present guest."""
    return {replace(entry, allow=NO_RULES) for entry in exit_filter.entries}


def list_exit_nodes(file: MeshFile) -> list[str]:
    return list(dict.fromkeys(hub for entry in file.inventory.guests.values() if entry.has_exit for hub in entry.hubs))


def list_exit_warnings(file: MeshFile, fleet: Fleet) -> Iterator[Finding]:
    """Yield a warning for each of the file's exit nodes that hasn't answered, and so can't be given a filter."""
    for hub in list_exit_nodes(file):
        if not fleet.is_in_mesh(hub):
            yield warning(f"the exit of {hub} was not checked, and may let through what the rules close")


def compare_exits(
    file: MeshFile, fleet: Fleet, chosen: Collection[str], released: Collection[str] = (), *, only: Collection[str] = ()
) -> Iterator[ExitChange]:
    """Yield a change for each exit node whose filter is out of date.

    The filter must fit the rules that the `chosen` nodes are about to get, and the rules that the others have now.
    `released` are former addresses of nodes, which the filter may forget because the user has named them in --open.
    If `only` names any nodes, the filter just gains the entries for those nodes, and so opens nothing.
    """
    hubs = [hub for hub in list_exit_nodes(file) if fleet.is_in_mesh(hub)]
    if not hubs:
        return
    node_infos = _collect_node_info(file, fleet, set(chosen))

    for hub in hubs:
        # The guests that use this exit: those that the file gives it to, and those that have it now.
        guests_in_file = file.inventory.list_guests_of(hub)
        guests = {name for name, guest in guests_in_file.items() if guest.has_exit}
        guests.update(guest.name.raw for guest in fleet.facts[hub].guests if guest.has_exit and guest.is_from_file)

        # Start from the entries of the hub's present filter. If guests are moving here, add those of the hubs that
        # serve them now, which may know addresses that this one doesn't.
        guest_keys = {guest.get_tunnel(hub).public_key for guest in guests_in_file.values()}
        present_hubs = [served.via for served in fleet.guests if served.guest.public_key in guest_keys]
        old_entries = []
        for name in dict.fromkeys((hub, *present_hubs)):
            for entry in (fleet.facts[name].exit_filter or ExitFilter()).entries:
                if entry.node != hub and str(entry.address) not in released:
                    old_entries.append(entry)

        other_nodes = {name: info for name, info in node_infos.items() if name != hub}
        present = fleet.facts[hub].exit_filter or ExitFilter()
        wanted = _make_filter(file, NameIndex(guests), other_nodes, old_entries)
        if only:  # keep the present filter whole, and just add the entries of these nodes
            wanted = present.restrict(entry for entry in wanted.entries if entry.node in only)
        change = ExitChange(hub, sorted(guests), present, wanted)
        if change.list_changes():
            yield change


class _NodeInfo(NamedTuple):
    """What a survey has learned about one of the file's nodes. `policy` is None if its rules are unknown."""

    addresses: Collection[IPv4Address]
    policy: Policy | None


def _collect_node_info(file: MeshFile, fleet: Fleet, chosen: Collection[str]) -> dict[str, _NodeInfo]:
    """Return the public addresses of each of the file's nodes, and the policy that it has after the change.

    An address counts if any source has it: ssh's configuration, the file, or the node itself. The policy is None if the
    node hasn't answered as a member of this mesh, or if its rules are invalid.
    """
    net = file.inventory.net
    addresses_in_file = file.public_addresses
    node_infos = {}
    for name in dict.fromkeys((*file.inventory.nodes, *addresses_in_file)):
        candidates = list(fleet.looked_up.get(name, ()))  # the addresses at which ssh and the guests reach it
        candidates += map(str, addresses_in_file.get(name, ()))
        settings = file.select_written(name)  # the file's settings, unless the node can tell us its own
        policy = None
        if fleet.is_in_mesh(name):
            facts = fleet.facts[name]
            is_changing = name in chosen and not facts.is_container  # a container can't change its settings
            settings = predict_settings(file, facts) if is_changing else facts.saved_settings
            candidates += map(str, facts.public_addresses[:_MAX_REPORTED_ADDRESSES])
            policy = None if settings.is_invalid("allow") else Policy.of(settings)
        candidates.append(settings.get_text("advertise-addr"))

        addresses = set()
        for text in candidates:
            with suppress(ValueError):  # an exit only carries IPv4
                address = IPv4Address(text)
                is_overlay_address = net is not None and address in net
                if not is_private(address) and not is_overlay_address:
                    addresses.add(address)
        node_infos[name] = _NodeInfo(addresses, policy)
    return node_infos


def _make_filter(
    file: MeshFile, guests: NameIndex, node_infos: Mapping[str, _NodeInfo], old_entries: Sequence[PublicAddress]
) -> ExitFilter:
    """Return the filter that applies the other nodes' rules to an exit node's `guests`, at those nodes' public
    addresses.

    `node_infos` has each node's addresses and policy. `old_entries` are those that are in force now. Their addresses
    stay filtered even if no node is seen there any more, unless their node is known to have no rules.
    """
    old_entries_by_node: dict[str, list[PublicAddress]] = {}
    for entry in old_entries:
        old_entries_by_node.setdefault(entry.node, []).append(entry)

    @cache  # many nodes share a policy
    def select_rules(policy: Policy) -> str:
        """Return the part of a node's rules that the exit node needs, as text. It leaves out the rules for subnets, and
        all names that match none of the `guests`."""
        grants = []
        for grant in policy.grants:
            if grant.target.destination is None:  # it opens the node itself, and not a subnet
                grants.append(grant.with_names(name for name in grant.names if guests.select([name])))
        return Policy.granting(grants).format_rules()

    entries: list[PublicAddress] = []
    for node, info in node_infos.items():
        nodes_old_entries = old_entries_by_node.get(node, [])
        policy = info.policy or file.select_policy(node)
        if policy.is_wide_open:  # a node without rules needs no entries
            # If only the file says so, the node may still have rules, which were set by hand or by an earlier file.
            if info.policy is None:
                entries += nodes_old_entries
            continue

        allow = select_rules(policy)
        public_ports = file.select_public_ports(node)
        for address in sorted({*info.addresses, *(entry.address for entry in nodes_old_entries)}):
            entries.append(PublicAddress(node=node, address=address, allow=allow, public_ports=public_ports))

    # At the address of a node that has left the file, everything but the public ports is closed. That ends once another
    # node gets a new entry for the same address, as happens after a rename.
    old_pairs = {(entry.node, entry.address) for entry in old_entries}
    reassigned_addresses = {entry.address for entry in entries if (entry.node, entry.address) not in old_pairs}
    for entry in old_entries:
        if entry.node not in node_infos and entry.address not in reassigned_addresses:
            public_ports = intersect_ranges(entry.public_ports, file.select_public_ports(entry.node))
            entries.append(replace(entry, allow=NO_RULES, public_ports=public_ports))
    return ExitFilter().restrict(entries)
