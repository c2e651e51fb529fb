"""Finding a contact whose name wesher itself has put into the hosts file.

That line points to the node's overlay address, and stays while the node is away. To find the node again, we need what
the DNS says. The C library would stop at the hosts file, and so would a resolver on this host, such as
systemd-resolved, so we ask the servers behind it.
"""

from __future__ import annotations

import re
import secrets
import socket
from contextlib import suppress

from privhelper.addressing import Address
from wesher.common.dns import files
from wesher.common.dns.messages import encode_query, parse_query
from wesher.common.dns.transport import ask_in_turn
from wesher.common.host.files import read_text


def ask_name_servers(host: str, *, ignored: Address) -> list[Address]:
    """Return the addresses that the DNS has for `host`, other than `ignored`. This blocks while the servers answer."""
    with suppress(OSError):
        upstreams = files.read_upstreams(may_list_directories=False)  # which the agent's sandbox forbids
        resolvers = [*dict.fromkeys([*upstreams, *files.read_resolvers()])]
        for name in _expand(host):
            answers = [_ask(resolvers, name, version) for version in (4, 6)]
            if found := [address for answer in answers for address in answer if address != ignored]:
                return found
    return []


def _expand(host: str) -> list[str]:
    """Return the names to try in turn, as resolv.conf(5) has it with the default `ndots`."""
    *_, search = ["", *re.findall(r"^(?:search|domain)[ \t]+([^;#\n]*)", read_text("/etc/resolv.conf"), re.MULTILINE)]
    domains = [domain.strip(".") for domain in search.split()] or [socket.gethostname().partition(".")[2]]
    qualified = [f"{host}.{domain}" for domain in domains if domain and domain.isascii()]
    return [host, *qualified] if "." in host else [*qualified, host]


def _ask(resolvers: list[files.Resolver], name: str, version: int) -> list[Address]:
    """Raises TimeoutError if no server responds, since the other names would fare no better."""
    message = encode_query(name, version, secrets.randbits(16))
    query = parse_query(message)
    if query is None:  # the name is too long
        return []
    response = ask_in_turn(query, message, socket.SOCK_DGRAM, resolvers, lambda one: not one.is_failure)
    if response is None and version == 4:
        raise TimeoutError
    return [] if response is None else list(response.addresses)
