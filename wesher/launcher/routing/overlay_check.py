"""Check whether the overlay net fits this host, before anything is created.

These conflicts prevent a start:

    The overlay net is IPv6, but the link won't have IPv6.
    A configured network is as wide as the overlay net, so one of the two would get all of the other's traffic.
    Every address that this node could take is in use on this host, or lies in a configured network. The agent can
    choose among sixteen that are derived from the node's name, unless `--address` fixes a single one.

Any other network inside the overlay net affects only the nodes whose address lies in it. That is how the Go wesher runs
on many clouds, so it only gets a warning. A network from DHCP or a router never prevents a start, because an attacker
on the LAN may have advertised it.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from ipaddress import ip_network

from privhelper.bounds import Address, Network
from wesher.warden.options import Pinned
from wesher.warden.rules import Surroundings, own_address, possible_addresses


class OverlayConflict(Exception):
    """The overlay can't work on this host. The message gives the reason and the fix in one line."""


def check_overlay(pinned: Pinned, surroundings: Surroundings, *, ipv6_remedy: str | None) -> str | None:
    """Return a warning about this host's networks inside the overlay net, or None. Raises OverlayConflict if they
    prevent a start.

    `surroundings` has the host's networks and addresses that concern the overlay net. If the interface would lack IPv6,
    `ipv6_remedy` says how to enable it (`link.find_ipv6_remedy`).
    """
    net = pinned.overlay_net
    is_ipv6_disabled = ipv6_remedy is not None
    if net.version == 6 and is_ipv6_disabled:
        raise OverlayConflict(
            f"the overlay net {net} needs IPv6, which is disabled on its interface; enable it ({ipv6_remedy}), or use "
            "an IPv4 --overlay-net"
        )
    if net in surroundings.networks:
        raise OverlayConflict(f"the overlay net {net} is also a network of this host; choose a different --overlay-net")

    # To stay online, the host needs its own addresses, and those of its gateways and resolvers.
    needed_addresses = [ip_network(address) for address in surroundings.needed]
    networks_inside = (*surroundings.networks, *needed_addresses, *surroundings.lans)

    first_address = own_address(pinned, attempt=0)
    covering_networks = [network for network in networks_inside if first_address in network]
    usable_addresses = possible_addresses(pinned, surroundings)
    # A covered address can still be usable: as a last resort, a node may use one in a network from DHCP or a router.
    must_move = bool(covering_networks) and first_address not in usable_addresses
    if must_move and not usable_addresses:
        raise OverlayConflict(_explain_unusable_address(pinned, first_address, covering_networks))

    warnings = []
    if networks_inside:
        warning = (
            f"networks of this host lie inside the overlay net {net}: {_format_widest(networks_inside)}; nodes with an "
            "address there are refused"
        )
        if must_move:
            warning += f", and this node cannot use its first address, {first_address}"
        warnings.append(warning)
    if surroundings.doubtful:
        warnings.append(
            f"networks that probably come from DHCP or a router fill much of the overlay net {net}: "
            f"{_format_widest(surroundings.doubtful)}; packets to nodes there still use the tunnels"
        )
    return "; ".join(warnings) or None


def _explain_unusable_address(pinned: Pinned, address: Address, covering_networks: Sequence[Network]) -> str:
    """Return the error, with a fix, for a node whose overlay `address` lies in the host's `covering_networks`."""
    if pinned.address_range is not None:  # the node's token limits it to a range
        fix = "have the owner revoke the token, and create one with a --range outside that network"
    elif pinned.address is not None:
        fix = "choose a different --address"
    else:
        fix = "choose a different --overlay-net"
    widest = min(covering_networks, key=lambda network: network.prefixlen)
    return f"overlay address {address} of {pinned.node_name} lies in this host's network {widest}; {fix}"


def _format_widest(networks: Iterable[Network]) -> str:
    """Return the eight widest networks as text, leaving out those that lie inside another."""
    # In this order, a network comes right before those that lie inside it.
    in_order = sorted(set(networks), key=lambda network: (network.network_address, network.prefixlen))
    outermost: list[Network] = []
    for network in in_order:
        if not outermost or network.network_address not in outermost[-1]:
            outermost.append(network)

    outermost.sort(key=lambda network: network.prefixlen)
    text = ", ".join(map(str, outermost[:8]))
    if len(outermost) > 8:
        text += " …"
    return text
