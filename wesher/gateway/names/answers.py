"""Decide what to do with a guest's DNS query (RFC 1035): answer it here, or leave it to this host's resolvers."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from ipaddress import ip_address
from typing import Final

from dns import rcode, rdataclass, rdatatype

from privhelper.addressing import Address
from wesher.common.config.guests import DOMAIN
from wesher.common.dns.messages import ADDRESS_TYPES, Query, encode_response

_MAX_ADDRESSES: Final = 8  # with the longest name, as many fit into the 512 bytes that every client accepts
_BULK_TYPES: Final = range(251, 256)  # IXFR, AXFR, MAILB, MAILA and ANY

_RESOLVER_ZONE: Final = "resolver.arpa"
_LOCAL_ZONES: Final = (DOMAIN, _RESOLVER_ZONE, "in-addr.arpa", "ip6.arpa")

Names = Mapping[str, Address]
"""Overlay addresses by name, in lower case and without a final dot."""


def add_aliases(nodes: Names) -> Names:
    """Also list each node as `db1` and `db1.mesh`, whatever domain its name has. If several have the same first label,
    the one with the fewest labels gets these, and a node's full name always stays its own."""
    names = dict(nodes)
    for name in sorted(nodes, key=lambda name: (name.count("."), name)):
        label, _, _ = name.partition(".")
        for alias in (label, f"{label}.{DOMAIN}"):
            names.setdefault(alias, nodes[name])
    return names


def answer(query: Query, names: Names, *, has_exit: bool = False) -> bytes | None:
    """Return the response to a guest's query, or None if the query must be passed on to this host's resolvers.

    `names` are the nodes' names, and `has_exit` means that the guest reaches the Internet through this host. A node's
    full name, such as `mail.example.com`, is passed on, because public DNS may know it too.
    """
    if query.error:
        return encode_response(query, query.error)

    # Refuse bulk queries such as zone transfers. A resolver might allow one that seems to come from this host.
    if query.class_ != rdataclass.IN or query.type in _BULK_TYPES:
        return encode_response(query, rcode.REFUSED)

    # A resolver would advertise its encrypted service, and the guest would switch to one that doesn't know the nodes
    # (RFC 9462, section 6.1).
    zone = _find_zone(query.name)
    if zone == _RESOLVER_ZONE:
        return encode_response(query, zone=zone)

    # Don't pass on the reverse lookup of a private address. systemd-resolved and dnsmasq would answer it from the
    # operator's own lines in /etc/hosts.
    is_reverse_lookup = query.type == rdatatype.PTR and query.name.endswith((".arpa", ".ip6.int"))
    if is_reverse_lookup and not _is_public_pointer(query.name):
        return encode_response(query, rcode.NXDOMAIN, zone=zone)

    # Answer for our domain, `mesh`, here. Passing such a query on would tell strangers about the nodes.
    is_in_our_domain = query.name.endswith(f".{DOMAIN}")
    has_no_domain = "." not in query.name
    if query.name in names and (is_in_our_domain or has_no_domain):
        return encode_addresses(query, [names[query.name]])
    if query.name == DOMAIN:  # the domain itself exists, but has no records
        return encode_response(query, zone=zone)
    if is_in_our_domain:
        return encode_response(query, rcode.NXDOMAIN, zone=zone)

    # The resolvers would also take the address of a name without a domain from /etc/hosts.
    if has_no_domain and query.type in ADDRESS_TYPES.values():
        return encode_response(query, rcode.NXDOMAIN, zone=zone)

    # Give a guest with an exit no IPv6 addresses. Its tunnel swallows IPv6 without an error, so a program that tries
    # addresses in turn would wait two minutes for each.
    if has_exit and query.type == rdatatype.AAAA:
        return encode_addresses(query, [])
    return None


def _find_zone(name: str) -> str:
    """Return the zone in whose name this server answers for `name`. For any other name, that is the root, ""."""
    for zone in _LOCAL_ZONES:
        if f".{name}".endswith(f".{zone}"):
            return zone
    return ""


def _is_public_pointer(name: str) -> bool:
    """Return whether this is the reverse name of a public address, in its usual spelling. Resolvers accept others."""
    labels = name.split(".")[:-2]  # without a suffix such as in-addr.arpa
    labels.reverse()
    try:
        if name.endswith(".in-addr.arpa"):
            address = ip_address(".".join(labels))
        else:
            address = ip_address(int("".join(labels), 16))
    except ValueError:
        return False
    return address.is_global and address.reverse_pointer == name


def is_host_only(address: Address, unreachable: Collection[Address] = ()) -> bool:
    """Return whether the address would lead a guest to itself or nowhere. `unreachable` are this host's addresses
    outside the guest's reach. 0.0.0.0 doesn't count: it is how a blocked name looks from everywhere."""
    return address.is_loopback or address.is_link_local or (address in unreachable and not address.is_global)


def encode_addresses(query: Query, addresses: Sequence[Address]) -> bytes:
    """Return a response with those of `addresses` that are of the type asked for, which may be none."""
    fitting = [address for address in addresses if ADDRESS_TYPES[address.version] == query.type]
    return encode_response(query, addresses=fitting[:_MAX_ADDRESSES], zone=_find_zone(query.name))


def encode_failure(query: Query) -> bytes:
    """Return the response for when no resolver has answered."""
    return encode_response(query, rcode.SERVFAIL)
