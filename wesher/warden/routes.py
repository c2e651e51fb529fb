"""Which address, routes and routing rules the link gets, and in what order. privhelper/routing.py makes the changes.

This is what makes the mesh fail closed. Every address with a tunnel has two routes: the *tunnel route* to the link, and
behind it an `unreachable` *blocking route*. If the tunnel goes away, packets for the address are dropped instead of
being sent unencrypted, and we call the address *blocked*. The blocking route isn't tied to a link, so it survives when
the link is deleted or wesher is killed.

A relayed packet travels through two tunnels, and at full size would be fragmented in between. So the tunnel route of a
relayed peer has a smaller MTU, which open connections follow at once, and a matching MSS, which tells the other end.

An accepted subnet has the same two routes, which never change, because a failover only touches WireGuard's allowed IPs.
They are in a table of their own, and the rules of subnet_rules.py decide which packets take it. The main table stays as
it would be without the subnet, for the answers to hosts that call from outside the tunnels.

Another VPN may keep its routes in a table of its own, which the kernel consults before the main table. Our *routing
rule* comes earlier still: for overlay addresses, the main table's host routes decide first, and the other VPN keeps the
rest. Our rules stay as long as the blocking routes do.

The kernel's rule for the host's own addresses normally comes first, but Cilium moves it to priority 100, and ifupdown2
to 32765 once there is a VRF. So our first rules repeat it, for the overlay net and the accepted subnets.
"""

from collections.abc import Collection, Container, Iterable
from contextlib import suppress
from typing import TYPE_CHECKING, Final, NamedTuple

from privhelper import rtnetlink as rt
from privhelper.bounds import LAST_STEP, MAIN_TABLE, OVERLAY_PRIORITIES, Address, Network
from privhelper.netlink import Netlink, attributes, unpack_int
from privhelper.protocol import AddressAction, Route, RouteAction, Rule, RulesAction, Sizes
from privhelper.routing import ALIAS, TUNNEL_METRIC, Routing, has_mark
from wesher.warden import dumps, subnet_rules
from wesher.warden.host_networks import LocalNetworks, OwnRoutes, instance_number
from wesher.warden.lifetime import TunnelsLost
from wesher.warden.options import Pinned

if TYPE_CHECKING:
    from wesher.warden.helper_client import RemoteRouting

RULE_PRIORITY: Final = OVERLAY_PRIORITIES[-1]
"""Our rule's usual priority. The kernel consults lower numbers first, and most other VPNs use higher ones."""
_MIN_RULE_NUMBER: Final = OVERLAY_PRIORITIES[0]
"""The smallest priority number that our rule takes, even if another program's rule then comes first. wg-quick lets the
kernel number its rules, counting down from the first existing one. If no numbers are left, they get the wrong order."""

_IP_HEADER_BYTES: Final = {4: 20, 6: 40}
_TCP_HEADER_BYTES: Final = 20
_WIREGUARD_BYTES: Final = 40  # the UDP header, and WireGuard's own header and tag
_PADDING_BYTES: Final = 16  # WireGuard pads a packet to a multiple of this
_MIN_MTU_BYTES: Final = {4: 68, 6: 1280}

_LINK_SIZES: Final = Sizes()  # of a route that just uses the link's MTU and MSS


class _Rules(NamedTuple):
    """What the host's routing rules mean for us."""

    priority: int  # the number that our overlay net's rule should have
    other_nets: list[Network]  # the overlay nets of the other instances of wesher


class Routes:
    """Changes our link, its routes and our routing rules. Methods raise OSError.

    `link` is an ifindex, so another link that takes the same name is never touched. It may be 0 for work on the
    blocking routes and the rules, which need no link.

    `address` is the one that the link has already. With `keeps_link`, the administrator created the link, so it is
    never deleted. The packets of `agent_uid` are exempt from the accepted subnets' tunnels (subnet_rules.py).

    We read through `netlink`. The warden makes its changes through `routing`, and root through `netlink` itself.
    """

    def __init__(
        self,
        netlink: Netlink,
        pinned: Pinned,
        link: int = 0,
        address: Address | None = None,
        *,
        keeps_link: bool = False,
        agent_uid: int | None = None,
        routing: "RemoteRouting | None" = None,
    ) -> None:
        self._netlink = netlink
        self._routing = routing or Routing(
            netlink, instance_number(pinned.interface), pinned.overlay_net, link, pinned.mtu, keeps_link=keeps_link
        )
        self._pinned = pinned
        self._link = link
        self.assigned = address  # the link's address; at first, the one that the previous helper has left
        self._keeps_link = keeps_link
        self._agent_uid = agent_uid
        self._local = LocalNetworks()  # as of the last `repair`

    def assign(self, address: Address) -> None:
        """Give the link `address` as a /32 or /128, and remove the one that it had before."""
        if address == self.assigned:
            return
        self._routing.change_address(AddressAction.ADD, address)
        former, self.assigned = self.assigned, address
        if former is not None:  # last, because the kernel removes all routes of a link that loses its only IPv4 address
            self._routing.change_address(AddressAction.DELETE, former)
        self._confine_subnets()

    def block(self, to: Address | Network, *, is_tunnelled: bool = False) -> None:
        """Add a blocking route for `to`, in front of other programs' routes. If `to` already `is_tunnelled`, the route
        is appended instead, so that it stays behind our tunnel route."""
        action = RouteAction.APPEND if is_tunnelled else RouteAction.ADD
        self._routing.change_route(action, Route(to, is_blocking=True))

    def unblock(self, to: Address | Network) -> None:
        self._routing.change_route(RouteAction.DELETE, Route(to, is_blocking=True))

    def add_tunnel(self, to: Address | Network) -> None:
        self._routing.change_route(RouteAction.ADD, Route(to))

    def route_peer(self, address: Address, *, is_relayed: bool) -> None:
        """Add a peer's tunnel route, or adapt its MTU to the peer's path without ever leaving the address unrouted."""
        present_sizes = self._read_sizes(address)
        wanted_sizes = _compute_relayed_sizes(self._pinned.mtu, address.version) if is_relayed else _LINK_SIZES
        if present_sizes == wanted_sizes:
            return

        wanted_route = Route(address, sizes=wanted_sizes)
        if present_sizes is None:  # no tunnel route is in effect yet
            self._routing.change_route(RouteAction.ADD, wanted_route)
        elif address.version == 4:
            # IPv4 lets the old and the new route exist together, so add the new one first.
            self._routing.change_route(RouteAction.ADD, wanted_route)
            self._routing.change_route(RouteAction.DELETE, Route(address, sizes=present_sizes))
        else:
            # IPv6 refuses the new route while the old one exists, so replace it. REPLACE overwrites whichever route to
            # the address comes first. Ours is still first, because IPv6 never puts a newer route in front of it.
            self._routing.change_route(RouteAction.REPLACE, wanted_route)

    def remove_tunnel(self, to: Address | Network) -> None:
        for _ in range(2):  # there are two routes if `route_peer` was interrupted
            self._routing.change_route(RouteAction.DELETE, Route(to))

    def delete_link(self, blocked: Iterable[Address]) -> None:
        """Delete the link if it still exists. If the administrator created it, only remove what we have put on it: the
        tunnel routes (to `blocked` addresses and to accepted subnets), the address and the alias."""
        with suppress(OSError):  # the rules that are there keep the subnets blocked
            self.place_subnet_rules(is_followed=False)
        if self._keeps_link:
            for to in (*blocked, *self._pinned.accepted_subnets):
                self.remove_tunnel(to)
            if self.assigned is not None:
                self._routing.change_address(AddressAction.DELETE, self.assigned)
        self._routing.delete_link()

    # --- undoing other programs' changes; `repair_link` and `repair` return a short label for each fault

    def repair_link(self) -> list[str]:
        """Restore the link's settings, our routing rule and the accepted subnets' blocks. Return a short label for each
        fault in the settings or the rule. Raises TunnelsLost if the link is gone."""
        answer = self._netlink.ask(rt.GET_LINK, rt.LINK.pack(0, 0, self._link, 0, 0))
        if answer is None:
            raise TunnelsLost(f"interface {self._pinned.interface} was deleted")
        link = dumps.unpack_link(answer)

        faults = []
        if link.alias != ALIAS:
            faults.append("alias")
        if link.mtu != self._pinned.mtu:
            faults.append("MTU")
        if not link.is_up:
            faults.append("link down")
        if faults:
            self._routing.restore_link()

        was_rule_missing = self.place_rule()
        is_rule_expected = self.assigned is not None  # at the first start, there is neither an address nor a rule yet
        if was_rule_missing and is_rule_expected:
            faults.append("routing rule")

        for subnet in self._pinned.accepted_subnets:
            self.block(subnet)  # adding an existing route does nothing
        return faults

    def place_rule(self) -> bool:
        """Give the overlay net's rules the priorities that follow from `_choose_rule_priority`, and delete them at any
        other. Return whether one had to be added or moved.

        Whenever another program adds a rule without a priority, the kernel puts it in front of ours. So ours may have
        to move more than once.
        """
        overlay = self._pinned.overlay_net
        to_host_routes = Rule(overlay, MAIN_TABLE, LAST_STEP, min_prefix=overlay.max_prefixlen)
        priority = self._read_rules().priority
        wanted = [
            rule._replace(overlay_priority=priority) for rule in (subnet_rules.keep_local(overlay), to_host_routes)
        ]
        return self._routing.replace_rules(RulesAction.FOR_OVERLAY_NET, wanted)

    def place_subnet_rules(self, *, is_followed: bool) -> None:
        """Do the same for the rules of the accepted subnets. `subnet_rules.list_rules` explains `is_followed`.

        They come right before the overlay net's rule, which would obey a DHCP server's host route into a subnet.
        """
        if not self._pinned.accept_routes:
            return
        rules = self._read_rules()

        # Another mesh on this host keeps its part of a subnet, as the host's containers do.
        smaller_nets = []
        for subnet in self._pinned.accepted_subnets:
            smaller_nets += [
                net for net in rules.other_nets if subnet.overlaps(net) and net.prefixlen > subnet.prefixlen
            ]
        local = self._local._replace(internal=(*self._local.internal, *smaller_nets))

        listed = subnet_rules.list_rules(self._pinned, local, self.assigned, self._agent_uid, is_followed=is_followed)
        wanted = [rule._replace(overlay_priority=rules.priority) for rule in listed]
        self._routing.replace_rules(RulesAction.FOR_SUBNETS, wanted)

    def _read_rules(self) -> _Rules:
        foreign_priorities = []
        other_nets = []
        for body in self._netlink.dump(rt.GET_RULE, rt.encode_route(self._pinned.overlay_net), parse=bytes):
            if is_own_rule(body, self._pinned.interface):  # before Linux 4.17, no rule has a protocol
                continue
            rule = attributes(body, rt.ROUTE.size)
            is_kernels_or_weshers = unpack_int(rule.get(rt.FRA_PROTOCOL, b"")) == rt.PROTOCOL_KERNEL
            if not is_kernels_or_weshers:
                foreign_priorities.append(unpack_int(rule.get(rt.RTA_PRIORITY, b"")))
            elif _is_overlay_rule(body):
                other_nets.append(rt.destination(body))
        return _Rules(_choose_rule_priority(filter(None, foreign_priorities)), other_nets)

    def repair(
        self, present: OwnRoutes, blocked: Collection[Address], tunnelled: Container[Address | None]
    ) -> list[str]:
        """Restore our address and our routes, and return a label for each kind of fault: "address" or "routes".

        `present` is what the kernel has now. Each `blocked` address needs a blocking route, and a tunnel route too if
        it is also `tunnelled`. The accepted subnets' routes and rules are updated as well, but they just follow
        the host's networks, so a change to them is no fault.
        """
        faults = set()
        if self.assigned is not None and self.assigned not in present.addresses:
            self._routing.change_address(AddressAction.ADD, self.assigned)
            faults.add("address")

        for address in blocked:
            was_wrong = self._repair_routes_to(present, address, needs_tunnel=address in tunnelled)
            if was_wrong:
                faults.add("routes")

        self._local = present.local
        self._confine_subnets()
        return sorted(faults)

    def _repair_routes_to(self, present: OwnRoutes, address: Address, *, needs_tunnel: bool) -> bool:
        """Restore the blocking route of `address`, and its tunnel route if it needs one. Return whether either had to
        be added."""
        is_shadowed = address in present.shadowed  # another program's route comes before ours
        if is_shadowed:
            # Remove both of our routes. The steps below add them again, which puts them in front.
            self.remove_tunnel(address)
            self.unblock(address)

        lacks_block = is_shadowed or address not in present.blocked
        has_tunnel = address in present.routed and not is_shadowed
        if lacks_block:
            # If a tunnel route must keep working, `is_tunnelled` puts the blocking route behind it.
            keeps_tunnel = needs_tunnel and has_tunnel
            self.block(address, is_tunnelled=keeps_tunnel)

        lacks_tunnel = needs_tunnel and not has_tunnel
        if lacks_tunnel:
            self.add_tunnel(address)
        return lacks_block or lacks_tunnel

    def _confine_subnets(self) -> None:
        """Add the subnets' tunnel routes, and the rules that select them."""
        # While the link has no address, the kernel would give a new connection the source address of a local network,
        # which no gateway would accept. So until then, the subnets stay blocked.
        try:
            if self.assigned is not None:
                for subnet in self._pinned.accepted_subnets:
                    self.add_tunnel(subnet)
        finally:
            self.place_subnet_rules(is_followed=True)

    def _read_sizes(self, address: Address) -> Sizes | None:
        """Return the MTU and MSS of the route that packets for `address` take, or None if it isn't our tunnel route."""
        body = self._netlink.ask(rt.GET_ROUTE, rt.encode_route(address, flags=rt.RTM_F_FIB_MATCH))
        if body is None:
            return None

        _, prefix_length, _, _, table, *_ = rt.ROUTE.unpack_from(body)
        route = attributes(body, rt.ROUTE.size)
        is_our_tunnel_route = (
            prefix_length == address.max_prefixlen
            and table == MAIN_TABLE
            and unpack_int(route.get(rt.RTA_OIF, b"")) == self._link
            and unpack_int(route.get(rt.RTA_PRIORITY, b"")) == TUNNEL_METRIC[address.version]
        )
        if not is_our_tunnel_route:
            return None

        metrics = attributes(route.get(rt.RTA_METRICS, b""))
        return Sizes(mtu=unpack_int(metrics.get(rt.RTAX_MTU, b"")), mss=unpack_int(metrics.get(rt.RTAX_ADVMSS, b"")))


def is_own_rule(body: bytes, interface: str) -> bool:
    """Return whether `body` describes a routing rule of the instance with `interface`."""
    return has_mark(body, instance_number(interface))


def _is_overlay_rule(body: bytes) -> bool:
    """Return whether one of wesher's rules is for an overlay net. Only those ignore all but the host routes in a
    network."""
    suppressed_length = unpack_int(attributes(body, rt.ROUTE.size).get(rt.FRA_SUPPRESS_PREFIXLEN, b""))
    network = rt.destination(body)
    return network.num_addresses > 1 and suppressed_length == network.max_prefixlen - 1


def _choose_rule_priority(foreign_priorities: Iterable[int]) -> int:
    """Return the priority number for our overlay net's rule, given those of other programs' rules.

    The kernel consults lower numbers first, so we go from RULE_PRIORITY down to just below the other rules. But we stop
    at _MIN_RULE_NUMBER, even if another rule then comes first, because a later wg-quick needs the smaller numbers.
    """
    priority = RULE_PRIORITY
    for foreign_priority in foreign_priorities:
        priority = min(priority, foreign_priority - 1)
    return max(priority, _MIN_RULE_NUMBER)


def _compute_relayed_sizes(link_mtu: int, version: int) -> Sizes:
    """Return the sizes at which an encrypted packet still fits into the tunnel to the relay."""
    header = _IP_HEADER_BYTES[version]
    room = link_mtu - header - _WIREGUARD_BYTES
    largest_packet = room // _PADDING_BYTES * _PADDING_BYTES  # rounded down, so that it still fits with its padding
    return Sizes(mtu=max(largest_packet, _MIN_MTU_BYTES[version]), mss=largest_packet - header - _TCP_HEADER_BYTES)
