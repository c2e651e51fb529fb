"""Decide what to do with a guest's DNS query (RFC 1035): answer it here, or leave it to this host's resolvers."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from ipaddress import ip_address
from typing import Final

from dns import rcode, rdataclass, rdatatype

from privhelper.bounds import Address, Network
from wesher.common.config.guests import DOMAIN
from wesher.common.config.names import SplitDomain, find_split_domain, get_first_label, is_in_domain
from wesher.common.dns.messages import ADDRESS_TYPES, Query, encode_pointer, encode_response
from wesher.warden.options import Alias
from wesher.warden.rules import covers

_MAX_ADDRESSES: Final = 8  # with the longest name, as many fit into the 512 bytes that every client accepts
_BULK_TYPES: Final = range(251, 256)  # IXFR, AXFR, MAILB, MAILA and ANY

_RESOLVER_ZONE: Final = "resolver.arpa"
_LOCAL_ZONES: Final = (DOMAIN, _RESOLVER_ZONE, "in-addr.arpa", "ip6.arpa")

Names = Mapping[str, Address]
"""Addresses by name, in lower case and without a final dot."""


@dataclass(frozen=True)
class Directory:
    """What the server knows about one mesh.

    `names` has the nodes and the aliases, in all their spellings. `overlay_address` is this node's, if it has one, and
    `direct_subnets` are those that it reaches without a tunnel.
    """

    names: Names
    aliases: Sequence[Alias] = ()
    split_domains: Sequence[SplitDomain] = ()
    overlay_address: Address | None = None
    direct_subnets: Sequence[Network] = ()

    @cached_property
    def pointers(self) -> Mapping[str, str]:
        """The result of each reverse lookup: a node's own name in our domain, or else the address's first alias."""
        alias_names = dict.fromkeys(f"{alias.name}.{DOMAIN}" for alias in self.aliases)
        node_names = [name for name in self.names if name == f"{get_first_label(name)}.{DOMAIN}"]
        pointers: dict[str, str] = {}
        for name in (*(name for name in node_names if name not in alias_names), *alias_names):
            if name in self.names:
                pointers.setdefault(self.names[name].reverse_pointer, name)
        return pointers

    @cached_property
    def subnet_hosts(self) -> Collection[Address]:
        return {alias.address for alias in self.aliases if alias.address}

    def find(self, name: str, reach: Collection[Network]) -> Address | None:
        """Return the address of a name for a guest with routes to the networks in `reach`, or None.

        A host in any other subnet has no name. The guest would look for its address in its own network, unencrypted.
        """
        address = self.names.get(name)
        if address in self.subnet_hosts and address is not None and not covers(reach, address):
            return None
        return address

    def list_split_resolvers(self, name: str, reach: Collection[Network]) -> list[Address]:
        """Return the resolvers of the split domain that `name` is in, as far as they are in the guest's `reach`."""
        split = find_split_domain(self.split_domains, name)
        if split is None:
            return []
        return [address for address in split.resolvers if covers(reach, address)]


def add_short_names(nodes: Names) -> Names:
    """Also list each node as `db1` and `db1.mesh`, whatever domain its name has. If several have the same first label,
    the one with the fewest labels gets these, and a node's full name always stays its own."""
    names = dict(nodes)
    for name in sorted(nodes, key=lambda name: (name.count("."), name)):
        label, _, _ = name.partition(".")
        for short_name in (label, f"{label}.{DOMAIN}"):
            names.setdefault(short_name, nodes[name])
    return names


def answer(
    query: Query, directory: Directory, reach: Collection[Network] = (), *, has_exit: bool = False
) -> bytes | None:
    """Return the response to a guest's query, or None if the query must be passed on to this host's resolvers.

    `reach` has the networks that the guest's tunnel leads to, and `has_exit` means that it reaches the Internet through
    this host. A node's full name, such as `mail.example.com`, is passed on, because public DNS may know it too.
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

    # Only pass on the reverse lookup of a private address if it goes to a subnet's resolver. systemd-resolved and
    # dnsmasq would answer it from the operator's own lines in /etc/hosts.
    if query.type == rdatatype.PTR and query.name.endswith((".arpa", ".ip6.int")):
        name = directory.pointers.get(query.name)
        if name is not None and directory.find(name, reach) is not None:
            return encode_pointer(query, name)
        if not _is_public_pointer(query.name) and not directory.list_split_resolvers(query.name, reach):
            return encode_response(query, rcode.NXDOMAIN, zone=zone)

    # Answer for our domain, `mesh`, here. Passing such a query on would tell strangers about the nodes.
    is_in_our_domain = query.name.endswith(f".{DOMAIN}")
    has_no_domain = "." not in query.name
    address = directory.find(query.name, reach)
    if address is not None and (is_in_our_domain or has_no_domain):
        return encode_addresses(query, [address])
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
        if is_in_domain(name, zone):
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
