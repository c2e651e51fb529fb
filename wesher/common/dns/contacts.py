"""Finding a contact whose name wesher itself has put into the hosts file.

That line points to the node's overlay address, and stays while the node is away. To find the node again, we need what
the DNS says. The C library would stop at the hosts file, and so would a resolver on this host, such as
systemd-resolved, so we ask the servers behind it. The same goes for a name in a domain of --split-dns, which
systemd-resolved would look up through the very mesh that we are trying to reach.
"""

from __future__ import annotations

import secrets
import socket
from contextlib import suppress

from privhelper.bounds import Address
from wesher.common.dns import files
from wesher.common.dns.messages import encode_query, parse_query
from wesher.common.dns.transport import ask_in_turn


class _NoResponse(TimeoutError):
    """No resolver has responded to a query."""


def ask_name_servers(host: str, *, ignored: Address | None) -> list[Address]:
    """Return the addresses that the DNS has for `host`, other than `ignored`. This blocks while the servers answer."""
    with suppress(OSError):
        upstreams = files.read_upstreams(may_list_directories=False)  # which the agent's sandbox forbids
        resolvers = list(dict.fromkeys(upstreams + files.read_resolvers()))
        for name in _expand(host):
            # If the first query times out, that ends the whole search, since other names would fare no better.
            answers = _ask(resolvers, name, version=4)
            with suppress(_NoResponse):
                answers += _ask(resolvers, name, version=6)
            addresses = [address for address in answers if address != ignored]
            if addresses:
                return addresses
    return []


def _expand(host: str) -> list[str]:
    """Return the names to try in turn, as resolv.conf(5) has it with the default `ndots`."""
    qualified_names = [f"{host}.{domain}" for domain in _read_search_domains() if domain and domain.isascii()]
    if "." in host:
        return [host, *qualified_names]
    return [*qualified_names, host]


def _read_search_domains() -> list[str]:
    """Return the domains in the last `search` or `domain` line of resolv.conf, or else that of this host's name."""
    lines = files.read_resolv_conf(files.RESOLV_CONF, "search", "domain")
    if lines:
        return [domain.strip(".") for domain in lines[-1]]
    _, _, host_domain = socket.gethostname().partition(".")
    return [host_domain]


def _ask(resolvers: list[files.Resolver], name: str, version: int) -> list[Address]:
    """Return the addresses of this IP version that the `resolvers` have for `name`. Raises _NoResponse if none of
    them responds."""
    message = encode_query(name, version, secrets.randbits(16))
    query = parse_query(message)
    if query is None:  # the name is too long
        return []

    response = ask_in_turn(query, message, socket.SOCK_DGRAM, resolvers, lambda candidate: not candidate.is_failure)
    if response is None:
        raise _NoResponse
    return list(response.addresses)
