"""Cut the IPv4 guests off whenever wesher's nftables table is missing, as it is after `nft flush ruleset`.

The table sets a mark on the guests' packets and on the replies to them. For packets without the mark, a routing rule
selects a table of ours, in which each guest has a route of the type `anycast`:

    ip rule add fwmark 0/0x1000 lookup 5787
    ip route add anycast 172.31.87.2 dev wesher-guests table 5787

Before the kernel delivers or forwards a packet, it looks up the route back to the source. Unless that is a unicast
route, it drops the packet as a martian (__fib_validate_source in net/ipv4/fib_frontend.c). This host's own packets need
no mark, because they may take an anycast route.

A plain `iif wesher-guests prohibit` rule wouldn't do. The kernel finds this host's own addresses before it consults any
rule of ours, and the reverse path check of a reply would match that rule too.
"""

from __future__ import annotations

import errno
import socket
from collections.abc import Collection, Iterable
from contextlib import closing, suppress
from typing import Final

from privhelper import rtnetlink
from privhelper.bounds import Address
from privhelper.netlink import CREATE, FAMILY, REPLACE, Netlink, attribute, attributes, connect, u32, unpack_int
from wesher.common.config.guests import GUESTS_INTERFACE
from wesher.gateway.rules import FILTERED_MARK

SYSCTLS: Final = {"src_valid_mark": 1, "rp_filter": 2}
"""The sysctls that the guests' link needs. Without the first, the lookup of the route back to the source ignores the
mark, and no packet passes. Without the second, a host that has set `accept_local` skips that lookup."""

_ROUTING_TABLE: Final = 5787

# From rtnetlink(7) and linux/fib_rules.h.
_ANYCAST: Final = 4
_SCOPE_LINK: Final = 253
_FR_ACT_TO_TBL: Final = 1
_FRA_FWMASK: Final = 16
_FRA_PROTOCOL: Final = 21

_IN_OUR_TABLE: Final = attribute(rtnetlink.RTA_TABLE, u32(_ROUTING_TABLE))
_ALL_RULES: Final = rtnetlink.ROUTE.pack(FAMILY[4], 0, 0, 0, 0, 0, 0, 0, 0)
_RULE: Final = (
    rtnetlink.ROUTE.pack(FAMILY[4], 0, 0, 0, 0, 0, 0, _FR_ACT_TO_TBL, 0)
    + _IN_OUR_TABLE
    + attribute(_FRA_FWMASK, u32(FILTERED_MARK))
    + attribute(_FRA_PROTOCOL, bytes([rtnetlink.PROTOCOL_KERNEL]))  # or systemd-networkd would delete it
)


def engage(guests: Collection[Address]) -> None:
    """Add a route for each guest, and make sure that our routing rule comes first. The routes last as long as the
    guests' link. Raises OSError if that link is down, or the kernel refuses."""
    link = socket.if_nametoindex(GUESTS_INTERFACE)
    with closing(Netlink(connect(socket.NETLINK_ROUTE))) as routing:
        for guest in guests:
            routing.change(rtnetlink.NEW_ROUTE, _encode_route(guest, link), CREATE | REPLACE)

        rules = routing.dump(rtnetlink.GET_RULE, _ALL_RULES, bytes)
        if _is_ours_first(rules, guests):
            return

        # Our rule is missing, or a VPN that started later has put its rules first. Add ours at the front, and then
        # delete any older copies of it. Left to choose, the kernel would put it second, whichever rule is first.
        lowest = min(filter(None, map(_get_priority, rules)), default=1)
        routing.change(rtnetlink.NEW_RULE, _RULE + attribute(rtnetlink.RTA_PRIORITY, u32(lowest - 1)), CREATE)
        for rule in rules:
            if _is_ours(rule):
                routing.change(rtnetlink.DELETE_RULE, rule, harmless=(errno.ENOENT,))


def release() -> None:
    """Remove the rule, if there is one."""
    with closing(Netlink(connect(socket.NETLINK_ROUTE))) as routing, suppress(OSError):
        routing.change(rtnetlink.DELETE_RULE, _RULE)


def _encode_route(guest: Address, link: int) -> bytes:
    header = rtnetlink.ROUTE.pack(FAMILY[4], 32, 0, 0, 0, rtnetlink.PROTOCOL_KERNEL, _SCOPE_LINK, _ANYCAST, 0)
    return header + _IN_OUR_TABLE + attribute(rtnetlink.RTA_DST, guest.packed) + attribute(rtnetlink.RTA_OIF, u32(link))


def _is_ours(rule: bytes) -> bool:
    return _IN_OUR_TABLE in rule


def _is_ours_first(rules: Iterable[bytes], guests: Collection[Address]) -> bool:
    """Return whether our rule exists, and comes before every rule that could bypass it."""
    for rule in rules:
        if _is_ours(rule):
            return True
        if _can_bypass_ours(rule, guests):
            return False
    return False


def _can_bypass_ours(rule: bytes, guests: Collection[Address]) -> bool:
    """Return whether the rule may find another route to a guest. Nothing can be put before priority 0."""
    return _get_priority(rule) > 0 and any(guest in rtnetlink.destination(rule) for guest in guests)


def _get_priority(rule: bytes) -> int:
    return unpack_int(attributes(rule, rtnetlink.ROUTE.size).get(rtnetlink.RTA_PRIORITY, b""))
