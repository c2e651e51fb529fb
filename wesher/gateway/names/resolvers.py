"""Pass a guest's query on to this host's resolvers, and keep from the guest what is only true on this host.

A resolver on the host, such as systemd-resolved or dnsmasq, answers from /etc/hosts and the host name before it asks
anybody. On Debian, that makes the node's own name 127.0.1.1, even if it is also the name of a public website. For such
names, we ask the servers behind that resolver. For all others we don't, because it may be blocking them on purpose.

/etc/hosts also has the nodes. If the public knows one by its full name, the guest has been using that without its
tunnel, and may have no right to the same service through the mesh. So it gets the public address.
"""

from __future__ import annotations

import socket
from collections.abc import Collection
from functools import partial

from privhelper.addressing import Network
from wesher.common.dns import files
from wesher.common.dns.messages import Query, Response
from wesher.common.dns.transport import ask_in_turn
from wesher.gateway.names import sources
from wesher.gateway.names.answers import Names, encode_addresses, encode_failure, is_host_only


def resolve(query: Query, message: bytes, kind: socket.SocketKind, reach: Collection[Network], nodes: Names) -> bytes:
    """Return the response to `message` for a guest that may reach `reach`. The resolvers are asked the way the guest
    has asked, so a truncated answer makes the guest itself switch to TCP. Raises OSError."""
    if query.name in nodes:
        return _find_public(query, message, kind, nodes) or encode_addresses(query, [nodes[query.name]])

    ask = partial(ask_in_turn, query, message, kind)
    resolvers = files.read_resolvers()
    response = ask(resolvers, lambda one: not one.is_failure)
    if response is None:
        return encode_failure(query)
    if response.has_alias and _leads_to_node(response, nodes):  # the resolver may have followed it into /etc/hosts
        return _find_public(query, message, kind, nodes) or response.message

    own = sources.read_own_addresses() if any(not one.is_global for one in response.addresses) else ()
    unreachable = [address for address in own if not any(address in network for network in reach)]
    if not any(is_host_only(address, unreachable) for address in response.addresses):
        return response.message
    if not response.has_alias and not sources.is_local_name(query.name):
        usable = [address for address in response.addresses if not is_host_only(address)]
        return encode_addresses(query, usable)

    def is_usable(other: Response) -> bool:
        return not other.is_failure and not any(is_host_only(address, unreachable) for address in other.addresses)

    second = ask([*dict.fromkeys([*files.read_upstreams(), *resolvers])], is_usable)
    if second is not None and is_usable(second):
        return second.message
    return encode_addresses(query, [one for one in response.addresses if not is_host_only(one, unreachable)])


def _find_public(query: Query, message: bytes, kind: socket.SocketKind, nodes: Names) -> bytes | None:
    """Return the response that the public gets for a name of one of the `nodes`, or None if the name isn't public.

    A name that merely has no address of this type is public. Raises OSError.
    """
    servers = list(dict.fromkeys([*files.read_upstreams(), *files.read_resolvers()]))
    response = ask_in_turn(query, message, kind, servers, lambda candidate: not candidate.is_failure)
    if response is None or response.is_failure or response.is_unknown_name:
        return None
    if _leads_to_node(response, nodes) or not all(address.is_global for address in response.addresses):
        return None
    return response.message


def _leads_to_node(response: Response, nodes: Names) -> bool:
    return not set(response.addresses).isdisjoint(nodes.values())
