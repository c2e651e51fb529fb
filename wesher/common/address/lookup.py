"""Find the address to advertise, by applying the rules in choice.py to this host's addresses and routes."""

from __future__ import annotations

from collections.abc import Sequence
from ipaddress import ip_address

from privhelper.addressing import Address
from wesher.common.address.bind import encode_address, find_vpn_interfaces, list_usable_addresses
from wesher.common.address.choice import CurrentAddress, Host, choose_address
from wesher.common.config.agent import AgentConfig
from wesher.common.host.addresses import InterfaceReader, find_default_route_sources, find_source_address
from wesher.common.state.saved_state import SavedNode, SavedState
from wesher.common.wire.endpoint import Endpoint, is_private, make_endpoint


def find_fixed_address(config: AgentConfig, interfaces: InterfaceReader, saved: SavedState) -> tuple[bytes, str] | None:
    """Return the address to advertise and the reason for it, or None if the choice depends on the members.

    An address that the user has set comes with an empty reason. Otherwise the last run's address is kept if the host
    still has it: members know this node by it, and Go 0.2.6 refuses a new one for a minute, even after a leave."""
    if config.is_address_fixed:
        return config.advertised_addr, ""
    if saved.local_node is None and saved.meta_format:  # the Go wesher's state; it chose by the same rules
        return config.advertised_addr, "the Go wesher advertised this address"
    if saved.local_node is None or not saved.local_node.gossip_addr:
        return None
    last = encode_address(ip_address(saved.local_node.gossip_addr))
    current = CurrentAddress(make_endpoint(last, 0).ip, is_reached=True)
    is_replaced = find_better_address(config, interfaces, current, (), ()) is not None
    return None if is_replaced else (last, "the other nodes know this address")


def choose_advertised_address(
    config: AgentConfig, interfaces: InterfaceReader, saved: SavedState, contacts: Sequence[Endpoint]
) -> tuple[bytes, str]:
    """Return the address from which this host reaches the contacts, or else the saved members, and the reason. If the
    address in `config` is just as good, return that with an empty reason.

    A node whose address was translated stays with that IP version. It still answers at its public address, so the
    members would refuse another one."""
    guess, nodes = CurrentAddress(make_endpoint(config.advertised_addr, 0).ip), saved.nodes
    if saved.local_node is not None and saved.local_node.translated_addr:
        version = ip_address(saved.local_node.translated_addr).version
        contacts = [contact for contact in contacts if contact.ip.version == version]
        nodes = tuple(node for node in nodes if ip_address(node.gossip_addr).version == version)
    found = find_better_address(config, interfaces, guess, contacts, nodes)
    if found is None:
        return config.advertised_addr, ""
    return encode_address(found), "the route to the other nodes uses it"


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
    found, default_sources = interfaces.read(), find_default_route_sources()
    is_held = advertised in [entry.address for entry in found]
    entries = list_usable_addresses(
        found, default_sources, config.bind_iface or None, wants_private=is_private(advertised)
    )
    if config.bind_iface:  # rebinding takes a restart, so a brief loss of IPv4 doesn't justify switching to IPv6
        entries = [entry for entry in entries if entry.address.version == advertised.version]
        if advertised in [entry.address for entry in entries]:
            return None
    usable, vpns = [entry.address for entry in entries], find_vpn_interfaces(found)
    direct = [entry.address for entry in entries if entry.interface not in vpns or entry.address not in default_sources]
    host = Host(usable, direct or usable, find_source_address)
    others = [make_endpoint(ip_address(node.gossip_addr).packed, 0) for node in remembered]
    better = choose_address(current, host, live, others, is_held=is_held)
    return None if better == advertised else better
