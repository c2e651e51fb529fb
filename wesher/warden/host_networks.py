"""This host's links, addresses and routes, as far as they affect the overlay. Nothing here changes them.

The rules need them to keep a peer from claiming an address that the host already uses. We work from a snapshot, which
`Host` refreshes when the kernel reports something relevant. A router may have a million routes, so `relevant_route`
filters them on their raw bytes, before any objects are built.
"""

import socket
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field, replace
from ipaddress import ip_address, ip_network
from typing import Final, NamedTuple

from privhelper import rtnetlink as rt
from privhelper.bounds import LOCAL_TABLE, MAIN_TABLE, SUBNET_TABLE, Address, Network
from privhelper.netlink import (
    FAMILY,
    MAX_DATAGRAM,
    Netlink,
    NetlinkMessage,
    attribute,
    attributes,
    messages,
    unpack_int,
)
from privhelper.routing import ALIAS, SUBNET_TUNNEL_METRIC
from wesher.warden import dumps
from wesher.warden.addressing import fnv1a_128
from wesher.warden.options import Pinned
from wesher.warden.resolvers import is_replaced, read_resolvers
from wesher.warden.rules import PeerVerdict, Surroundings

SUBNET_METRIC: Final = SUBNET_TUNNEL_METRIC - 1  # our routes to subnets have a higher metric than this
_INSTANCE_PREFIX: Final = 0x7765_0000  # "we" in the upper half of an instance number

_GUESTS_LINK: Final = "wesher-guests"
_VIRTUAL_PORTS: Final = ("veth", "tun", "dummy")  # the kinds of link that lead to containers and virtual machines

LAN_PART: Final = 8
"""Networks that came from DHCP or a router keep new peers out only as long as they fill at most 1/8 of the overlay net.
Cloud networks in 10.0.0.0/8 have a prefix length of 16 or more, so each of them fills 1/256 or less."""

GROUPS: Final = (
    0x1  # RTMGRP_LINK
    | 0x10  # RTMGRP_IPV4_IFADDR
    | 0x40  # RTMGRP_IPV4_ROUTE
    | 0x80  # RTMGRP_IPV4_RULE
    | 0x100  # RTMGRP_IPV6_IFADDR
    | 0x400  # RTMGRP_IPV6_ROUTE
    | 0x4_0000  # RTNLGRP_IPV6_RULE, as a bit
)
"""The notifications that `Host` reads."""

_MAX_NOTIFICATIONS: Final = 4096  # read in one go, before other work has its turn


def instance_number(interface: str) -> int:
    """Return the number that marks the routes and the rule of the instance with `interface`."""
    return _INSTANCE_PREFIX | (fnv1a_128(interface.encode("ascii")) & 0xFFFF)


def unpack_instance(route: Mapping[int, bytes]) -> int:
    """Return the instance number in the attributes of a blocking route, or 0 for any other route."""
    metrics = attributes(route.get(rt.RTA_METRICS, b""))
    number = unpack_int(metrics.get(rt.RTAX_SSTHRESH, b""))
    return number if (number & ~0xFFFF) == _INSTANCE_PREFIX else 0


@dataclass(frozen=True, slots=True)
class HostRoute:
    """A route in the main table, the local table or ours."""

    destination: Network
    kind: int
    protocol: int
    links: frozenset[int]
    gateways: tuple[Address, ...]
    instance: int  # for a blocking route (routes.py), the instance that made it; otherwise 0
    metric: int = 0
    table: int = MAIN_TABLE
    source: Address | None = None  # the one that it gives new connections, if it names one

    @property
    def is_host_route(self) -> bool:
        """Whether the destination is a single address."""
        return self.destination.prefixlen == self.destination.max_prefixlen


@dataclass(frozen=True, slots=True)
class HostNetworks:
    """A snapshot of this host's links, addresses and relevant routes."""

    links: tuple[dumps.HostLink, ...] = ()
    addresses: tuple[dumps.HostAddress, ...] = ()
    routes: tuple[HostRoute, ...] = ()


def read_networks(
    routing: Netlink, overlay: Network, own_link: int = 0, dhcp_links: Collection[str] = ()
) -> HostNetworks:
    """Return this host's networks that may concern `overlay`, and all routes of `own_link`. `dhcp_links` names the
    links that are known to have a DHCP client. Raises OSError."""
    links = dumps.read_links(routing)
    addresses = dumps.read_addresses(routing)
    relevant = dumps.read_routes(routing, lambda body: relevant_route(body, overlay, own_link))

    # An infinite lease looks like a permanent address, but the DHCP client names it as the source of its routes.
    leases = {route.source for route in relevant if route.protocol == rt.PROTOCOL_DHCP}

    # Some clients leave no sign at all. Where one runs and no address looks leased, any of them may be.
    ipv4_addresses = [address for address in addresses if address.local.version == 4]
    with_lease = {address.index for address in ipv4_addresses if not address.is_permanent or address.local in leases}
    with_hidden_lease = {link.index for link in links if link.name in dhcp_links} - with_lease
    leases.update(address.local for address in ipv4_addresses if address.index in with_hidden_lease)

    addresses = [replace(address, is_permanent=False) if address.local in leases else address for address in addresses]
    return HostNetworks(tuple(links), tuple(addresses), tuple(relevant))


def relevant_route(body: bytes, overlay: Network, own_link: int = 0) -> HostRoute | None:
    """Decode a route, or return None if it is irrelevant.

    All routes in our own table are relevant, and one in the main or the local table if any of these is true:

        - it uses our link, whose ifindex is `own_link` (0 if there is no link yet)
        - it delivers to this host
        - it comes from a DHCP client
        - its destination or one of its gateways lies inside `overlay`
    """
    family, prefix_length, _, _, _, protocol, _, kind, _ = rt.ROUTE.unpack_from(body)
    if family not in FAMILY.values():  # MPLS has routes too
        return None
    route = attributes(body, rt.ROUTE.size)
    table = unpack_int(route[rt.RTA_TABLE])
    is_in_own_table = table == SUBNET_TABLE
    if not is_in_own_table and table not in (MAIN_TABLE, LOCAL_TABLE):
        return None

    destination = rt.packed_destination(family, route)
    links, gateways = dumps.next_hops(route)
    metric = unpack_int(route.get(rt.RTA_PRIORITY, b""))
    is_relevant = (
        is_in_own_table
        or own_link in links
        or kind in rt.OF_THIS_HOST
        or protocol == rt.PROTOCOL_DHCP
        or _is_inside(destination, prefix_length, overlay)
        or any(_is_inside(gateway, 8 * len(gateway), overlay) for gateway in gateways)  # each as a /32 or /128
    )
    if not is_relevant:
        return None

    return HostRoute(
        destination=ip_network((ip_address(destination), prefix_length)),
        kind=kind,
        protocol=protocol,
        links=frozenset(links),
        gateways=tuple(map(ip_address, gateways)),
        instance=unpack_instance(route),
        metric=metric,
        table=table,
        source=ip_address(route[rt.RTA_PREFSRC]) if rt.RTA_PREFSRC in route else None,
    )


def _is_inside(address: bytes, length: int, overlay: Network) -> bool:
    """Return whether the network with this packed address and prefix length lies inside `overlay`."""
    if length < overlay.prefixlen or 8 * len(address) != overlay.max_prefixlen:
        return False
    host_bits = overlay.max_prefixlen - overlay.prefixlen
    return int.from_bytes(address, "big") >> host_bits == int(overlay.network_address) >> host_bits


# --- what it means for the overlay -----------------------------------------------------------------------------------


class _Origins:
    """The addresses and networks of `host`, sorted by who put them there, whether or not they lie in the overlay net.
    `other_instances` has the links of the other instances of wesher."""

    def __init__(self, host: HostNetworks, other_instances: set[int]) -> None:
        self.configured: set[Address | Network] = set()  # by the administrator
        self.used_by_other_instances: set[Address] = set()
        self.needed: set[Address] = set()  # resolvers, and the addresses and gateways from DHCP or a router
        self.lans: set[Network] = set()  # the networks from DHCP or a router

        self._other_instances = other_instances
        # For each permanent address, the kernel adds a *connected* route to its network: (links, destination).
        self._connected = {
            (frozenset([address.index]), address.network) for address in host.addresses if address.is_permanent
        }

    def add_address(self, address: dumps.HostAddress) -> None:
        both_ends = (address.local, address.other_end)
        if address.index in self._other_instances:
            self.used_by_other_instances.update(both_ends)
        elif address.is_permanent:
            self.configured.update(both_ends)
        else:
            self.needed.update(both_ends)

    def add_route(self, route: HostRoute) -> None:
        if route.links and route.links <= self._other_instances:
            self.used_by_other_instances.update(route.gateways)
            if route.is_host_route:
                self.used_by_other_instances.add(route.destination.network_address)
        elif self._is_configured(route):
            self.configured.update(route.gateways)
            self.configured.add(route.destination)
        else:
            self.lans.add(route.destination)
            self.needed.update(route.gateways)

    def _is_configured(self, route: HostRoute) -> bool:
        """Return whether the administrator is behind `route`: its protocol is "static", the kernel made it for a
        permanent address, or it delivers to this host.

        The protocol "boot", the default of `ip route add`, doesn't count, because DHCP clients use it too.
        """
        is_connected = route.protocol == rt.PROTOCOL_KERNEL and (route.links, route.destination) in self._connected
        return is_connected or route.protocol == rt.PROTOCOL_STATIC or route.kind in rt.OF_THIS_HOST


def surroundings(
    host: HostNetworks, overlay: Network, resolvers: Iterable[Address] = (), own_link: int = 0
) -> Surroundings:
    """Return the addresses and networks that `host` already uses, which the rules compare with overlay addresses.

    `own_link` is the ifindex of our link.
    """
    wesher_links = {link.index for link in host.links if link.alias == ALIAS}
    other_instances = wesher_links - {own_link}

    origins = _find_origins(host, overlay, resolvers, own_link=own_link, other_instances=other_instances)
    configured_networks = _select_within(map(ip_network, origins.configured), overlay)

    # Any stranger on the LAN can advertise a network through DHCP or as a router, so only some are plausible.
    advertised_lans = _select_within(origins.lans, overlay)
    plausible_lans = select_plausible_lans(advertised_lans, overlay)
    doubtful_lans = advertised_lans.difference(plausible_lans)
    return Surroundings(
        # What the administrator has configured inside `overlay`.
        networks=tuple(sorted(configured_networks)),
        # The addresses in `overlay` that other instances of wesher have on their links, or route into those links.
        used_by_other_instances=frozenset(address for address in origins.used_by_other_instances if address in overlay),
        # What the host needs in `overlay` to stay online: resolvers, and addresses and gateways from DHCP or a router.
        needed=frozenset(address for address in origins.needed if address in overlay),
        # The networks inside `overlay` that come from DHCP or a router: those that we believe, and the rest.
        lans=tuple(sorted(plausible_lans)),
        doubtful=tuple(sorted(doubtful_lans)),
        # Every address of this host, in any network and on any link.
        addresses=_find_host_addresses(host),
        # The addresses, in any network, for which other instances of wesher have a blocking route.
        blocked_by_other_instances=_find_blocked_by_other_instances(host, other_instances),
    )


def _find_origins(
    host: HostNetworks, overlay: Network, resolvers: Iterable[Address], *, own_link: int, other_instances: set[int]
) -> _Origins:
    """Sort the host's resolvers, addresses and routes by who has put them there. Leave out what is on our own link,
    and the blocking routes (routes.py) of every instance of wesher."""
    origins = _Origins(host, other_instances)
    origins.needed.update(resolvers)
    for address in host.addresses:
        if address.index != own_link:
            origins.add_address(address)

    for route in host.routes:
        is_blocking = route.instance != 0  # only those routes carry an instance's number
        if is_blocking or route.links == {own_link}:
            continue
        if _counts_as_network(route, overlay):
            origins.add_route(route)
    return origins


def _find_host_addresses(host: HostNetworks) -> frozenset[Address]:
    """Return the addresses of the host's links, and any other single address that a route delivers to this host."""
    addresses = [address.local for address in host.addresses]
    for route in host.routes:
        if route.is_host_route and route.kind in rt.OF_THIS_HOST:
            addresses.append(route.destination.network_address)
    return frozenset(addresses)


def _find_blocked_by_other_instances(host: HostNetworks, other_instances: set[int]) -> frozenset[Address]:
    """Return the addresses that are blocked by the instances of wesher whose links are `other_instances`."""
    numbers = {instance_number(link.name) for link in host.links if link.index in other_instances}
    return frozenset(
        route.destination.network_address for route in host.routes if route.instance in numbers and route.is_host_route
    )


def select_plausible_lans(networks: Iterable[Network], overlay_net: Network) -> list[Network]:
    """Of the `networks` that came from DHCP or a router, return those that new peers must stay out of.

    A new peer must not take the address of a neighbour on the LAN. But a stranger on the LAN can advertise any network,
    and no peer could join if we believed them all. So we believe the narrowest, up to 1/LAN_PART of `overlay_net`.
    """
    narrowest_first = sorted(networks, key=lambda network: (-network.prefixlen, network.network_address))
    room = overlay_net.num_addresses // LAN_PART
    plausible = []
    for network in narrowest_first:
        room -= network.num_addresses
        if room < 0:
            break
        plausible.append(network)
    return plausible


def _counts_as_network(route: HostRoute, overlay: Network) -> bool:
    """Return whether the route's destination counts as a network of this host.

    Every destination does, with two exceptions. One is a single address of this host. The other is a blackhole or
    unreachable route at least as wide as the overlay, which routers use to keep private traffic from leaking.
    """
    if route.kind in rt.OF_THIS_HOST:
        return not route.is_host_route
    return route.kind == rt.UNICAST or route.destination.prefixlen > overlay.prefixlen


def _select_within(networks: Iterable[Network], overlay: Network) -> set[Network]:
    return {net for net in networks if _is_inside(net.network_address.packed, net.prefixlen, overlay)}


# --- what the kernel has of ours -------------------------------------------------------------------------------------


class LocalNetworks(NamedTuple):
    """What the rules for the accepted subnets depend on (subnet_rules.py)."""

    attachments: tuple[
        dumps.HostAddress, ...
    ] = ()  # this host's, on the other networks that overlap an accepted subnet
    internal: tuple[Network, ...] = ()  # the networks of this host's own containers, virtual machines and guests
    resolvers: Collection[Address] = ()


@dataclass(slots=True)
class OwnRoutes:
    """The addresses and routes that the kernel has of this instance (routes.py), for comparison with what it should."""

    addresses: set[Address] = field(default_factory=set)  # of our link
    routed: set[Address] = field(default_factory=set)  # with our tunnel route
    blocked: set[Address] = field(default_factory=set)  # with our blocking route
    shadowed: set[Address] = field(default_factory=set)  # where another program's route comes first
    local: LocalNetworks = field(default_factory=LocalNetworks)


def find_own_routes(host: HostNetworks, pinned: Pinned, own_link: int) -> OwnRoutes:
    """Pick this instance's addresses and routes out of `host`, along with the networks that overlap its subnets."""
    instance = instance_number(pinned.interface)
    wesher_links = {own_link} | {link.index for link in host.links if link.alias == ALIAS}
    own_routes = OwnRoutes(
        addresses={address.local for address in host.addresses if address.index == own_link},
        local=find_local_networks(host, pinned.accepted_subnets, wesher_links),
    )

    seen_addresses = set()
    for route in host.routes:  # in the kernel's order
        if not _may_route_a_peer(route):
            continue
        address = route.destination.network_address
        is_first_route = address not in seen_addresses
        seen_addresses.add(address)

        is_our_blocking_route = route.instance == instance  # tunnel routes carry no instance number
        is_our_tunnel_route = route.links == {own_link} and route.kind == rt.UNICAST
        if is_our_blocking_route:
            own_routes.blocked.add(address)
        elif is_our_tunnel_route:
            own_routes.routed.add(address)
        elif is_first_route and _is_foreign_ipv4_route(route, wesher_links):
            # Among IPv4 routes with the same address and metric, the kernel uses the first, so it ignores ours.
            # ConnMan puts its routes first like this, with SIOCADDRT.
            own_routes.shadowed.add(address)
    return own_routes


def _is_foreign_ipv4_route(route: HostRoute, wesher_links: set[int]) -> bool:
    """Return whether `route` is for IPv4, and uses a link that belongs to no instance of wesher."""
    foreign_links = route.links - wesher_links
    return route.destination.version == 4 and bool(foreign_links)


def _may_route_a_peer(route: HostRoute) -> bool:
    """Return whether `route` could be a peer's tunnel or blocking route, or compete with one: it is for a single
    address that isn't this host's, and its metric is below those of our routes to subnets."""
    return route.is_host_route and route.metric < SUBNET_METRIC and route.kind not in rt.OF_THIS_HOST


def find_local_networks(host: HostNetworks, subnets: Collection[Network], wesher_links: set[int]) -> LocalNetworks:
    """Find the networks of this host that overlap one of `subnets`. Links that are down or wesher's don't count."""
    other_links = {link.index for link in host.links if link.is_up} - wesher_links
    bridges = {link.index for link in host.links if link.kind == "bridge" or link.name == _GUESTS_LINK}
    internal_links = bridges - {link.master for link in host.links if link.kind not in _VIRTUAL_PORTS}

    attachments = []
    internal = []
    for address in host.addresses:
        if address.index not in other_links:
            continue
        for subnet in subnets:
            if not subnet.overlaps(address.network):
                continue
            # Only a smaller network is taken for the host's own. Any other would hide the whole subnet.
            if address.index in internal_links and address.is_permanent and address.prefix > subnet.prefixlen:
                internal.append(address.network)
            else:
                attachments.append(address)
    return LocalNetworks(tuple(attachments), tuple(internal))


# --- following changes -----------------------------------------------------------------------------------------------


@dataclass(eq=False, slots=True)
class Host:
    """The view of this host from the link with the ifindex `link`. `notifications` is a netlink socket bound to GROUPS,
    and `own_port` is the port of the socket through which our routes are changed. Methods raise OSError."""

    routing: Netlink
    notifications: socket.socket
    own_port: int
    pinned: Pinned
    link: int
    resolvers: Collection[Address] = ()  # at our start
    resolv_conf: int | None = None  # its file descriptor, only with accepted subnets
    dhcp_links: Collection[str] = ()
    has_lost_resolvers: bool = False  # only a restart can tell which of them need an exemption on the present network
    _first_attachments: set[tuple[int, Network]] | None = None
    _has_moved: bool = False  # to or from a network that overlaps an accepted subnet
    _change_count: int = 0
    _read_at: int | None = None  # the count when `_surroundings` was read
    _surroundings: Surroundings = field(default_factory=Surroundings)

    def surroundings(self) -> Surroundings:
        """Return the current networks and addresses that concern the overlay. Accepted subnets count as configured."""
        count = self.count_changes()
        if count != self._read_at:
            around = surroundings(self._read(), self.pinned.overlay_net, self.resolvers, self.link)
            self._surroundings = replace(around, networks=(*around.networks, *self.pinned.accepted_subnets))
            self._read_at = count
        return self._surroundings

    def read_own_routes(self) -> OwnRoutes:
        host = self._read()
        own_routes = find_own_routes(host, self.pinned, self.link)

        # The resolvers of our start may be the office's, whose addresses are strangers' on the next network.
        attachments = {(address.index, address.network) for address in own_routes.local.attachments}
        if self._first_attachments is None:
            self._first_attachments = attachments
        self._has_moved |= attachments != self._first_attachments
        self.has_lost_resolvers = self._has_moved and bool(attachments) and is_replaced(self.resolv_conf)

        likely_resolvers = [] if self._has_moved else list(self.resolvers)
        for route in host.routes:
            if route.protocol == rt.PROTOCOL_DHCP:
                likely_resolvers += route.gateways
        own_routes.local = own_routes.local._replace(resolvers=read_resolvers(self.resolv_conf, likely_resolvers))
        return own_routes

    def judge_route(self, endpoint: Address) -> PeerVerdict:
        """Return ACCEPTED unless the kernel would deliver WireGuard's packets for `endpoint` to this host, or into our
        tunnels."""
        request = rt.encode_route(endpoint, flags=rt.RTM_F_FIB_MATCH)
        request += attribute(rt.RTA_IP_PROTO, bytes([socket.IPPROTO_UDP]))
        request += attribute(rt.RTA_SPORT, self.pinned.wireguard_port.to_bytes(2, "big"))
        route = self.routing.ask(rt.GET_ROUTE, request)
        if route is None:  # the network may yet come up
            return PeerVerdict.ACCEPTED
        if dumps.route_type(route) in rt.OF_THIS_HOST:
            return PeerVerdict.ENDPOINT_LOCAL
        links, _ = dumps.next_hops(attributes(route, rt.ROUTE.size))
        return PeerVerdict.ENDPOINT_TUNNELLED if self.link in links else PeerVerdict.ACCEPTED

    def note_change(self) -> None:
        """Count a change that the kernel's notifications don't show."""
        self._change_count += 1

    def count_changes(self) -> int:
        """Read the waiting notifications, and return the running total of relevant changes to the host's networks.

        Our own changes to routes don't count. Changes to links, addresses and rules always do, because we can't tell
        who made them.
        """
        for _ in range(_MAX_NOTIFICATIONS):
            try:
                data = self.notifications.recv(MAX_DATAGRAM, socket.MSG_DONTWAIT)
            except BlockingIOError:  # no more are waiting
                break
            except OSError:  # notifications were lost (ENOBUFS), and may have been relevant
                self._change_count += 1
            else:
                if any(self._is_relevant_change(message) for message in messages(data)):
                    self._change_count += 1
        return self._change_count

    def _is_relevant_change(self, message: NetlinkMessage) -> bool:
        if message.kind not in (rt.NEW_ROUTE, rt.DELETE_ROUTE):
            return True
        if message.port == self.own_port:  # we have made this change
            return False
        return relevant_route(message.body, self.pinned.overlay_net, self.link) is not None

    def _read(self) -> HostNetworks:
        return read_networks(self.routing, self.pinned.overlay_net, self.link, self.dhcp_links)
