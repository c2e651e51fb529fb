"""The numbers and layouts of rtnetlink(7), for links, addresses, routes and routing rules."""

import struct
from collections.abc import Mapping
from ipaddress import ip_network
from typing import Final

from privhelper.bounds import MAIN_TABLE, Address, Network
from privhelper.netlink import FAMILY, attribute, attributes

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

ROUTE: Final = struct.Struct("=8BI")
"""struct rtmsg: family, prefix length, source prefix length, TOS, table, protocol, scope, type, flags. A rule's header
has the same layout."""
EVERYTHING: Final = bytes(ROUTE.size)  # the request that lists all routes, or all rules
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

# The other attributes of a rule, and its actions FR_ACT_TO_TBL, FR_ACT_GOTO and FR_ACT_NOP.
FRA_IIFNAME, FRA_GOTO, FRA_FWMARK, FRA_FWMASK = 3, 4, 10, 16
FRA_SUPPRESS_IFGROUP, FRA_SUPPRESS_PREFIXLEN = 13, 14
FRA_UID_RANGE, FRA_PROTOCOL, FRA_IP_PROTO, FRA_SPORT_RANGE, FRA_DPORT_RANGE = 20, 21, 22, 23, 24
TO_TABLE, GO_TO, DO_NOTHING = 1, 2, 3

PROTOCOL_KERNEL: Final = 2
PROTOCOL_STATIC: Final = 4
PROTOCOL_DHCP: Final = 16

# Route types, RTN_…
UNICAST: Final = 1
UNREACHABLE: Final = 7
OF_THIS_HOST: Final = (2, 3, 4)  # local, broadcast, anycast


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


def destination(body: bytes) -> Network:
    """Return the destination of an IPv4 or IPv6 route or rule."""
    family, length, *_ = ROUTE.unpack_from(body)
    return ip_network((packed_destination(family, attributes(body, ROUTE.size)), length))


def packed_destination(family: int, route: Mapping[int, bytes]) -> bytes:
    """Return the first address of a route's destination. The kernel leaves it out for a default route."""
    return route.get(RTA_DST, bytes(4 if family == FAMILY[4] else 16))
