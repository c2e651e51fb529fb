"""The name server's data sources: the nodes' names, this host's own names and addresses, and its resolvers."""

from __future__ import annotations

import glob
import re
import socket
from contextlib import closing, suppress
from typing import Final, NamedTuple

from privhelper.addressing import Address
from privhelper.netlink import Netlink, connect
from privhelper.rtnetlink import read_addresses
from wesher.gateway.names.answers import Names, add_aliases, parse_hosts
from wesher.host.files import read_text
from wesher.host.running_helper import find_helper, list_hosts_files
from wesher.options import DNS_PORT

_MAX_RESOLVERS: Final = 3  # as in resolv.conf(5)

_NAMESERVER: Final = re.compile(r"^nameserver[ \t]+([^\s;#]+)()", re.MULTILINE)
_DNSMASQ_SERVER: Final = re.compile(r"^server=([\dA-Fa-f.:]+)(?:#(\d+))?[ \t]*$", re.MULTILINE)
_UPSTREAM_FILES: Final = {
    "/run/systemd/resolve/resolv.conf": _NAMESERVER,
    "/run/NetworkManager/no-stub-resolv.conf": _NAMESERVER,
    "/run/dnsmasq/resolv.conf": _NAMESERVER,
    "/etc/dnsmasq.conf": _DNSMASQ_SERVER,
    "/etc/dnsmasq.d/*": _DNSMASQ_SERVER,
    "/etc/pihole/dnsmasq.conf": _DNSMASQ_SERVER,
}
"""Where the usual resolvers on a host list the servers that they ask in turn."""


class Resolver(NamedTuple):
    """A DNS server. A link-local `address` includes its interface, as in `fe80::1%eth0`."""

    address: str
    port: int = DNS_PORT


def read_names(interface: str) -> Names:
    """Return the names of the mesh on `interface`. What cannot be read at the moment is left out."""
    nodes: dict[str, Address] = {}
    for path in list_hosts_files(interface):
        with suppress(OSError):
            nodes |= parse_hosts(read_text(path), interface)
    with suppress(OSError):
        nodes |= _read_own_name(interface)
    return add_aliases(nodes)


def _read_own_name(interface: str) -> Names:
    """Return this node, which has a line in its own hosts file only with a suffix. Raises OSError."""
    if (helper := find_helper(interface)) is None:
        return {}
    name, suffix = helper.settings.get("node-name", ""), helper.settings.get("hosts-suffix", "")
    full_name = f"{name}.{suffix}" if suffix and "." not in name else name
    link = socket.if_nametoindex(interface)
    with closing(Netlink(connect(socket.NETLINK_ROUTE))) as routing:
        own = [one.local for one in read_addresses(routing) if one.index == link and not one.local.is_link_local]
    return {full_name.lower(): own[0]} if own else {}


def read_own_addresses() -> set[Address]:
    """Raises OSError."""
    with closing(Netlink(connect(socket.NETLINK_ROUTE))) as routing:
        return {one.local for one in read_addresses(routing)}


def is_local_name(name: str) -> bool:
    """Return whether a resolver on this host could know `name` from the host name or /etc/hosts, perhaps by adding its
    own domain. Raises OSError."""
    known = [socket.gethostname(), *re.sub("#.*", "", read_text("/etc/hosts")).split()]
    return not {name, name.partition(".")[0]}.isdisjoint(map(str.lower, known))


def read_resolvers() -> list[Resolver]:
    """Return this host's DNS servers, such as the stub of systemd-resolved. Raises OSError."""
    return _read_servers("/etc/resolv.conf", _NAMESERVER)[:_MAX_RESOLVERS] or [Resolver("127.0.0.1")]


def read_upstreams(*, may_list_directories: bool = True) -> list[Resolver]:
    """Return the servers behind the resolver on this host, as far as we may read its files."""
    found = []
    for pattern, line in _UPSTREAM_FILES.items():
        for path in sorted(glob.glob(pattern)) if may_list_directories else [pattern]:
            with suppress(OSError):
                found += _read_servers(path, line)
    return found[:_MAX_RESOLVERS]


def _read_servers(path: str, line: re.Pattern[str]) -> list[Resolver]:
    return [Resolver(address, int(port or DNS_PORT)) for address, port in line.findall(read_text(path))]
