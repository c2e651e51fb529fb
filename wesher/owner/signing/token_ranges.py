"""Choosing the range of addresses that the owner signs into a token.

Tokens for one prefix share a range, so that one can replace another without moving any node. Different prefixes get
disjoint ranges, so that no token can sign the address of another's node. A range may contain an approved node's
address, which stays that node's own.

    overlay net       range    addresses    prefixes
    /8                /18      16,384       1,024
    /16               /20      4,096        16
    /24               /27      32           8
    /28               /30      4            4
    IPv6 /64          /114     16,384       any number
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from hashlib import sha256
from ipaddress import ip_network
from typing import Final

from privhelper.addressing import Network, is_edge
from wesher.common.admission.statements import Token
from wesher.common.output.messages import CommandError
from wesher.common.wording.text import Name

MAX_HOST_BITS: Final = 14
"""Four times as many addresses as a node can have peers, yet too few for one token to use up the helper's limit on
blocked addresses. wesher-owner warns of anything larger."""

_MAX_CANDIDATES: Final = 1024


def choose_range(
    net: Network,
    prefix: str,
    wanted: Network | None,
    valid: Collection[Token],
    revoked: Collection[Token],
    used: Collection[Network],
) -> Network:
    """Return the range for a new token, which is `wanted` if the owner has named one. Raises CommandError.

    As far as there is a choice, it avoids the ranges of other prefixes' `revoked` tokens, whose nodes may still have
    tunnels somewhere, and then the `used` networks.
    """
    others = [one for one in valid if not one.has_prefix(prefix)]
    shared = next((one.addresses for one in valid if one.has_prefix(prefix)), None)
    if shared is not None and wanted not in (None, shared):
        raise CommandError(
            f"the tokens for {Name(prefix)}* share the range {shared}; leave out --range, or revoke them first"
        )
    if given := wanted or shared:
        _check_range(net, given, others)
        return given

    # A prefix gets its last range back, so that its nodes keep their addresses when they join again.
    former = [one.addresses for one in revoked if one.has_prefix(prefix)]
    retired = [one.addresses for one in revoked if not one.has_prefix(prefix)]
    free = [one for one in (*former[-1:], *_list_candidates(net, prefix)) if _is_free(net, one, others)]
    if not free:
        raise CommandError(
            f"the overlay net {net} has no room for another range of the usual size; revoke a token that you no longer "
            "need, or pass a smaller --range that `wesher-owner invite --list` shows to be free"
        )
    if free[0] in former:
        return free[0]
    if unused := next((one for one in free if not any(map(one.overlaps, (*retired, *used)))), None):
        return unused
    return min(free, key=lambda one: (any(map(one.overlaps, retired)), sum(map(one.overlaps, used))))


def is_inside(addresses: Network, net: Network) -> bool:
    return addresses[0] in net and addresses[-1] in net


def _check_range(net: Network, addresses: Network, others: Collection[Token]) -> None:
    if not is_inside(addresses, net):
        raise CommandError(f"{addresses} is not inside the overlay net {net}; pass a --range that is")
    if not _has_usable_address(net, addresses):
        raise CommandError(f"no node can use {addresses}, which is at the edge of {net}; pass a larger --range")
    if other := next((one for one in others if one.addresses.overlaps(addresses)), None):
        raise CommandError(
            f"the range {addresses} overlaps {other.addresses}, which belongs to {Name(other.prefix)}*; each prefix "
            "needs its own, and `wesher-owner invite --list` shows those that are taken"
        )


def _is_free(net: Network, addresses: Network, others: Collection[Token]) -> bool:
    return _has_usable_address(net, addresses) and not any(one.addresses.overlaps(addresses) for one in others)


def _has_usable_address(net: Network, addresses: Network) -> bool:
    return addresses.num_addresses > 1 or not is_edge(net, addresses[0])


def _list_candidates(net: Network, prefix: str) -> Iterator[Network]:
    """Yield ranges of the size in the table above. The first depends on the prefix, so that two owners who don't know
    of each other's tokens are unlikely to pick the same."""
    net_bits = net.max_prefixlen - net.prefixlen
    # A sixteenth of the net, but at least 32 addresses, unless that would be more than a quarter.
    host_bits = min(max(net_bits - 4, 5), net_bits - 2, MAX_HOST_BITS)
    count, first = 1 << (net_bits - host_bits), int.from_bytes(sha256(prefix.lower().encode("ascii")).digest())
    for step in range(min(count, _MAX_CANDIDATES)):
        start = net.network_address + ((first + step) % count << host_bits)
        yield ip_network((start.packed, net.max_prefixlen - host_bits))
