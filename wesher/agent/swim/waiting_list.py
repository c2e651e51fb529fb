"""The nodes that have asked this one for an owner's approval, so that `wesher status` can list them.

Anybody with the cluster key can make any number of requests, under any name. The list is therefore short, lives only
in memory, and decides nothing: the owner picks a request by the fingerprint that its node has printed. When it is full,
the source with the most requests loses its oldest, so a flood displaces only requests from the same address, unless
it comes from as many addresses as the list has entries.
"""

from __future__ import annotations

from collections import Counter
from ipaddress import IPv4Address, IPv6Address
from typing import Final, NamedTuple

from wesher.agent.swim.rate_limit import get_source_key
from wesher.common.wire.knock import ApprovalRequest

MAX_WAITING: Final = 32
"""Enough for a rack of new machines, and few enough to read. The others appear as the first ones are approved."""

EXPIRY_S: Final = 60.0
"""How long a request is listed. A node repeats it every few seconds for as long as it waits."""


class WaitingNode(NamedTuple):
    request: ApprovalRequest
    source: IPv4Address | IPv6Address
    first_at: float
    last_at: float


class WaitingList:
    """The recent requests for approval. Each source has entries of its own, because otherwise a flooder could repeat
    another node's request, and then displace it."""

    def __init__(self) -> None:
        self._entries: dict[tuple[object, ApprovalRequest], WaitingNode] = {}  # the latest comes last

    def record(self, request: ApprovalRequest, source: IPv4Address | IPv6Address, now: float) -> None:
        """Add or renew a request. `source` must be that of a stream, because a datagram's can be forged."""
        self._expire(now)
        key = (get_source_key(source), request)
        earlier = self._entries.pop(key, None)
        first_at = now if earlier is None else earlier.first_at
        self._entries[key] = WaitingNode(request, source, first_at, last_at=now)
        if len(self._entries) > MAX_WAITING:
            self._drop_oldest_of_busiest_source()

    def _drop_oldest_of_busiest_source(self) -> None:
        requests_by_source = Counter(source_key for source_key, _ in self._entries)
        # Of several entries with the same count, `max` returns the first, which is the oldest.
        oldest = max(self._entries, key=lambda key: requests_by_source[key[0]])
        del self._entries[oldest]

    def list_nodes(self, now: float) -> list[WaitingNode]:
        """Return each request once, with the source that has been making it for the longest."""
        self._expire(now)
        nodes: dict[ApprovalRequest, WaitingNode] = {}
        for node in sorted(self._entries.values(), key=lambda entry: entry.first_at):
            nodes.setdefault(node.request, node)
        return list(nodes.values())

    def _expire(self, now: float) -> None:
        self._entries = {key: node for key, node in self._entries.items() if now - node.last_at < EXPIRY_S}
