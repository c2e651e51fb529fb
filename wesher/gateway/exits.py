"""Find the interfaces through which this gateway reaches each of its subnets, according to the routing tables.

A default route doesn't count. When the link to an office goes down, the kernel falls back to that route, and would hand
the office's traffic to the provider unencrypted.
"""

from __future__ import annotations

import socket
from collections.abc import Collection, Iterable, Mapping
from contextlib import closing
from typing import Final, NamedTuple

from privhelper import rtnetlink
from privhelper.addressing import Address, Network
from privhelper.host_networks import ALIAS
from privhelper.netlink import FAMILY, Netlink, attributes, connect
from privhelper.rtnetlink import read_addresses, read_links
from wesher.common.host.addresses import find_source_address
from wesher.common.wording.faults import Diagnosis, Fault
from wesher.gateway.guests import Guest

_SHORTEST_PREFIX_BITS: Final = 8
_LINK_DOWN: Final = 0x10  # RTNH_F_LINKDOWN


class Exit(NamedTuple):
    """The outgoing interface of a route."""

    interface: str
    has_carrier: bool = True


class KernelRoute(NamedTuple):
    """A route, or one next hop of a multipath route."""

    destination: Network
    exit: Exit


Exits = Mapping[Network, Collection[Exit]]


def is_catch_all(destination: Network) -> bool:
    """Return whether this is a default route, or a piece of one such as a full-tunnel VPN's 0.0.0.0/1."""
    return destination.prefixlen < _SHORTEST_PREFIX_BITS


def choose_exits(subnet: Network, routes: Iterable[KernelRoute]) -> set[Exit]:
    """Return the exits of the most specific route that covers `subnet`, and of all routes to parts of it."""
    found = [route for route in routes if route.destination.overlaps(subnet) and not is_catch_all(route.destination)]
    lengths = [route.destination.prefixlen for route in found]
    longest_covering = max((length for length in lengths if length <= subnet.prefixlen), default=0)
    return {route.exit for route in found if route.destination.prefixlen >= longest_covering}


def read_exits(subnets: Collection[Network], tunnels: Collection[str]) -> Exits:
    """Return the exits of each subnet. Routes into `tunnels` are ignored."""
    if not subnets:
        return {}
    with closing(Netlink(connect(socket.NETLINK_ROUTE))) as routing:
        names = {index: name for index, name in socket.if_nameindex() if name not in tunnels}

        def parse_route(body: bytes) -> list[KernelRoute] | None:
            family, *_, kind, flags = rtnetlink.ROUTE.unpack_from(body)
            found = attributes(body, rtnetlink.ROUTE.size)
            if family not in FAMILY.values() or rtnetlink.RTA_DST not in found:
                return None
            destination = rtnetlink.destination(body)
            is_own_address = kind in rtnetlink.OF_THIS_HOST and destination in subnets
            if not is_own_address and not (kind == rtnetlink.UNICAST and any(map(destination.overlaps, subnets))):
                return None
            links = [names[index] for index in rtnetlink.next_hops(found)[0] if index in names]
            return [KernelRoute(destination, Exit(name, not flags & _LINK_DOWN)) for name in links]

        dumped = rtnetlink.read_routes(routing, parse_route)
    routes = [route for hops in dumped for route in hops]
    return {subnet: choose_exits(subnet, routes) for subnet in subnets}


def read_other_addresses(tunnels: Collection[str]) -> set[Address]:
    """Return this host's addresses, except for those that it has on `tunnels`."""
    with closing(Netlink(connect(socket.NETLINK_ROUTE))) as routing:
        indexes = {index for index, name in socket.if_nameindex() if name in tunnels}
        addresses = read_addresses(routing)
    return {one.local for one in addresses} - {one.local for one in addresses if one.index in indexes}


def find_local_overlaps(subnets: Collection[Network], gateways: Collection[Address] = ()) -> list[Diagnosis]:
    """Return a warning for each accepted subnet that overlaps a network to which this host is attached, and which
    therefore wins. A network with one of the addresses in `gateways` is evidently the intended one."""
    if not subnets:
        return []
    with closing(Netlink(connect(socket.NETLINK_ROUTE))) as routing:
        links = {link.index for link in read_links(routing) if link.is_up and link.alias != ALIAS}
        attached = dict.fromkeys(one.network for one in read_addresses(routing) if one.index in links)
    return [
        Fault.NETWORK_IS_LOCAL(address=subnet, other_address=network)
        for subnet in subnets
        for network in attached
        if subnet.overlaps(network) and not any(gateway in network for gateway in gateways)
    ]


def find_translated(guests: Iterable[Guest]) -> dict[Address, Address]:
    """Map each of this node's public addresses that isn't on an interface to the address from which the host reaches
    it, which is the one that a cloud or a router translates it to."""
    excepted = [network for guest in guests if guest.has_exit for network in guest.excepted]
    outer = [network[0] for network in excepted if network.version == 4 and network.num_addresses == 1]
    sources = {address: find_source_address(address) for address in outer}
    return {address: source for address, source in sources.items() if source is not None and source != address}


def read_uplinks(version: int) -> set[str]:
    """Return the interfaces that have a default route of this IP version."""

    def parse(body: bytes) -> Collection[int] | None:
        """Return the outgoing ifindexes of a default route, or None for any other route."""
        family, length, *_, kind, _ = rtnetlink.ROUTE.unpack_from(body)
        is_default = (family, length, kind) == (FAMILY[version], 0, rtnetlink.UNICAST)
        return rtnetlink.next_hops(attributes(body, rtnetlink.ROUTE.size))[0] if is_default else None

    with closing(Netlink(connect(socket.NETLINK_ROUTE))) as routing:
        request = rtnetlink.ROUTE.pack(FAMILY[version], 0, 0, 0, 0, 0, 0, 0, 0)
        indexes = {index for hops in routing.dump(rtnetlink.GET_ROUTE, request, parse) for index in hops}
    return {name for index, name in socket.if_nameindex() if index in indexes}
