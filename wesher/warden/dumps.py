"""Reading the kernel's links, addresses and routes (rtnetlink(7)), which needs no privilege."""

import struct
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from ipaddress import ip_address, ip_network
from typing import Final, TypeVar

from privhelper import rtnetlink as rt
from privhelper.bounds import Address, Network
from privhelper.netlink import FAMILY, Netlink, aligned, attributes, unpack_int

_IFA_F_PERMANENT: Final = 0x80
_RTM_F_CLONED: Final = 0x200
_NEXT_HOP: Final = struct.Struct("=HBBi")  # struct rtnexthop: length, flags, hops, link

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
    return routing.dump(rt.GET_LINK, bytes(rt.LINK.size), unpack_link)


def read_addresses(routing: Netlink) -> list[HostAddress]:
    return routing.dump(rt.GET_ADDRESS, bytes(rt.ADDRESS.size), _unpack_address)


def read_routes(routing: Netlink, parse: Callable[[bytes], _T | None]) -> list[_T]:
    """Return what `parse` makes of each route, unless that is None.

    Cached routes are skipped. Any stranger can send an ICMP error that makes the kernel cache a copy of a route, for a
    single address. The copy has the original's protocol, so it could pass for a route that the administrator has added.
    """

    def parse_unless_cached(body: bytes) -> _T | None:
        *_, flags = rt.ROUTE.unpack_from(body)
        return None if flags & _RTM_F_CLONED else parse(body)

    return routing.dump(rt.GET_ROUTE, rt.EVERYTHING, parse_unless_cached)


def unpack_link(body: bytes) -> HostLink:
    _, _, index, flags, _ = rt.LINK.unpack_from(body)
    link = attributes(body, rt.LINK.size)
    info = attributes(link.get(rt.IFLA_LINKINFO, b""))
    return HostLink(
        index=index,
        name=_unpack_string(link.get(rt.IFLA_NAME, b"")),
        kind=_unpack_string(info.get(rt.IFLA_INFO_KIND, b"")),
        alias=_unpack_string(link.get(rt.IFLA_ALIAS, b"")),
        mtu=unpack_int(link.get(rt.IFLA_MTU, b"")),
        is_up=bool(flags & rt.IFF_UP),
        master=unpack_int(link.get(rt.IFLA_MASTER, b"")),
    )


def _unpack_string(value: bytes) -> str:
    return value.rstrip(b"\0").decode("utf-8", "replace")


def _unpack_address(body: bytes) -> HostAddress | None:
    """Decode an address of a link, or return None if it is neither IPv4 nor IPv6."""
    family, prefix, flags, _, index = rt.ADDRESS.unpack_from(body)
    if family not in FAMILY.values():
        return None

    # The kernel may send only one of the two ends, which then stands for both.
    ends = attributes(body, rt.ADDRESS.size)
    other_end = ends.get(rt.IFA_ADDRESS) or ends[rt.IFA_LOCAL]
    local = ends.get(rt.IFA_LOCAL) or other_end
    return HostAddress(
        index=index,
        local=ip_address(local),
        other_end=ip_address(other_end),
        prefix=prefix,
        is_permanent=bool(flags & _IFA_F_PERMANENT),
    )


def route_type(body: bytes) -> int:
    *_, kind, _ = rt.ROUTE.unpack_from(body)
    return int(kind)


def next_hops(route: Mapping[int, bytes]) -> tuple[list[int], list[bytes]]:
    """Return the links and the packed gateways in a route's attributes. An IPv4 route may have an IPv6 gateway."""
    # A route with a single next hop describes it in the route's own attributes.
    links = [unpack_int(route[rt.RTA_OIF])] if rt.RTA_OIF in route else []
    hops = [route]  # the attributes of each next hop

    # A route with several next hops lists them in RTA_MULTIPATH, each as a header followed by attributes.
    multipath = route.get(rt.RTA_MULTIPATH, b"")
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
    gateways = [hop[rt.RTA_GATEWAY] for hop in hops if rt.RTA_GATEWAY in hop]

    # A gateway of the other IP version is in RTA_VIA, behind two bytes for its address family.
    for hop in hops:
        via_address = hop.get(rt.RTA_VIA, b"")[2:]
        if len(via_address) in (4, 16):  # IPv4 or IPv6
            gateways.append(via_address)
    return gateways
