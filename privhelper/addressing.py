"""Overlay addresses: a node's address is derived from its name, so that nobody has to assign addresses.

Each name yields sixteen candidates, called *attempts*. Attempt 0 is the address that the Go wesher would pick: its host
bits are the low bits of the name's FNV-1a-128 hash. If two names collide, one of the nodes moves on to a later attempt,
which mixes the attempt number into the hash.
"""

from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network, ip_network
from typing import Final

Address = IPv4Address | IPv6Address
Network = IPv4Network | IPv6Network

MAX_NAME: Final = 64  # bytes in a node name: Linux's HOST_NAME_MAX

MAX_ATTEMPT: Final = 15
"""Sixteen attempts are enough for any net that isn't nearly full, and few enough for the helper to try them all."""

NOT_HOSTS: Final = (
    ip_network("0.0.0.0/8"),  # "this network"
    ip_network("127.0.0.0/8"),  # loopback
    ip_network("224.0.0.0/3"),  # multicast and reserved
    ip_network("::/96"),  # unspecified, loopback and IPv4-compatible
    ip_network("::ffff:0:0/96"),  # IPv4-mapped
    ip_network("fe80::/10"),  # link-local
    ip_network("ff00::/8"),  # multicast
)
"""The ranges that can't contain an endpoint. 169.254.0.0/16 can, because two hosts joined by a cable use it."""
_NOT_HOSTS_BY_VERSION: Final = {version: [net for net in NOT_HOSTS if net.version == version] for version in (4, 6)}

_FNV_OFFSET: Final = 0x6C62272E07BB014262B821756295C58D
_FNV_PRIME: Final = 0x0000000001000000000000000000013B
_MASK_128: Final = (1 << 128) - 1


def fnv1a_128(data: bytes, state: int = _FNV_OFFSET) -> int:
    """Return the 128-bit FNV-1a hash of `data`. To continue a hash, pass its value as `state`."""
    for byte in data:
        state = ((state ^ byte) * _FNV_PRIME) & _MASK_128
    return state


def derive(net: Network, name: bytes, attempt: int) -> Address:
    """Return the overlay address of the node `name` for `attempt` (0 to 15). Names are case-sensitive.

    From attempt 1 on, the hash also covers a NUL and the attempt. Names have no NUL, so the inputs never collide.
    """
    return _hash_to_address(net, _hash_attempt(fnv1a_128(name), attempt))


def is_derived(net: Network, name: bytes, address: Address) -> bool:
    """Return whether `address` is one of the sixteen that `name` may have in `net`."""
    digest = fnv1a_128(name)
    return any(_hash_to_address(net, _hash_attempt(digest, attempt)) == address for attempt in range(MAX_ATTEMPT + 1))


def is_edge(net: Network, address: Address) -> bool:
    """Return whether `address` is the first or last of `net`. Those are valid, but a lot of software refuses them.
    A net of only one or two addresses has no edge."""
    return address in (net.network_address, net.broadcast_address) and net.num_addresses > 2


def _hash_attempt(name_digest: int, attempt: int) -> int:
    if attempt == 0:
        return name_digest
    return fnv1a_128(bytes((0, attempt)), name_digest)


def _hash_to_address(net: Network, digest: int) -> Address:
    host_bits = net.max_prefixlen - net.prefixlen
    return net.network_address + (digest & ((1 << host_bits) - 1))


def is_foreign_unicast(address: Address) -> bool:
    """Return whether `address` could be another host's unicast address."""
    return not any(address in network for network in _NOT_HOSTS_BY_VERSION[address.version])
