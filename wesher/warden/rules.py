"""Which peers get a tunnel, and which names a line in the hosts file. Nothing here does I/O or keeps state.

A refusal is not a `Violation`, because a hostile node can provoke one through an honest agent. The agent applies the
same rules before it asks, as far as it can without seeing the host's networks.
"""

from collections.abc import Collection, Iterable
from dataclasses import dataclass
from enum import IntEnum
from ipaddress import ip_network
from typing import Final

from privhelper.bounds import (
    Address,
    Network,
    is_address_literal,
    is_carrier_endpoint,
    is_foreign_unicast,
    is_host_name,
    is_in_domain,
    is_nat_endpoint,
    is_reserved_name,
)
from wesher.warden.addressing import MAX_ATTEMPT, derive, is_derived, is_edge
from wesher.warden.options import Pinned
from wesher.warden.owner import get_token_prefix_length, is_certified, list_revocable_keys
from wesher.warden.protocol import LEARNED, Peer, Violation


class PeerVerdict(IntEnum):
    """Whether a peer gets its tunnel and route, or why not. The numbers are part of the helper protocol."""

    ACCEPTED = 0
    OUTSIDE_NET = 1  # its overlay address is outside the overlay net
    OWN_ADDRESS = 2  # its overlay address is this node's
    NOT_DERIVED = 3  # its overlay address is neither signed nor derived from its name
    LOCAL_NETWORK = 4  # its overlay address is in use on this host, or in one of the host's networks
    ENDPOINT_CLASS = 5  # its endpoint isn't a unicast address of another host, or can't be a NAT's
    ENDPOINT_LOCAL = 6  # its endpoint is an address of this host
    ENDPOINT_OVERLAY = 7  # its endpoint is a node's overlay address, or its relay can't be one
    OWN_KEY = 8  # its public key is this node's
    WEAK_KEY = 9  # its public key has a low order, or isn't in canonical form
    TOO_MANY = 10  # it would exceed --max-peers, or the limit on blocked addresses
    ENDPOINT_TUNNELLED = 11  # the route to its endpoint goes through the mesh's own interface
    NOT_SIGNED = 12  # no owner has approved it
    REVOKED = 13  # an owner has revoked its key, or the token that admitted it
    ADDRESS_RESERVED = 14  # its overlay address is that of a node which it may not replace (`Names.is_reserved`)


class HostsVerdict(IntEnum):
    """Whether a name gets its line in the hosts file, or why not. The numbers are part of the protocol too."""

    ACCEPTED = 0
    HELD = 1  # it keeps its line, although its node has no tunnel (names.py)
    NOT_A_HOST_NAME = 2
    ADDRESS_LITERAL = 3  # it could be read as an IP address
    RESERVED = 4  # it has a special meaning, like `localhost`
    OWN_NAME = 5  # it is this node's
    TAKEN = 6  # it is in one of the operator's lines, or is this host's
    OTHER_DOMAIN = 7


@dataclass(frozen=True, slots=True)
class Surroundings:
    """The networks and addresses of this host that concern the overlay. No network is wider than the overlay net."""

    networks: tuple[Network, ...] = ()  # configured by the administrator: routes, their gateways, and addresses
    used_by_other_instances: frozenset[Address] = frozenset()  # of wesher: their own addresses, and those they route
    needed: frozenset[Address] = frozenset()  # to stay online: resolvers, and addresses and gateways from the LAN
    lans: tuple[Network, ...] = ()  # learned from DHCP or a router, not configured by the administrator
    doubtful: tuple[Network, ...] = ()  # the same, but too wide to be trusted (host_networks.py)
    addresses: frozenset[Address] = frozenset()  # this host's own, in any network
    blocked_by_other_instances: frozenset[Address] = frozenset()  # the names of their nodes may still point to these


# --- peers -----------------------------------------------------------------------------------------------------------

_PRIME: Final = 2**255 - 19
_LOW_ORDER: Final = (
    0,
    1,
    _PRIME - 1,
    _PRIME,
    _PRIME + 1,
    0x00B8495F16056286FDB1329CEB8D09DA6AC49FF1FAE35616AEB8413B7C7AEBE0,
    0x57119FD0DD4E22D8868E1C58C45C44045BEF839C55B1D0B1248C50A3BC959C5F,
)
"""Public keys whose shared secret is the same for every private key (RFC 7748 section 6.1; the seven encodings below
2**255 that Curve25519's small subgroup has). Anybody could read the traffic to a peer with such a key."""


def judge_peer(
    pinned: Pinned, peer: Peer, *, own_key: bytes, own_address: Address | None, revoked: Collection[bytes]
) -> PeerVerdict:
    """Return the first reason to refuse `peer`, or ACCEPTED. The host's networks and other peers aren't considered.

    `revoked` holds the keys of the nodes and tokens that an owner has revoked.
    """
    address = peer.overlay_addr
    net = pinned.overlay_net

    if revoked and any(key in revoked for key in list_revocable_keys(peer.public_key, peer.certificate)):
        return PeerVerdict.REVOKED
    has_certificate = bool(pinned.owners) and is_certified(pinned.owners, net, peer)
    if needs_certificate(pinned, peer.name) and not has_certificate:
        return PeerVerdict.NOT_SIGNED

    if not _has_acceptable_endpoint(pinned, peer):
        return PeerVerdict.ENDPOINT_CLASS
    if address not in net:
        return PeerVerdict.OUTSIDE_NET
    if address == own_address:
        return PeerVerdict.OWN_ADDRESS

    # The address must be derived from the name, unless the certificate vouches for it or static addresses are allowed.
    may_have_address = has_certificate or pinned.static_addresses or is_derived(net, peer.name.encode("ascii"), address)
    if not may_have_address:
        return PeerVerdict.NOT_DERIVED
    if peer.endpoint in (own_address, address):
        return PeerVerdict.ENDPOINT_OVERLAY

    if peer.public_key == own_key:
        return PeerVerdict.OWN_KEY
    has_top_bit = peer.public_key[31] & 0x80  # X25519 ignores this bit, so allowing it would give each key two forms
    if has_top_bit or is_low_order(peer.public_key):
        return PeerVerdict.WEAK_KEY
    return PeerVerdict.ACCEPTED


def needs_certificate(pinned: Pinned, name: str) -> bool:
    """Return whether a node with this name must show a certificate. In a mesh with an owner, all nodes must, except
    those listed in `pinned.unsigned`. An empty name in that list exempts every node."""
    return bool(pinned.owners) and "" not in pinned.unsigned and name not in pinned.unsigned


def is_approved(pinned: Pinned, peer: Peer) -> bool:
    """Return whether an owner has signed the certificate of the accepted `peer` directly, and not through a token."""
    return needs_certificate(pinned, peer.name) and not get_token_prefix_length(peer)


def is_low_order(public_key: bytes) -> bool:
    """Return whether everybody knows the shared secret for `public_key`. Like X25519, this ignores the top bit."""
    return int.from_bytes(public_key, "little") % 2**255 in _LOW_ORDER


def list_allowed_ips(pinned: Pinned, peer: Peer) -> list[Network]:
    """Return what WireGuard may send to `peer` and accept from it: its overlay address, and the accepted subnets for
    which it is the gateway. Raises Violation if it claims a subnet that isn't accepted, or not from this gateway."""
    if peer.subnets >> len(pinned.accept_routes):  # a bit is set for which there is no subnet
        raise Violation("subnet not accepted")
    subnets = [subnet for bit, subnet in enumerate(pinned.accept_routes) if peer.subnets & (1 << bit)]
    if not all(matches_name(subnet.gateways, peer.name) for subnet in subnets):
        raise Violation("subnet not accepted")
    return [ip_network(peer.overlay_addr.packed), *(subnet.network for subnet in subnets)]


def list_access_patterns(pinned: Pinned, peer: Peer) -> set[str]:
    """Return the patterns of --allow whose rights the accepted `peer` has."""
    patterns = {rule.pattern for rule in pinned.allow}  # many rules may share a long one
    return {pattern for pattern in patterns if matches_name(pattern.split("+"), peer.name)}


def matches_name(patterns: Collection[str], name: str) -> bool:
    """Return whether `name` matches one of `patterns`, or there are none. Case is ignored, and a `*` at the end of a
    pattern matches the rest of the name."""
    if not patterns:
        return True
    name = name.lower()
    return any(_matches_pattern(pattern, name) for pattern in map(str.lower, patterns))


def _matches_pattern(pattern: str, name: str) -> bool:
    if pattern.endswith("*"):
        return name.startswith(pattern[:-1])
    return name == pattern


# --- overlay addresses -----------------------------------------------------------------------------------------------


def is_local_address(around: Surroundings, address: Address, *, is_blocked: bool) -> bool:
    """Return whether `address` belongs to this host or its networks, so that no peer may have it.

    Two claims on an address are weak: a LAN, which any stranger can advertise, and another instance's blocking route.
    They count only against an address that is new to our mesh. One that `is_blocked` has had a tunnel, so it isn't new.
    """
    if address in around.used_by_other_instances or address in around.needed or address in around.addresses:
        return True
    has_weak_claim = address in around.blocked_by_other_instances or covers(around.lans, address)
    return covers(around.networks, address) or (has_weak_claim and not is_blocked)


def own_address(pinned: Pinned, attempt: int) -> Address:
    """Return this node's overlay address: the pinned one if there is one, or else the one derived for `attempt`."""
    if pinned.address is not None:
        return pinned.address
    return derive(pinned.own_range, pinned.node_name.encode("ascii"), attempt)


def possible_addresses(pinned: Pinned, around: Surroundings) -> Collection[Address]:
    """Return the overlay addresses that this node may take. Those in `around.lans` are only a last resort."""
    candidates = {own_address(pinned, attempt) for attempt in range(MAX_ATTEMPT + 1)} - around.needed
    free = {ip for ip in candidates if not is_edge(pinned.overlay_net, ip) and not covers(around.networks, ip)}
    outside_lans = {ip for ip in free if not covers(around.lans, ip)}
    return outside_lans or free


def covers(networks: Iterable[Network], address: Address) -> bool:
    return any(address in network for network in networks)


# --- endpoints -------------------------------------------------------------------------------------------------------


def _has_acceptable_endpoint(pinned: Pinned, peer: Peer) -> bool:
    """Return whether the peer's endpoint is of a kind that WireGuard may send to, whatever the host's routes are."""
    if peer.nat_port:
        return is_carried(peer) or is_nat_endpoint(pinned.overlay_net, peer.endpoint, peer.nat_port)
    return peer.endpoint == LEARNED or is_foreign_unicast(peer.endpoint)


def is_carried(peer: Peer) -> bool:
    """Return whether the endpoint may be a socket of the agent. No other endpoint on this host is allowed."""
    return is_carrier_endpoint(peer.endpoint, peer.nat_port)


def can_relay(peer: Peer) -> bool:
    """Return whether `peer` can be a relay: it isn't relayed itself, and we know its endpoint."""
    return not peer.relay_port and peer.endpoint != LEARNED


def may_use_endpoint(peer: Peer, peer_at_endpoint: Peer | None) -> bool:
    """Return whether `peer` may use its endpoint. `peer_at_endpoint` is the peer with that overlay address, if any.

    A relayed peer's endpoint must be a peer that can relay. Any other peer's endpoint must not be a peer at all. Since
    a relay is never relayed itself, the tunnels can't form a loop.
    """
    if peer_at_endpoint is None:
        return not peer.relay_port
    return bool(peer.relay_port) and can_relay(peer_at_endpoint)


# --- names -----------------------------------------------------------------------------------------------------------


def judge_name(pinned: Pinned, name: str) -> HostsVerdict:
    """Return the first reason to refuse a hosts line for the node `name`, whatever else is in the file."""
    hosts_name = add_suffix(pinned, name).lower()
    verdict = judge_host_name(hosts_name)
    if verdict is not HostsVerdict.ACCEPTED:
        return verdict

    own_name = pinned.node_name.lower()
    own_short_name, _, _ = own_name.partition(".")
    if hosts_name in (own_short_name, add_suffix(pinned, own_name).lower()):
        return HostsVerdict.OWN_NAME
    is_in_our_domain = is_in_domain(hosts_name, pinned.hosts_suffix, pinned.node_name)
    return HostsVerdict.ACCEPTED if is_in_our_domain else HostsVerdict.OTHER_DOMAIN


def find_own_hosts_name(pinned: Pinned) -> str:
    """Return the name for this node's own line in the hosts file, or "" if it gets none.

    The node gets a line only if a suffix is pinned, and its name in the hosts file ends with that suffix. A name
    without it is the host's own, and like the Go wesher, we leave it to the operator what that resolves to.
    """
    hosts_name = add_suffix(pinned, pinned.node_name)
    has_suffix = pinned.hosts_suffix and is_in_domain(hosts_name.lower(), pinned.hosts_suffix, pinned.node_name)
    if has_suffix and judge_host_name(hosts_name) is HostsVerdict.ACCEPTED:
        return hosts_name
    return ""


def judge_host_name(name: str) -> HostsVerdict:
    """Return the first reason why no hosts file should have a line for `name`."""
    if not name.isascii() or not is_host_name(name.lower()):
        return HostsVerdict.NOT_A_HOST_NAME
    if is_address_literal(name.lower()):
        return HostsVerdict.ADDRESS_LITERAL
    return HostsVerdict.RESERVED if is_reserved_name(name.lower()) else HostsVerdict.ACCEPTED


def add_suffix(pinned: Pinned, name: str) -> str:
    """Return the name that the node `name` has in the hosts file: with a suffix, `a` becomes `a.suffix`."""
    return f"{name}.{pinned.hosts_suffix}" if pinned.hosts_suffix and "." not in name else name
