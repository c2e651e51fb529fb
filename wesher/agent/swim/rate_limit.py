"""The rate limit for requests over streams.

An attacker can replay a request without the cluster key, and with 2000 members each answer is half a megabyte. The
bytes to and from each source therefore fill a leaky bucket, which drains at RATE_BYTES_PER_S. While it holds
BURST_BYTES or more, that source's streams are refused. A source is an IPv4 address or an IPv6 /64, since a single host
can have a whole /64.
"""

from __future__ import annotations

from ipaddress import IPv4Address, IPv6Address
from typing import Final

BURST_BYTES: Final = 32 * 1024 * 1024
"""Bytes that a source may use in a burst: enough for 300 nodes to join through one member, with 300 entries each."""

RATE_BYTES_PER_S: Final = 1024 * 1024  # bytes by which the count falls in each second

MAX_SOURCES: Final = 1024  # sources that are counted; if there are more, the one with the lowest count is dropped

_IPV6_HOST_BITS: Final = 64


class RateLimit:
    """The counts of all sources. Each count is stored as the time at which it reaches zero."""

    def __init__(self) -> None:
        self._free_at: dict[object, float] = {}
        self._now = 0.0

    def is_allowed(self, source: IPv4Address | IPv6Address | None, now: float) -> bool:
        """Return whether `source` may open a stream, and remember `now` for `count`. Unknown sources share a bucket."""
        self._now = now
        free_at = self._free_at.get(get_source_key(source), now)
        return free_at < now + BURST_BYTES / RATE_BYTES_PER_S

    def count(self, source: IPv4Address | IPv6Address | None, size: int) -> None:
        """Charge `size` bytes to `source`, as of the last call to `is_allowed`."""
        host = get_source_key(source)
        free_at = max(self._now, self._free_at.get(host, self._now))
        self._free_at[host] = free_at + size / RATE_BYTES_PER_S
        if len(self._free_at) > MAX_SOURCES:
            emptiest = min(self._free_at, key=lambda counted_host: self._free_at[counted_host])
            del self._free_at[emptiest]


def get_source_key(source: IPv4Address | IPv6Address | None) -> object:
    """Return the key of the source's bucket: the /64 prefix of an IPv6 address, or else the source itself."""
    return int(source) >> _IPV6_HOST_BITS if isinstance(source, IPv6Address) else source
