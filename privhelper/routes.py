"""Encode wesher's routes and its routing rule as rtnetlink messages, and recognise them in the kernel's tables.

This is what makes the mesh fail closed. Every address with a tunnel has two routes: the *tunnel route* to the link, and
behind it an `unreachable` *blocking route*. If the tunnel goes away, packets for the address are dropped instead of
being sent unencrypted, and we call the address *blocked*. The blocking route isn't tied to a link, so it survives when
the link is deleted or the helper is killed. Its attributes are chosen as follows:

    metric      The kernel takes the route with the lowest metric, and the first among equals. In IPv4, both routes
                have 0. In IPv6, the tunnel route has 1 and the blocking route 2. Other programs use higher metrics,
                except for ConnMan's routes to single nameservers, which have 0 and 1
    protocol    "kernel", because systemd-networkd deletes routes of any other protocol that it didn't create
    scope       "global", so that the kernel still accepts the address as a gateway
    ssthresh    marks which instance of wesher made the route. No packet takes the route, so it has no other effect

An accepted subnet has the same two routes, which never change, because a failover only touches WireGuard's allowed IPs.
Their metrics are high, so a local network with the same prefix wins. A wider local network would lose to the longer
prefix, so while the host is attached to one, we add a *direct route* that sends the subnet's traffic there. The other
two take over again as soon as the kernel removes it along with its link or address.

Another VPN may keep its routes in a table of its own, which the kernel consults before the main table. Our *routing
rule* comes earlier still: for overlay addresses, the main table's host routes decide first, and the other VPN keeps the
rest. The rule stays as long as the blocking routes do, and its `suppress_ifgroup` marks which instance made it.

Nothing here talks to the kernel. link.py does that for the helper, and the launcher cleans up after one that is gone.
"""

import struct
from collections.abc import Mapping
from functools import cache
from ipaddress import ip_network
from typing import Final

from privhelper.addressing import Address, Network, fnv1a_128
from privhelper.netlink import FAMILY, aligned, attribute, attributes, nested, u32, unpack_int

# Message types, RTM_…
NEW_ROUTE: Final = 24
DELETE_ROUTE: Final = 25
GET_ROUTE: Final = 26
NEW_RULE: Final = 32
DELETE_RULE: Final = 33
GET_RULE: Final = 34

ROUTE: Final = struct.Struct("=8BI")
"""struct rtmsg: family, prefix length, source prefix length, TOS, table, protocol, scope, type, flags. A rule's header
has the same layout."""
EVERYTHING: Final = bytes(ROUTE.size)  # the request that lists all routes, or all rules

# Attributes of a route. A rule uses the same numbers for its destination, priority and table.
RTA_DST: Final = 1
RTA_OIF: Final = 4
RTA_GATEWAY: Final = 5
RTA_PRIORITY: Final = 6  # the metric
RTA_PREFSRC: Final = 7
RTA_METRICS: Final = 8
RTA_MULTIPATH: Final = 9
RTA_TABLE: Final = 15
RTA_VIA: Final = 18
RTAX_SSTHRESH: Final = 6  # inside RTA_METRICS

FRA_SUPPRESS_IFGROUP: Final = 13
_FRA_SUPPRESS_PREFIXLEN: Final = 14
_FRA_PROTOCOL: Final = 21
_FR_ACT_TO_TBL: Final = 1

MAIN_TABLE: Final = 254
LOCAL_TABLE: Final = 255

# Route types, RTN_…
UNICAST: Final = 1
UNREACHABLE: Final = 7
OF_THIS_HOST: Final = (2, 3, 4)  # local, broadcast, anycast

PROTOCOL_KERNEL: Final = 2
PROTOCOL_STATIC: Final = 4

_SCOPE_GLOBAL: Final = 0
_SCOPE_LINK: Final = 253

_RTM_F_FIB_MATCH: Final = 0x2000
_NEXT_HOP: Final = struct.Struct("=HBBi")  # struct rtnexthop: length, flags, hops, link

# The metrics of our routes, by IP version where that matters. In IPv6, 0 would mean 1024.
_TUNNEL_METRIC: Final = {4: 0, 6: 1}
_BLOCKING_METRIC: Final = {4: 0, 6: 2}
DIRECT_METRIC: Final = 4240
_SUBNET_TUNNEL_METRIC: Final = 4241
_SUBNET_BLOCKING_METRIC: Final = 4242

_INSTANCE_PREFIX: Final = 0x7765_0000  # "we" in the upper half of an instance number


# --- which instance made it ------------------------------------------------------------------------------------------


@cache
def instance_number(interface: str) -> int:
    """Return the number that marks the routes and the rule of the instance with `interface`."""
    return _INSTANCE_PREFIX | (fnv1a_128(interface.encode("ascii")) & 0xFFFF)


def _pack_instance(interface: str) -> bytes:
    return nested(RTA_METRICS, attribute(RTAX_SSTHRESH, u32(instance_number(interface))))


def unpack_instance(route: Mapping[int, bytes]) -> int:
    """Return the instance number in the attributes of a blocking or direct route, or 0 for any other route."""
    metrics = attributes(route.get(RTA_METRICS, b""))
    number = unpack_int(metrics.get(RTAX_SSTHRESH, b""))
    return number if (number & ~0xFFFF) == _INSTANCE_PREFIX else 0


# --- our routes and our rule -----------------------------------------------------------------------------------------


def tunnel_route(to: Address | Network, link: int) -> bytes:
    metric = _SUBNET_TUNNEL_METRIC if isinstance(to, Network) else _TUNNEL_METRIC[to.version]
    return _encode_link_route(to, PROTOCOL_STATIC, link, metric)


def tunnelled_subnet(body: bytes, link: int) -> Network | None:
    """Return the subnet if `body` is the `tunnel_route` of one through `link`, or else None."""
    if attribute(RTA_PRIORITY, u32(_SUBNET_TUNNEL_METRIC)) not in body:  # not parsed: a router has a million routes
        return None
    if unpack_int(attributes(body, ROUTE.size).get(RTA_OIF, b"")) != link:
        return None
    return destination(body)


def blocking_route(to: Address | Network, interface: str) -> bytes:
    metric = _SUBNET_BLOCKING_METRIC if isinstance(to, Network) else _BLOCKING_METRIC[to.version]
    route = _encode_header(to, protocol=PROTOCOL_KERNEL, scope=_SCOPE_GLOBAL, kind=UNREACHABLE)
    return route + attribute(RTA_PRIORITY, u32(metric)) + _pack_instance(interface)


def blocked_destination(body: bytes, interface: str) -> Address | Network | None:
    """Return the address or subnet if `body` is a `blocking_route` of the instance with `interface`, or else None."""
    if route_type(body) != UNREACHABLE:
        return None
    route = attributes(body, ROUTE.size)
    if unpack_instance(route) != instance_number(interface):
        return None
    if unpack_int(route.get(RTA_PRIORITY, b"")) == _SUBNET_BLOCKING_METRIC:
        return destination(body)
    return destination(body).network_address


def direct_route(to: Network, link: int, interface: str, source: Address | None = None) -> bytes:
    """Return the route to an accepted subnet through `link`, where this host has the address `source`."""
    route = _encode_link_route(to, PROTOCOL_KERNEL, link, DIRECT_METRIC)
    if source is not None and source.version == 4:  # IPv4 then removes the route along with this address
        route += attribute(RTA_PREFSRC, source.packed)
    return route + _pack_instance(interface)


def routing_rule(overlay: Network, interface: str) -> bytes:
    """Return our rule, still without a priority."""
    return (
        _encode_header(overlay, kind=_FR_ACT_TO_TBL)
        + attribute(_FRA_SUPPRESS_PREFIXLEN, u32(overlay.max_prefixlen - 1))  # ignore all but host routes
        + attribute(FRA_SUPPRESS_IFGROUP, u32(instance_number(interface)))  # no link is in this group
        + attribute(_FRA_PROTOCOL, bytes([PROTOCOL_KERNEL]))  # for systemd-networkd, as with the routes
    )


def is_own_rule(body: bytes, interface: str) -> bool:
    """Return whether `body` is a `routing_rule` of the instance with `interface`."""
    return attributes(body, ROUTE.size).get(FRA_SUPPRESS_IFGROUP) == u32(instance_number(interface))


def _encode_link_route(to: Address | Network, protocol: int, link: int, metric: int) -> bytes:
    scope = _SCOPE_LINK if to.version == 4 else _SCOPE_GLOBAL
    route = _encode_header(to, protocol=protocol, scope=scope, kind=UNICAST)
    return route + attribute(RTA_OIF, u32(link)) + attribute(RTA_PRIORITY, u32(metric))


# --- any route -------------------------------------------------------------------------------------------------------


def route_query(to: Address) -> bytes:
    """Return a GET_ROUTE request that is answered with the matching route itself, and so with all its next hops."""
    return _encode_header(to, flags=_RTM_F_FIB_MATCH)


def _encode_header(to: Address | Network, *, protocol: int = 0, scope: int = 0, kind: int = 0, flags: int = 0) -> bytes:
    """Return the header and the destination of a route or a rule for the main table."""
    if isinstance(to, Network):
        address, length = to.network_address, to.prefixlen
    else:
        address, length = to, to.max_prefixlen
    header = ROUTE.pack(FAMILY[to.version], length, 0, 0, MAIN_TABLE, protocol, scope, kind, flags)
    return header + attribute(RTA_DST, address.packed)


def route_type(body: bytes) -> int:
    _, _, _, _, _, _, _, kind, _ = ROUTE.unpack_from(body)
    return int(kind)


def destination(body: bytes) -> Network:
    """Return the destination of an IPv4 or IPv6 route or rule."""
    family, length, *_ = ROUTE.unpack_from(body)
    return ip_network((packed_destination(family, attributes(body, ROUTE.size)), length))


def packed_destination(family: int, route: Mapping[int, bytes]) -> bytes:
    """Return the first address of a route's destination. The kernel leaves it out for a default route."""
    return route.get(RTA_DST, bytes(4 if family == FAMILY[4] else 16))


def next_hops(route: Mapping[int, bytes]) -> tuple[list[int], list[bytes]]:
    """Return the links and the packed gateways in a route's attributes. An IPv4 route may have an IPv6 gateway."""
    links = [unpack_int(route[RTA_OIF])] if RTA_OIF in route else []
    hops = [route]
    multipath = route.get(RTA_MULTIPATH, b"")
    offset = 0
    while offset + _NEXT_HOP.size <= len(multipath):
        length, _, _, link = _NEXT_HOP.unpack_from(multipath, offset)
        links.append(link)
        hops.append(attributes(multipath[offset : offset + length], _NEXT_HOP.size))
        offset += max(_NEXT_HOP.size, aligned(length))
    gateways = [hop[RTA_GATEWAY] for hop in hops if RTA_GATEWAY in hop]
    for hop in hops:
        via = hop.get(RTA_VIA, b"")[2:]  # after the address family
        if len(via) in (4, 16):
            gateways.append(via)
    return links, gateways
