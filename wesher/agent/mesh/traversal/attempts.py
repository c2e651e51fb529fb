"""Plan the next hole punching attempt between two hidden nodes. Both ends derive the plan from the same two offers.

IPv6 comes first if both have it, because it has only firewalls to open. Three attempts over IPv4 follow, which differ
in who sends first. That matters to a Linux router that accepts packets for itself: it tracks a probe that arrives too
early as a flow of its own, and then has to give its host's packets another port. Such a router gives itself away by
refusing connections instead of ignoring them.

    who asks to send first    the head start in the three attempts
    one end                   that end, that end, nobody
    both, or neither          nobody, the lower public key, the higher one

Between two such routers, the first probes must cross in flight. A symmetric NAT, which maps a new port for each
destination, can't be traversed at all, so its attempts are few and brief.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from enum import StrEnum, auto
from math import ceil, inf
from typing import Final, NamedTuple

from wesher.agent.mesh.traversal.datagrams import Offer
from wesher.common.wire.endpoint import Endpoint

MIN_INTERVAL_S: Final = 10.0
"""The time between two attempts, whatever the peer or the relay says."""

RETRY_DELAY_S: Final = 65.0
"""Lets the routers forget the previous attempt. Linux tracks an unanswered flow for 30 s, and OpenWrt for 60."""

PUNCH_REST_S: Final = 3600.0
"""The wait after all attempts have failed, unless an end gets another endpoint."""

MAX_MISSED_TURNS: Final = 3
"""How many attempts in a row don't count as failures if this host has stalled. They say nothing about the path, and may
have been the only one that can succeed, but each interrupts the tunnel."""

STABLE_S: Final = 120.0
MAX_EARLY_DEATHS: Final = 3
"""A path that dies sooner this many times in a row is given a rest, or it would keep interrupting the tunnel."""

DRAIN_S: Final = 0.05
"""A relayed packet that the signal has overtaken must arrive before the endpoint is set, or it would undo that."""

HEAD_START_S: Final = 0.1
PROBING_S: Final = 0.2  # on top of the round trips and the helpers' work
MAX_PAUSE_S: Final = 2.0


class RelayReason(StrEnum):
    """Why a tunnel is relayed. `wesher status --json` and the metrics show the value."""

    BLOCKED = auto()  # one end can be dialled, but no WireGuard packet gets through
    NARROW = auto()  # the direct path drops full-sized packets
    IDLE = auto()  # there has been no demand
    TRYING = auto()
    FAILED = auto()
    LOST = auto()  # a direct path has stopped working
    DISABLED = auto()  # this node has --no-direct
    DECLINED = auto()  # the peer has
    PEER_OVER_TCP = auto()  # the peer reaches the relay over TCP
    NO_ADDRESS = auto()  # the two have no usable public endpoints in the same IP version
    UNANSWERED = auto()  # the relay or the peer hasn't taken part


class Attempt(NamedTuple):
    """One end's part: `delay_s` after the relay's signal, send to `endpoint`, until `pause_s` after the signal."""

    endpoint: Endpoint
    delay_s: float
    pause_s: float


@dataclass(slots=True)
class Schedule:
    """One end's record of its attempts with a peer. All times are on the node's monotonic clock.

    The offers carry both records, and the more hopeful one counts. So an end that has moved or restarted needs only to
    start its own afresh."""

    is_lower_key: bool
    retry_at: float = -inf
    attempted_at: float = -inf
    _failures: int = 0
    _delay_after_failure_s: float = RETRY_DELAY_S
    _missed_turns: int = 0
    _early_deaths: int = 0
    _own_endpoints: object = None

    def complete(self, offer: Offer, now: float) -> Offer:
        """Return this end's `offer` with its record, which starts over if its endpoints have changed."""
        if self._own_endpoints != (offer.ipv4, offer.ipv6):
            self._own_endpoints, self.retry_at = (offer.ipv4, offer.ipv6), -inf
            self._failures = self._early_deaths = 0
        return replace(offer, failures=self._failures, wait_s=ceil(max(0.0, self.retry_at - now)))

    def plan(self, own: Offer, theirs: Offer, now: float) -> Attempt | RelayReason | None:
        """Return the next attempt, or why there can be none, or None if it isn't due before `retry_at`."""
        if theirs.is_over_tcp:
            return RelayReason.PEER_OVER_TCP
        if own.declines or theirs.declines:
            return RelayReason.DISABLED if own.declines else RelayReason.DECLINED
        options = self._list_options(own, theirs)
        if not options:
            return RelayReason.NO_ADDRESS
        failures, wait_s = min((own.failures, own.wait_s), (theirs.failures, theirs.wait_s))
        if wait_s:
            self._failures, self.retry_at = failures, now + min(wait_s, PUNCH_REST_S)
            return None
        self._failures = failures % len(options)
        endpoint, first = options[self._failures]
        if self._failures == len(options) - 1:
            self._delay_after_failure_s = PUNCH_REST_S
        else:
            self._delay_after_failure_s = MIN_INTERVAL_S if endpoint.ip.version == 6 else RETRY_DELAY_S
        return _time_attempt(endpoint, own, theirs, first)

    def on_failed(self, now: float, *, is_own_fault: bool = False) -> None:
        """Record a failed attempt. If this host stalled and missed its turn, it is repeated soon."""
        self._missed_turns = self._missed_turns + 1 if is_own_fault and self._missed_turns < MAX_MISSED_TURNS else 0
        if self._missed_turns:
            self.retry_at = now + MIN_INTERVAL_S
        else:
            self._failures, self.retry_at = min(self._failures + 1, 0xFF), now + self._delay_after_failure_s

    def on_lost(self, lasted_s: float, now: float) -> None:
        """Record the end of a direct path. An attempt right away would most likely add a second interruption."""
        self._early_deaths = self._early_deaths + 1 if lasted_s < STABLE_S else 0
        self._failures = 0
        self.retry_at = now + (RETRY_DELAY_S if self._early_deaths < MAX_EARLY_DEATHS else PUNCH_REST_S)

    def _list_options(self, own: Offer, theirs: Offer) -> list[tuple[Endpoint, Offer | None]]:
        """Return each attempt's endpoint, and the offer of the end that sends first, by the module's table."""
        options: list[tuple[Endpoint, Offer | None]] = []
        if own.ipv6 and theirs.ipv6:
            options.append((Endpoint(*theirs.ipv6), None))
        if own.ipv4 and theirs.ipv4:
            lower, higher = (own, theirs) if self.is_lower_key else (theirs, own)
            eager = own if own.sends_first else theirs
            order = (eager, eager, None) if own.sends_first != theirs.sends_first else (None, lower, higher)
            return options + [(Endpoint(*theirs.ipv4), first) for first in order]
        return options * 3


def _time_attempt(endpoint: Endpoint, own: Offer, theirs: Offer, first: Offer | None) -> Attempt:
    """The end that is nearer to the relay gets the signal sooner, and waits for half the difference of the round trips.
    A helper's setup time is allowed twice, because it varies most on a busy host."""
    head_start_s = 0.0 if first is None else HEAD_START_S + 2 * first.setup_ms / 1000
    delay_s = max(0, theirs.round_trip_ms - own.round_trip_ms) / 2000 + (head_start_s if first is theirs else 0.0)
    waiting_ms = own.round_trip_ms + theirs.round_trip_ms + 2 * max(own.setup_ms, theirs.setup_ms)
    pause_s = min(DRAIN_S + head_start_s + PROBING_S + waiting_ms / 1000, MAX_PAUSE_S)
    return Attempt(endpoint, min(DRAIN_S + delay_s, pause_s - PROBING_S), pause_s)
