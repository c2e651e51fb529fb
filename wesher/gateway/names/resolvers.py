"""Pass a guest's query on to this host's resolvers, and keep from the guest what is only true on this host.

A resolver on the host, such as systemd-resolved or dnsmasq, answers from /etc/hosts and the host name before it asks
anybody. On Debian, that makes the node's own name 127.0.1.1, even if it is also the name of a public website. For such
names, we ask the servers behind that resolver. For all others we don't, because it may be blocking them on purpose.

/etc/hosts also has the nodes. If the public knows one by its full name, the guest has been using that without its
tunnel, and may have no right to the same service through the mesh. So it gets the public address.

A name in a domain of --split-dns goes to that domain's resolvers and to no other, if the guest's tunnel leads to their
subnet. For any other guest, it is an ordinary name.
"""

from __future__ import annotations

import socket
from collections.abc import Collection, Sequence
from typing import Final

from privhelper.bounds import Address, Network
from wesher.common.config.names import find_split_domain
from wesher.common.dns import files
from wesher.common.dns.messages import Query, Response
from wesher.common.dns.transport import ask_in_turn
from wesher.gateway.names import sources
from wesher.gateway.names.answers import Directory, encode_addresses, encode_failure, is_host_only
from wesher.warden.rules import covers

_RESOLVED_STUBS: Final = ("127.0.0.53", "127.0.0.54")


def resolve(
    query: Query, message: bytes, kind: socket.SocketKind, reach: Collection[Network], directory: Directory
) -> bytes:
    """Ask this host's resolvers, and return the response for a guest that may reach the networks in `reach`.

    `message` is the guest's query as it arrived, and `query` is its parsed form. For a name or a CNAME of one of the
    nodes in the `directory`, the answer of public DNS is preferred.

    The resolvers are asked over the same `kind` of socket as the guest has used, so a truncated answer makes the guest
    itself switch to TCP. Raises OSError if this host's files or addresses can't be read.
    """
    address = directory.find(query.name, reach)
    if address is not None:
        return _find_public(query, message, kind, directory) or encode_addresses(query, [address])

    if split_resolvers := directory.list_split_resolvers(query.name, reach):
        return _ask_subnet(query, message, kind, split_resolvers, directory)

    resolvers = files.read_resolvers()
    if find_split_domain(directory.split_domains, query.name):  # systemd-resolved would ask the subnet all the same
        others = [resolver for resolver in resolvers if resolver.address not in _RESOLVED_STUBS]
        resolvers = others or files.read_upstreams()
    response = ask_in_turn(query, message, kind, resolvers, _is_success)
    if response is None:
        return encode_failure(query)
    if response.has_alias and _leads_to_node(response, directory):  # it may have followed a CNAME into /etc/hosts
        public_message = _find_public(query, message, kind, directory)
        return public_message or response.message

    return _replace_host_only_addresses(query, message, kind, response, resolvers=resolvers, reach=reach)


def _ask_subnet(
    query: Query, message: bytes, kind: socket.SocketKind, addresses: Sequence[Address], directory: Directory
) -> bytes:
    """Return the response of the resolvers at `addresses`, which are in a subnet, or a failure if none gives one."""
    resolvers = []
    for address in addresses:
        if covers(directory.direct_subnets, address):
            resolvers.append(files.Resolver(str(address)))
        elif directory.overlay_address is not None:
            # From any other source, the query could go to a local resolver that has the same address.
            resolvers.append(files.Resolver(str(address), source=str(directory.overlay_address)))

    response = ask_in_turn(query, message, kind, resolvers, _is_success)
    if response is None:
        return encode_failure(query)
    if _has_host_only_address(response, unreachable=()):
        return _encode_usable_addresses(query, response, unreachable=())
    return response.message


def _replace_host_only_addresses(
    query: Query,
    message: bytes,
    kind: socket.SocketKind,
    response: Response,
    *,
    resolvers: Sequence[files.Resolver],
    reach: Collection[Network],
) -> bytes:
    """Return the `response` of the `resolvers`, or a better one if it has a *host-only* address.

    Such an address would lead the guest to itself or nowhere. It is a loopback or link-local address, or a private
    address of this host outside the guest's `reach`.
    """
    unreachable = _list_unreachable_addresses(response, reach)  # this host's addresses outside `reach`
    if not _has_host_only_address(response, unreachable):
        return response.message

    may_be_from_hosts_file = response.has_alias or sources.is_local_name(query.name)
    if not may_be_from_hosts_file:
        # The address comes from DNS, perhaps to block the name on purpose, so don't ask another server. Only remove
        # loopback and link-local addresses; this host's private ones stay.
        return _encode_usable_addresses(query, response, unreachable=())

    def is_usable(candidate: Response) -> bool:
        return _is_success(candidate) and not _has_host_only_address(candidate, unreachable)

    # The address may come from /etc/hosts, which is only true on this host. Ask again, starting with the servers that
    # the resolvers forward to. If none has a usable answer, remove the host-only addresses from the first response.
    servers = list(dict.fromkeys([*files.read_upstreams(), *resolvers]))
    second_response = ask_in_turn(query, message, kind, servers, is_usable)
    if second_response is not None and is_usable(second_response):
        return second_response.message
    return _encode_usable_addresses(query, response, unreachable)


def _is_success(response: Response) -> bool:
    return not response.is_failure


def _list_unreachable_addresses(response: Response, reach: Collection[Network]) -> list[Address]:
    """Return this host's addresses outside the guest's `reach`. They don't matter, and so aren't read, if the
    `response` has only public addresses."""
    if all(address.is_global for address in response.addresses):
        return []

    unreachable = []
    for address in sources.read_own_addresses():
        if not any(address in network for network in reach):
            unreachable.append(address)
    return unreachable


def _has_host_only_address(response: Response, unreachable: Collection[Address]) -> bool:
    return any(is_host_only(address, unreachable) for address in response.addresses)


def _encode_usable_addresses(query: Query, response: Response, unreachable: Collection[Address]) -> bytes:
    """Return a response with those addresses of `response` that mean something outside this host."""
    usable = [address for address in response.addresses if not is_host_only(address, unreachable)]
    return encode_addresses(query, usable)


def _find_public(query: Query, message: bytes, kind: socket.SocketKind, directory: Directory) -> bytes | None:
    """Return the response that the public gets for a name of one of the nodes, or None if the name isn't public.

    A name that merely has no address of this type is public. Raises OSError if the resolvers' files can't be read.
    """
    servers = list(dict.fromkeys([*files.read_upstreams(), *files.read_resolvers()]))
    response = ask_in_turn(query, message, kind, servers, _is_success)
    if response is None or response.is_failure or response.is_unknown_name:
        return None
    if _leads_to_node(response, directory) or not all(address.is_global for address in response.addresses):
        return None
    return response.message


def _leads_to_node(response: Response, directory: Directory) -> bool:
    return not set(response.addresses).isdisjoint(directory.names.values())
