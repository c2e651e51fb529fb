"""The subnets that a gateway advertises, as encoded in its metadata (field kind 5 in node.py).

    silent u8: a bit for each subnet | each subnet: prefix length u8 | the first (length + 7) / 8 bytes of its address

All subnets share the overlay's IP version. Decoding stops at the first one that is truncated or invalid."""

from __future__ import annotations

from collections.abc import Sequence
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network
from typing import Final, NamedTuple

from privhelper.addressing import Network

MAX_ADVERTISED_SUBNETS: Final = 8


class AdvertisedSubnet(NamedTuple):
    """`is_silent`: the health check is failing, or the gateway does not forward to this subnet."""

    network: Network
    is_silent: bool = False


def encode_subnets(subnets: Sequence[AdvertisedSubnet]) -> bytes:
    """Return the field's content for 1 to MAX_ADVERTISED_SUBNETS subnets."""
    silent = sum(one.is_silent << number for number, one in enumerate(subnets))
    return bytes([silent]) + b"".join(_encode_network(one.network) for one in subnets)


def _encode_network(network: Network) -> bytes:
    return bytes([network.prefixlen]) + network.network_address.packed[: (network.prefixlen + 7) // 8]


def decode_subnets(data: bytes, version: int) -> tuple[AdvertisedSubnet, ...]:
    """Parse the field's content. `version` is the overlay's IP version."""
    rest = data[1:]
    found: list[AdvertisedSubnet] = []
    while rest and len(found) < MAX_ADVERTISED_SUBNETS:
        length = rest[0]
        size = (length + 7) // 8
        packed = rest[1 : 1 + size]
        network = _decode_network(packed, length, version) if len(packed) == size else None
        if network is None:
            break
        found.append(AdvertisedSubnet(network, bool(data[0] >> len(found) & 1)))
        rest = rest[1 + size :]
    return tuple(found)


def _decode_network(packed: bytes, length: int, version: int) -> Network | None:
    """Return None if the prefix is too long or a host bit is set."""
    try:
        if version == 4:
            return IPv4Network((IPv4Address(packed.ljust(4, b"\0")), length))
        return IPv6Network((IPv6Address(packed.ljust(16, b"\0")), length))
    except ValueError:
        return None
