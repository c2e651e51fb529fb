"""Overlay addresses: a node's address is derived from its name, so that nobody has to assign addresses.

Each name yields sixteen candidates, called *attempts*. Attempt 0 is the address that the Go wesher would pick: its host
bits are the low bits of the name's FNV-1a-128 hash. If two names collide, one of the nodes moves on to a later attempt,
which mixes the attempt number into the hash.
"""

from typing import Final

from privhelper.bounds import Address, Network

MAX_NAME: Final = 64  # bytes in a node name: Linux's HOST_NAME_MAX

MAX_ATTEMPT: Final = 15
"""Sixteen attempts are enough for any net that isn't nearly full, and few enough for the warden to try them all."""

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
