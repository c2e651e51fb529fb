"""The WireGuard network link: its settings, its address, its routes, and the routes that close addresses.

The launcher has made the link. It is found by its ifindex, so another link that takes its name is never changed.

An address with a tunnel has two routes: one to the link, and behind it a *closing route*, which leads nowhere. So if
the tunnel ends, packets for the address are dropped, and do not leave in clear. An address with a closing route is
*closed*. This route needs no link, so it stays when the link is deleted, and when the helper is killed. Its values are:

    metric      The kernel takes the route with the lowest metric, and of equal ones the first. In IPv4, both routes
                have 0. In IPv6, the tunnel's has 1 and the closing one 2. Other programs' routes have higher metrics,
                except those of ConnMan to single nameservers: 0 and 1
    protocol    "kernel": systemd-networkd deletes the routes of every other protocol that it did not make
    scope       "global": so the kernel still accepts a gateway that has the address
    ssthresh    shows which instance of wesher made the route. No packet uses the route, so it has no other effect

An accepted network has two such routes, too. Theirs never change, because WireGuard knows which peer leads there. Both
have higher metrics than other routes, so a network of this host with the same numbers wins. A wider
one would lose against the longer prefix. So while the host is attached to one, a third route leads there directly. The
other two stay behind it, and apply again as soon as the kernel removes it together with its link or its address.

Another VPN can have its routes in a table of its own, which the kernel asks before the main table. So a *routing rule*
comes before that: for overlay addresses, the main table's routes to single addresses decide first. The other VPN keeps
the rest. The rule stays as long as the closing routes, and `suppress_ifgroup` shows which instance made it. If another
program puts a rule in front, ours moves before that. The kernel itself puts each rule without a number in front.
"""

import errno
from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass, field, replace
from typing import Any, Final

from privhelper import host_networks as host
from privhelper.addressing import Address, Network
from privhelper.netlink import APPEND, CREATE, REPLACE, Netlink, attribute, attributes, complain, nested, u32
from privhelper.policy import PeerVerdict, Pinned, Surroundings

_SET_LINK, _DELETE_LINK, _SET_ADDRESS, _DELETE_ADDRESS = 16, 17, 20, 21
_SET_RULE, DELETE_RULE, GET_RULE = 32, 33, 34

_UP: Final = 0x1  # IFF_UP
_NO_DAD: Final = 0x2  # IFA_F_NODAD: no duplicate address detection, because nobody on this link could answer
_GLOBAL, _ON_LINK = 0, 253  # scopes of routes
SUPPRESS_IFGROUP, _SUPPRESS_PREFIXLEN, _RULE_PROTOCOL = 13, 14, 21  # attributes of a rule: FRA_…
_AS_IN_THE_TABLE: Final = 0x2000  # RTM_F_FIB_MATCH: answer with the route itself, and so with all its next hops

_GONE: Final = (errno.ESRCH, errno.ENODEV, errno.EADDRNOTAVAIL, errno.ENOENT)  # what was to be removed is not there

TO_NETWORK, CLOSING_NETWORK = 4241, 4242  # metrics of the routes to an accepted network

RULE_PRIORITY, _LOWEST_PRIORITY = 100, 10
"""The numbers that our rule can have. The kernel asks the rules with lower numbers first. Most other VPNs have higher
ones. wg-quick needs some numbers below ours, or the kernel puts its rules into the wrong order."""

Act = Callable[[Any], Any]


@dataclass(eq=False, slots=True)
class Link:
    """The link with the ifindex `index`. `changes` reports changes of this host's networks. `keep`: the administrator
    made the link, so `delete` only empties it. Methods raise OSError."""

    routing: Netlink
    pinned: Pinned
    index: int
    changes: host.Changes
    resolvers: Collection[Address] = ()
    keep: bool = False
    _address: Address | None = None
    _routes: set[Address] = field(default_factory=set)
    _closed: dict[Address, None] = field(default_factory=dict)  # in the order in which they were closed
    _compared: int | None = None  # the result of `changes.count` at the last comparison
    _asked: host.HostNetworks | None = None  # this host's networks when `_endpoints` was filled
    _endpoints: dict[Address, PeerVerdict] = field(default_factory=dict)

    # --- what it carries

    def assign(self, address: Address) -> None:
        """Give the link `address` as a /32 or /128, and remove the one that it had from us before."""
        if address == self._address:
            return
        flags = attribute(host.IFA_FLAGS, u32(_NO_DAD)) if address.version == 6 else b""
        self.routing.change(_SET_ADDRESS, self._own_address(address) + flags, CREATE | REPLACE)
        former, self._address = self._address, address
        if former is not None:  # last, because the kernel removes all routes of a link that loses its only IPv4 address
            self._do(_DELETE_ADDRESS, [former], self._own_address)

    def route(self, wanted: Collection[Address]) -> None:
        """Make the link's routes lead to `wanted`, and to no other address. Each address is closed before it gets its
        route. After an error, the next call makes only the missing changes."""
        self._do(host.DELETE_ROUTE, self._routes.difference(wanted), self._tunnel_route, note=self._routes.discard)
        new = set(wanted) - self._routes
        self._close(new)
        # Without NLM_F_REPLACE: an existing route is not ours, and would be lost for good.
        self._do(host.NEW_ROUTE, new, self._tunnel_route, CREATE, self._routes.add)

    @property
    def closed(self) -> Collection[Address]:
        """The addresses with a closing route, in the order in which they were closed."""
        return self._closed.keys()

    def block(self, destinations: Collection[Address | Network]) -> None:
        """Restore closing routes at a start, behind any tunnel route that is there. This needs no link."""
        self._do(host.NEW_ROUTE, destinations, self._closing_route, CREATE | APPEND)

    def open(self, addresses: Iterable[Address]) -> None:
        """Remove the closing routes of `addresses`, which must have no tunnel. This host's other routes then decide."""
        self._do(host.DELETE_ROUTE, self._closed.keys() & addresses, self._closing_route, note=self._closed.pop)

    def open_all(self) -> None:
        """Open all closed addresses and networks, and remove the routing rule."""
        self.open(list(self._closed))
        self._do(host.DELETE_ROUTE, self.pinned.accepted_networks, self._closing_route)
        self._route_directly(self.changes.networks(fresh=True), ())
        self._do(DELETE_RULE, [self.pinned.overlay_net], self._rule)

    def _close(self, addresses: Collection[Address]) -> None:
        """Make a closing route to each of `addresses`, behind the tunnel's route if there is one."""
        for flags, has_route in ((CREATE, False), (CREATE | APPEND, True)):
            part = [ip for ip in addresses if ip not in self._closed and (ip in self._routes) is has_route]
            self._do(host.NEW_ROUTE, part, self._closing_route, flags, self._closed.setdefault)

    # --- what others change

    def check(self) -> list[str] | None:
        """Return what other programs have changed about the link, its address and its routes; None if the link is gone.
        The link's settings, the routing rule and the closing routes are repaired here, the rest by the next `assign`
        and `route`."""
        (answer,) = self.routing.ask(host.GET_LINK, [host.LINK.pack(0, 0, self.index, 0, 0)])
        if answer is None:
            return None
        found, mtu = host.link_in(answer), self.pinned.mtu
        settings = {"alias": found.alias == host.ALIAS, "MTU": found.mtu == mtu, "link down": found.is_up}
        changed = [what for what, is_ours in settings.items() if not is_ours]
        if changed:
            self._set(attribute(host.IFLA_ALIAS, host.ALIAS.encode()) + attribute(host.IFLA_MTU, u32(mtu)), _UP)
        if self.place_rule() and self._address is not None:  # without an address, this is the first start
            changed.append("routing rule")
        for route in (self._closing_route, self._tunnel_route):
            self._do(host.NEW_ROUTE, self.pinned.accepted_networks, route, CREATE)
        return changed + self._compare()

    def place_rule(self) -> bool:
        """Put the routing rule in front of those of other programs. Return whether it was missing there."""
        rule, instance = self._rule(self.pinned.overlay_net), u32(host.instance_number(self.pinned.interface))
        rules = self.routing.read(GET_RULE, rule, lambda body: (attributes(body, host.ROUTE.size), body))
        own = {found.get(host.RTA_PRIORITY): body for found, body in rules if found.get(SUPPRESS_IFGROUP) == instance}
        others = b"".join(found.get(host.RTA_PRIORITY, b"") for found, _ in rules if SUPPRESS_IFGROUP not in found)
        number = u32(max(_LOWEST_PRIORITY, min([RULE_PRIORITY + 1, *memoryview(others).cast("I")]) - 1))
        is_missing = own.pop(number, None) is None
        if is_missing:
            self.routing.change(_SET_RULE, rule + attribute(host.RTA_PRIORITY, number), CREATE)
        self._do(DELETE_RULE, own.values(), bytes)
        return is_missing

    def _compare(self) -> list[str]:
        """Return what others have changed about address and routes, and repair the closing routes. Without a new
        notification, do nothing."""
        if (count := self.changes.count()) == self._compared:
            return []
        networks = self.changes.networks(fresh=True)
        own = {address.local for address in networks.addresses if address.index == self.index}
        routes = [route for route in networks.routes if route.is_to_host and route.metric < host.TO_ATTACHED]
        to_hosts = [(route, route.destination.network_address) for route in routes]
        instance, before = host.instance_number(self.pinned.interface), self._closed
        # SIOCADDRT, which ConnMan uses, puts an IPv4 route in front of ours. Ours are deleted, and come back in front.
        wesher_links = {link.index for link in networks.links if link.alias == host.ALIAS}  # other instances' too
        first = {ip: route for route, ip in reversed(to_hosts) if route.kind not in host.OF_THIS_HOST}
        behind = {ip for ip in before if ip.version == 4 and ip in first and not first[ip].links <= wesher_links}
        self._do(host.DELETE_ROUTE, behind & self._routes, self._tunnel_route)
        self._do(host.DELETE_ROUTE, behind, self._closing_route)
        routed = {ip for route, ip in to_hosts if route.links == {self.index} and route.kind == host.UNICAST} - behind
        closed = {ip: None for route, ip in to_hosts if route.closed_by == instance and ip not in behind}
        if self._compared is None:  # the first time: what the last helper has left
            self._routes, self._address = routed, next(iter(own), None)
        is_address_lost = self._address not in (None, *own)
        are_routes_lost = not (routed >= self._routes and closed.keys() >= before.keys())
        self._address = self._address if self._address in own else None
        self._routes &= routed
        self._closed = {address: None for address in before if address in closed} | closed  # an earlier run's as well
        try:
            self._close(before)
        except OSError:
            self._closed = before  # so the next check tries it again
            raise
        self._route_directly(networks, self.pinned.accepted_networks)
        self._compared = count
        return ["address"] * is_address_lost + ["routes"] * are_routes_lost

    def _route_directly(self, networks: host.HostNetworks, accepted: Collection[Network]) -> None:
        """Give a direct route to those of `accepted` that this host is attached to, and remove the outdated ones."""
        instance, wanted = host.instance_number(self.pinned.interface), host.attachments(networks, accepted)
        own = [route for route in networks.routes if (route.closed_by, route.metric) == (instance, host.TO_ATTACHED)]
        present = {(route.destination, link) for route in own for link in route.links}
        self._do(host.DELETE_ROUTE, present - wanted.keys(), lambda key: self._direct_route(*key))
        # Errors are ignored: the link or the address may be gone already, and its next change brings another attempt.
        missing = [self._direct_route(*key, source) for key, source in wanted.items() if key not in present]
        self.routing.attempt(host.NEW_ROUTE, missing, CREATE)

    # --- this host

    def surroundings(self) -> Surroundings:
        """Return the networks and addresses of this host that concern the overlay, and the accepted networks."""
        given = {*self._routes, self._address}
        found = host.surroundings(self.changes.networks(), self.pinned.overlay_net, self.resolvers, self.index, given)
        return replace(found, networks=(*found.networks, *self.pinned.accepted_networks))

    def refused_endpoints(self, endpoints: Collection[Address]) -> dict[Address, PeerVerdict]:
        """Return the endpoints to which a packet would stay on this host, or go through this link, with the verdict.
        The kernel is asked again only if the networks have changed. `Policy` itself checks addresses with a tunnel."""
        networks, others = self.changes.networks(), set(endpoints) - self._routes
        known = self._endpoints if networks is self._asked else {}
        asked = list(others - known.keys())
        questions = [_route_message(ip, 0, 0, 0, _AS_IN_THE_TABLE) for ip in asked]
        known |= zip(asked, map(self._verdict, self.routing.ask(host.GET_ROUTE, questions)), strict=True)
        self._endpoints, self._asked = {ip: known[ip] for ip in others}, networks
        return {ip: verdict for ip, verdict in self._endpoints.items() if verdict}

    def _verdict(self, route: bytes | None) -> PeerVerdict:
        """Return the verdict on an endpoint, from the kernel's route to it. `route` is None if there is none."""
        if route is not None and host.ROUTE.unpack_from(route)[7] in host.OF_THIS_HOST:
            return PeerVerdict.ENDPOINT_LOCAL
        links, _ = ([], []) if route is None else host.ways(attributes(route, host.ROUTE.size))
        return PeerVerdict.ENDPOINT_TUNNELLED if self.index in links else PeerVerdict.ACCEPTED

    # --- its end

    def delete(self) -> None:
        """Delete the link if it exists. The administrator's only loses its address and routes. Closed addresses stay
        closed."""
        if self.keep:
            self.route(())
            self._do(host.DELETE_ROUTE, self.pinned.accepted_networks, self._tunnel_route)
            self._do(_DELETE_ADDRESS, [self._address] if self._address else [], self._own_address)
            self._set(attribute(host.IFLA_ALIAS, b""))  # or other instances would count this one as running
        else:
            self._do(_DELETE_LINK, [self.index], lambda index: host.LINK.pack(0, 0, index, 0, 0))
        self._address, self._routes = None, set()

    # --- messages

    def _do(self, kind: int, items: Collection[Any], message: Act, flags: int = 0, note: Act = bool) -> None:
        """Send one request for each of `items`, made by `message`. Call `note` for each that is done or not needed.
        Then raise the first other error."""
        harmless = (0, errno.EEXIST) if flags else (0, *_GONE)
        codes = self.routing.attempt(kind, [message(item) for item in items], flags)
        for item, code in zip(items, codes, strict=True):
            if code in harmless:
                note(item)
        complain(next((code for code in codes if code not in harmless), 0))

    def _set(self, attributes_: bytes, flags: int = 0) -> None:
        self.routing.change(_SET_LINK, host.LINK.pack(0, 0, self.index, flags, flags) + attributes_)

    def _own_address(self, address: Address) -> bytes:
        ends = attribute(host.IFA_LOCAL, address.packed) + attribute(host.IFA_ADDRESS, address.packed)
        return host.ADDRESS.pack(host.FAMILY[address.version], address.max_prefixlen, 0, 0, self.index) + ends

    def _tunnel_route(self, to: Address | Network) -> bytes:
        message = _route_message(to, host.PROTOCOL_STATIC, _ON_LINK if to.version == 4 else _GLOBAL, host.UNICAST)
        return message + attribute(host.RTA_OIF, u32(self.index)) + attribute(host.RTA_PRIORITY, u32(_metrics(to)[0]))

    def _closing_route(self, to: Address | Network) -> bytes:
        metric = attribute(host.RTA_PRIORITY, u32(_metrics(to)[1]))
        return _route_message(to, host.PROTOCOL_KERNEL, _GLOBAL, host.UNREACHABLE) + metric + self._instance()

    def _direct_route(self, to: Network, link: int, source: Address | None = None) -> bytes:
        message = _route_message(to, host.PROTOCOL_KERNEL, _ON_LINK if to.version == 4 else _GLOBAL, host.UNICAST)
        message += attribute(host.RTA_OIF, u32(link)) + attribute(host.RTA_PRIORITY, u32(host.TO_ATTACHED))
        if source is not None and source.version == 4:  # IPv4 then removes the route along with this address
            message += attribute(host.RTA_PREFSRC, source.packed)
        return message + self._instance()

    def _instance(self) -> bytes:
        return nested(host.RTA_METRICS, attribute(host.SSTHRESH, u32(host.instance_number(self.pinned.interface))))

    def _rule(self, overlay: Network) -> bytes:
        rule = _route_message(overlay, 0, 0, host.UNICAST)  # action: ask the table
        rule += attribute(_SUPPRESS_PREFIXLEN, u32(overlay.max_prefixlen - 1))  # ignore what leads to a network
        rule += attribute(SUPPRESS_IFGROUP, u32(host.instance_number(self.pinned.interface)))  # no link has this group
        return rule + attribute(_RULE_PROTOCOL, bytes((host.PROTOCOL_KERNEL,)))  # for systemd-networkd, as above


def _metrics(to: Address | Network) -> tuple[int, int]:
    """Return the metrics of the tunnel's route and of the closing route. In IPv6, 0 would mean 1024."""
    if isinstance(to, Network):
        return TO_NETWORK, CLOSING_NETWORK
    return (0, 0) if to.version == 4 else (1, 2)


def _route_message(to: Address | Network, protocol: int, scope: int, kind: int, flags: int = 0) -> bytes:
    address, length = (to.network_address, to.prefixlen) if isinstance(to, Network) else (to, to.max_prefixlen)
    message = host.ROUTE.pack(host.FAMILY[to.version], length, 0, 0, host.MAIN, protocol, scope, kind, flags)
    return message + attribute(host.RTA_DST, address.packed)
