"""Noticing that this host may have just got its network back, or another one. Any of these counts, once there is a
default route:

    its source address is new            the host has been offline, or has moved
    the agent hasn't run for a while     the host was suspended, or its virtual machine paused
    a link changes while gossip fails    a cable is back, on a host that keeps its address without one

These are only hints, so whoever acts on them must leave alone what still works. The host only *was away* if it
has lost an address, or has been offline or asleep for a while. The wall clock plays no part.
"""

from __future__ import annotations

from collections.abc import Callable
from math import inf
from typing import Final

from wesher.agent.swim.node import Node
from wesher.agent.transport import GossipTransport
from wesher.common.host.addresses import find_default_route_sources, is_of_this_host
from wesher.common.host.clock import monotonic, uptime

MIN_ABSENCE_S: Final = 10.0
"""The shortest time without a default route, or between two of gossip's timers, that counts as an absence."""

MIN_SILENCE_S: Final = 2.0  # after which a bad health score means that gossip fails

CALM_CHECK_INTERVAL_S: Final = 5.0
"""How often the routes are looked up while nothing is amiss. Doing so at every probe doubles a lone node's work."""

REPORT_INTERVAL_S: Final = 15.0
REPORT_BURST: Final = 5
"""Each report costs the whole mesh some gossip, so a flapping route is limited to this rate. Waking can take several,
as the link, IPv6 and IPv4 return one after the other."""


class UplinkMonitor:
    """Calls `on_connected` after each hint, with whether the host was away. The rate limit only delays a call."""

    def __init__(self, node: Node, gossip: GossipTransport, on_connected: Callable[[bool], None]) -> None:
        self._node = node
        self._gossip = gossip
        self._on_connected = on_connected
        self._sources = find_default_route_sources()  # the last that there were
        self._online_at = inf  # in uptime, like the next three
        self._checked_at = self._host_changed_at = uptime()
        self._rested_at = -inf  # when a whole burst is allowed again
        self._reported_at = -inf
        self._has_hint = self._was_away = False

    async def run(self) -> None:
        """Check when gossip wakes up anyway, because the helper reports neither a suspend nor a default route."""
        while True:
            await self._gossip.wait_for_timer()
            if not self._is_calm or uptime() >= self._checked_at + CALM_CHECK_INTERVAL_S:
                self._check()
            elif self._sources:
                self._online_at = uptime()

    def on_host_changed(self) -> None:
        """Check now, because the helper has seen a link or an address change."""
        heard_at = self._node.heard_at
        is_failing = self._node.health_score > 0 and monotonic() >= heard_at + MIN_SILENCE_S
        self._has_hint |= is_failing or heard_at < self._reported_at
        self._host_changed_at = uptime()
        self._check()

    @property
    def _is_calm(self) -> bool:
        """A default route tends to follow a new address, but some hosts never have one."""
        is_pending = self._has_hint and bool(self._sources)
        is_settling = uptime() < self._host_changed_at + CALM_CHECK_INTERVAL_S
        return not (is_pending or is_settling or self._node.health_score > 0)

    def _check(self) -> None:
        now, sources = uptime(), find_default_route_sources()
        self._checked_at = now
        if not sources:
            self._has_hint = True
            return
        has_moved = not all(source in sources or is_of_this_host(source) for source in self._sources)
        self._was_away |= has_moved or now >= self._online_at + MIN_ABSENCE_S
        self._has_hint |= self._was_away or sources != self._sources
        self._online_at, self._sources = now, sources
        rested_at = max(self._rested_at, now) + REPORT_INTERVAL_S
        if self._has_hint and rested_at <= now + REPORT_BURST * REPORT_INTERVAL_S:
            self._reported_at, self._rested_at = monotonic(), rested_at
            self._on_connected(self._was_away)
            self._has_hint = self._was_away = False
