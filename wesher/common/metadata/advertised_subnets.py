"""The subnets that a gateway advertises, as encoded in its metadata (field kind 5 in node.py).

    silent u8: a bit for each subnet | each subnet: prefix length u8 | the first (length + 7) / 8 bytes of its address

All subnets share the overlay's IP version. Decoding stops at the first one that is truncated or invalid."""

from __future__ import annotations

from collections.abc import Sequence
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network
from typing import Final, NamedTuple

from privhelper.bounds import Network

MAX_ADVERTISED_SUBNETS: Final = 8


class AdvertisedSubnet(NamedTuple):
    """A subnet that a gateway advertises. It `is_silent` if the health check is failing, or if the gateway does not
    forward to it."""

    network: Network
    is_silent: bool = False


def encode_subnets(subnets: Sequence[AdvertisedSubnet]) -> bytes:
    """Return the field's content for 1 to MAX_ADVERTISED_SUBNETS subnets."""
    silent_bits = sum(1 << index for index, subnet in enumerate(subnets) if subnet.is_silent)
    return bytes([silent_bits]) + b"".join(_encode_network(subnet.network) for subnet in subnets)


def _encode_network(network: Network) -> bytes:
    return bytes([network.prefixlen]) + network.network_address.packed[: (network.prefixlen + 7) // 8]


def decode_subnets(data: bytes, version: int) -> tuple[AdvertisedSubnet, ...]:
    """Return the subnets in `data`, up to the first one that is truncated or invalid. `version` is the overlay's IP
    version.

    Bit N of the first byte says whether subnet N is silent (unusable for now). Each subnet follows as a byte with its
    prefix length, and then as many bytes of its address as the prefix covers.
    """
    subnets: list[AdvertisedSubnet] = []
    unread = data[1:]
    while unread and len(subnets) < MAX_ADVERTISED_SUBNETS:
        prefix_length = unread[0]
        address_size = (prefix_length + 7) // 8  # in bytes, rounded up
        subnet_end = 1 + address_size
        packed = unread[1:subnet_end]
        if len(packed) != address_size:
            break
        network = _decode_network(packed, prefix_length, version)
        if network is None:
            break

        silent_bit = 1 << len(subnets)
        subnets.append(AdvertisedSubnet(network, is_silent=bool(data[0] & silent_bit)))
        unread = unread[subnet_end:]
    return tuple(subnets)


def _decode_network(packed: bytes, length: int, version: int) -> Network | None:
    """Return the network whose address starts with `packed`, or None if the prefix is too long or a host bit is set."""
    try:
        if version == 4:
            return IPv4Network((IPv4Address(packed.ljust(4, b"\0")), length))
        return IPv6Network((IPv6Address(packed.ljust(16, b"\0")), length))
    except ValueError:
        return None
