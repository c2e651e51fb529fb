"""The networks behind a node, as its metadata announce them (field kind 5 in metadata.py).

    silent u8: a bit for each network | each network: prefix length u8 | the first (length + 7) / 8 bytes of its address

All networks have the IP version of the overlay. If a network is cut off or invalid, reading ends there.
"""

from __future__ import annotations

from collections.abc import Sequence
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network
from typing import Final, NamedTuple

from privhelper.addressing import Network

MAX_ADVERTISED_SUBNETS: Final = 8


class AdvertisedSubnet(NamedTuple):
    """A network behind a node. `is_silent`: its health check fails, or the node does not forward to it."""

    network: Network
    is_silent: bool = False


def encode_subnets(networks: Sequence[AdvertisedSubnet]) -> bytes:
    """Return the content of the field for 1 to MAX_ADVERTISED_SUBNETS networks."""
    silent = sum(one.is_silent << number for number, one in enumerate(networks))
    return bytes([silent]) + b"".join(_encode_network(one.network) for one in networks)


def _encode_network(network: Network) -> bytes:
    return bytes([network.prefixlen]) + network.network_address.packed[: (network.prefixlen + 7) // 8]


def decode_subnets(data: bytes, version: int) -> tuple[AdvertisedSubnet, ...]:
    """Return the networks in the content of the field. `version` is the IP version of the overlay."""
    rest = data[1:]
    found: list[AdvertisedSubnet] = []
    while rest and len(found) < MAX_ADVERTISED_SUBNETS:
        length = rest[0]
        size = (length + 7) // 8
        packed = rest[1 : 1 + size]
        network = _build_network(packed, length, version) if len(packed) == size else None
        if network is None:
            break
        found.append(AdvertisedSubnet(network, bool(data[0] >> len(found) & 1)))
        rest = rest[1 + size :]
    return tuple(found)


def _build_network(packed: bytes, length: int, version: int) -> Network | None:
    """Return the network, or None if the length is too high or a bit of the host is set."""
    try:
        if version == 4:
            return IPv4Network((IPv4Address(packed.ljust(4, b"\0")), length))
        return IPv6Network((IPv6Address(packed.ljust(16, b"\0")), length))
    except ValueError:
        return None
