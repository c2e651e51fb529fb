"""Invented members with suitable names for their overlay addresses. An attacker can find such names very quickly."""

from __future__ import annotations

import functools
import hashlib
import itertools
from collections.abc import Mapping
from ipaddress import ip_address, ip_network

from privhelper.bounds import Address
from tests.hostile.operator_settings import LAN, OVERLAY
from wesher.warden.addressing import derive
from wesher.warden.protocol import Peer

NAME = "target"
"""The name of the attacked node. Its address is in the lower half of the overlay net, which the operator does not
use."""
OWN_ADDRESSES = [str(derive(ip_network(OVERLAY), NAME.encode(), attempt)) for attempt in (0, 1)]
"""Its addresses for the first two attempts, which are both free."""
ENDPOINT = "192.0.2.77"
"""An address that no host has, and to which there is no route."""


@functools.cache
def _names(net: str) -> Mapping[Address, str]:
    """Return a name for each address of `net`, which must be small."""
    network = ip_network(net)
    names = (f"n{number:x}" for number in range(16 * network.num_addresses))
    return {derive(network, name.encode(), 0): name for name in names}


def name_for(address: str, net: str = OVERLAY) -> str:
    """Return a host name that has `address` in `net`."""
    return _names(net)[ip_address(address)]


def make_public_key(name: str) -> bytes:
    """Return a valid public key without a known private key."""
    digest = bytearray(hashlib.sha256(name.encode()).digest())
    digest[31] &= 0x7F
    return bytes(digest)


def member(
    name: str, *, endpoint: str = ENDPOINT, address: str | None = None, key: bytes | None = None, net: str = OVERLAY
) -> Peer:
    """Return a member. By default, its address is derived from its name."""
    overlay = derive(ip_network(net), name.encode("ascii"), 0) if address is None else ip_address(address)
    return Peer(make_public_key(name) if key is None else key, ip_address(endpoint), overlay, name)


def member_at(address: str, *, endpoint: str = ENDPOINT, net: str = OVERLAY) -> Peer:
    """Return a member whose name gives it this address."""
    return member(name_for(address, net), endpoint=endpoint, net=net)


def has_free_address(name: str) -> bool:
    """Return whether the address of this name is free: neither the operator nor the attacked node uses it."""
    return int(member(name).overlay_addr) & 0xFFF < 0x800 and name != NAME


def members(number: int, label: str = "m", net: str = OVERLAY) -> list[Peer]:
    """Return `number` members that the helper accepts."""
    found: dict[Address, Peer] = {}
    for count in itertools.count():
        peer = member(f"{label}-{count}", net=net)
        if net != OVERLAY or has_free_address(peer.name):
            found.setdefault(peer.overlay_addr, peer)
        if len(found) == number:
            break
    return list(found.values())


ALPHA, BETA = members(2, "old")
"""The active peers when the attack begins."""
GAMMA, DELTA = members(2, "new")

assert ip_address("10.77.8.0") in ip_network(LAN)
