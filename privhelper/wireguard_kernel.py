"""Control the kernel's WireGuard over generic netlink (linux/wireguard.h).

The kernel's answer contains the private key. Nothing here looks at that attribute.
"""

import struct
from collections.abc import Collection, Sequence
from ipaddress import ip_address
from typing import Final

from privhelper.addressing import Address
from privhelper.netlink import FAMILY, Netlink, attribute, attributes, elements, nested, u32, unpack_int
from privhelper.policy import AllowedIps, Pinned
from privhelper.protocol import LEARNED, Backend, Peer, PeerStatus

PEERS_PER_MESSAGE: Final = 400
"""All peers of a message are in one attribute, whose length has 16 bits, and each takes up to 132 bytes."""

_HEADER: Final = struct.Struct("=BBxx")  # struct genlmsghdr: command, version
_GET_DEVICE: Final = 0
_SET_DEVICE: Final = 1
_VERSION: Final = 1

# Attributes and flags of a device, WGDEVICE_…
_IFINDEX: Final = 1
PRIVATE_KEY: Final = 3
PUBLIC_KEY: Final = 4
_DEVICE_FLAGS: Final = 5
LISTEN_PORT: Final = 6
PEERS: Final = 8
_F_REPLACE_PEERS: Final = 1

# Attributes and flags of a peer, WGPEER_…
_PEER_KEY: Final = 1
_PEER_FLAGS: Final = 3
_ENDPOINT: Final = 4
_KEEPALIVE: Final = 5
_LAST_HANDSHAKE: Final = 6
_RX_BYTES: Final = 7
_TX_BYTES: Final = 8
_ALLOWED_IPS: Final = 9
_F_REMOVE_ME: Final = 1
_F_REPLACE_ALLOWED_IPS: Final = 2
_F_UPDATE_ONLY: Final = 4

# Attributes of an allowed IP, WGALLOWEDIP_…
_IP_FAMILY: Final = 1
_IP_ADDRESS: Final = 2
_IP_PREFIX: Final = 3

_U16: Final = struct.Struct("=H")
_SOCKADDR: Final = {  # family, port (big-endian), address
    4: struct.Struct("=H 2s 4s 8x"),
    6: struct.Struct("=H 2s 4x 16s 4x"),
}


def read_device(generic: Netlink, family: int, index: int) -> list[dict[int, bytes]]:
    """Return the attributes of the device on the link `index`, in several parts if it has many peers. Raises OSError if
    that isn't a WireGuard link."""
    request = _HEADER.pack(_GET_DEVICE, _VERSION) + attribute(_IFINDEX, u32(index))
    return generic.dump(family, request, lambda body: attributes(body, _HEADER.size))


class KernelDevice:
    """The kernel's WireGuard device on the link `index`. `generic` is a generic netlink socket, `family` is WireGuard's
    number there, and `public_key` is the key that the launcher gave the device. Methods raise OSError."""

    backend = Backend.KERNEL

    def __init__(self, generic: Netlink, family: int, index: int, pinned: Pinned, public_key: bytes) -> None:
        self._generic = generic
        self._family = family
        self._index = index
        self._pinned = pinned
        self._public_key = public_key
        self.port = pinned.wireguard_port  # as of the last `read`

    def reset(self, private_key: bytes) -> None:
        """Give the device its port and `private_key`, and remove all peers. An all-zero key removes the key."""
        self._set(
            attribute(_DEVICE_FLAGS, u32(_F_REPLACE_PEERS)),
            attribute(LISTEN_PORT, _U16.pack(self._pinned.wireguard_port)),
            attribute(PRIVATE_KEY, private_key),
        )

    def read(self, only: Collection[bytes] = ()) -> dict[PeerStatus, AllowedIps] | None:
        """Return each peer's status with its allowed IPs, or None if another program has changed the device's key.

        A peer whose keepalive has been changed is reported without allowed IPs, so that it is set again. If `only` has
        any public keys, all other peers are skipped, because parsing them takes most of the time.
        """
        public_key = b""
        statuses: dict[bytes, PeerStatus] = {}
        allowed: dict[bytes, set[tuple[Address, int]]] = {}
        for part in read_device(self._generic, self._family, self._index):
            if PUBLIC_KEY in part:
                public_key = part[PUBLIC_KEY]
            if LISTEN_PORT in part:
                self.port = unpack_int(part[LISTEN_PORT])
            for peer in elements(part.get(PEERS, b"")):
                key = peer[_PEER_KEY]
                if only and key not in only:
                    continue
                if key not in statuses:  # a peer with many allowed IPs continues in the next part
                    statuses[key] = _unpack_status(peer)
                    allowed[key] = set()
                allowed[key].update(map(_unpack_allowed_ip, elements(peer.get(_ALLOWED_IPS, b""))))
                if _KEEPALIVE in peer and unpack_int(peer[_KEEPALIVE]) != self._pinned.keepalive:
                    allowed[key].clear()
        if public_key != self._public_key:
            return None
        return {status: frozenset(allowed[key]) for key, status in statuses.items()}

    def apply(self, removed: Sequence[bytes], changed: Sequence[Peer], keep_endpoint: Collection[bytes] = ()) -> None:
        """Remove the peers with the public keys in `removed`, then add or update those in `changed`; this order lets an
        address move from an old key to a new one. Peers with a key in `keep_endpoint` keep their current endpoint."""
        self._set_peers([_pack_removal(key) for key in removed])
        self._set_peers([self._pack_peer(peer, keeps_endpoint=peer.public_key in keep_endpoint) for peer in changed])

    def listen(self) -> None:
        """Set the device's port again. Unlike wireguard-go, the kernel forgets a lost source address by itself."""
        self._set(attribute(LISTEN_PORT, _U16.pack(self._pinned.wireguard_port)))

    def _set_peers(self, peers: Sequence[bytes]) -> None:
        for start in range(0, len(peers), PEERS_PER_MESSAGE):
            self._set(nested(PEERS, *peers[start : start + PEERS_PER_MESSAGE]))

    def _set(self, *changes: bytes) -> None:
        request = _HEADER.pack(_SET_DEVICE, _VERSION) + attribute(_IFINDEX, u32(self._index)) + b"".join(changes)
        self._generic.change(self._family, request)

    def _pack_peer(self, peer: Peer, *, keeps_endpoint: bool) -> bytes:
        flags = _F_REPLACE_ALLOWED_IPS
        endpoint = b""
        if keeps_endpoint:
            flags |= _F_UPDATE_ONLY
        elif peer.endpoint != LEARNED:
            endpoint = _pack_endpoint(peer.endpoint, peer.port or self._pinned.wireguard_port)
        allowed_ips = [_pack_allowed_ip(address, length) for address, length in self._pinned.allowed_ips(peer)]
        return nested(
            0,
            attribute(_PEER_KEY, peer.public_key),
            attribute(_PEER_FLAGS, u32(flags)),
            endpoint,
            attribute(_KEEPALIVE, _U16.pack(self._pinned.keepalive)),
            nested(_ALLOWED_IPS, *allowed_ips),
        )


def _pack_removal(public_key: bytes) -> bytes:
    return nested(0, attribute(_PEER_KEY, public_key), attribute(_PEER_FLAGS, u32(_F_REMOVE_ME)))


def _pack_endpoint(address: Address, port: int) -> bytes:
    sockaddr = _SOCKADDR[address.version].pack(FAMILY[address.version], port.to_bytes(2, "big"), address.packed)
    return attribute(_ENDPOINT, sockaddr)


def _unpack_endpoint(sockaddr: bytes) -> tuple[Address, int]:
    version = 4 if len(sockaddr) == _SOCKADDR[4].size else 6
    _, port, address = _SOCKADDR[version].unpack(sockaddr)
    return ip_address(address), int.from_bytes(port, "big")


def _pack_allowed_ip(address: Address, length: int) -> bytes:
    return nested(
        0,
        attribute(_IP_FAMILY, _U16.pack(FAMILY[address.version])),
        attribute(_IP_ADDRESS, address.packed),
        attribute(_IP_PREFIX, bytes([length])),
    )


def _unpack_allowed_ip(allowed_ip: dict[int, bytes]) -> tuple[Address, int]:
    return ip_address(allowed_ip[_IP_ADDRESS]), unpack_int(allowed_ip[_IP_PREFIX])


def _unpack_status(peer: dict[int, bytes]) -> PeerStatus:
    endpoint, port = _unpack_endpoint(peer[_ENDPOINT]) if _ENDPOINT in peer else (None, 0)
    return PeerStatus(
        public_key=peer[_PEER_KEY],
        endpoint=endpoint,
        port=port,
        last_handshake=unpack_int(peer.get(_LAST_HANDSHAKE, b"")[:8]),  # the seconds of a timespec
        rx_bytes=unpack_int(peer.get(_RX_BYTES, b"")),
        tx_bytes=unpack_int(peer.get(_TX_BYTES, b"")),
    )
