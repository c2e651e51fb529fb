"""When an idle hidden node *dozes*: an exchange of empty datagrams with its watcher then replaces all probes.

    the offer        A public node's ack to a hidden member says OFFER_PAYLOAD. Older nodes and Go nodes make no offer.
    the agreement    An idle node (idleness.py) that has its watcher's offer answers its next ping with DOZING_PAYLOAD.
    the heartbeat    The watcher sends an empty datagram through the tunnel, and from then on each end answers the
                     other's after HEARTBEAT_DELAY_S. That also keeps the node's NAT mapping open.
    waking           After MAX_SILENCE_S without a heartbeat, either end goes back to probing. So does a node that stops
                     being idle. It then pings its watcher, which takes any ping as the end of the agreement.

A dozing node asks for no news, so its watcher sends it a copy of all gossip. In case that is lost, a ping follows, and
any public member's ping makes the node do its next push/pull. Otherwise it does one every DOZING_CHECK_S.

News about other hidden members doesn't wake it, or one laptop that keeps being closed would keep all others awake. It
applies such news without passing it on, so whoever gossips to a hidden member also sends its watcher a copy. News
about a gateway is urgent, and does wake it.

Dozing also puts off the polls for revocations, until any packet arrives or leaves (keys/revocation_polling.py).
All times are on the node's monotonic clock.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass
from math import inf
from typing import Final

from wesher.common.wire.endpoint import Endpoint

OFFER_PAYLOAD: Final = b"may doze"
DOZING_PAYLOAD: Final = b"dozing"

HEARTBEAT_DELAY_S: Final = 9.5
"""WireGuard sends a keepalive of its own if data stays unanswered for 10 s. An answer just before that saves it."""

MAX_SILENCE_S: Final = 2 * HEARTBEAT_DELAY_S + 1.0
"""Allows for a round trip of a second. A broken path goes unnoticed for this long, out of the 30 s for healing."""

DOZING_CHECK_S: Final = 3600.0
"""How often a dozing node that hears nothing does a push/pull, polls all its revocation sources, and asks whether it is
still hidden. Together those take as many bytes as six minutes of heartbeats."""

NUDGE_INTERVAL_S: Final = 15.0
"""The shortest time between two of the pings that tell dozing members of news. Each costs them a push/pull."""


@dataclass(slots=True)
class _Exchange:
    expires_at: float
    answer_at: float = inf
    answer_to: Endpoint | None = None


class Heartbeats:
    """This node's running exchanges of heartbeats, by the name of the other end. A watcher has one for each of its
    dozing members, and a dozing node has one with its watcher."""

    def __init__(self) -> None:
        self._exchanges: dict[str, _Exchange] = {}

    @property
    def names(self) -> Collection[str]:
        """The other ends, including any whose exchange has expired since the last call of `end_expired`."""
        return self._exchanges.keys()

    @property
    def deadline(self) -> float:
        """The time at which `take_due` must be called next, or infinity."""
        return min((exchange.answer_at for exchange in self._exchanges.values()), default=inf)

    def agree(self, name: str, now: float) -> None:
        """Begin or prolong the exchange with a member, and wait for its heartbeat."""
        exchange = self._exchanges.setdefault(name, _Exchange(now))
        exchange.expires_at = now + MAX_SILENCE_S

    def on_heard(self, name: str, source: Endpoint, now: float) -> None:
        """Prolong the exchange with a member, if there is one, and schedule an answer to `source`. Further heartbeats
        before that answer neither delay it nor get one of their own."""
        exchange = self._exchanges.get(name)
        if exchange is not None:
            exchange.expires_at = now + MAX_SILENCE_S
            exchange.answer_at = min(exchange.answer_at, now + HEARTBEAT_DELAY_S)
            exchange.answer_to = source

    def hasten(self, now: float) -> None:
        """Have a heartbeat sent now in each exchange whose other end has been heard."""
        for exchange in self._exchanges.values():
            if exchange.answer_to is not None:
                exchange.answer_at = now

    def take_due(self, now: float) -> list[Endpoint]:
        """Return where a heartbeat must be sent now."""
        due = []
        for exchange in self._exchanges.values():
            if exchange.answer_to is not None and now >= exchange.answer_at:
                exchange.answer_at = inf
                due.append(exchange.answer_to)
        return due

    def end(self, name: str) -> None:
        self._exchanges.pop(name, None)

    def end_all_but(self, names: Collection[str]) -> None:
        self._exchanges = {name: exchange for name, exchange in self._exchanges.items() if name in names}

    def end_expired(self, now: float) -> list[str]:
        """End the exchanges that have been silent for MAX_SILENCE_S, and return the names of their other ends."""
        expired = [name for name, exchange in self._exchanges.items() if now >= exchange.expires_at]
        for name in expired:
            self.end(name)
        return expired


class Nudges:
    """When a watcher pings its dozing members: after any news, but at most once in NUDGE_INTERVAL_S."""

    def __init__(self) -> None:
        self._has_news = False
        self._allowed_at = -inf

    def on_news(self) -> None:
        self._has_news = True

    def take_due(self, now: float) -> bool:
        """Return whether the members must be pinged now."""
        if not self._has_news or now < self._allowed_at:
            return False
        self._has_news = False
        self._allowed_at = now + NUDGE_INTERVAL_S
        return True
