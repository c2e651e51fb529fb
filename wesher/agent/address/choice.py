"""The choice of the address that gossip announces. The same rules apply at the start and while the agent runs.

    case                             address to announce
    members reach this host at the   the same address
    announced address
    it is IPv6, and a member         the IPv4 address on the members' link, because that member may have no IPv6
    announces IPv4
    members reach this host only     that address
    at another address
    no member has reached it         the source address of packets to the members
    the host has lost the address,   the source address of packets to the members, else the best address of this host
    or the address ends soon

An IPv6 address ends soon if its network gets another prefix: the kernel calls it deprecated, and both work for a while.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass
from itertools import islice
from typing import Final

from privhelper.addressing import Address
from wesher.host.bind_address import is_private
from wesher.swim.io import Endpoint
from wesher.swim.member import Identity

MAX_ROUTE_LOOKUPS: Final = 32
"""The number of members for which the kernel is asked for a source address, even if there are more."""


@dataclass(frozen=True, slots=True)
class Host:
    """This host. `usable` has the addresses at which others probably reach it, the best first (`list_usable`). `direct`
    has the same without those of a VPN that carries all traffic, unless there are no others. `find_source` returns the
    source address of packets to an address."""

    usable: Sequence[Address]
    direct: Sequence[Address]
    find_source: Callable[[Address], Address | None]


def choose_address(
    identity: Identity, host: Host, live: Sequence[Endpoint], remembered: Sequence[Endpoint], *, is_held: bool
) -> Address | None:
    """Return the address to announce in place of that of `identity`; None if that one stays, or if there is no other.
    `is_held`: whether the host has it. `live` are the endpoints of live members, or at the start those of --join."""
    announced = identity.endpoint.ip
    if announced not in host.usable:
        best = find_best_source((live, remembered), host.find_source, host.direct, version=announced.version)
        found = best or next(iter(host.direct), None)
        # While a public address works, a private one cannot replace it, because distant members do not reach that.
        return None if found and is_held and is_private(found) and not is_private(announced) else found
    untried = [address for address in host.direct if not identity.is_former_ip(address)]
    if (ipv4 := _find_ipv4(announced, host, live, untried)) is not None or identity.is_reached:
        return ipv4
    source = None
    if announced not in [host.find_source(member.ip) for member in islice(live, MAX_ROUTE_LOOKUPS)]:
        source = find_best_source((live, remembered), host.find_source, untried, version=announced.version)
    reached = identity.other_reached_ip
    # On one link, the kernel's choice is better: the other address may be temporary, or belong to a service.
    if reached and reached in host.usable and not is_same_link(reached, source or announced):
        return reached
    # Some members have no IPv6, so an IPv4 address stays until a member has reached this host only by IPv6.
    if reached is None and source and announced.version < source.version:
        return None if any(is_same_link(source, member.ip) for member in live) else source
    return source


def _find_ipv4(announced: Address, host: Host, live: Sequence[Endpoint], untried: Sequence[Address]) -> Address | None:
    """Return an IPv4 address to announce in place of an IPv6 one, if a member announces IPv4. Each member must be
    on the link of one of the two addresses, so that all can reach the new one."""
    fours = [member for member in live if member.ip.version == 4 and announced.version == 6]
    source = find_best_source((fours,), host.find_source, untried, version=4)
    is_near = source is not None and all(is_same_link(at.ip, source) or is_same_link(at.ip, announced) for at in live)
    return source if is_near else None


def is_same_link(one: Address, other: Address) -> bool:
    """Return whether both addresses are in one /24 (IPv4) or /64 (IPv6), and so probably on one link."""
    bits = 24 if one.version == 4 else 64
    return one.version == other.version and (int(one) ^ int(other)) >> (one.max_prefixlen - bits) == 0


def find_best_source(
    groups: Iterable[Iterable[Endpoint]],
    find_source: Callable[[Address], Address | None],
    candidates: Collection[Address],
    *,
    version: int,
) -> Address | None:
    """Return the one of `candidates` from which packets to most members leave. Only the first of `groups` with a route
    counts. An address of the IP `version` is preferred, but not if NAT hides it from the member."""
    for group in groups:
        found: Counter[tuple[bool, bool, Address]] = Counter()
        for member in islice(group, MAX_ROUTE_LOOKUPS):
            address = find_source(member.ip)
            if address is not None and address in candidates:
                is_hidden = is_private(address) and not is_private(member.ip)
                found[not is_hidden, address.version == version, address] += 1
        if found:
            return max(found, key=lambda way: (*way[:2], found[way]))[2]
    return None
