"""The WireGuard network link: its settings, its address, and the routes and the rule that routes.py describes.

The launcher has created the link. We refer to it by its ifindex, so another link that takes its name is never touched.
"""

import errno
from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass, field, replace
from typing import Final, TypeVar

from privhelper import host_networks as host
from privhelper import routes
from privhelper.addressing import Address, Network
from privhelper.netlink import (
    APPEND,
    CREATE,
    FAMILY,
    REPLACE,
    Netlink,
    attribute,
    attributes,
    raise_for_errno,
    u32,
    unpack_int,
)
from privhelper.policy import PeerVerdict, Pinned, Surroundings

# Message types, RTM_…
_NEW_LINK: Final = 16
_DELETE_LINK: Final = 17
_NEW_ADDRESS: Final = 20
_DELETE_ADDRESS: Final = 21

_IFA_F_NODAD: Final = 0x2  # no duplicate address detection, since nobody on this link could answer

_ALREADY_GONE: Final = (errno.ESRCH, errno.ENODEV, errno.EADDRNOTAVAIL, errno.ENOENT)

RULE_PRIORITY: Final = 100
"""Our rule's usual priority. The kernel consults lower numbers first, and most other VPNs use higher ones."""
_LOWEST_RULE_PRIORITY: Final = 10
"""wg-quick needs a few numbers below ours, or the kernel puts its rules in the wrong order."""

T = TypeVar("T")


@dataclass(eq=False, slots=True)
class Link:
    """The link with the ifindex `index`. Methods raise OSError."""

    routing: Netlink
    pinned: Pinned
    index: int
    changes: host.Changes
    resolvers: Collection[Address] = ()
    keep: bool = False  # the administrator created the link, so `delete` only empties it

    _address: Address | None = None
    _routed: set[Address] = field(default_factory=set)  # the addresses with a tunnel route
    _blocked: dict[Address, None] = field(default_factory=dict)  # those with a blocking route, as an ordered set
    _compared_at: int | None = None  # what `changes.count` returned when the routes were last compared
    _networks: host.HostNetworks | None = None  # the snapshot for which the next two fields hold
    _surroundings: Surroundings = field(default_factory=Surroundings)
    _endpoint_verdicts: dict[Address, PeerVerdict] = field(default_factory=dict)

    # --- the address and the routes

    @property
    def blocked(self) -> Collection[Address]:
        """The addresses with a blocking route, oldest first."""
        return self._blocked.keys()

    def assign(self, address: Address) -> None:
        """Give the link `address` as a /32 or /128, and remove the one that we gave it before."""
        if address == self._address:
            return
        message = self._address_message(address)
        if address.version == 6:
            message += attribute(host.IFA_FLAGS, u32(_IFA_F_NODAD))
        self.routing.change(_NEW_ADDRESS, message, CREATE | REPLACE)
        former = self._address
        self._address = address
        if former is not None:  # last, because the kernel removes all routes of a link that loses its only IPv4 address
            self._remove(_DELETE_ADDRESS, self._address_message(former))

    def route(self, wanted: Collection[Address]) -> None:
        """Route exactly the addresses in `wanted` to the link, blocking each one first. After an error, the next call
        makes only the changes that are still missing."""
        self._delete_routes(self._routed.difference(wanted), self._tunnel_route, on_done=self._routed.discard)
        new = set(wanted) - self._routed
        self._block(new)
        # No NLM_F_REPLACE: an existing route isn't ours, and would be lost for good.
        self._add_routes(new, self._tunnel_route, on_done=self._routed.add)

    def restore_blocks(self, destinations: Collection[Address | Network]) -> None:
        """Add blocking routes at startup, behind any tunnel routes that are there. This works without a link."""
        self._add_routes(destinations, self._blocking_route, APPEND)

    def unblock(self, addresses: Iterable[Address]) -> None:
        """Remove the blocking routes of `addresses`, which must have no tunnel. The host's other routes then apply."""
        self._delete_routes(self._blocked.keys() & addresses, self._blocking_route, on_done=self._blocked.pop)

    def unblock_all(self) -> None:
        """Unblock all addresses and subnets, and remove the direct routes and the routing rule."""
        self.unblock(list(self._blocked))
        self._delete_routes(self.pinned.accepted_subnets, self._blocking_route)
        self._update_direct_routes(self.changes.networks(fresh=True), subnets=())
        self._remove(routes.DELETE_RULE, routes.routing_rule(self.pinned.overlay_net, self.pinned.interface))

    def delete(self) -> None:
        """Delete the link if it still exists, or only empty it if `keep` is set. Blocked addresses stay blocked."""
        if self.keep:
            self.route(())
            self._delete_routes(self.pinned.accepted_subnets, self._tunnel_route)
            if self._address is not None:
                self._remove(_DELETE_ADDRESS, self._address_message(self._address))
            # Without this, other instances would count this one as running.
            self.routing.change(_NEW_LINK, self._link_message() + attribute(host.IFLA_ALIAS, b""))
        else:
            self._remove(_DELETE_LINK, self._link_message())
        self._address = None
        self._routed = set()

    def _block(self, addresses: Collection[Address]) -> None:
        """Give each of `addresses` a blocking route, behind its tunnel route if it has one."""
        missing = [ip for ip in addresses if ip not in self._blocked]
        unrouted = [ip for ip in missing if ip not in self._routed]
        routed = [ip for ip in missing if ip in self._routed]
        self._add_routes(unrouted, self._blocking_route, on_done=self._note_blocked)
        self._add_routes(routed, self._blocking_route, APPEND, on_done=self._note_blocked)

    def _note_blocked(self, address: Address) -> None:
        self._blocked[address] = None

    # --- what the policy needs to know about the host

    def surroundings(self) -> Surroundings:
        """Return the host's networks and addresses that concern the overlay. Accepted subnets count as configured."""
        self._follow_networks()
        found = self._surroundings
        return replace(
            found,
            networks=(*found.networks, *self.pinned.accepted_subnets),
            addresses=found.addresses - self._routed - {self._address},
        )

    def _follow_networks(self) -> None:
        """Renew what was derived from the host's networks, if they have changed."""
        networks = self.changes.networks()
        if networks is not self._networks:
            self._surroundings = host.surroundings(networks, self.pinned.overlay_net, self.resolvers, self.index)
            self._endpoint_verdicts = {}
            self._networks = networks

    def refused_endpoints(self, endpoints: Collection[Address]) -> dict[Address, PeerVerdict]:
        """Return the endpoints whose packets would stay on this host or enter this link, each with its verdict.

        The kernel's answers are cached until the networks change. Addresses with a tunnel are left to `Policy`.
        """
        self._follow_networks()
        endpoints = set(endpoints) - self._routed
        verdicts = self._endpoint_verdicts
        unknown = [ip for ip in endpoints if ip not in verdicts]
        answers = self.routing.ask(routes.GET_ROUTE, [routes.route_query(ip) for ip in unknown])
        for ip, route in zip(unknown, answers, strict=True):
            verdicts[ip] = self._judge_route(route)
        self._endpoint_verdicts = {ip: verdicts[ip] for ip in endpoints}
        return {ip: verdicts[ip] for ip in endpoints if verdicts[ip] is not PeerVerdict.ACCEPTED}

    def _judge_route(self, route: bytes | None) -> PeerVerdict:
        """Return the verdict on an endpoint, given the kernel's route to it, if any."""
        if route is None:
            return PeerVerdict.ACCEPTED
        if routes.route_type(route) in routes.OF_THIS_HOST:
            return PeerVerdict.ENDPOINT_LOCAL
        links, _ = routes.next_hops(attributes(route, routes.ROUTE.size))
        if self.index in links:
            return PeerVerdict.ENDPOINT_TUNNELLED
        return PeerVerdict.ACCEPTED

    # --- repairing what other programs have changed

    def check(self) -> list[str] | None:
        """Undo other programs' changes to the link, its routes and the rule.

        Return a short label for each thing that was wrong, or None if the link is gone. A lost address or tunnel route
        is only noted here, and restored by the next `assign` and `route`.
        """
        (answer,) = self.routing.ask(host.GET_LINK, [self._link_message()])
        if answer is None:
            return None
        found = self._repair_settings(host.unpack_link(answer))
        was_rule_missing = self.place_rule()
        if was_rule_missing and self._address is not None:  # without an address, this is the first start
            found.append("routing rule")
        self._repair_subnet_routes()
        count = self.changes.count()
        if count != self._compared_at:
            found += self._reconcile(self.changes.networks(fresh=True))
            self._compared_at = count
        return found

    def _repair_settings(self, link: host.HostLink) -> list[str]:
        """Restore the link's alias and MTU and bring it up. Return a label for each thing that was wrong."""
        found = []
        if link.alias != host.ALIAS:
            found.append("alias")
        if link.mtu != self.pinned.mtu:
            found.append("MTU")
        if not link.is_up:
            found.append("link down")
        if found:
            alias = attribute(host.IFLA_ALIAS, host.ALIAS.encode())
            mtu = attribute(host.IFLA_MTU, u32(self.pinned.mtu))
            self.routing.change(_NEW_LINK, self._link_message(set_flags=host.IFF_UP) + alias + mtu)
        return found

    def place_rule(self) -> bool:
        """Put our routing rule in front of other programs' rules, and return whether it was missing from there.

        It may have to move again and again, because the kernel puts every rule that is added without a number first.
        """
        rule = routes.routing_rule(self.pinned.overlay_net, self.pinned.interface)
        own_rules: dict[int, bytes] = {}  # by priority
        priority = RULE_PRIORITY
        for body in self.routing.dump(routes.GET_RULE, rule, lambda body: body):
            found = attributes(body, routes.ROUTE.size)
            number = unpack_int(found.get(routes.RTA_PRIORITY, b""))
            if routes.is_own_rule(body, self.pinned.interface):
                own_rules[number] = body
            elif number != 0 and routes.FRA_SUPPRESS_IFGROUP not in found:  # not the kernel's, nor another instance's
                priority = min(priority, number - 1)
        priority = max(priority, _LOWEST_RULE_PRIORITY)

        is_missing = priority not in own_rules
        if is_missing:
            self.routing.change(routes.NEW_RULE, rule + attribute(routes.RTA_PRIORITY, u32(priority)), CREATE)
        self._remove(routes.DELETE_RULE, *(body for number, body in own_rules.items() if number != priority))
        return is_missing

    def _repair_subnet_routes(self) -> None:
        self._add_routes(self.pinned.accepted_subnets, self._blocking_route)
        self._add_routes(self.pinned.accepted_subnets, self._tunnel_route)

    def _reconcile(self, networks: host.HostNetworks) -> list[str]:
        """Repair our blocking and direct routes, note a lost address or tunnel route, and return labels for the log.

        The first call adopts whatever the previous helper left behind.
        """
        addresses = {address.local for address in networks.addresses if address.index == self.index}
        shadowed = self._delete_shadowed_routes(networks)
        routed, blocked = self._find_own_routes(networks, without=shadowed)
        if self._compared_at is None:  # the first time: take over what the previous helper has left
            self._address = next(iter(addresses), None)
            self._routed = routed

        found = []
        if self._note_lost_address(addresses):
            found.append("address")
        lost_tunnel_routes = self._note_lost_tunnel_routes(routed)
        lost_blocking_routes = self._repair_blocking_routes(blocked)
        if lost_tunnel_routes or lost_blocking_routes:
            found.append("routes")
        self._update_direct_routes(networks, self.pinned.accepted_subnets)
        return found

    def _delete_shadowed_routes(self, networks: host.HostNetworks) -> set[Address]:
        """Delete our routes to the addresses where another program's route comes first, and return those addresses.

        SIOCADDRT, which ConnMan uses, puts an IPv4 route in front of ours. Once added again, ours are in front.
        """
        wesher_links = {link.index for link in networks.links if link.alias == host.ALIAS}  # other instances' too
        first: dict[Address, host.HostRoute] = {}
        for route in _select_host_routes(networks):
            if route.destination.version == 4 and route.kind not in routes.OF_THIS_HOST:
                first.setdefault(route.destination.network_address, route)
        shadowed = {ip for ip, route in first.items() if ip in self._blocked and route.links - wesher_links}
        self._delete_routes(shadowed & self._routed, self._tunnel_route)
        self._delete_routes(shadowed, self._blocking_route)
        return shadowed

    def _find_own_routes(
        self, networks: host.HostNetworks, *, without: Collection[Address]
    ) -> tuple[set[Address], list[Address]]:
        """Return the addresses that have our tunnel route, and those that have our blocking route."""
        routed = set()
        blocked = []
        for route in _select_host_routes(networks):
            address = route.destination.network_address
            if address in without:
                continue
            if route.links == {self.index} and route.kind == routes.UNICAST:
                routed.add(address)
            if route.instance == routes.instance_number(self.pinned.interface):
                blocked.append(address)
        return routed, blocked

    def _note_lost_address(self, present: Collection[Address]) -> bool:
        """Return whether the link has lost its address. If so, the next `assign` sets it again."""
        if self._address is None or self._address in present:
            return False
        self._address = None
        return True

    def _note_lost_tunnel_routes(self, present: set[Address]) -> bool:
        """Return whether tunnel routes are missing. If so, the next `route` adds them again."""
        lost = self._routed - present
        self._routed -= lost
        return bool(lost)

    def _repair_blocking_routes(self, present: Collection[Address]) -> bool:
        """Add the blocking routes that are missing, and return whether there were any. Take over any others."""
        expected = self._blocked
        lost = expected.keys() - present
        self._blocked = dict.fromkeys(ip for ip in expected if ip not in lost)
        self._blocked.update(dict.fromkeys(present))  # including those of an earlier run
        try:
            self._block(expected)
        except OSError:
            self._blocked = expected  # so that the next check tries again
            raise
        return bool(lost)

    def _update_direct_routes(self, networks: host.HostNetworks, subnets: Collection[Network]) -> None:
        """Add a direct route for each of `subnets` that this host is attached to, and delete any others of ours."""
        interface = self.pinned.interface
        wanted = host.find_attachments(networks, subnets)
        present: set[tuple[Network, int]] = set()
        for route in networks.routes:
            if route.instance == routes.instance_number(interface) and route.metric == routes.DIRECT_METRIC:
                present.update((route.destination, link) for link in route.links)

        outdated = [routes.direct_route(subnet, link, interface) for subnet, link in present - wanted.keys()]
        self._remove(routes.DELETE_ROUTE, *outdated)
        missing = [
            routes.direct_route(subnet, link, interface, source)
            for (subnet, link), source in wanted.items()
            if (subnet, link) not in present
        ]
        # Errors are ignored: the link or the address may be gone already, and its next change brings another attempt.
        self.routing.attempt(routes.NEW_ROUTE, missing, CREATE)

    # --- requests to the kernel

    def _add_routes(
        self,
        destinations: Collection[T],
        encode: Callable[[T], bytes],
        flags: int = 0,
        on_done: Callable[[T], object] | None = None,
    ) -> None:
        """Add a route to each destination, calling `on_done` for each success even if others fail."""
        codes = self.routing.attempt(routes.NEW_ROUTE, [encode(to) for to in destinations], CREATE | flags)
        _settle(zip(destinations, codes, strict=True), (errno.EEXIST,), on_done)

    def _delete_routes(
        self, destinations: Collection[T], encode: Callable[[T], bytes], on_done: Callable[[T], object] | None = None
    ) -> None:
        """The reverse of `_add_routes`."""
        codes = self.routing.attempt(routes.DELETE_ROUTE, [encode(to) for to in destinations])
        _settle(zip(destinations, codes, strict=True), _ALREADY_GONE, on_done)

    def _remove(self, kind: int, *messages: bytes) -> None:
        """Send requests that delete something. Whatever is gone already counts as deleted."""
        for code in self.routing.attempt(kind, messages):
            if code not in _ALREADY_GONE:
                raise_for_errno(code)

    def _link_message(self, set_flags: int = 0) -> bytes:
        return host.LINK.pack(0, 0, self.index, set_flags, set_flags)

    def _address_message(self, address: Address) -> bytes:
        header = host.ADDRESS.pack(FAMILY[address.version], address.max_prefixlen, 0, 0, self.index)
        return header + attribute(host.IFA_LOCAL, address.packed) + attribute(host.IFA_ADDRESS, address.packed)

    def _tunnel_route(self, to: Address | Network) -> bytes:
        return routes.tunnel_route(to, self.index)

    def _blocking_route(self, to: Address | Network) -> bytes:
        return routes.blocking_route(to, self.pinned.interface)


def _select_host_routes(networks: host.HostNetworks) -> list[host.HostRoute]:
    """Return the routes to single addresses in the kernel's order, except for ours to subnets of just one address."""
    return [route for route in networks.routes if route.is_host_route and route.metric < routes.DIRECT_METRIC]


def _settle(results: Iterable[tuple[T, int]], harmless: Collection[int], on_done: Callable[[T], object] | None) -> None:
    """Call `on_done` for each request whose errno is 0 or `harmless`, and only then raise the first other error."""
    errors = []
    for destination, code in results:
        if code != 0 and code not in harmless:
            errors.append(code)
        elif on_done is not None:
            on_done(destination)
    if errors:
        raise_for_errno(errors[0])
