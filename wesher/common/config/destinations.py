"""Where the options make the agent open TCP connections, besides to a DNS server.

Both layers of its sandbox are built from this list: Landlock's rules for ports, and the egress table.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from ipaddress import IPv4Address, IPv6Address, ip_address
from typing import NamedTuple

from privhelper.bounds import Address
from wesher.common.config.options import Contact, Route


class Destination(NamedTuple):
    """A `port` at `address`, which is None if only gossip or the DNS can tell. A health check may be anywhere, while
    a contact is on this host only if it has a loopback address."""

    port: int
    address: Address | None = None
    is_health_check: bool = False

    def __str__(self) -> str:
        return f"{self.address or '*'} {self.port}"


def list_destinations(cluster_port: int, join: Iterable[Contact], routes: Iterable[Route]) -> list[Destination]:
    """Return, without duplicates, the cluster port, the contacts that have another port, and the health checks."""
    destinations = [Destination(cluster_port)]
    for host, port in join:
        if port not in (0, cluster_port):
            destinations += [Destination(port, address) for address in _locate(host)]
    for route in routes:
        if route.address:
            destinations.append(Destination(route.port, route.address, is_health_check=True))
    return list(dict.fromkeys(destinations))


def _locate(host: str) -> list[Address | None]:
    """Return the addresses of `host`, or [None] if only the DNS can tell."""
    if host == "localhost":
        return [IPv4Address("127.0.0.1"), IPv6Address("::1")]
    with suppress(ValueError):
        return [ip_address(host)]
    return [None]
