"""The endpoints of nodes, and what an address says about where a node is."""

from ipaddress import IPv4Address, IPv4Network, IPv6Address, ip_address
from typing import Final, NamedTuple

from wesher.common.caches import cache_per_node

_CGNAT_NETWORK: Final = IPv4Network("100.64.0.0/10")
"""Carrier-grade NAT (RFC 6890). To Python it is neither private nor global; to the Go wesher it is not public."""


class Endpoint(NamedTuple):
    """The IP address and port of a node, as sockets need them."""

    ip: IPv4Address | IPv6Address
    port: int

    def __str__(self) -> str:
        return f"[{self.ip}]:{self.port}" if self.ip.version == 6 else f"{self.ip}:{self.port}"


def make_endpoint(addr: bytes, port: int) -> Endpoint:
    """Return the endpoint for a 4- or 16-byte address. Both forms of an IPv4 address yield the same endpoint, but Go
    nodes treat them as different addresses, so compare members by `addr`."""
    return Endpoint(_read_address(addr), port)


@cache_per_node  # without the port, or every accepted connection would add an entry
def _read_address(addr: bytes) -> IPv4Address | IPv6Address:
    ip = ip_address(addr)
    mapped = ip.ipv4_mapped if isinstance(ip, IPv6Address) else None
    return mapped or ip


def is_private(address: IPv4Address | IPv6Address) -> bool:
    """Return whether only hosts of the same network can reach the address."""
    return address.is_private or (address.version == 4 and address in _CGNAT_NETWORK)


def is_same_link(first: IPv4Address | IPv6Address, second: IPv4Address | IPv6Address) -> bool:
    """Return whether both addresses are in one /24 (IPv4) or /64 (IPv6), and so probably on one link."""
    if first.version != second.version:
        return False
    host_bits = 8 if first.version == 4 else 64
    return int(first) >> host_bits == int(second) >> host_bits
