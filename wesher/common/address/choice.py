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
from typing import Final

from privhelper.addressing import Address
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
    """The advertised address, and where members have reached this node."""

    ip: Address
    is_reached: bool = False
    other_reached_ip: Address | None = None
    former_ips: Collection[Address] = ()


def choose_address(
    current: CurrentAddress, host: Host, live: Sequence[Endpoint], remembered: Sequence[Endpoint], *, is_held: bool
) -> Address | None:
    """Return the address to advertise instead of the `current` one, or None if that should stay or there is no other.

    `is_held` says whether the host still has that address. `live` holds the endpoints of live members, or at startup
    those of --join, and `remembered` those from the state file."""
    advertised = current.ip
    if advertised not in host.usable:
        best = find_best_source((live, remembered), host.find_source, host.direct, version=advertised.version)
        found = best or next(iter(host.direct), None)
        # While a public address works, a private one cannot replace it, as distant members couldn't reach it.
        return None if found and is_held and is_private(found) and not is_private(advertised) else found
    untried = [address for address in host.direct if address not in current.former_ips]
    if (ipv4 := _find_ipv4(advertised, host, live, untried)) is not None or current.is_reached:
        return ipv4
    source = None
    if advertised not in [host.find_source(member.ip) for member in islice(live, MAX_ROUTE_LOOKUPS)]:
        source = find_best_source((live, remembered), host.find_source, untried, version=advertised.version)
    reached = current.other_reached_ip
    # On one link, the kernel's choice is better: the other address may be temporary, or belong to a service.
    if reached and reached in host.usable and not is_same_link(reached, source or advertised):
        return reached
    # Some members have no IPv6, so an IPv4 address stays until a member has reached this host only by IPv6.
    if reached is None and source and advertised.version < source.version:
        return None if any(is_same_link(source, member.ip) for member in live) else source
    return source


def _find_ipv4(advertised: Address, host: Host, live: Sequence[Endpoint], untried: Sequence[Address]) -> Address | None:
    """Return an IPv4 address to replace an advertised IPv6 one, if some member advertises IPv4. Every member must be on
    the link of one of the two addresses, so that all of them can reach the new one."""
    ipv4_members = [member for member in live if member.ip.version == 4 and advertised.version == 6]
    source = find_best_source((ipv4_members,), host.find_source, untried, version=4)
    is_near = source is not None and all(is_same_link(at.ip, source) or is_same_link(at.ip, advertised) for at in live)
    return source if is_near else None


def find_best_source(
    groups: Iterable[Iterable[Endpoint]],
    find_source: Callable[[Address], Address | None],
    candidates: Collection[Address],
    *,
    version: int,
) -> Address | None:
    """Return the candidate that is the source address towards the most members, in the first of `groups` that has any.
    The given IP `version` is preferred, unless NAT would hide that address from the member."""
    for group in groups:
        found: Counter[tuple[bool, bool, Address]] = Counter()
        for member in islice(group, MAX_ROUTE_LOOKUPS):
            address = find_source(member.ip)
            if address is not None and address in candidates:
                is_hidden = is_private(address) and not is_private(member.ip)
                found[not is_hidden, address.version == version, address] += 1
        if found:
            return max(found, key=lambda source: (*source[:2], found[source]))[2]
    return None
