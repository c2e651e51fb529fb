"""What WireGuard reports about a peer."""

from __future__ import annotations

from dataclasses import dataclass

from privhelper.bounds import Address

AllowedIps = frozenset[tuple[Address, int]]
"""Networks, each as its first address and prefix length."""


@dataclass(frozen=True, slots=True)
class PeerStatus:
    public_key: bytes
    endpoint: Address | None  # None until WireGuard has learned it
    last_handshake: int  # seconds since 1970, or 0 for never
    rx_bytes: int  # totals since the peer was added
    tx_bytes: int
    port: int = 0  # of the endpoint
    keepalive_s: int = 0
    allowed_ips: AllowedIps = frozenset()
