"""The rules for which of this host's addresses to advertise. They apply both at startup and while the agent runs.

    situation                                            advertise
    members reach this host at the advertised address    the same address
    that address is IPv6, and a member advertises IPv4   the IPv4 address on the members' link, as it may lack IPv6
    members reach this host only at another address      that address
    no member has reached this host                      the source address of packets to the members
    the address is gone, or about to expire              that source address, or else this host's best address

An IPv6 address is about to expire when its network is renumbered: the kernel marks it deprecated, and for a while both
the old and the new address work."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass
from itertools import islice
from typing import Final, NamedTuple

from privhelper.bounds import Address
from wesher.common.wire.endpoint import Endpoint, is_private, is_same_link

MAX_ROUTE_LOOKUPS: Final = 32
"""The kernel is asked for the source address towards at most this many members."""


@dataclass(frozen=True, slots=True)
class Host:
    """What the rules need to know about this host."""

    usable: Sequence[Address]  # where others can probably reach it, best first (`list_usable_addresses`)
    direct: Sequence[Address]  # the same without those of a full-tunnel VPN, unless there are no others
    find_source: Callable[[Address], Address | None]  # returns the source address of packets to a destination


@dataclass(frozen=True, slots=True)
class CurrentAddress:
    """The advertised address, and where members have reached this node.

    is_reached          whether a member has reached it at the advertised address
    other_reached_ip    another of this host's addresses at which a member has reached it
    former_ips          addresses that it has advertised before
    """

    ip: Address
    is_reached: bool = False
    other_reached_ip: Address | None = None
    former_ips: Collection[Address] = ()


class _Route(NamedTuple):
    """How this host sends to a member."""

    source: Address
    is_translated: bool  # it goes from a private address to a public one, so NAT hides the source from the member


def choose_address(
    current: CurrentAddress, host: Host, live: Sequence[Endpoint], remembered: Sequence[Endpoint], *, is_held: bool
) -> Address | None:
    """Return the address to advertise instead of the `current` one, or None if that should stay or there is no other.

    is_held       whether the current address is still on one of the host's interfaces, even if it is no longer usable
    live          the endpoints of live members, or at startup those of --join
    remembered    the endpoints of the members in the state file
    """
    if current.ip not in host.usable:
        return _replace_unusable(current.ip, host, live, remembered, is_held=is_held)

    untried = [address for address in host.direct if address not in current.former_ips]
    ipv4_replacement = _find_ipv4(current.ip, host, live, untried)  # None unless the current address is IPv6
    if ipv4_replacement is not None:
        return ipv4_replacement
    if current.is_reached:
        return None
    return _replace_unreached(current, host, live, remembered, untried)


def _replace_unusable(
    advertised: Address, host: Host, live: Sequence[Endpoint], remembered: Sequence[Endpoint], *, is_held: bool
) -> Address | None:
    """Return the replacement for an address that is no longer usable: the source address of packets to the members, or
    else this host's best address. Return None if there is no suitable one."""
    replacement = find_best_source((live, remembered), host.find_source, host.direct, version=advertised.version)
    if replacement is None:
        if not host.direct:
            return None
        replacement = host.direct[0]

    # While a public address works, a private one cannot replace it, as distant members couldn't reach it.
    if is_held and is_private(replacement) and not is_private(advertised):
        return None
    return replacement


def _replace_unreached(
    current: CurrentAddress,
    host: Host,
    live: Sequence[Endpoint],
    remembered: Sequence[Endpoint],
    untried: Sequence[Address],
) -> Address | None:
    """Return the replacement for an address at which no member has reached this host, or None to keep it.

    There are two candidates, and either may be missing. `reached_ip` is another address at which a member has reached
    the host. `new_source` is the `untried` (never advertised) address from which the kernel sends to the members."""
    advertised = current.ip
    reached_ip = current.other_reached_ip
    new_source = _find_new_source(advertised, host, live, remembered, untried)

    if reached_ip is not None:
        alternative = new_source or advertised
        if _is_reached_better(reached_ip, alternative, host):
            return reached_ip
        return new_source  # if this is None, the advertised address stays

    if new_source is None:
        return None

    # Some members have no IPv6, so don't give up IPv4 for an IPv6 address on a live member's link.
    is_switch_to_ipv6 = advertised.version == 4 and new_source.version == 6
    if is_switch_to_ipv6 and any(is_same_link(new_source, member.ip) for member in live):
        return None
    return new_source


def _find_new_source(
    advertised: Address,
    host: Host,
    live: Sequence[Endpoint],
    remembered: Sequence[Endpoint],
    untried: Sequence[Address],
) -> Address | None:
    """Return the best of the `untried` addresses from which the kernel sends to members. Return None if there is none,
    or if the kernel already sends to a live member from the `advertised` address."""
    live_sources = [host.find_source(member.ip) for member in islice(live, MAX_ROUTE_LOOKUPS)]
    if advertised in live_sources:
        return None
    return find_best_source((live, remembered), host.find_source, untried, version=advertised.version)


def _is_reached_better(reached: Address, alternative: Address, host: Host) -> bool:
    """Return whether to advertise an address at which a member has `reached` this host, rather than the `alternative`.

    It must be usable, and on another link. On the same link the alternative wins, because the reached address may be
    temporary, or belong to a service."""
    return reached in host.usable and not is_same_link(reached, alternative)


def _find_ipv4(advertised: Address, host: Host, live: Sequence[Endpoint], untried: Sequence[Address]) -> Address | None:
    """Return an IPv4 address to replace an advertised IPv6 one, if some member advertises IPv4. Every member must be on
    the link of one of the two addresses, so that all of them can reach the new one."""
    if advertised.version != 6:
        return None
    ipv4_members = [member for member in live if member.ip.version == 4]
    source = find_best_source((ipv4_members,), host.find_source, untried, version=4)
    if source is None:
        return None

    is_everyone_near = all(is_same_link(member.ip, source) or is_same_link(member.ip, advertised) for member in live)
    return source if is_everyone_near else None


def find_best_source(
    groups: Iterable[Iterable[Endpoint]],
    find_source: Callable[[Address], Address | None],
    candidates: Collection[Address],
    *,
    version: int,
) -> Address | None:
    """Return the best of the `candidates` from which this host sends to members, or None if it uses none of them.

    For each member in the first of the `groups`, `find_source` says from which address this host would send to it. If
    any of those addresses is a candidate, the best one is returned. Otherwise, the next group is tried. `version` is
    the preferred IP version."""
    for group in groups:
        counts = _count_routes(group, find_source, candidates)
        if counts:
            best = max(counts, key=lambda route: _rate_route(route, counts[route], version))
            return best.source
    return None


def _rate_route(route: _Route, member_count: int, preferred_version: int) -> tuple[bool, bool, int]:
    """Return a route's merits, the most important first: NAT doesn't hide its source, it has the preferred IP version,
    and it leads to many members."""
    return not route.is_translated, route.source.version == preferred_version, member_count


def _count_routes(
    members: Iterable[Endpoint], find_source: Callable[[Address], Address | None], candidates: Collection[Address]
) -> Counter[_Route]:
    """Return how many of the first MAX_ROUTE_LOOKUPS `members` each route leads to. Only routes from one of the
    `candidates` are counted."""
    counts: Counter[_Route] = Counter()
    for member in islice(members, MAX_ROUTE_LOOKUPS):
        source = find_source(member.ip)
        if source is not None and source in candidates:
            route = _Route(source, is_translated=is_private(source) and not is_private(member.ip))
            counts[route] += 1
    return counts
