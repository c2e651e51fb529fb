"""Find the address to advertise, by applying the rules in choice.py to this host's addresses and routes."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from ipaddress import ip_address
from typing import Final

from privhelper.addressing import Address
from wesher.common.address.bind import encode_address, find_vpn_interfaces, list_usable_addresses
from wesher.common.address.choice import CurrentAddress, Host, choose_address
from wesher.common.config.agent import AgentConfig
from wesher.common.host.addresses import (
    InterfaceAddress,
    InterfaceReader,
    find_default_route_sources,
    find_source_address,
)
from wesher.common.state.saved_state import SavedNode, SavedState
from wesher.common.wire.endpoint import Endpoint, is_private, make_endpoint

_ANY_PORT: Final = 0  # for an endpoint of which only the address matters


def find_fixed_address(config: AgentConfig, interfaces: InterfaceReader, saved: SavedState) -> tuple[bytes, str] | None:
    """Return the address to advertise and the reason for it, or None if the choice depends on the members.

    Unless the user has set an address, keep that of the last run while it is usable. The members know this node by it,
    and Go 0.2.6 refuses a new one for a minute, even after a leave."""
    if config.is_address_fixed:  # the user has set it, so it needs no reason
        return config.advertised_addr, ""

    # A state file from the Go wesher has a metadata format, but doesn't record this node's address. The Go wesher
    # chose that address by the same rules as `config`, so assume that the two are equal.
    is_go_state = saved.local_node is None and bool(saved.meta_format)
    if is_go_state:
        return config.advertised_addr, "the Go wesher advertised this address"
    if saved.local_node is None or not saved.local_node.gossip_addr:
        return None

    last_address = encode_address(ip_address(saved.local_node.gossip_addr))

    # Ask whether the last address is still usable. Claiming that it is reached, and passing no members, leaves
    # `find_better_address` no other reason to replace it.
    current = CurrentAddress(make_endpoint(last_address, _ANY_PORT).ip, is_reached=True)
    replacement = find_better_address(config, interfaces, current, live=(), remembered=())
    if replacement is not None:
        return None
    return last_address, "the other nodes know this address"


def choose_advertised_address(
    config: AgentConfig, interfaces: InterfaceReader, saved: SavedState, contacts: Sequence[Endpoint]
) -> tuple[bytes, str]:
    """Return the address to advertise, and the reason for it.

    That is the address from which this host sends to the contacts, or else to the saved members. If it is no better
    than the address in `config`, return the latter with an empty reason."""
    guess = CurrentAddress(make_endpoint(config.advertised_addr, _ANY_PORT).ip)
    nodes = saved.nodes
    if saved.local_node is not None and saved.local_node.translated_addr:
        # In the last run, the members reached this node at a public address that NAT translated. The node still answers
        # at that address, so the members would refuse a different one. To stay with that address's IP version, ignore
        # the contacts and members that have the other version.
        version = ip_address(saved.local_node.translated_addr).version
        contacts = [contact for contact in contacts if contact.ip.version == version]
        nodes = tuple(node for node in nodes if ip_address(node.gossip_addr).version == version)

    better = find_better_address(config, interfaces, guess, contacts, nodes)
    if better is None:
        return config.advertised_addr, ""
    return encode_address(better), "the route to the other nodes uses it"


def find_better_address(
    config: AgentConfig,
    interfaces: InterfaceReader,
    current: CurrentAddress,
    live: Sequence[Endpoint],
    remembered: Sequence[SavedNode],
) -> Address | None:
    """Return the address to advertise instead of the `current` one, or None if that should stay or there is no other.
    `live` holds the endpoints of live members, or at startup those of --join."""
    advertised = current.ip
    host_addresses = interfaces.read()
    default_sources = find_default_route_sources()
    usable = list_usable_addresses(
        host_addresses, default_sources, config.bind_iface or None, wants_private=is_private(advertised)
    )

    if config.bind_iface:
        # With --bind-iface, changing the address takes a restart. So keep the current address while it is usable, and
        # never change the IP version: a brief loss of IPv4 doesn't justify switching to IPv6.
        usable = [entry for entry in usable if entry.address.version == advertised.version]
        if any(entry.address == advertised for entry in usable):
            return None

    host = _describe_host(usable, find_vpn_interfaces(host_addresses), default_sources)
    remembered_endpoints = [make_endpoint(ip_address(node.gossip_addr).packed, _ANY_PORT) for node in remembered]
    is_held = any(entry.address == advertised for entry in host_addresses)
    better = choose_address(current, host, live, remembered_endpoints, is_held=is_held)
    return None if better == advertised else better


def _describe_host(
    entries: Sequence[InterfaceAddress], vpns: Collection[str], default_sources: Collection[Address]
) -> Host:
    """Return what the rules need to know about a host whose usable addresses are `entries`."""
    usable = []
    direct = []
    for entry in entries:
        usable.append(entry.address)
        is_full_tunnel_vpn = entry.interface in vpns and entry.address in default_sources
        if not is_full_tunnel_vpn:
            direct.append(entry.address)
    return Host(usable, direct or usable, find_source_address)
