"""This host's links, addresses and routes, as far as they affect the overlay (rtnetlink(7)).

The policy needs them to keep a peer from claiming an address that the host already uses. We work from a snapshot, which
`Changes` refreshes when the kernel reports something relevant. A router may have a million routes, so `relevant_route`
filters them on their raw bytes, before any objects are built.
"""

import socket
import struct
from collections.abc import Iterable
from dataclasses import dataclass, field
from ipaddress import ip_address, ip_network
from typing import Final

from privhelper import routes
from privhelper.addressing import Address, Network
from privhelper.netlink import FAMILY, MAX_DATAGRAM, Netlink, NetlinkMessage, attributes, messages, unpack_int
from privhelper.policy import Surroundings, select_plausible_lans

ALIAS: Final = "wesher"  # the alias of all our links (IFLA_IFALIAS), by which instances recognise each other's

# Message types, RTM_…
GET_LINK: Final = 18
GET_ADDRESS: Final = 22

GROUPS: Final = (
    0x1  # RTMGRP_LINK
    | 0x10  # RTMGRP_IPV4_IFADDR
    | 0x40  # RTMGRP_IPV4_ROUTE
    | 0x80  # RTMGRP_IPV4_RULE
    | 0x100  # RTMGRP_IPV6_IFADDR
    | 0x400  # RTMGRP_IPV6_ROUTE
    | 0x4_0000  # RTNLGRP_IPV6_RULE, as a bit
)
"""The notifications that `Changes` reads."""

LINK: Final = struct.Struct("=BxHiII")  # struct ifinfomsg: family, type, index, flags, mask of flags to change
IFLA_NAME: Final = 3
IFLA_MTU: Final = 4
IFLA_LINKINFO: Final = 18
IFLA_ALIAS: Final = 20
IFLA_INFO_KIND: Final = 1  # inside IFLA_LINKINFO
IFF_UP: Final = 0x1

ADDRESS: Final = struct.Struct("=BBBBI")  # struct ifaddrmsg: family, prefix length, flags, scope, index
IFA_ADDRESS: Final = 1
IFA_LOCAL: Final = 2
IFA_FLAGS: Final = 8
_IFA_F_PERMANENT: Final = 0x80

_MAX_NOTIFICATIONS: Final = 4096  # read in one go, before other work has its turn


@dataclass(frozen=True, slots=True)
class HostLink:
    """A network link, as the kernel describes it."""

    index: int
    name: str
    kind: str
    alias: str
    mtu: int
    is_up: bool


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


@dataclass(frozen=True, slots=True)
class HostRoute:
    """A route in the main or the local table."""

    destination: Network
    kind: int
    protocol: int
    links: frozenset[int]
    gateways: tuple[Address, ...]
    instance: int  # for a blocking or direct route (routes.py), the instance that made it; otherwise 0
    metric: int = 0

    @property
    def is_host_route(self) -> bool:
        """Whether the destination is a single address."""
        return self.destination.prefixlen == self.destination.max_prefixlen


@dataclass(frozen=True, slots=True)
class HostNetworks:
    """A snapshot of this host's links, addresses and relevant routes."""

    links: tuple[HostLink, ...] = ()
    addresses: tuple[HostAddress, ...] = ()
    routes: tuple[HostRoute, ...] = ()


def read_links(routing: Netlink) -> list[HostLink]:
    return routing.dump(GET_LINK, bytes(LINK.size), unpack_link)


def read_addresses(routing: Netlink) -> list[HostAddress]:
    return routing.dump(GET_ADDRESS, bytes(ADDRESS.size), _unpack_address)


def read_networks(routing: Netlink, overlay: Network, own_link: int = 0) -> HostNetworks:
    """Return this host's networks that may concern `overlay`, and all routes of `own_link`. Raises OSError."""
    addresses = read_addresses(routing)
    relevant = routing.dump(routes.GET_ROUTE, routes.EVERYTHING, lambda body: relevant_route(body, overlay, own_link))
    return HostNetworks(tuple(read_links(routing)), tuple(addresses), tuple(relevant))


def unpack_link(body: bytes) -> HostLink:
    _, _, index, flags, _ = LINK.unpack_from(body)
    found = attributes(body, LINK.size)
    info = attributes(found.get(IFLA_LINKINFO, b""))
    return HostLink(
        index=index,
        name=_unpack_string(found.get(IFLA_NAME, b"")),
        kind=_unpack_string(info.get(IFLA_INFO_KIND, b"")),
        alias=_unpack_string(found.get(IFLA_ALIAS, b"")),
        mtu=unpack_int(found.get(IFLA_MTU, b"")),
        is_up=bool(flags & IFF_UP),
    )


def _unpack_string(value: bytes) -> str:
    return value.rstrip(b"\0").decode("utf-8", "replace")


def _unpack_address(body: bytes) -> HostAddress | None:
    """Return None for an address that is neither IPv4 nor IPv6."""
    family, prefix, _, _, index = ADDRESS.unpack_from(body)
    if family not in FAMILY.values():
        return None
    found = attributes(body, ADDRESS.size)
    other_end = found.get(IFA_ADDRESS) or found[IFA_LOCAL]
    local = found.get(IFA_LOCAL) or other_end
    is_permanent = bool(unpack_int(found[IFA_FLAGS]) & _IFA_F_PERMANENT)
    return HostAddress(index, ip_address(local), ip_address(other_end), prefix, is_permanent)


def relevant_route(body: bytes, overlay: Network, own_link: int = 0) -> HostRoute | None:
    """Decode a route, or return None if it is irrelevant.

    It is relevant if it is in the main or local table, and concerns `overlay`, `own_link`, this host's addresses or our
    direct routes.
    """
    family, length, _, _, _, protocol, _, kind, _ = routes.ROUTE.unpack_from(body)
    if family not in FAMILY.values():  # MPLS has routes too
        return None
    found = attributes(body, routes.ROUTE.size)
    if unpack_int(found[routes.RTA_TABLE]) not in (routes.MAIN_TABLE, routes.LOCAL_TABLE):
        return None
    destination = routes.packed_destination(family, found)
    links, gateways = routes.next_hops(found)
    metric = unpack_int(found.get(routes.RTA_PRIORITY, b""))
    matters = (
        own_link in links
        or metric == routes.DIRECT_METRIC
        or kind in routes.OF_THIS_HOST
        or _is_inside(destination, length, overlay)
        or any(_is_inside(gateway, 8 * len(gateway), overlay) for gateway in gateways)
    )
    if not matters:
        return None
    return HostRoute(
        destination=ip_network((ip_address(destination), length)),
        kind=kind,
        protocol=protocol,
        links=frozenset(links),
        gateways=tuple(map(ip_address, gateways)),
        instance=routes.unpack_instance(found),
        metric=metric,
    )


def _is_inside(address: bytes, length: int, overlay: Network) -> bool:
    """Return whether the network with this packed address and prefix length lies inside `overlay`."""
    if length < overlay.prefixlen or 8 * len(address) != overlay.max_prefixlen:
        return False
    host_bits = overlay.max_prefixlen - overlay.prefixlen
    return int.from_bytes(address, "big") >> host_bits == int(overlay.network_address) >> host_bits


# --- what it means for the overlay -----------------------------------------------------------------------------------


@dataclass(slots=True)
class _InUse:
    """What this host uses, sorted into the fields of `Surroundings`. A single address is a /32 or /128 here."""

    networks: set[Network] = field(default_factory=set)
    taken: set[Network] = field(default_factory=set)
    needed: set[Network] = field(default_factory=set)
    lans: set[Network] = field(default_factory=set)


def surroundings(
    host: HostNetworks, overlay: Network, resolvers: Iterable[Address] = (), own_link: int = 0
) -> Surroundings:
    """Return the networks and addresses of `host` that concern `overlay`. The networks of this instance's `own_link`
    don't count, but its address is among `addresses`."""
    in_use = _classify(host, overlay, own_link)
    in_use.needed.update(ip_network(resolver) for resolver in resolvers)
    lans = _select_within(in_use.lans, overlay)
    plausible = select_plausible_lans(lans, overlay)

    addresses = {address.local for address in host.addresses}
    for route in host.routes:
        if route.is_host_route and route.kind in routes.OF_THIS_HOST:
            addresses.add(route.destination.network_address)

    return Surroundings(
        networks=tuple(sorted(_select_within(in_use.networks, overlay), key=str)),
        taken=_select_single_addresses(_select_within(in_use.taken, overlay)),
        needed=_select_single_addresses(_select_within(in_use.needed, overlay)),
        lans=tuple(sorted(plausible, key=str)),
        doubtful=tuple(sorted(lans.difference(plausible), key=str)),
        addresses=frozenset(addresses),
    )


def _classify(host: HostNetworks, overlay: Network, own_link: int) -> _InUse:
    """Sort the host's addresses, networks and gateways by who put them there.

    A route counts as configured if its protocol is "static", or if the kernel made it for a permanent address. The
    protocol "boot", the default of `ip route add`, doesn't count, because DHCP clients use it too.
    """
    in_use = _InUse()
    other_instances = {link.index for link in host.links if link.alias == ALIAS} - {own_link}
    connected = set()  # the links and destination of each route that the kernel makes for a permanent address

    for address in host.addresses:
        if address.index == own_link:
            continue
        ends = {ip_network(address.local), ip_network(address.other_end)}
        if address.index in other_instances:
            in_use.taken |= ends
        elif address.is_permanent:
            in_use.networks |= ends
        else:
            in_use.needed |= ends
        if address.is_permanent:
            connected.add((frozenset([address.index]), address.network))

    for route in host.routes:
        if route.instance or route.links == {own_link} or not _counts_as_network(route, overlay):
            continue
        gateways = {ip_network(gateway) for gateway in route.gateways}
        is_connected = route.protocol == routes.PROTOCOL_KERNEL and (route.links, route.destination) in connected
        if route.links and route.links <= other_instances:
            in_use.taken |= {route.destination, *gateways}
        elif is_connected or route.protocol == routes.PROTOCOL_STATIC or route.kind in routes.OF_THIS_HOST:
            in_use.networks |= {route.destination, *gateways}
        else:
            in_use.lans.add(route.destination)
            in_use.needed |= gateways
    return in_use


def _counts_as_network(route: HostRoute, overlay: Network) -> bool:
    """Return whether the route's destination counts as a network of this host.

    A blackhole or unreachable route as wide as the overlay doesn't, because routers use those to keep private traffic
    from leaking. A single address of this host counts as an address, not as a network.
    """
    if route.kind in routes.OF_THIS_HOST:
        return not route.is_host_route
    return route.kind == routes.UNICAST or route.destination.prefixlen > overlay.prefixlen


def _select_within(networks: Iterable[Network], overlay: Network) -> set[Network]:
    return {net for net in networks if _is_inside(net.network_address.packed, net.prefixlen, overlay)}


def _select_single_addresses(networks: Iterable[Network]) -> frozenset[Address]:
    return frozenset(network.network_address for network in networks if network.num_addresses == 1)


def find_attachments(host: HostNetworks, subnets: Iterable[Network]) -> dict[tuple[Network, int], Address]:
    """Find the `subnets` that are part of a wider network to which this host is attached, other than through wesher.

    The result maps each such subnet and the index of the link to this host's address there.
    """
    links = {link.index for link in host.links if link.is_up and link.alias != ALIAS}
    attachments = {}
    for subnet in subnets:
        for address in host.addresses:
            if address.index in links and address.prefix < subnet.prefixlen and subnet.overlaps(address.network):
                attachments[subnet, address.index] = address.local
    return attachments


# --- changes ---------------------------------------------------------------------------------------------------------


@dataclass(eq=False, slots=True)
class Changes:
    """Detects when other programs change this host's networks. `notifications` is a netlink socket bound to GROUPS.

    Our own changes to routes don't count. Other notifications don't tell who made the change, so they always count, and
    so does a lost one (ENOBUFS).
    """

    notifications: socket.socket
    routing: Netlink
    overlay: Network
    own_link: int
    _count: int = 0
    _networks: HostNetworks = HostNetworks()
    _read_at: int | None = None  # the count when `_networks` was read

    def fileno(self) -> int:
        """Return a file descriptor that is readable while a notification is waiting."""
        return self.notifications.fileno()

    def networks(self, *, fresh: bool = False) -> HostNetworks:
        """Return this host's networks: the cached object, unless `fresh` is set or others have changed something."""
        count = self.count()
        if fresh or count != self._read_at:
            self._read_at = count
            self._networks = read_networks(self.routing, self.overlay, self.own_link)
        return self._networks

    def count(self) -> int:
        """Read the waiting notifications, and return how many relevant changes others have made so far."""
        for _ in range(_MAX_NOTIFICATIONS):
            try:
                data = self.notifications.recv(MAX_DATAGRAM, socket.MSG_DONTWAIT)
            except BlockingIOError:
                break
            except OSError:
                self._count += 1
            else:
                if any(self._is_relevant_change(message) for message in messages(data)):
                    self._count += 1
        return self._count

    def _is_relevant_change(self, message: NetlinkMessage) -> bool:
        if message.kind not in (routes.NEW_ROUTE, routes.DELETE_ROUTE):
            return True
        if message.port == self.routing.port:
            return False
        return relevant_route(message.body, self.overlay, self.own_link) is not None
