"""Parsing WireGuard's description of its peers, which the helper passes on as it is (privhelper/commands.py)."""

from __future__ import annotations

from dataclasses import replace
from enum import IntEnum
from ipaddress import ip_address
from socket import AF_INET, AF_INET6, inet_pton
from typing import Final

from privhelper import wireguard_kernel
from privhelper.bounds import Address
from privhelper.netlink import attributes, each_attribute, unpack_int
from wesher.common.host.peer_status import PeerStatus

# Attributes of a peer that only we read, WGPEER_…
_LAST_HANDSHAKE: Final = 6
_RX_BYTES: Final = 7
_TX_BYTES: Final = 8

_NO_ENDPOINT: Final = ":0"  # no host, and port 0


class Backend(IntEnum):
    """Which implementation of WireGuard carries the tunnels."""

    KERNEL = 1
    USERSPACE = 2  # wireguard-go


class PeerParser:
    """Parses one description after another. That of an idle peer stays the same, and is parsed only once."""

    def __init__(self, backend: Backend) -> None:
        self._backend = backend
        self._status_by_part: dict[bytes, PeerStatus] = {}  # a cache of the last description's parts

    def parse(self, description: bytes) -> dict[bytes, PeerStatus]:
        """Return each peer's status by public key. Raises ValueError if the description is malformed, because
        wireguard-go faces the network, and may lie."""
        if self._backend is Backend.KERNEL:
            parts = [part for _, part in each_attribute(description)]
            parse_part = _parse_element
        else:
            parts = description.split(b"\npublic_key=")[1:]
            parse_part = _parse_section

        statuses = [self._status_by_part.get(part) or parse_part(part) for part in parts]
        self._status_by_part = dict(zip(parts, statuses, strict=True))
        return _index_by_key(statuses)


def _index_by_key(statuses: list[PeerStatus]) -> dict[bytes, PeerStatus]:
    """Return the statuses by public key. The kernel continues a peer with many allowed IPs in the next element, so
    several statuses with the same key are merged."""
    peers: dict[bytes, PeerStatus] = {}
    for status in statuses:
        earlier = peers.get(status.public_key)
        if earlier is None:
            peers[status.public_key] = status
        else:
            peers[status.public_key] = replace(earlier, allowed_ips=earlier.allowed_ips | status.allowed_ips)
    return peers


def parse_peers(description: bytes, backend: Backend) -> dict[bytes, PeerStatus]:
    return PeerParser(backend).parse(description)


def _parse_element(element: bytes, /) -> PeerStatus:
    """Parse the kernel's netlink attributes about one peer."""
    peer = attributes(element)
    endpoint: Address | None = None
    port = 0
    if wireguard_kernel.ENDPOINT in peer:
        endpoint, port = _unpack_endpoint(peer[wireguard_kernel.ENDPOINT])

    networks = (attributes(network) for _, network in each_attribute(peer.get(wireguard_kernel.ALLOWED_IPS, b"")))
    return PeerStatus(
        public_key=peer[wireguard_kernel.PEER_KEY],
        endpoint=endpoint,
        port=port,
        last_handshake=unpack_int(peer.get(_LAST_HANDSHAKE, b"")[:8]),  # the seconds of a timespec
        rx_bytes=unpack_int(peer.get(_RX_BYTES, b"")),
        tx_bytes=unpack_int(peer.get(_TX_BYTES, b"")),
        keepalive_s=unpack_int(peer.get(wireguard_kernel.KEEPALIVE, b"")),
        allowed_ips=frozenset(
            (ip_address(network[wireguard_kernel.IP_ADDRESS]), unpack_int(network[wireguard_kernel.IP_PREFIX]))
            for network in networks
        ),
    )


def _unpack_endpoint(sockaddr: bytes) -> tuple[Address, int]:
    version = 4 if len(sockaddr) == wireguard_kernel.SOCKADDR[4].size else 6
    _, port, address = wireguard_kernel.SOCKADDR[version].unpack(sockaddr)
    return ip_address(address), int.from_bytes(port, "big")


def _parse_section(section: bytes, /) -> PeerStatus:
    """Parse wireguard-go's NAME=VALUE lines about one peer, from the value of `public_key` on."""
    key, *lines = section.decode("ascii").split()
    pairs = [line.split("=", 1) for line in lines]
    fields = dict(pairs)  # only `allowed_ip` can be repeated

    public_key = bytes.fromhex(key)
    if len(public_key) != 32:
        raise ValueError("the public key has the wrong length")

    # An endpoint looks like 192.0.2.1:51820 or [fe80::1%eth0]:51820. A missing one gives an empty host and port 0.
    host, _, port = fields.get("endpoint", _NO_ENDPOINT).rpartition(":")
    endpoint = None
    if host:
        address, _, _zone = host.strip("[]").partition("%")
        endpoint = _parse_address(address)

    networks = (value.split("/") for name, value in pairs if name == "allowed_ip")
    return PeerStatus(
        public_key=public_key,
        endpoint=endpoint,
        port=_parse_unsigned(port, bits=16),
        last_handshake=_parse_unsigned(fields.get("last_handshake_time_sec", "0")),
        rx_bytes=_parse_unsigned(fields.get("rx_bytes", "0")),
        tx_bytes=_parse_unsigned(fields.get("tx_bytes", "0")),
        keepalive_s=_parse_unsigned(fields.get("persistent_keepalive_interval", "0")),
        allowed_ips=frozenset((_parse_address(address), int(length)) for address, length in networks),
    )


def _parse_address(text: str) -> Address:
    """Parse an IP address. This is several times faster than `ip_address(text)`, which matters with thousands of
    peers."""
    try:
        return ip_address(inet_pton(AF_INET6 if ":" in text else AF_INET, text))
    except OSError:
        raise ValueError("the address is not valid") from None


def _parse_unsigned(text: str, bits: int = 64) -> int:
    number = int(text)
    if not 0 <= number < 1 << bits:
        raise ValueError("the number is out of range")
    return number
