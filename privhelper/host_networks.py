"""Read the networks of this host that concern the overlay (rtnetlink(7)), and again only after a change that matters.

A router may have a million routes. So `relevant_route` decides by a route's bytes whether it matters.
"""

import socket
import struct
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from functools import cache
from ipaddress import IPv4Address, IPv6Address, ip_network
from typing import Any, Final

from privhelper.addressing import Address, Network, fnv1a_128
from privhelper.netlink import LARGEST, Netlink, attributes, messages, number_in
from privhelper.policy import Surroundings, believed_lans

ALIAS: Final = "wesher"  # the alias of all our links (IFLA_IFALIAS), by which other instances recognise them

GET_LINK, GET_ADDRESS, GET_ROUTE = 18, 22, 26
NEW_ROUTE, DELETE_ROUTE = 24, 25
GROUPS: Final = 0x1 | 0x10 | 0x40 | 0x80 | 0x100 | 0x400 | 0x4_0000
"""The notifications that `Changes` reads: RTMGRP_LINK, and the groups IFADDR, ROUTE and RULE of IPv4 and of IPv6."""

LINK: Final = struct.Struct("=BxHiII")  # family, type, index, flags, mask of flags to change
ADDRESS: Final = struct.Struct("=BBBBI")  # family, prefix length, flags, scope, index
ROUTE: Final = struct.Struct("=8BI")  # family, prefix length, source's, TOS, table, protocol, scope, type, flags

IFLA_NAME, IFLA_MTU, IFLA_LINKINFO, IFLA_ALIAS, IFLA_INFO_KIND = 3, 4, 18, 20, 1
IFA_ADDRESS, IFA_LOCAL, IFA_FLAGS = 1, 2, 8
RTA_DST, RTA_OIF, RTA_GATEWAY, RTA_PRIORITY, RTA_METRICS, RTA_MULTIPATH, RTA_TABLE, RTA_VIA = 1, 4, 5, 6, 8, 9, 15, 18
RTA_PREFSRC: Final = 7
SSTHRESH: Final = 6  # RTAX_SSTHRESH, among a route's metrics

MAIN, _LOCAL = 254, 255  # routing tables
UNICAST, UNREACHABLE = 1, 7  # route types
TO_ATTACHED: Final = 4240  # the metric of a direct route to an accepted network (link.py)
OF_THIS_HOST: Final = (2, 3, 4)  # local, broadcast, anycast
PROTOCOL_KERNEL, PROTOCOL_STATIC = 2, 4
_PERMANENT: Final = 0x80  # IFA_F_PERMANENT
_IFF_UP: Final = 0x1
FAMILY: Final = {4: int(socket.AF_INET), 6: int(socket.AF_INET6)}  # the address family of an IP version
_VERSIONS: Final = {family: version for version, family in FAMILY.items()}
_NEXT_HOP: Final = struct.Struct("=HBBi")  # length, flags, hops, link

_INSTANCES: Final = 0x7765_0000  # "we", then 16 bits of a hash of the interface's name
_MOST_AT_ONCE: Final = 4096  # notifications that are read before other work has its turn


@dataclass(frozen=True, slots=True)
class HostLink:
    """A link, as the kernel describes it."""

    index: int
    name: str
    kind: str
    alias: str
    mtu: int
    is_up: bool


@dataclass(frozen=True, slots=True)
class HostAddress:
    """An address of the link `index`. `other_end` is the same address, except on a point-to-point link."""

    index: int
    local: Address
    other_end: Address
    prefix: int
    is_permanent: bool  # an address with a lifetime came from the network, for example by DHCP


@dataclass(frozen=True, slots=True)
class HostRoute:
    """A route. The default route's destination has prefix length 0."""

    destination: Network
    kind: int
    protocol: int
    links: frozenset[int]
    gateways: tuple[Address, ...]
    closed_by: int  # not 0: it is a closing or direct route (link.py) of the instance with this number
    metric: int = 0

    @property
    def is_to_host(self) -> bool:
        """Whether it leads to a single address."""
        return self.destination.prefixlen == self.destination.max_prefixlen


@dataclass(frozen=True, slots=True)
class HostNetworks:
    """This host's links, addresses and relevant routes at one moment."""

    links: tuple[HostLink, ...] = ()
    addresses: tuple[HostAddress, ...] = ()
    routes: tuple[HostRoute, ...] = ()


@cache
def instance_number(interface: str) -> int:
    """Return the number that closing routes (link.py) have, if the instance with `interface` made them."""
    return _INSTANCES | fnv1a_128(interface.encode("ascii")) & 0xFFFF


def read_links(routing: Netlink) -> list[HostLink]:
    return routing.read(GET_LINK, LINK.pack(0, 0, 0, 0, 0), link_in)


def read_networks(routing: Netlink, overlay: Network, own_link: int = 0) -> HostNetworks:
    """Return this host's networks that may concern `overlay`, and all routes of `own_link`. Raises OSError."""
    addresses = routing.read(GET_ADDRESS, ADDRESS.pack(0, 0, 0, 0, 0), _address_in)
    request = ROUTE.pack(*bytes(8), 0)
    routes = routing.read(GET_ROUTE, request, lambda body: relevant_route(body, overlay, own_link))
    return HostNetworks(tuple(read_links(routing)), tuple(addresses), tuple(routes))


def link_in(body: bytes) -> HostLink:
    _, _, index, flags, _ = LINK.unpack_from(body)
    found = attributes(body, LINK.size)
    info = attributes(found.get(IFLA_LINKINFO, b""))
    name, alias, kind = (
        text.rstrip(b"\0").decode("utf-8", "replace")
        for text in (found.get(IFLA_NAME, b""), found.get(IFLA_ALIAS, b""), info.get(IFLA_INFO_KIND, b""))
    )
    return HostLink(index, name, kind, alias, number_in(found.get(IFLA_MTU, b"")), bool(flags & _IFF_UP))


def _address_in(body: bytes) -> HostAddress | None:
    family, prefix, _, _, index = ADDRESS.unpack_from(body)
    if family not in _VERSIONS:
        return None
    found = attributes(body, ADDRESS.size)
    other_end = found.get(IFA_ADDRESS) or found[IFA_LOCAL]
    is_permanent = bool(number_in(found[IFA_FLAGS]) & _PERMANENT)
    return HostAddress(index, ip_in(found.get(IFA_LOCAL) or other_end), ip_in(other_end), prefix, is_permanent)


def relevant_route(body: bytes, overlay: Network, own_link: int = 0) -> HostRoute | None:
    """Return the route in a message, or None if it concerns neither `overlay`, `own_link` nor this host's addresses."""
    family, length, _, _, _, protocol, _, kind, _ = ROUTE.unpack_from(body)
    found = attributes(body, ROUTE.size)
    if family not in _VERSIONS or number_in(found[RTA_TABLE]) not in (MAIN, _LOCAL):  # MPLS has routes, too
        return None
    destination = found.get(RTA_DST, bytes(4 if _VERSIONS[family] == 4 else 16))
    links, gateways = ways(found)
    metric = number_in(found.get(RTA_PRIORITY, b""))
    is_ours = own_link in links or metric == TO_ATTACHED
    matters = _is_inside(destination, length, overlay) or kind in OF_THIS_HOST or is_ours
    if not matters and not any(_is_inside(gateway, 8 * len(gateway), overlay) for gateway in gateways):
        return None
    instance = number_in(attributes(found.get(RTA_METRICS, b"")).get(SSTHRESH, b""))
    instance = instance if instance & ~0xFFFF == _INSTANCES else 0
    network = ip_network((ip_in(destination), length))
    return HostRoute(network, kind, protocol, frozenset(links), tuple(map(ip_in, gateways)), instance, metric)


def _is_inside(address: bytes, length: int, overlay: Network) -> bool:
    """Return whether the network with `address` and prefix `length` lies inside `overlay`."""
    if length < overlay.prefixlen or 8 * len(address) != overlay.max_prefixlen:
        return False
    beyond = overlay.max_prefixlen - overlay.prefixlen
    return int.from_bytes(address, "big") >> beyond == int(overlay.network_address) >> beyond


def ways(route: dict[int, bytes]) -> tuple[list[int], list[bytes]]:
    """Return the links and the gateways of a route. The gateway of an IPv4 route may have an IPv6 address."""
    links = [number_in(route[RTA_OIF])] if RTA_OIF in route else []
    hops = [route]
    data, at = route.get(RTA_MULTIPATH, b""), 0
    while at + _NEXT_HOP.size <= len(data):
        length, _, _, link = _NEXT_HOP.unpack_from(data, at)
        links.append(link)
        hops.append(attributes(data[at : at + length], _NEXT_HOP.size))
        at += max(_NEXT_HOP.size, length + 3 & ~3)
    gateways = [hop[RTA_GATEWAY] for hop in hops if RTA_GATEWAY in hop]
    return links, gateways + [hop[RTA_VIA][2:] for hop in hops if RTA_VIA in hop and len(hop[RTA_VIA]) in (6, 18)]


def ip_in(packed: bytes) -> Address:
    """Return the address whose bytes are `packed`."""
    return IPv4Address(packed) if len(packed) == 4 else IPv6Address(packed)


# --- what it means for the overlay -----------------------------------------------------------------------------------


def surroundings(
    host: HostNetworks, overlay: Network, resolvers: Iterable[Address] = (), link: int = 0, given: Iterable[Any] = ()
) -> Surroundings:
    """Return the networks and addresses of `host` that concern `overlay`. This instance's own `link` does not count,
    and neither do the addresses `given`, which are the link's own and those of its routes."""
    found: dict[str, set[Network]] = {"networks": set(), "taken": set(), "needed": set(), "lans": set()}
    for field, network in (*_in_use(host, overlay, link), *(("needed", ip_network(ip)) for ip in resolvers)):
        if network.version == overlay.version and network.prefixlen >= overlay.prefixlen and network.overlaps(overlay):
            found[field].add(network)
    near = believed_lans(found["lans"], overlay)
    own = {address.local for address in host.addresses}
    own |= {r.destination.network_address for r in host.routes if r.is_to_host and r.kind in OF_THIS_HOST}
    return Surroundings(
        networks=tuple(sorted(found["networks"], key=str)),
        taken=frozenset(network.network_address for network in found["taken"] if network.num_addresses == 1),
        needed=frozenset(network.network_address for network in found["needed"] if network.num_addresses == 1),
        lans=tuple(sorted(near, key=str)),
        doubtful=tuple(sorted(found["lans"].difference(near), key=str)),
        addresses=frozenset(own.difference(given)),
    )


def attachments(host: HostNetworks, networks: Iterable[Network]) -> dict[tuple[Network, int], Address]:
    """Return which of `networks` are part of a wider subnet that this host is attached to. Each comes with the index of
    the link, and maps to this host's address there. Tunnels of wesher do not count."""
    links = {link.index for link in host.links if link.is_up and link.alias != ALIAS}
    return {
        (network, address.index): address.local
        for network in networks
        for address in host.addresses
        if address.index in links and address.prefix < network.prefixlen
        if network.overlaps(ip_network((address.other_end, address.prefix), strict=False))
    }


def _in_use(host: HostNetworks, overlay: Network, own_link: int) -> Iterator[tuple[str, Network]]:
    """Yield each address, network and gateway that this host uses, with the name of its field in Surroundings.

    A route counts as configured if its protocol is "static", or if the kernel made it for a permanent address. The
    protocol "boot", the default of `ip route add`, does not count, because DHCP clients write it, too.
    """
    others = {link.index for link in host.links if link.alias == ALIAS} - {own_link}
    addresses = [address for address in host.addresses if address.index != own_link]
    for address in addresses:
        field = "taken" if address.index in others else "networks" if address.is_permanent else "needed"
        yield from ((field, ip_network(end)) for end in (address.local, address.other_end))
    permanent = [address for address in addresses if address.is_permanent]
    connected = {(frozenset((a.index,)), ip_network((a.other_end, a.prefix), strict=False)) for a in permanent}
    for route in host.routes:
        if route.closed_by or route.links == {own_link} or not _is_respected(route, overlay):
            continue
        is_connected = route.protocol == PROTOCOL_KERNEL and (route.links, route.destination) in connected
        is_configured = is_connected or route.protocol == PROTOCOL_STATIC or route.kind in OF_THIS_HOST
        field = "taken" if route.links and route.links <= others else "networks" if is_configured else "needed"
        yield from ((field, ip_network(gateway)) for gateway in route.gateways)
        yield "lans" if field == "needed" else field, route.destination


def _is_respected(route: HostRoute, overlay: Network) -> bool:
    """Return whether the route's destination counts as a network of this host.

    A blackhole or unreachable route as wide as the overlay does not count, because routers use such routes to keep
    private traffic inside. A single address of this host is counted as an address, not as a route.
    """
    if route.kind in OF_THIS_HOST:
        return not route.is_to_host
    return route.kind == UNICAST or route.destination.prefixlen > overlay.prefixlen


# --- changes ---------------------------------------------------------------------------------------------------------


@dataclass(eq=False, slots=True)
class Changes:
    """Notice when other programs change this host's networks. `notifications` is a netlink socket that listens to
    GROUPS. Own changes of routes do not count. Other notifications do not show which socket made the change, so they
    always count. So does a lost one (ENOBUFS)."""

    notifications: socket.socket
    routing: Netlink
    overlay: Network
    own_link: int
    _count: int = 0
    _seen: int = -1
    _networks: HostNetworks = HostNetworks()

    def fileno(self) -> int:
        """Return the socket's descriptor. It is readable when there is a notification."""
        return self.notifications.fileno()

    def networks(self, *, fresh: bool = False) -> HostNetworks:
        """Return this host's networks: the same object until others change something. With `fresh`, read them in any
        case."""
        before, self._seen = self._seen, self.count()
        if fresh or self._seen != before:
            self._networks = read_networks(self.routing, self.overlay, self.own_link)
        return self._networks

    def count(self) -> int:
        """Read the new notifications, and return how many changes by others have mattered so far."""
        for _ in range(_MOST_AT_ONCE):
            try:
                data = self.notifications.recv(LARGEST, socket.MSG_DONTWAIT)
            except BlockingIOError:
                break
            except OSError:
                self._count += 1
            else:
                self._count += any(self._matters(kind, port, body) for kind, _, _, port, body in messages(data))
        return self._count

    def _matters(self, kind: int, port: int, body: bytes) -> bool:
        if kind not in (NEW_ROUTE, DELETE_ROUTE):
            return True
        return port != self.routing.port and relevant_route(body, self.overlay, self.own_link) is not None
