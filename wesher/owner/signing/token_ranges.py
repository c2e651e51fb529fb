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

from privhelper.bounds import Network
from wesher.common.admission.statements import Token
from wesher.common.output.messages import CommandError
from wesher.common.wording.text import Name
from wesher.warden.addressing import is_edge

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
    """Return the range for a new token with this `prefix`.

    If the prefix has `valid` tokens already, the new one shares their range. Otherwise it gets the range that the owner
    has named (`wanted`), or else a free one. The `revoked` tokens and the `used` networks only affect which free range
    is chosen.

    Raises CommandError if the range is unusable or conflicts with a `valid` token, or if `net` is full.
    """
    shared = next((token.addresses for token in valid if token.has_prefix(prefix)), None)
    if shared is not None and wanted is not None and wanted != shared:
        raise CommandError(
            f"the tokens for {Name(prefix)}* share the range {shared}; leave out --range, or revoke them first"
        )

    other_tokens = [token for token in valid if not token.has_prefix(prefix)]
    required = wanted or shared
    if required is None:
        return _choose_free_range(net, prefix, other_tokens, revoked, used)

    if not is_inside(required, net):
        raise CommandError(f"{required} is not inside the overlay net {net}; pass a --range that is")
    if not _has_usable_address(net, required):
        raise CommandError(f"no node can use {required}, which is at the edge of {net}; pass a larger --range")
    for token in other_tokens:
        if token.addresses.overlaps(required):
            raise CommandError(
                f"the range {required} overlaps {token.addresses}, which belongs to {Name(token.prefix)}*; each "
                "prefix needs its own, and `wesher-owner invite --list` shows those that are taken"
            )
    return required


def _choose_free_range(
    net: Network, prefix: str, other_tokens: Collection[Token], revoked: Collection[Token], used: Collection[Network]
) -> Network:
    """Return a free range, which is one that none of the `other_tokens` overlaps. Raises CommandError if there is none.

    If possible, the prefix gets back the range of its latest `revoked` token. Otherwise we avoid other prefixes' former
    ranges, whose nodes may still have tunnels somewhere, and then overlap as few of the `used` networks as we can.
    """
    own_former_ranges = []
    other_former_ranges = []
    for token in revoked:
        if token.has_prefix(prefix):
            own_former_ranges.append(token.addresses)
        else:
            other_former_ranges.append(token.addresses)

    candidates = list(_list_candidates(net, prefix))
    if own_former_ranges:
        latest_own_range = own_former_ranges[-1]
        candidates.insert(0, latest_own_range)
    taken = [token.addresses for token in other_tokens]
    usable_ranges = [candidate for candidate in candidates if _has_usable_address(net, candidate)]
    free_ranges = [candidate for candidate in usable_ranges if not _overlaps_any(candidate, taken)]
    if not free_ranges:
        raise CommandError(
            f"the overlay net {net} has no room for another range of the usual size; revoke a token that you no longer "
            "need, or pass a smaller --range that `wesher-owner invite --list` shows to be free"
        )

    # Reuse a former range even if it overlaps `used`, so that the prefix's nodes keep their addresses when they rejoin.
    first_choice = free_ranges[0]
    if first_choice in own_former_ranges:
        return first_choice

    for addresses in free_ranges:
        if not _overlaps_any(addresses, other_former_ranges) and not _overlaps_any(addresses, used):
            return addresses

    def rank(addresses: Network) -> tuple[bool, int]:
        return _overlaps_any(addresses, other_former_ranges), sum(map(addresses.overlaps, used))

    return min(free_ranges, key=rank)


def _overlaps_any(addresses: Network, networks: Collection[Network]) -> bool:
    return any(map(addresses.overlaps, networks))


def is_inside(addresses: Network, net: Network) -> bool:
    return addresses[0] in net and addresses[-1] in net


def _has_usable_address(net: Network, addresses: Network) -> bool:
    """Return whether a range has more than just the first or the last address of `net`, which no node can take."""
    return addresses.num_addresses > 1 or not is_edge(net, addresses[0])


def _list_candidates(net: Network, prefix: str) -> Iterator[Network]:
    """Yield the ranges in `net` that a token could get, of the size in the module's table.

    Where the list starts depends on a hash of the `prefix`, so that two owners who don't know of each other's tokens
    are unlikely to pick the same range.
    """
    # The net has 2**net_bits addresses, and each range has 2**range_bits.
    net_bits = net.max_prefixlen - net.prefixlen
    range_bits = max(net_bits - 4, 5)  # a sixteenth of the net, but at least 32 addresses
    range_bits = min(range_bits, net_bits - 2, MAX_HOST_BITS)  # at most a quarter of the net, and a fixed maximum
    range_count = 1 << (net_bits - range_bits)

    prefix_hash = int.from_bytes(sha256(prefix.lower().encode("ascii")).digest())
    for step in range(min(range_count, _MAX_CANDIDATES)):
        index = (prefix_hash + step) % range_count
        start = net.network_address + (index << range_bits)
        yield ip_network((start.packed, net.max_prefixlen - range_bits))
