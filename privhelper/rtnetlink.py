"""The kernel's descriptions of links, addresses and routes (rtnetlink(7))."""

import struct
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from ipaddress import ip_address, ip_network
from typing import Final, TypeVar

from privhelper.addressing import Address, Network
from privhelper.netlink import FAMILY, Netlink, aligned, attribute, attributes, unpack_int

# Message types, RTM_…
NEW_LINK, DELETE_LINK, GET_LINK = 16, 17, 18
NEW_ADDRESS, DELETE_ADDRESS, GET_ADDRESS = 20, 21, 22
NEW_ROUTE, DELETE_ROUTE, GET_ROUTE = 24, 25, 26
NEW_RULE, DELETE_RULE, GET_RULE = 32, 33, 34

LINK: Final = struct.Struct("=BxHiII")  # struct ifinfomsg: family, type, index, flags, mask of flags to change
IFLA_NAME: Final = 3
IFLA_MTU: Final = 4
IFLA_MASTER: Final = 10
IFLA_LINKINFO: Final = 18
IFLA_ALIAS: Final = 20
IFLA_INFO_KIND: Final = 1  # inside IFLA_LINKINFO
IFF_UP: Final = 0x1

ADDRESS: Final = struct.Struct("=BBBBI")  # struct ifaddrmsg: family, prefix length, flags, scope, index
IFA_ADDRESS: Final = 1
IFA_LOCAL: Final = 2
_IFA_F_PERMANENT: Final = 0x80

ROUTE: Final = struct.Struct("=8BI")
"""struct rtmsg: family, prefix length, source prefix length, TOS, table, protocol, scope, type, flags. A rule's header
has the same layout."""
EVERYTHING: Final = bytes(ROUTE.size)  # the request that lists all routes, or all rules
_RTM_F_CLONED: Final = 0x200
RTM_F_FIB_MATCH: Final = 0x2000  # asks for the matching route itself, and so for all its next hops

# Attributes of a route. A rule uses the same numbers for its destination, source, priority and table.
RTA_DST: Final = 1
RTA_SRC: Final = 2
RTA_OIF: Final = 4
RTA_GATEWAY: Final = 5
RTA_PRIORITY: Final = 6  # the metric
RTA_PREFSRC: Final = 7
RTA_METRICS: Final = 8
RTA_MULTIPATH: Final = 9
RTA_TABLE: Final = 15
RTA_VIA: Final = 18
RTA_UID, RTA_IP_PROTO, RTA_SPORT = 25, 27, 28  # of the packet, in a request for its route
RTAX_MTU, RTAX_SSTHRESH, RTAX_ADVMSS = 2, 6, 8  # inside RTA_METRICS
_NEXT_HOP: Final = struct.Struct("=HBBi")  # struct rtnexthop: length, flags, hops, link

# The other attributes of a rule, and its actions FR_ACT_TO_TBL, FR_ACT_GOTO and FR_ACT_NOP.
FRA_IIFNAME, FRA_GOTO, FRA_FWMARK, FRA_FWMASK = 3, 4, 10, 16
FRA_SUPPRESS_IFGROUP, FRA_SUPPRESS_PREFIXLEN = 13, 14
FRA_UID_RANGE, FRA_PROTOCOL, FRA_IP_PROTO, FRA_SPORT_RANGE, FRA_DPORT_RANGE = 20, 21, 22, 23, 24
TO_TABLE, GO_TO, DO_NOTHING = 1, 2, 3

MAIN_TABLE: Final = 254
LOCAL_TABLE: Final = 255
PROTOCOL_KERNEL: Final = 2
PROTOCOL_STATIC: Final = 4
PROTOCOL_DHCP: Final = 16

# Route types, RTN_…
UNICAST: Final = 1
UNREACHABLE: Final = 7
OF_THIS_HOST: Final = (2, 3, 4)  # local, broadcast, anycast

_T = TypeVar("_T")


@dataclass(frozen=True, slots=True)
class HostLink:
    index: int
    name: str
    kind: str
    alias: str
    mtu: int
    is_up: bool
    master: int = 0  # the index of the bridge that it is a port of


@dataclass(frozen=True, slots=True)
class HostAddress:
    """An address of the link `index`. `other_end` is the same as `local`, except on a point-to-point link."""

    index: int
    local: Address
    other_end: Address
    prefix: int
    is_permanent: bool  # an address with a lifetime came from the network, for example by DHCP

    @property
    def network(self) -> Network:
        """The network that this address attaches the host to."""
        return ip_network((self.other_end, self.prefix), strict=False)


def read_links(routing: Netlink) -> list[HostLink]:
    return routing.dump(GET_LINK, bytes(LINK.size), unpack_link)


def read_addresses(routing: Netlink) -> list[HostAddress]:
    return routing.dump(GET_ADDRESS, bytes(ADDRESS.size), _unpack_address)


def read_routes(routing: Netlink, parse: Callable[[bytes], _T | None]) -> list[_T]:
    """Return what `parse` makes of each route, unless that is None.

    Cached routes are skipped. Any stranger can send an ICMP error that makes the kernel cache a copy of a route, for a
    single address. The copy has the original's protocol, so it could pass for a route that the administrator has added.
    """

    def parse_unless_cached(body: bytes) -> _T | None:
        *_, flags = ROUTE.unpack_from(body)
        return None if flags & _RTM_F_CLONED else parse(body)

    return routing.dump(GET_ROUTE, EVERYTHING, parse_unless_cached)


def unpack_link(body: bytes) -> HostLink:
    _, _, index, flags, _ = LINK.unpack_from(body)
    link = attributes(body, LINK.size)
    info = attributes(link.get(IFLA_LINKINFO, b""))
    return HostLink(
        index=index,
        name=_unpack_string(link.get(IFLA_NAME, b"")),
        kind=_unpack_string(info.get(IFLA_INFO_KIND, b"")),
        alias=_unpack_string(link.get(IFLA_ALIAS, b"")),
        mtu=unpack_int(link.get(IFLA_MTU, b"")),
        is_up=bool(flags & IFF_UP),
        master=unpack_int(link.get(IFLA_MASTER, b"")),
    )


def _unpack_string(value: bytes) -> str:
    return value.rstrip(b"\0").decode("utf-8", "replace")


def _unpack_address(body: bytes) -> HostAddress | None:
    """Decode an address of a link, or return None if it is neither IPv4 nor IPv6."""
    family, prefix, flags, _, index = ADDRESS.unpack_from(body)
    if family not in FAMILY.values():
        return None

    # The kernel may send only one of the two ends, which then stands for both.
    ends = attributes(body, ADDRESS.size)
    other_end = ends.get(IFA_ADDRESS) or ends[IFA_LOCAL]
    local = ends.get(IFA_LOCAL) or other_end
    return HostAddress(
        index=index,
        local=ip_address(local),
        other_end=ip_address(other_end),
        prefix=prefix,
        is_permanent=bool(flags & _IFA_F_PERMANENT),
    )


def as_network(address: Address) -> Network:
    return ip_network(address.packed)


def encode_route(to: Address | Network, *, protocol: int = 0, scope: int = 0, kind: int = 0, flags: int = 0) -> bytes:
    """Return the header and the destination of a route or a rule for the main table."""
    if isinstance(to, Network):
        address = to.network_address
        length = to.prefixlen
    else:
        address = to
        length = to.max_prefixlen
    header = ROUTE.pack(FAMILY[to.version], length, 0, 0, MAIN_TABLE, protocol, scope, kind, flags)
    return header + attribute(RTA_DST, address.packed)


def route_type(body: bytes) -> int:
    *_, kind, _ = ROUTE.unpack_from(body)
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
    # A route with a single next hop describes it in the route's own attributes.
    links = [unpack_int(route[RTA_OIF])] if RTA_OIF in route else []
    hops = [route]  # the attributes of each next hop

    # A route with several next hops lists them in RTA_MULTIPATH, each as a header followed by attributes.
    multipath = route.get(RTA_MULTIPATH, b"")
    offset = 0
    while offset + _NEXT_HOP.size <= len(multipath):  # another header fits
        length, _, _, link = _NEXT_HOP.unpack_from(multipath, offset)
        packed_hop = multipath[offset : offset + length]
        links.append(link)
        hops.append(attributes(packed_hop, offset=_NEXT_HOP.size))
        offset += max(_NEXT_HOP.size, aligned(length))  # advance even if the length is invalid
    return links, _list_gateways(hops)


def _list_gateways(hops: list[Mapping[int, bytes]]) -> list[bytes]:
    """Return the packed gateways in the attributes of a route's next hops."""
    # A gateway of the route's own IP version is in RTA_GATEWAY.
    gateways = [hop[RTA_GATEWAY] for hop in hops if RTA_GATEWAY in hop]

    # A gateway of the other IP version is in RTA_VIA, behind two bytes for its address family.
    for hop in hops:
        via_address = hop.get(RTA_VIA, b"")[2:]
        if len(via_address) in (4, 16):  # IPv4 or IPv6
            gateways.append(via_address)
    return gateways
