"""Noticing that this host may have just got its network back, or another one. Any of these counts, once there is a
default route:

    its source address is new            the host has been offline, or has moved
    the agent hasn't run for a while     the host was suspended, or its virtual machine paused
    a link changes while gossip fails    a cable is back, on a host that keeps its address without one

These are only hints, so whoever acts on them must leave alone what still works. The host only *was away* if it
has lost an address, or has been offline or asleep for a while. The wall clock plays no part.
"""

from __future__ import annotations

from collections.abc import Collection
from math import inf
from typing import Final, Protocol

from privhelper.bounds import Address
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


class OnConnected(Protocol):
    def __call__(self, *, was_away: bool) -> None: ...


class UplinkMonitor:
    """Calls `on_connected` after each hint, with whether the host was away. The rate limit only delays a call."""

    def __init__(self, node: Node, gossip: GossipTransport, on_connected: OnConnected) -> None:
        self._node = node
        self._gossip = gossip
        self._on_connected = on_connected

        self._sources = find_default_route_sources()  # as of the last check that found a default route
        self._is_report_due = False  # a hint has yet to be reported
        self._was_away = False  # since the last report, the host has lost an address, or been offline or asleep
        self._reported_at = -inf  # monotonic

        # These are in uptime.
        self._online_at = inf  # when the host was last seen awake with a default route
        self._checked_at = uptime()
        self._host_changed_at = self._checked_at
        self._rested_at = -inf  # when a whole burst of reports is allowed again

    async def run(self) -> None:
        """Look for hints whenever gossip's timer wakes the agent anyway. Never return.

        This has to poll, because the helper reports neither a suspend nor a default route.
        """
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
        is_silent_since_report = heard_at < self._reported_at
        if is_failing or is_silent_since_report:
            self._is_report_due = True

        self._host_changed_at = uptime()
        self._check()

    @property
    def _is_calm(self) -> bool:
        """Whether nothing is amiss, so that a check every CALM_CHECK_INTERVAL_S is enough.

        A default route tends to follow a new address, so the checks are frequent after a change. That only lasts a
        while, because some hosts never have a default route.
        """
        is_pending = self._is_report_due and bool(self._sources)
        is_settling = uptime() < self._host_changed_at + CALM_CHECK_INTERVAL_S
        return not (is_pending or is_settling or self._node.health_score > 0)

    def _check(self) -> None:
        """Call `on_connected` (a "report") if the host seems to have reconnected or moved.

        The sign of a move is that the source addresses of the host's default routes have changed.
        """
        now = uptime()
        sources = find_default_route_sources()
        self._checked_at = now
        if not sources:  # the host is offline, so leave the report to the check that finds a default route again
            self._is_report_due = True
            return

        if self._has_been_away(sources, now):
            self._was_away = True  # stays set until the report has passed it on
        if self._was_away or sources != self._sources:
            self._is_report_due = True
        self._online_at = now
        self._sources = sources

        if self._is_report_due:
            self._report_unless_rate_limited(now)

    def _has_been_away(self, sources: Collection[Address], now: float) -> bool:
        """Return whether the host has lost one of its former source addresses, or has been offline or asleep."""
        dropped_sources = [source for source in self._sources if source not in sources]
        has_lost_address = not all(is_of_this_host(source) for source in dropped_sources)
        was_offline_or_asleep = now >= self._online_at + MIN_ABSENCE_S
        return has_lost_address or was_offline_or_asleep

    def _report_unless_rate_limited(self, now: float) -> None:
        """Call `on_connected`, and clear the hint. If the rate limit forbids that, leave the hint for a later check.

        Each report adds REPORT_INTERVAL_S to the rest that is owed, and at most REPORT_BURST intervals may be owed.
        """
        rested_at = max(self._rested_at, now) + REPORT_INTERVAL_S
        if rested_at > now + REPORT_BURST * REPORT_INTERVAL_S:
            return

        self._reported_at = monotonic()
        self._rested_at = rested_at
        self._on_connected(was_away=self._was_away)
        self._is_report_due = False
        self._was_away = False
