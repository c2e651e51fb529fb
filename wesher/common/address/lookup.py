"""Find the address to advertise, by applying the rules in choice.py to this host's addresses and routes."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from ipaddress import ip_address
from typing import Final

from privhelper.bounds import Address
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
    if _should_replace(last_address, config, interfaces):
        return None
    return last_address, "the other nodes know this address"


def _should_replace(address: bytes, config: AgentConfig, interfaces: InterfaceReader) -> bool:
    """Return whether `address` has become unusable, and this host has another one to advertise."""
    # `find_better_address` also replaces an address that is unreached, or that doesn't suit the members. To rule out
    # both reasons, claim that the address is reached, and pass no members.
    current = CurrentAddress(make_endpoint(address, _ANY_PORT).ip, is_reached=True)
    return find_better_address(config, interfaces, current, live=(), remembered=()) is not None


def choose_advertised_address(
    config: AgentConfig, interfaces: InterfaceReader, saved: SavedState, contacts: Sequence[Endpoint]
) -> tuple[bytes, str]:
    """Return the address to advertise, and the reason for it.

    The default is `config.advertised_addr`, whose reason is empty. A better address may be the one from which this host
    sends to the `contacts`, or else to the saved members."""
    default = CurrentAddress(make_endpoint(config.advertised_addr, _ANY_PORT).ip)
    live = contacts
    remembered = saved.nodes

    if saved.local_node is not None and saved.local_node.translated_addr:
        # In the last run, the members knew this node by a public address that NAT translated. The node still answers
        # there, so the members would refuse a different address. Keep to the same IP version, by considering only the
        # contacts and members that have that version.
        version = ip_address(saved.local_node.translated_addr).version
        live = [contact for contact in contacts if contact.ip.version == version]
        remembered = tuple(node for node in saved.nodes if ip_address(node.gossip_addr).version == version)

    better = find_better_address(config, interfaces, default, live, remembered)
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
    `live` holds the endpoints of live members, or at startup those of --join. `remembered` is from the state file."""
    advertised = current.ip
    host_addresses = interfaces.read()
    default_sources = find_default_route_sources()
    usable = list_usable_addresses(
        host_addresses, default_sources, config.bind_iface or None, wants_private=is_private(advertised)
    )

    if config.bind_iface:
        # Gossip is bound to the advertised address, so the agent would have to restart to change it. A brief loss of
        # IPv4 doesn't justify a restart on IPv6, so consider only addresses of the same IP version.
        usable = [entry for entry in usable if entry.address.version == advertised.version]
        is_still_usable = any(entry.address == advertised for entry in usable)
        if is_still_usable:
            return None

    host = _describe_host(usable, find_vpn_interfaces(host_addresses), default_sources)
    remembered_endpoints = [make_endpoint(ip_address(node.gossip_addr).packed, _ANY_PORT) for node in remembered]
    is_still_on_host = any(entry.address == advertised for entry in host_addresses)
    better = choose_address(current, host, live, remembered_endpoints, is_held=is_still_on_host)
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
