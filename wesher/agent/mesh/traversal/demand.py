"""Detect whether a tunnel is in use, which makes hole punching worth an attempt, and keeps a hidden node alert.

One ping per second is less traffic than gossip causes in a small mesh, so no threshold on WireGuard's counter can tell
the two apart. The agent knows how much it has sent itself, though, and subtracts that. The rest goes into a leaky
bucket, sized so that keepalives and test packets never fill it but a few pings or keystrokes do.
"""

from __future__ import annotations

from math import inf
from typing import Final

BUSY_BYTES: Final = 360
LEAK_BYTES_PER_S: Final = 32
"""A ping takes 128 bytes. The test packets of a new tunnel and their ICMP answers take up to 352, and a tunnel that
repeats its handshake in vain sends 30 per second."""

STREAM_TAIL_S: Final = 0.5
"""Only the kernel knows what one of gossip's TCP connections sends, so the tunnel's counter is disregarded while one is
open, and for this long afterwards."""

_UDP_HEADER_BYTES: Final = {4: 28, 6: 48}  # with the IP header, by IP version
_PADDING_BYTES: Final = 16
_WIREGUARD_HEADER_BYTES: Final = 32


class Demand:
    """Watches what is sent into one tunnel. All times are on the node's monotonic clock."""

    def __init__(self) -> None:
        self._level = 0.0  # of the leaky bucket, in bytes
        self._own_bytes = 0  # what the agent has sent since the last reading
        self._stream_ends_at = -inf
        self._observed_at = -inf
        self._tx_bytes = self._last_handshake = 0

    def on_own_datagram(self, payload_bytes: int, ip_version: int) -> None:
        """Note that the agent has sent a datagram into the tunnel, and count it as WireGuard does."""
        packet_bytes = _UDP_HEADER_BYTES[ip_version] + payload_bytes
        padding_bytes = -packet_bytes % _PADDING_BYTES
        self._own_bytes += _WIREGUARD_HEADER_BYTES + packet_bytes + padding_bytes

    def on_own_stream(self, now: float) -> None:
        """Note that one of gossip's connections is open, or has just been closed."""
        self._stream_ends_at = now + STREAM_TAIL_S

    def observe(self, tx_bytes: int, last_handshake: int, now: float, *, has_relayed: bool = False) -> bool:
        """Record a reading of WireGuard's counter, and return whether other programs have used the tunnel lately.

        What they have sent since the last reading goes into a leaky bucket. The tunnel counts as used while the bucket
        holds at least BUSY_BYTES. `has_relayed` means that the tunnel has also carried another tunnel's packets."""
        # Update the bucket only if the agent knows its own share of the bytes since the last reading. It doesn't after
        # one of gossip's TCP streams, after a new handshake (which releases queued gossip), or after relaying.
        streams_ended_before_last_reading = self._observed_at > self._stream_ends_at
        is_same_session = last_handshake == self._last_handshake
        if streams_ended_before_last_reading and is_same_session and not has_relayed:
            foreign_bytes = tx_bytes - self._tx_bytes - self._own_bytes
            leaked_bytes = LEAK_BYTES_PER_S * (now - self._observed_at)
            level = self._level + foreign_bytes - leaked_bytes
            self._level = min(max(0.0, level), 2 * BUSY_BYTES)

        self._tx_bytes = tx_bytes
        self._own_bytes = 0
        self._observed_at = now
        self._last_handshake = last_handshake
        return self._level >= BUSY_BYTES
