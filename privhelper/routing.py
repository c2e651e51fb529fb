"""Every change that the helper makes through rtnetlink: the link, its address, our routes and our routing rules.

An overlay address with a tunnel has two routes in the main table: the *tunnel route* to our link, and behind it an
`unreachable` *blocking route*, which stays when the link goes. An accepted subnet has the same two in SUBNET_TABLE. The
warden says which to add or delete (wesher/warden/routes.py), and their other attributes are fixed here:

    metric      The kernel takes the route with the lowest metric, and the first among equals. In IPv4, both routes
                have 0. In IPv6, the tunnel route has 1 and the blocking route 2. Other programs use higher metrics,
                except for ConnMan's routes to single nameservers, which have 0 and 1. A subnet's have 4241 and 4242
    protocol    "kernel" for a blocking route, because systemd-networkd deletes any other that it didn't create
    scope       "global" for a blocking route, so that the kernel still accepts the address as a gateway
    ssthresh    marks which instance of wesher made a blocking route. No packet takes it, so that has no other effect

Our routing rules carry the same number, as their `suppress_ifgroup`. No link is in that group, and we only ever delete
rules that have this mark. They have up to eight consecutive priorities, or *steps* (wesher/warden/subnet_rules.py):

    93:   to SUBNET lookup local                             step 0
    94:   to SUBNET fwmark ANSWER goto 100                   step 1, which has the exceptions
    99:   to SUBNET lookup SUBNET_TABLE                      step 6
    100:  to SUBNET nop                                      LAST_STEP, where an exception continues
    100:  to OVERLAY_NET lookup main suppress_prefixlength 31
"""

import errno
import struct
from collections.abc import Sequence
from typing import Final

from privhelper import rtnetlink as rt
from privhelper.bounds import LAST_STEP, NO_TABLE, SUBNET_TABLE, Address, Network
from privhelper.netlink import APPEND, CREATE, FAMILY, REPLACE, Netlink, attribute, attributes, nested, u32
from privhelper.protocol import AddressAction, Route, RouteAction, Rule, RulesAction

ALIAS: Final = "wesher"  # of all our links

# The metrics of our routes, by IP version where that matters. In IPv6, 0 would mean 1024.
TUNNEL_METRIC: Final = {4: 0, 6: 1}
_BLOCKING_METRIC: Final = {4: 0, 6: 2}
SUBNET_TUNNEL_METRIC: Final = 4241
SUBNET_BLOCKING_METRIC: Final = 4242

ALREADY_GONE: Final = (errno.ESRCH, errno.ENODEV, errno.EADDRNOTAVAIL, errno.ENOENT)

_SCOPE_GLOBAL: Final = 0
_SCOPE_LINK: Final = 253
_IFA_F_NODAD: Final = 0x2  # no duplicate address detection, since nobody on this link could answer
_PORT_RANGE: Final = struct.Struct("=HH")

_RULE_ATTRIBUTES: Final = (
    *(rt.RTA_PRIORITY, rt.RTA_TABLE, rt.RTA_DST, rt.RTA_SRC, rt.FRA_IIFNAME, rt.FRA_UID_RANGE),
    *(rt.FRA_IP_PROTO, rt.FRA_SPORT_RANGE, rt.FRA_DPORT_RANGE),
    *(rt.FRA_FWMARK, rt.FRA_GOTO, rt.FRA_SUPPRESS_PREFIXLEN),
)
"""What tells our rules apart. The kernel describes a rule with further attributes than it was given."""


class Routing:
    """Changes what belongs to the instance of wesher with the number `instance`. Methods raise OSError.

    `link` is an ifindex, so another link that takes the same name is never touched. With `keeps_link`, the
    administrator created the link, so it is never deleted.
    """

    def __init__(
        self, netlink: Netlink, instance: int, overlay_net: Network, link: int, mtu: int, *, keeps_link: bool = False
    ) -> None:
        self._netlink = netlink
        self._instance = instance
        self._overlay_net = overlay_net
        self._link = link
        self._mtu = mtu
        self._keeps_link = keeps_link

    def change_address(self, action: AddressAction, address: Address) -> None:
        """Give the link `address` as a /32 or /128, or remove it."""
        flags = _IFA_F_NODAD if address.version == 6 else 0
        body = rt.ADDRESS.pack(FAMILY[address.version], address.max_prefixlen, flags, 0, self._link)
        body += attribute(rt.IFA_LOCAL, address.packed) + attribute(rt.IFA_ADDRESS, address.packed)

        if action is AddressAction.ADD:
            self._netlink.change(rt.NEW_ADDRESS, body, CREATE | REPLACE)
        else:
            self._netlink.change(rt.DELETE_ADDRESS, body, harmless=ALREADY_GONE)

    def change_route(self, action: RouteAction, route: Route) -> None:
        """Add, replace or delete `route`. It is no error if the kernel has it already, or if it is already gone."""
        body = self._encode_blocking_route(route.to) if route.is_blocking else self._encode_tunnel_route(route)
        match action:
            case RouteAction.ADD:
                self._netlink.change(rt.NEW_ROUTE, body, CREATE, harmless=(errno.EEXIST,))
            case RouteAction.APPEND:
                self._netlink.change(rt.NEW_ROUTE, body, CREATE | APPEND, harmless=(errno.EEXIST,))
            case RouteAction.REPLACE:
                self._netlink.change(rt.NEW_ROUTE, body, REPLACE)
            case RouteAction.DELETE:
                self._netlink.change(rt.DELETE_ROUTE, body, harmless=ALREADY_GONE)

    def replace_rules(self, action: RulesAction, rules: Sequence[Rule]) -> bool:
        """Make `rules` our only ones for the overlay net, or for the subnets. Return whether any was missing.

        We add from the front and delete from the back, so that no rule is ever in force without the exceptions that
        precede it.
        """
        wanted = {_identify_rule(body): body for body in map(self._encode_rule, rules)}
        was_missing = False

        # Asked to delete a rule, the kernel takes the first that has at least its selectors. That may be a wanted one,
        # which the next round adds again, behind the one that should have gone.
        for _ in range(len(wanted) + 1):
            present = self._read_rules(action)
            present_keys = set(map(_identify_rule, present))
            if present_keys == wanted.keys():
                break

            for key, body in wanted.items():
                if key not in present_keys:
                    self._netlink.change(rt.NEW_RULE, body, CREATE)
                    was_missing = True
            for body in reversed(present):
                if _identify_rule(body) not in wanted:
                    self._netlink.change(rt.DELETE_RULE, body, harmless=ALREADY_GONE)
        return was_missing

    def has_link(self) -> bool:
        return self._netlink.exists(rt.GET_LINK, self._encode_link())

    def restore_link(self) -> None:
        """Give the link its alias and its MTU, and bring it up."""
        settings = attribute(rt.IFLA_ALIAS, ALIAS.encode()) + attribute(rt.IFLA_MTU, u32(self._mtu))
        self._netlink.change(rt.NEW_LINK, self._encode_link(rt.IFF_UP) + settings)

    def delete_link(self) -> None:
        """Delete the link if it still exists. One that the administrator created only loses our alias."""
        if self._keeps_link:
            without_alias = self._encode_link() + attribute(rt.IFLA_ALIAS, b"")
            self._netlink.change(rt.NEW_LINK, without_alias, harmless=ALREADY_GONE)
        else:
            self._netlink.change(rt.DELETE_LINK, self._encode_link(), harmless=ALREADY_GONE)

    def _read_rules(self, action: RulesAction) -> list[bytes]:
        """Return our rules for the overlay net, or all our others, in the kernel's order."""
        request = rt.ROUTE.pack(FAMILY[self._overlay_net.version], 0, 0, 0, 0, 0, 0, 0, 0)
        own_rules = [body for body in self._netlink.dump(rt.GET_RULE, request, bytes) if has_mark(body, self._instance)]
        if action is RulesAction.FOR_OVERLAY_NET:
            return [body for body in own_rules if rt.destination(body) == self._overlay_net]
        return [body for body in own_rules if rt.destination(body) != self._overlay_net]

    def _encode_link(self, set_flags: int = 0) -> bytes:
        return rt.LINK.pack(0, 0, self._link, set_flags, set_flags)

    def _encode_tunnel_route(self, route: Route) -> bytes:
        # With the scope "global", the kernel doesn't look for a next hop on our link. IPv6 has no other.
        is_subnet = isinstance(route.to, Network)
        scope = _SCOPE_GLOBAL if is_subnet or route.to.version == 6 else _SCOPE_LINK
        body = rt.encode_route(route.to, protocol=rt.PROTOCOL_STATIC, scope=scope, kind=rt.UNICAST)
        body += attribute(rt.RTA_OIF, u32(self._link))

        if route.sizes is not None:
            mtu = attribute(rt.RTAX_MTU, u32(route.sizes.mtu))
            body += nested(rt.RTA_METRICS, mtu, attribute(rt.RTAX_ADVMSS, u32(route.sizes.mss)))
        if is_subnet:
            return body + _encode_subnet_place(SUBNET_TUNNEL_METRIC)
        return body + attribute(rt.RTA_PRIORITY, u32(TUNNEL_METRIC[route.to.version]))

    def _encode_blocking_route(self, to: Address | Network) -> bytes:
        body = rt.encode_route(to, protocol=rt.PROTOCOL_KERNEL, scope=_SCOPE_GLOBAL, kind=rt.UNREACHABLE)
        body += nested(rt.RTA_METRICS, attribute(rt.RTAX_SSTHRESH, u32(self._instance)))
        if isinstance(to, Network):
            return body + _encode_subnet_place(SUBNET_BLOCKING_METRIC)
        return body + attribute(rt.RTA_PRIORITY, u32(_BLOCKING_METRIC[to.version]))

    def _encode_rule(self, rule: Rule) -> bytes:
        priority = rule.overlay_priority - LAST_STEP + rule.step
        return (
            encode_selectors(rule)
            + attribute(rt.RTA_PRIORITY, u32(priority))
            + attribute(rt.FRA_SUPPRESS_IFGROUP, u32(self._instance))
            + attribute(rt.FRA_PROTOCOL, bytes([rt.PROTOCOL_KERNEL]))  # for systemd-networkd, as with the routes
        )


def encode_selectors(rule: Rule) -> bytes:
    """Return the message for `rule` with its selectors and its action, but without its priority and our marks."""
    action = rt.TO_TABLE
    if rule.table == NO_TABLE:
        action = rt.DO_NOTHING if rule.step == LAST_STEP else rt.GO_TO

    source_length = 0 if rule.source is None else rule.source.prefixlen
    body = rt.ROUTE.pack(FAMILY[rule.to.version], rule.to.prefixlen, source_length, 0, 0, 0, 0, action, 0)
    body += attribute(rt.RTA_DST, rule.to.network_address.packed) + attribute(rt.RTA_TABLE, u32(rule.table))
    body += attribute(rt.FRA_SUPPRESS_PREFIXLEN, struct.pack("=i", rule.min_prefix - 1))

    if action == rt.GO_TO:
        body += attribute(rt.FRA_GOTO, u32(rule.overlay_priority))
    if rule.source is not None:
        body += attribute(rt.RTA_SRC, rule.source.network_address.packed)
    if rule.is_local:
        body += attribute(rt.FRA_IIFNAME, b"lo\0")
    if rule.mark:
        body += attribute(rt.FRA_FWMARK, u32(rule.mark)) + attribute(rt.FRA_FWMASK, u32(rule.mark))
    if rule.uid is not None:
        body += attribute(rt.FRA_UID_RANGE, u32(rule.uid) + u32(rule.uid))
    if rule.protocol:
        body += attribute(rt.FRA_IP_PROTO, bytes([rule.protocol]))
    if rule.source_ports:
        body += attribute(rt.FRA_SPORT_RANGE, _PORT_RANGE.pack(*rule.source_ports))
    if rule.destination_ports:
        body += attribute(rt.FRA_DPORT_RANGE, _PORT_RANGE.pack(*rule.destination_ports))
    return body


def has_mark(rule: bytes, instance: int) -> bool:
    """Return whether the kernel's description of a routing `rule` has the mark of `instance`."""
    return attributes(rule, rt.ROUTE.size).get(rt.FRA_SUPPRESS_IFGROUP) == u32(instance)


def _identify_rule(body: bytes) -> tuple[object, ...]:
    """Return a value that is the same for one of our rules as we send it, and as the kernel describes it."""
    _, destination_length, source_length, *_ = rt.ROUTE.unpack_from(body)
    rule = attributes(body, rt.ROUTE.size)
    return destination_length, source_length, *map(rule.get, _RULE_ATTRIBUTES)


def _encode_subnet_place(metric: int) -> bytes:
    return attribute(rt.RTA_TABLE, u32(SUBNET_TABLE)) + attribute(rt.RTA_PRIORITY, u32(metric))
