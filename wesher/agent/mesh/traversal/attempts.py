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
"""How long an end waits after the relay's signal, so that relayed packets that are still under way can arrive. If one
arrived after the direct endpoint was set, WireGuard would switch back to the relay."""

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
    DECLINED = auto()  # the peer has --no-direct
    PEER_OVER_TCP = auto()  # the peer reaches the relay over TCP
    NO_ADDRESS = auto()  # the two have no usable public endpoints in the same IP version
    UNANSWERED = auto()  # the relay or the peer hasn't taken part


class Attempt(NamedTuple):
    """One end's part: `delay_s` after the relay's signal, send to `endpoint`, until `pause_s` after the signal."""

    endpoint: Endpoint
    delay_s: float
    pause_s: float


class _Option(NamedTuple):
    """One attempt of the series, before it is timed."""

    endpoint: Endpoint  # the peer's
    head_start_offer: Offer | None  # the offer of the end that gets a head start, if either does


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
            self._own_endpoints = offer.ipv4, offer.ipv6
            self.retry_at = -inf
            self._failures = self._early_deaths = 0

        wait_s = ceil(max(0.0, self.retry_at - now))
        return replace(offer, failures=self._failures, wait_s=wait_s)

    def plan(self, own_offer: Offer, peer_offer: Offer, now: float) -> Attempt | RelayReason | None:
        """Return the next attempt, or the reason why the tunnel must stay relayed. If the attempt isn't due yet, set
        `retry_at` and return None."""
        if peer_offer.is_over_tcp:
            return RelayReason.PEER_OVER_TCP
        if own_offer.declines:
            return RelayReason.DISABLED
        if peer_offer.declines:
            return RelayReason.DECLINED
        options = self._list_options(own_offer, peer_offer)
        if not options:
            return RelayReason.NO_ADDRESS

        # Each offer says how many attempts have failed, and how long to wait before the next. Both ends go by the offer
        # with fewer failures, or in a tie, with the shorter wait.
        own_record = (own_offer.failures, own_offer.wait_s)
        peer_record = (peer_offer.failures, peer_offer.wait_s)
        failures, wait_s = min(own_record, peer_record)
        if wait_s:
            self._failures = failures
            self.retry_at = now + min(wait_s, PUNCH_REST_S)
            return None

        # The options are tried in turn, so the number of failures is also the index of the next one. After the last
        # option, the count starts over.
        self._failures = failures % len(options)
        option = options[self._failures]

        # Note how long `on_failed` is to wait if this attempt fails too.
        is_last_option = self._failures == len(options) - 1
        if is_last_option:
            self._delay_after_failure_s = PUNCH_REST_S
        elif option.endpoint.ip.version == 6:
            self._delay_after_failure_s = MIN_INTERVAL_S  # over IPv6, no NAT has to forget the attempt first
        else:
            self._delay_after_failure_s = RETRY_DELAY_S
        return _time_attempt(option, own_offer, peer_offer)

    def on_failed(self, now: float, *, is_own_fault: bool = False) -> None:
        """Record a failed attempt. If this host stalled and missed its turn, it is repeated soon."""
        if is_own_fault and self._missed_turns < MAX_MISSED_TURNS:
            self._missed_turns += 1
            self.retry_at = now + MIN_INTERVAL_S
        else:
            self._missed_turns = 0
            self._failures = min(self._failures + 1, 0xFF)  # an offer has one byte for it
            self.retry_at = now + self._delay_after_failure_s

    def on_lost(self, lasted_s: float, now: float) -> None:
        """Record the end of a direct path. An attempt right away would most likely add a second interruption."""
        self._early_deaths = self._early_deaths + 1 if lasted_s < STABLE_S else 0
        self._failures = 0
        delay_s = RETRY_DELAY_S if self._early_deaths < MAX_EARLY_DEATHS else PUNCH_REST_S
        self.retry_at = now + delay_s

    def _list_options(self, own_offer: Offer, peer_offer: Offer) -> list[_Option]:
        """Return the series of attempts: one over IPv6 and three over IPv4, as far as both ends have those. If they
        only share IPv6, that is tried three times."""
        options = []
        if own_offer.ipv6 and peer_offer.ipv6:
            options.append(_Option(Endpoint(*peer_offer.ipv6), head_start_offer=None))
        if not own_offer.ipv4 or not peer_offer.ipv4:
            return options * 3

        for head_start_offer in self._list_head_start_offers(own_offer, peer_offer):
            options.append(_Option(Endpoint(*peer_offer.ipv4), head_start_offer))
        return options

    def _list_head_start_offers(self, own_offer: Offer, peer_offer: Offer) -> list[Offer | None]:
        """Return the offer of the end that gets the head start in each attempt over IPv4, by the module's table."""
        if own_offer.sends_first != peer_offer.sends_first:
            eager_offer = own_offer if own_offer.sends_first else peer_offer
            return [eager_offer, eager_offer, None]
        if self.is_lower_key:
            return [None, own_offer, peer_offer]
        return [None, peer_offer, own_offer]


def _time_attempt(option: _Option, own_offer: Offer, peer_offer: Offer) -> Attempt:
    """Return this end's part in an attempt, whose times count from the relay's signal to both ends:

        0          the relay pauses the packets between the two ends
        delay_s    this end starts to send probes
        pause_s    the pause is over, and this end stops

    An offer's `setup_ms` is the time that its end's helper needs to set an endpoint. It counts twice, because it varies
    most on a busy host."""
    # The head start of the end that sends first, if the option names one.
    head_start_s = 0.0
    if option.head_start_offer is not None:
        head_start_s = HEAD_START_S + 2 * option.head_start_offer.setup_ms / 1000

    # The pause is the same at both ends. It covers the arrival of the last relayed packets (DRAIN_S), the head start,
    # the probing, and an overhead for both round trips to the relay and for the slower helper.
    slower_setup_ms = max(own_offer.setup_ms, peer_offer.setup_ms)
    overhead_s = (own_offer.round_trip_ms + peer_offer.round_trip_ms + 2 * slower_setup_ms) / 1000
    pause_s = min(DRAIN_S + head_start_s + PROBING_S + overhead_s, MAX_PAUSE_S)

    # The end that is nearer to the relay gets the signal sooner, by half the difference of the round trips. If that is
    # this end, wait until the peer has the signal too.
    wait_for_peer_s = max(0, peer_offer.round_trip_ms - own_offer.round_trip_ms) / 2 / 1000
    if option.head_start_offer is peer_offer:  # the peer sends first
        wait_for_peer_s += head_start_s
    delay_s = min(DRAIN_S + wait_for_peer_s, pause_s - PROBING_S)  # always leave time to probe
    return Attempt(option.endpoint, delay_s=delay_s, pause_s=pause_s)
