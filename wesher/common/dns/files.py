"""What this host's files say about names: the helper's lines in a hosts file, and the DNS servers to ask."""

from __future__ import annotations

import glob
import re
from contextlib import suppress
from ipaddress import ip_address
from typing import Final, NamedTuple

from privhelper.bounds import Address
from wesher.common.config.options import DNS_PORT
from wesher.common.host.files import read_text

RESOLV_CONF: Final = "/etc/resolv.conf"

_MAX_RESOLVERS: Final = 3  # as in resolv.conf(5)

_UPSTREAM_FILES: Final = (
    *("/run/systemd/resolve/resolv.conf", "/run/NetworkManager/no-stub-resolv.conf", "/run/dnsmasq/resolv.conf"),
    *("/etc/dnsmasq.conf", "/etc/dnsmasq.d/*", "/etc/pihole/dnsmasq.conf"),
)
"""Where the usual resolvers on a host list the servers that they ask in turn."""

_DNSMASQ_SERVER: Final = re.compile(r"^server=([\dA-Fa-f.:]+)(?:#(\d+))?[ \t]*$", re.MULTILINE)


class Resolver(NamedTuple):
    """A DNS server. A link-local `address` includes its interface, as in `fe80::1%eth0`. With a `source`, queries
    are sent from that address or not at all."""

    address: str
    port: int = DNS_PORT
    source: str = ""


def parse_hosts(text: str, interface: str) -> dict[str, Address]:
    """Return the names that the helper of `interface` has written into a hosts file, and none of the other lines."""
    nodes = {}
    for line in text.split("\n"):
        if line.endswith(f"\t# ! managed automatically by wesher interface {interface}"):
            with suppress(ValueError):  # the helper has disabled the line with a `#`
                address, name, _ = line.split("\t")
                nodes[name.lower()] = ip_address(address)
    return nodes


def find_own_line(host: str, interface: str) -> Address | None:
    """Return the address that the helper of `interface` has written for `host`, if it has."""
    with suppress(OSError):
        return parse_hosts(read_text("/etc/hosts"), interface).get(host.lower())
    return None


def read_resolvers() -> list[Resolver]:
    """Return this host's DNS servers, such as the stub of systemd-resolved. Raises OSError if resolv.conf exists but
    can't be read."""
    resolvers = read_nameservers(RESOLV_CONF)
    if not resolvers:
        return [Resolver("127.0.0.1")]
    return resolvers[:_MAX_RESOLVERS]


def read_upstreams(*, may_list_directories: bool = True) -> list[Resolver]:
    """Return the servers behind the resolver on this host, as far as we may read its files."""
    upstreams = []
    for pattern in _UPSTREAM_FILES:
        read_servers = read_nameservers if pattern.endswith("resolv.conf") else _read_dnsmasq_servers
        paths = sorted(glob.glob(pattern)) if may_list_directories else [pattern]
        for path in paths:
            with suppress(OSError):
                upstreams += read_servers(path)
    return upstreams[:_MAX_RESOLVERS]


def _read_dnsmasq_servers(path: str) -> list[Resolver]:
    return [Resolver(address, int(port or DNS_PORT)) for address, port in _DNSMASQ_SERVER.findall(read_text(path))]


def read_nameservers(path: str) -> list[Resolver]:
    """Return all servers in a resolv.conf. Raises OSError if it exists but can't be read."""
    return [Resolver(address) for address, *_ in read_resolv_conf(path, "nameserver")]


def read_resolv_conf(path: str, *keywords: str) -> list[list[str]]:
    """Return the values in each line that begins with one of `keywords`, and has any. Raises OSError."""
    lines = [re.sub("[#;].*", "", line).split() for line in read_text(path).splitlines()]
    return [fields[1:] for fields in lines if len(fields) > 1 and fields[0] in keywords]
