"""The networks and addresses that are free for new guests."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from ipaddress import IPv4Address, IPv4Network
from typing import Final

from privhelper.bounds import Address, Network
from wesher.common.mesh_file.inventory import Inventory
from wesher.common.mesh_file.parser import ROUTE_SETTINGS, MeshFile
from wesher.common.rpc.protocol import Facts

_POOLS: Final = (IPv4Network("10.63.0.0/16"), IPv4Network("172.27.0.0/16"), IPv4Network("192.168.192.0/20"))
"""Where a new guest-net comes from, in order of preference. Docker takes parts of the last two on a host with many
networks."""

_PREFIX_LENGTH: Final = 22  # no address is used twice, so there must be room for years of lost phones


def list_free_nets(
    file: MeshFile, hub: str, facts: Mapping[str, Facts], reserved: Collection[Network]
) -> list[IPv4Network]:
    """Return the private networks that nothing in the mesh uses, for the guests of a new `hub`. They come from the
    first of the `_POOLS` that has room. The `reserved` ones count as used.

    If an interrupted run has already given the hub one of them, only that one is returned. Any other network that the
    hub reports is ignored, so that it can't make us choose one outside the pools.
    """
    interface = facts[hub].guest_interface
    hub_net = interface.net if interface else None

    used_nets: set[Network] = {served.net for served in file.inventory.guest_nets.values()}
    used_nets.update(reserved)
    if file.inventory.net:
        used_nets.add(file.inventory.net)
    for pattern in file.patterns:
        used_nets.update(file.select_subnets(pattern))
    for node in facts.values():
        used_nets.update(node.networks)  # those that its host is attached to
        # After an interrupted run, the nodes may have routes for `hub_net` already. That doesn't make it used.
        for setting in ROUTE_SETTINGS:
            used_nets.update(net for net in node.saved_settings.list_subnets(setting) if net != hub_net)

    for pool in _POOLS:
        candidates = pool.subnets(new_prefix=_PREFIX_LENGTH)
        free_nets = [net for net in candidates if not any(net.overlaps(used_net) for used_net in used_nets)]
        if free_nets:
            return [net for net in free_nets if net == hub_net] or free_nets
    return []


def list_free_addresses(net: IPv4Network, inventory: Inventory, facts: Mapping[str, Facts]) -> list[IPv4Address]:
    """Return the addresses in `net` that no guest has ever had, as far as the file and the nodes know."""
    taken: set[Address | None] = {net[1]}  # the hub's own
    taken.update(inventory.guests_by_address)
    for node in facts.values():
        taken.update(node.retired.addresses)  # those that no guest may have again
        taken.update(guest.address for guest in node.guests)
        taken.update(guest.address for guest in node.known_guests)  # all that the file has ever had
        taken.update(guest.address for guest in node.settings_in_force.guests)  # those in its setting `guests`
    return [address for address in net.hosts() if address not in taken]
