"""What this host's files say about names: the helper's lines in a hosts file, and the DNS servers to ask."""

from __future__ import annotations

import glob
import re
from contextlib import suppress
from ipaddress import ip_address
from typing import Final, NamedTuple

from privhelper.addressing import Address
from wesher.common.config.options import DNS_PORT
from wesher.common.host.files import read_text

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


def parse_hosts(text: str, interface: str) -> dict[str, Address]:
    """Return the nodes that the helper of `interface` has written into a hosts file, and none of the other lines."""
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
    resolvers = _read_servers("/etc/resolv.conf", _NAMESERVER)
    if not resolvers:
        return [Resolver("127.0.0.1")]
    return resolvers[:_MAX_RESOLVERS]


def read_upstreams(*, may_list_directories: bool = True) -> list[Resolver]:
    """Return the servers behind the resolver on this host, as far as we may read its files."""
    upstreams = []
    for path_pattern, line_pattern in _UPSTREAM_FILES.items():
        paths = sorted(glob.glob(path_pattern)) if may_list_directories else [path_pattern]
        for path in paths:
            with suppress(OSError):
                upstreams += _read_servers(path, line_pattern)
    return upstreams[:_MAX_RESOLVERS]


def _read_servers(path: str, line_pattern: re.Pattern[str]) -> list[Resolver]:
    """Return the servers in a file. The two groups of `line_pattern` are an address and a port, which may be empty."""
    return [Resolver(address, int(port or DNS_PORT)) for address, port in line_pattern.findall(read_text(path))]
