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

from collections.abc import Iterable
from ipaddress import ip_network

from privhelper.addressing import Network
from privhelper.options import Pinned
from privhelper.rules import Surroundings, own_address, possible_addresses


class OverlayConflict(Exception):
    """The overlay can't work on this host. The message gives the reason and the fix in one line."""


def check_overlay(pinned: Pinned, surroundings: Surroundings, *, ipv6_remedy: str | None) -> str | None:
    """Return a warning about this host's networks inside the overlay net, or None. Raises OverlayConflict if they
    prevent a start. `ipv6_remedy` comes from `link.find_ipv6_remedy`."""
    net = pinned.overlay_net
    if net.version == 6 and ipv6_remedy is not None:
        raise OverlayConflict(
            f"the overlay net {net} needs IPv6, which is disabled on its interface; enable it ({ipv6_remedy}), or use "
            "an IPv4 --overlay-net"
        )
    found = (*surroundings.networks, *map(ip_network, surroundings.needed), *surroundings.lans)
    if net in surroundings.networks:
        raise OverlayConflict(f"the overlay net {net} is also a network of this host; choose a different --overlay-net")
    own = own_address(pinned, 0)
    covering = min((network for network in found if own in network), key=lambda net: net.prefixlen, default=None)
    possible = possible_addresses(pinned, surroundings)
    if covering is not None and not possible:
        fix = f"choose a different {'--overlay-net' if pinned.address is None else '--address'}"
        if pinned.address_range is not None:
            fix = "have the owner revoke the token, and create one with a --range outside that network"
        raise OverlayConflict(
            f"overlay address {own} of {pinned.node_name} lies in this host's network {covering}; {fix}"
        )
    warnings = []
    if found:
        moves = "" if covering is None or own in possible else f", and this node cannot use its first address, {own}"
        warnings.append(
            f"networks of this host lie inside the overlay net {net}: {_format_widest(found)}; nodes with an address "
            f"there are refused{moves}"
        )
    if surroundings.doubtful:
        warnings.append(
            f"networks that probably come from DHCP or a router fill much of the overlay net {net}: "
            f"{_format_widest(surroundings.doubtful)}; packets to nodes there still use the tunnels"
        )
    return "; ".join(warnings) or None


def _format_widest(networks: Iterable[Network]) -> str:
    """Return the eight widest networks as text, leaving out those that lie inside another."""
    found: list[Network] = []
    for network in sorted(set(networks), key=lambda network: (network.network_address, network.prefixlen)):
        if not found or network.network_address not in found[-1]:
            found.append(network)
    found.sort(key=lambda network: network.prefixlen)
    return ", ".join(map(str, found[:8])) + (" …" if len(found) > 8 else "")
