"""WireGuard's peers in the kernel (linux/wireguard.h).

The kernel describes a device with its private key and its peers. Only the attribute with the peers is passed on,
unparsed. The key is never kept, and no exception quotes an answer.
"""

import errno
import struct
from collections.abc import Sequence
from typing import Final

from privhelper.bounds import Network
from privhelper.netlink import FAMILY, Netlink, attribute, attributes, nested, u32, unpack_int
from privhelper.protocol import PeerChange, Reading

_GET_DEVICE: Final = b"\0\1\0\0"  # struct genlmsghdr: command, version
_SET_DEVICE: Final = b"\1\1\0\0"

# Attributes and flags of a device, WGDEVICE_…
_IFINDEX: Final = 1
PRIVATE_KEY: Final = 3
PUBLIC_KEY: Final = 4
_DEVICE_FLAGS: Final = 5
LISTEN_PORT: Final = 6
PEERS: Final = 8
_F_REPLACE_PEERS: Final = 1

# Attributes and flags of a peer, WGPEER_…
PEER_KEY: Final = 1
_PEER_FLAGS: Final = 3
ENDPOINT: Final = 4
KEEPALIVE: Final = 5
ALLOWED_IPS: Final = 9
_F_REMOVE_ME: Final = 1
_F_REPLACE_ALLOWED_IPS: Final = 2

# Attributes of an allowed IP, WGALLOWEDIP_…
_IP_FAMILY: Final = 1
IP_ADDRESS: Final = 2
IP_PREFIX: Final = 3

_LIST_ITEM: Final = 0  # the type of each item in a list of peers or allowed IPs

_U16: Final = struct.Struct("=H")
SOCKADDR: Final = {4: struct.Struct("=H 2s 4s 8x"), 6: struct.Struct("=H 2s 4x 16s 4x")}  # family, port, address


def read_device(generic: Netlink, family: int, index: int) -> list[dict[int, bytes]]:
    """Return the attributes of the device on the link `index`, in several parts if it has many peers. Raises OSError if
    that isn't a WireGuard link."""
    request = _GET_DEVICE + attribute(_IFINDEX, u32(index))
    return generic.dump(family, request, lambda body: attributes(body, len(_GET_DEVICE)))


class KernelDevice:
    """The device on the link `index`. `family` is WireGuard's number on the generic netlink socket `generic`, and
    `keepalive` is in seconds. Methods raise OSError."""

    def __init__(self, generic: Netlink, family: int, index: int, port: int, keepalive: int, public_key: bytes) -> None:
        self._generic = generic
        self._family = family
        self._index = index
        self._port = port
        self._keepalive = keepalive
        self._public_key = public_key

    def change_peers(self, peers: Sequence[PeerChange]) -> None:
        for peer in peers:
            self._set(nested(PEERS, self._encode_peer(peer)))

    def clear(self) -> None:
        """Remove all peers and the private key, unless the link is gone."""
        no_key = attribute(PRIVATE_KEY, bytes(32))
        self._set(attribute(_DEVICE_FLAGS, u32(_F_REPLACE_PEERS)) + no_key, harmless=(errno.ENODEV,))

    def listen(self) -> None:
        self._set(attribute(LISTEN_PORT, _U16.pack(self._port)))

    def read(self) -> Reading:
        parts = read_device(self._generic, self._family, self._index)
        device = parts[0]  # the later parts only continue the list of peers
        return Reading(
            has_key=device.get(PUBLIC_KEY) == self._public_key,
            port=unpack_int(device[LISTEN_PORT]),
            peers=b"".join(part.get(PEERS, b"") for part in parts),
        )

    def _encode_peer(self, peer: PeerChange) -> bytes:
        key = attribute(PEER_KEY, peer.public_key)
        if peer.address is None:
            return nested(_LIST_ITEM, key, attribute(_PEER_FLAGS, u32(_F_REMOVE_ME)))

        fields = [
            key,
            attribute(_PEER_FLAGS, u32(_F_REPLACE_ALLOWED_IPS if peer.replaces_ips else 0)),
            attribute(KEEPALIVE, _U16.pack(self._keepalive)),
            nested(ALLOWED_IPS, *map(_encode_allowed_ip, peer.allowed_ips)),
        ]
        if peer.endpoint is not None:
            version = peer.endpoint.version
            sockaddr = SOCKADDR[version].pack(FAMILY[version], peer.port.to_bytes(2, "big"), peer.endpoint.packed)
            fields.append(attribute(ENDPOINT, sockaddr))
        return nested(_LIST_ITEM, *fields)

    def _set(self, changes: bytes, harmless: Sequence[int] = ()) -> None:
        request = _SET_DEVICE + attribute(_IFINDEX, u32(self._index)) + changes
        self._generic.change(self._family, request, harmless=harmless)


def _encode_allowed_ip(network: Network) -> bytes:
    return nested(
        _LIST_ITEM,
        attribute(_IP_FAMILY, _U16.pack(FAMILY[network.version])),
        attribute(IP_ADDRESS, network.network_address.packed),
        attribute(IP_PREFIX, bytes([network.prefixlen])),
    )
