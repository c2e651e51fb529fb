"""What the mesh file wants each node to have. Wherever a node has that already, the result is what the node reports, so
that two configurations are equal unless something has to be sent.

An *exit node* is a hub through which guests reach the internet, including the other nodes' public addresses. Its
*filter* applies those nodes' access rules there, so that a guest can't get around them. Each *entry* of the filter has
a node, one of its addresses, its rules, and its *public ports*, which any guest may reach. Entries only ever close
ports: an address without one is open, and `ExitFilter.narrow` adds entries.

An exit node takes part in a change even if the user has only chosen other nodes, because it enforces their rules.

It never forgets an address by itself. The node may merely be unreachable, another owner's ssh may know it by another
address, and a machine that has left the mesh may still trust the exit node.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import cache
from ipaddress import IPv4Address
from typing import Final, NamedTuple

from privhelper.bounds import Address
from wesher.common.config.guests import select_guest_nets
from wesher.common.config.options import NO_RULES, describe_value
from wesher.common.config.patterns import NameIndex
from wesher.common.config.settings import Settings
from wesher.common.mesh_file.parser import MeshFile
from wesher.common.node_config.config import Hub, NodeConfig, list_exit_guests, read_config
from wesher.common.node_config.narrowing import is_overdue
from wesher.common.policy.exit_filter import ExitFilter, PublicAddress
from wesher.common.policy.policy import Policy
from wesher.common.ranges import intersect_ranges
from wesher.common.rpc.protocol import Facts
from wesher.common.wire.endpoint import is_private
from wesher.owner.fleet.drift import list_setting_drift, predict_settings
from wesher.owner.fleet.fleet import Fleet
from wesher.owner.fleet.guests import find_expiry_problem, find_heir, find_unblocked_address, list_unadopted, select_hub

_MAX_REPORTED_ADDRESSES: Final = 256  # of one node, which may be hostile


def desire(
    file: MeshFile, fleet: Fleet, chosen: Collection[str], released: Collection[str] = (), only: Collection[str] = ()
) -> dict[str, NodeConfig]:
    """Return what the file wants for the `chosen` nodes that have answered, and for any other exit node whose filter is
    out of date. `released` and `only` are as for `desire_exit_filters`."""
    configs = {}
    for name in chosen:
        if facts := fleet.facts.get(name):
            configs[name] = desire_node(file, facts, fleet.now)

    for name, exit_filter in desire_exit_filters(file, fleet, chosen, released, only).items():
        configs[name] = replace(configs.get(name, fleet.configs[name]), exit_filter=exit_filter)
    return configs


def desire_node(file: MeshFile, facts: Facts, now: float) -> NodeConfig:
    """Return what the file wants for one node. Its exit's filter depends on the other nodes, and so stays as it is."""
    return replace(read_config(facts), settings=predict_settings(file, facts), hub=desire_hub(file, facts, now))


def desire_hub(file: MeshFile, facts: Facts, now: float) -> Hub:
    """Return the hub that a node should have, which is the one that it reports if that needs no request."""
    present = read_config(facts).hub
    wanted = select_hub(file, facts.name.raw)
    has_heir = wanted.net is None and bool(find_heir(file.inventory, facts))
    if wanted.key is None and not has_heir:  # unless the file gives its key to another node, it keeps that
        wanted = replace(wanted, key=present.key)

    if not present.matches(wanted):
        return wanted
    if wanted.net is None:
        return present
    if find_unblocked_address(facts, wanted.host):
        return wanted

    # With an expiry problem, such as a wrong clock, the node can't be relied on to end a guest's access by itself.
    has_overdue_guest = any(is_overdue(guest, guest, now) for guest in present.guests)
    return wanted if has_overdue_guest and find_expiry_problem(file.inventory, facts) else present


def list_drift(file: MeshFile, facts: Facts, now: float) -> list[str]:
    """Return what `status` lists as differing from the file: the names of settings, plus `guests` if the node doesn't
    serve the guests that it should."""
    drift = list_setting_drift(file, facts)
    if list_unadopted(file.inventory, facts) or desire_hub(file, facts, now) != read_config(facts).hub:
        return list(dict.fromkeys([*drift, "guests"]))
    return drift


def leave_out_guests(settings: Settings, names: Collection[str], addresses: Collection[Address]) -> Settings:
    """Return a node's settings without the guests that have these names or addresses.

    A node accepts a route to each network that has guests. If a network loses its last guest, that route goes too.
    """
    remaining = tuple(guest for guest in settings.guests if guest.name not in names and guest.address not in addresses)

    accepted = []
    for route in settings.accept_routes:
        had_guests = select_guest_nets([route.network], settings.guests)
        still_has_guests = select_guest_nets([route.network], remaining)
        if still_has_guests or not had_guests:
            accepted.append(route)
    return settings.with_values({"guests": describe_value(remaining), "accept-routes": describe_value(tuple(accepted))})


# --- Exits


def list_exit_nodes(file: MeshFile) -> list[str]:
    return list(dict.fromkeys(hub for entry in file.inventory.guests.values() if entry.has_exit for hub in entry.hubs))


def list_exit_users(file: MeshFile, hub: str, present: NodeConfig) -> list[str]:
    """Return the guests that the file gives this hub's exit, and those that have it now, in alphabetical order."""
    in_file = [name for name, entry in file.inventory.list_guests_of(hub).items() if entry.has_exit]
    return sorted({*in_file, *list_exit_guests(present)})


def desire_exit_filters(
    file: MeshFile, fleet: Fleet, chosen: Collection[str], released: Collection[str] = (), only: Collection[str] = ()
) -> dict[str, ExitFilter]:
    """Return the new filter of each exit node whose present one is out of date.

    The filter must fit the rules that the `chosen` nodes are about to get, and the rules that the others have now.
    `released` are former addresses of nodes, which the filter may forget because the user has named them in --open.
    If `only` names any nodes, the filter just gains the entries for those nodes, and so opens nothing.
    """
    hubs = [hub for hub in list_exit_nodes(file) if fleet.is_in_mesh(hub)]
    if not hubs:
        return {}
    node_infos = _collect_node_info(file, fleet, set(chosen))

    filters = {}
    for hub in hubs:
        # Start from the entries of the hub's present filter. If guests are moving here, add those of the hubs that
        # serve them now, which may know addresses that this one doesn't.
        guest_keys = {guest.get_tunnel(hub).public_key for guest in file.inventory.list_guests_of(hub).values()}
        present_hubs = [served.via for served in fleet.guests if served.guest.public_key in guest_keys]
        old_entries = []
        for name in dict.fromkeys((hub, *present_hubs)):
            for entry in fleet.configs[name].exit_filter.entries:
                if entry.node != hub and str(entry.address) not in released:
                    old_entries.append(entry)

        guests = list_exit_users(file, hub, fleet.configs[hub])
        other_nodes = {name: info for name, info in node_infos.items() if name != hub}
        present = fleet.configs[hub].exit_filter
        wanted = _make_filter(file, NameIndex(guests), other_nodes, old_entries)
        if only:  # keep the present filter whole, and just add the entries of these nodes
            wanted = present.narrow(entry for entry in wanted.entries if entry.node in only)

        # A change of rules is only worth a request if it opens or closes something for one of the guests.
        if present != wanted and (
            _strip_rules(present) != _strip_rules(wanted) or not present.is_same_for(guests, wanted)
        ):
            filters[hub] = wanted
    return filters


def _strip_rules(exit_filter: ExitFilter) -> set[PublicAddress]:
    """Return a filter's nodes, addresses and public ports, without its rules."""
    return {replace(entry, allow=NO_RULES) for entry in exit_filter.entries}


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
    return ExitFilter().narrow(entries)
