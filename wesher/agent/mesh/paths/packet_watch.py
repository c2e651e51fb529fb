"""Detect from WireGuard's byte counters whether a tunnel has carried even one packet that isn't its own upkeep.

A dozing node (probing/dozing.py) only polls for revocations when it does, so a hostile peer must be unable to hide a
packet. Each direction's bytes are therefore reduced by the least that the upkeep can have taken: the agent's keepalives
without their padding, and one complete handshake. The rest has room for a keepalive of WireGuard and some padding, but
not for an IP header. Whatever is in doubt counts as a packet, which merely costs a poll.
"""

from __future__ import annotations

from typing import Final

_WIREGUARD_HEADER_BYTES: Final = 32  # with the authentication tag; this is all that WireGuard's keepalive has
_UDP_HEADER_BYTES: Final = {4: 28, 6: 48}  # with the IP header, by IP version
_INITIATION_BYTES: Final = 148
_RESPONSE_BYTES: Final = 92

MIN_PACKET_BYTES: Final = _WIREGUARD_HEADER_BYTES + 20
"""A bare IPv4 header, from a peer that doesn't pad its packets."""


class PacketWatch:
    """Watches one tunnel, whose counters begin at zero."""

    def __init__(self) -> None:
        self._rx_bytes = 0  # the counters at the last reading, plus the upkeep since then
        self._tx_bytes = 0
        self._last_handshake = 0

    def on_upkeep_received(self, payload_bytes: int, ip_version: int) -> None:
        """Note that the agent has received a datagram that does nothing but keep the tunnel open or test it."""
        self._rx_bytes += _WIREGUARD_HEADER_BYTES + _UDP_HEADER_BYTES[ip_version] + payload_bytes

    def on_upkeep_sent(self, payload_bytes: int, ip_version: int) -> None:
        self._tx_bytes += _WIREGUARD_HEADER_BYTES + _UDP_HEADER_BYTES[ip_version] + payload_bytes

    def observe(self, rx_bytes: int, tx_bytes: int, last_handshake: int) -> bool:
        """Record a reading, and return whether any other packet may have passed since the last one."""
        received = rx_bytes - self._rx_bytes
        sent = tx_bytes - self._tx_bytes
        has_new_handshake = last_handshake != self._last_handshake
        self._rx_bytes = rx_bytes
        self._tx_bytes = tx_bytes
        self._last_handshake = last_handshake

        if has_new_handshake:
            has_initiated = sent >= _INITIATION_BYTES
            received -= _RESPONSE_BYTES if has_initiated else _INITIATION_BYTES
            sent -= _INITIATION_BYTES if has_initiated else _RESPONSE_BYTES
        return not (0 <= received < MIN_PACKET_BYTES and 0 <= sent < MIN_PACKET_BYTES)
