"""Find the interfaces through which this gateway reaches each of its subnets, according to the routing tables.

A default route doesn't count. When the link to an office goes down, the kernel falls back to that route, and would hand
the office's traffic to the provider unencrypted.
"""

from __future__ import annotations

import socket
from collections.abc import Collection, Iterable, Mapping
from contextlib import closing
from functools import partial
from ipaddress import ip_network
from typing import TYPE_CHECKING, Final, NamedTuple

from privhelper import rtnetlink
from privhelper.bounds import Address, Network
from privhelper.netlink import FAMILY, Netlink, attributes, connect
from wesher.common.host.addresses import find_source_address
from wesher.warden import dumps
from wesher.warden.dumps import read_addresses

if TYPE_CHECKING:
    from wesher.gateway.guests import Guest

_SHORTEST_PREFIX_BITS: Final = 8
_LINK_DOWN: Final = 0x10  # RTNH_F_LINKDOWN


class OutInterface(NamedTuple):
    """The outgoing interface of a route."""

    name: str
    has_carrier: bool = True


class KernelRoute(NamedTuple):
    """A route, or one next hop of a multipath route."""

    destination: Network
    out_interface: OutInterface


OutInterfaces = Mapping[Network, Collection[OutInterface]]


def is_catch_all(destination: Network) -> bool:
    """Return whether this is a default route, or a piece of one such as a full-tunnel VPN's 0.0.0.0/1."""
    return destination.prefixlen < _SHORTEST_PREFIX_BITS


def choose_out_interfaces(subnet: Network, routes: Iterable[KernelRoute]) -> set[OutInterface]:
    """Return the interfaces of the most specific route that covers `subnet`, and of all routes to parts of it."""
    overlapping_routes = [
        route for route in routes if route.destination.overlaps(subnet) and not is_catch_all(route.destination)
    ]
    longest_covering_prefix = 0
    for route in overlapping_routes:
        if route.destination.prefixlen <= subnet.prefixlen:
            longest_covering_prefix = max(longest_covering_prefix, route.destination.prefixlen)
    return {
        route.out_interface for route in overlapping_routes if route.destination.prefixlen >= longest_covering_prefix
    }


def read_out_interfaces(subnets: Collection[Network], tunnels: Collection[str]) -> OutInterfaces:
    """Return the outgoing interfaces of each subnet. Routes into `tunnels` are ignored."""
    if not subnets:
        return {}
    with closing(Netlink(connect(socket.NETLINK_ROUTE))) as routing:
        interfaces = {index: name for index, name in socket.if_nameindex() if name not in tunnels}
        hops_by_route = dumps.read_routes(routing, partial(_parse_route, subnets, interfaces))

    routes: list[KernelRoute] = []
    for hops in hops_by_route:
        routes += hops
    return {subnet: choose_out_interfaces(subnet, routes) for subnet in subnets}


def find_route(address: Address) -> KernelRoute | None:
    """Return the most specific route to `address` in any table, or None if there is only a default route."""
    with closing(Netlink(connect(socket.NETLINK_ROUTE))) as routing:
        parse = partial(_parse_route, [ip_network(address)], dict(socket.if_nameindex()))
        hops_by_route = dumps.read_routes(routing, parse)
    routes = [hop for hops in hops_by_route for hop in hops if not is_catch_all(hop.destination)]
    return max(routes, key=lambda route: route.destination.prefixlen, default=None)


def _parse_route(subnets: Collection[Network], interfaces: Mapping[int, str], body: bytes) -> list[KernelRoute] | None:
    """Return the next hops of the route in a netlink message, or None if it has nothing to do with the `subnets`.

    A default route gives None too. `interfaces` maps indexes to names, and hops through other interfaces are left out.
    """
    family, *_, kind, flags = rtnetlink.ROUTE.unpack_from(body)
    route_attributes = attributes(body, rtnetlink.ROUTE.size)
    # Skip a route that is neither IPv4 nor IPv6, and a default route, which has no destination attribute.
    if family not in FAMILY.values() or rtnetlink.RTA_DST not in route_attributes:
        return None

    destination = rtnetlink.destination(body)
    # A subnet can be a single address of this host, such as 192.168.1.5/32. The route to it is local, not unicast.
    is_own_address = kind in rtnetlink.OF_THIS_HOST and destination in subnets
    is_into_subnet = kind == rtnetlink.UNICAST and any(map(destination.overlaps, subnets))
    if not (is_own_address or is_into_subnet):
        return None

    indexes, _ = dumps.next_hops(route_attributes)
    names = [interfaces[index] for index in indexes if index in interfaces]
    has_carrier = not flags & _LINK_DOWN
    return [KernelRoute(destination, OutInterface(name, has_carrier=has_carrier)) for name in names]


def read_other_addresses(tunnels: Collection[str]) -> set[Address]:
    """Return this host's addresses, except for those that it has on `tunnels`."""
    with closing(Netlink(connect(socket.NETLINK_ROUTE))) as routing:
        indexes = {index for index, name in socket.if_nameindex() if name in tunnels}
        addresses = read_addresses(routing)
    on_tunnels = {address.local for address in addresses if address.index in indexes}
    return {address.local for address in addresses} - on_tunnels


def find_translated(guests: Iterable[Guest]) -> dict[Address, Address]:
    """Map each of this node's public addresses that isn't on an interface to the address from which the host reaches
    it, which is the one that a cloud or a router translates it to."""
    excepted: list[Network] = []
    for guest in guests:
        if guest.has_exit:
            excepted += guest.excepted

    public_addresses = [network[0] for network in excepted if network.version == 4 and network.num_addresses == 1]
    sources = {address: find_source_address(address) for address in public_addresses}
    return {address: source for address, source in sources.items() if source is not None and source != address}


def read_uplinks(version: int) -> set[str]:
    """Return the interfaces that have a default route of this IP version."""
    uplink_indexes: set[int] = set()
    with closing(Netlink(connect(socket.NETLINK_ROUTE))) as routing:
        request = rtnetlink.ROUTE.pack(FAMILY[version], 0, 0, 0, 0, 0, 0, 0, 0)
        for indexes in routing.dump(rtnetlink.GET_ROUTE, request, partial(_parse_default_route, version)):
            uplink_indexes.update(indexes)
    return {name for index, name in socket.if_nameindex() if index in uplink_indexes}


def _parse_default_route(version: int, body: bytes) -> list[int] | None:
    """Return the indexes of a default route's outgoing interfaces, or None for any other route."""
    family, prefix_length, *_, kind, _ = rtnetlink.ROUTE.unpack_from(body)
    if family != FAMILY[version] or prefix_length != 0 or kind != rtnetlink.UNICAST:
        return None
    indexes, _ = dumps.next_hops(attributes(body, rtnetlink.ROUTE.size))
    return indexes
