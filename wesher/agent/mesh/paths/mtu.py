"""Whether a tunnel's path carries full-sized packets. One that silently drops them is *narrow*: handshakes, gossip and
pings all work on it, and every download hangs.

Only the tunnel itself can show that, since WireGuard's packets may be fragmented where others aren't. So a test sends
datagrams through it, which the peer's agent echoes at the same size. It thereby covers both directions, and because it
uses the larger of the two nodes' MTUs, both ends reach the same verdict and neither pulls the tunnel back.

    Watch          when to test, and what to report
    Measurement    one test
    NarrowPaths    what a tunnel remembers of the verdicts, and where a narrow tunnel goes next

Sizes are those of IP packets inside the tunnel, and times are on the node's monotonic clock.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import dataclass, field
from math import inf
from typing import Final, NamedTuple

from privhelper.bounds import Address

WIDE: Final = inf
"""The width of a path that carries the MTU. That of any other is the largest packet that passes, in bytes."""

SMALL_BYTES: Final = 64
STEP_BYTES: Final = 16  # WireGuard pads to a multiple of this, so no test can be more precise
MIN_WIDTH_BYTES: Final = 576  # every IP path carries this, so a lower limit is a firewall's or a lie
MAX_PEER_MTU_BYTES: Final = 9000  # limits what a peer can make this node send

CONFIRMATIONS: Final = 10
"""A path is narrow once this many rounds in a row have echoed one size and nothing larger. Random loss hits a packet of
nearly full size as often as a full one, so however heavy it is, it can't fake that more than once in 2**10 tests. With
20 % loss in each direction, it is twice in a million."""

MAX_ROUNDS: Final = 30
MAX_UNANSWERED_ROUNDS: Final = 3

RETEST_S: Final = 10.0
"""The time between two tests of a tunnel that carries large packets."""

MIN_RETEST_S: Final = 0.5
"""The time between two tests if the peer doubts a path that this end has found wide. Both ends should see that it is
narrow before either of them leaves it."""

MAX_RETEST_S: Final = 300.0
"""An idle narrow path is tested at growing intervals up to this, to notice a repair. An idle wide one never is."""

SETTLED_S: Final = 8.0
"""A tunnel that has stayed on a narrow path for this long has found no better one at either end."""

LEAVE_DELAY_S: Final = 1.0  # lets the peer finish its own test

AVOID_S: Final = 900.0
"""How long a tunnel keeps away from a narrow path. Trying it again holds up large packets for a few seconds."""

FIRST_SEARCH_DELAY_S: Final = 60.0
"""While a tunnel has no wide path, it tries the others again after a delay that doubles from this up to AVOID_S."""


@dataclass(slots=True)
class Measurement:
    """One test, in rounds. `mtu` is this node's, and `last_width` the result of the last test on the same path."""

    mtu: int
    last_width: float = WIDE
    largest_echo: int = 0
    is_round_answered: bool = False
    _rounds: int = 0
    _confirmations: int = 0

    @property
    def width(self) -> float | None:
        """The result, or None while there is none. Silence is no evidence: the peer may be unable to answer."""
        if self.largest_echo >= self.mtu:
            return WIDE
        needed_confirmations = 1 if self.largest_echo == self.last_width else CONFIRMATIONS
        if self._confirmations >= needed_confirmations and self.largest_echo >= MIN_WIDTH_BYTES:
            return self.largest_echo
        return None

    @property
    def is_in_doubt(self) -> bool:
        """Whether small packets have come back, but no full-sized one so far."""
        return 0 < self.largest_echo < self.mtu

    def begin_round(self) -> list[int]:
        """Start a round, and return the packet sizes to send in it, largest first, or none if the test is over.

        The peer echoes the packets that reach it. `largest_echo` is the largest size so far, or 0 before any echo."""
        max_rounds = MAX_ROUNDS if self.largest_echo else MAX_UNANSWERED_ROUNDS
        if self.width is not None or self._rounds >= max_rounds:
            return []
        self._rounds += 1
        self.is_round_answered = False

        if not self.largest_echo:  # nothing has come back yet, so include a small packet that any path carries
            if self.last_width == WIDE:
                return [self.mtu, SMALL_BYTES]
            return [self.mtu, int(self.last_width), SMALL_BYTES]  # the path is probably as narrow as last time

        # The largest size that passes lies between the largest echo and the MTU. Try the sizes that are ..., 8, 4, 2
        # and 1 times STEP_BYTES above that echo. As in a binary search, each round at least halves the range.
        sizes = [self.mtu]
        exponent_limit = self.mtu.bit_length()  # 2 to this power exceeds the MTU
        for exponent in reversed(range(exponent_limit)):
            extra_bytes = STEP_BYTES << exponent  # STEP_BYTES * 2**exponent
            size = self.largest_echo + extra_bytes
            if size < self.mtu:
                sizes.append(size)
        sizes.append(self.largest_echo)  # once more, to confirm it
        return sizes

    def on_echo(self, size: int, peer_mtu: int) -> None:
        """Record the echo of a packet of this `size`. The first echo raises the test's MTU to the peer's."""
        if not self.largest_echo:
            self.mtu = max(self.mtu, min(peer_mtu, MAX_PEER_MTU_BYTES))

        if size > self.largest_echo:
            self.largest_echo = size
            self._confirmations = 0
            self.is_round_answered = True
        elif size == self.largest_echo and not self.is_round_answered:
            self._confirmations += 1
            self.is_round_answered = True


@dataclass(slots=True)
class Watch:
    """Schedules the tests of one tunnel: one for each new path, and more only while it is narrow or in heavy use.

    endpoint          WireGuard's endpoint during the last test
    width             its result
    reported_width    the width to report, which stays while the tunnel tries another path"""

    endpoint: Address | None = None
    width: float = WIDE
    reported_width: float = WIDE
    tested_at: float = -inf
    is_urgent: bool = False
    _narrow_since: float = inf
    _has_result: bool = False
    _tx_bytes: int = 0

    def observe(self, tx_bytes: int, gossip_bytes: int, mtu: int) -> None:
        """Ask for a test if other programs may have sent a full-sized packet since the last reading. `tx_bytes` is
        WireGuard's counter, and `gossip_bytes` what the agent itself has sent since then."""
        foreign_bytes = tx_bytes - self._tx_bytes - gossip_bytes
        if foreign_bytes >= mtu:
            self.is_urgent = True
        self._tx_bytes = tx_bytes

    def on_peer_testing(self, now: float, *, is_in_doubt: bool) -> bool:
        """Note that the peer is testing the path, and return whether that calls for a test from this end right away.
        `is_in_doubt` says that the peer is missing the echo of a full-sized packet."""
        is_wide = self.width == WIDE
        if is_wide and not is_in_doubt:
            return False

        interval_s = MIN_RETEST_S if is_wide and self._has_result else RETEST_S
        if now < self.tested_at + interval_s:
            return False
        self.is_urgent = True
        self.tested_at = -inf
        return True

    def is_due(self, endpoint: Address, now: float) -> bool:
        """Return whether it is time to test the tunnel, whose endpoint is now this one."""
        if self.endpoint is None or endpoint != self.endpoint:
            return True
        if self.is_urgent:
            return now >= self.tested_at + RETEST_S
        if self.width == WIDE:
            return False

        narrow_for_s = now - self._narrow_since
        interval_s = min(max(RETEST_S, narrow_for_s / 4), MAX_RETEST_S)
        return now >= self.tested_at + interval_s

    def begin(self, endpoint: Address, mtu: int, now: float) -> Measurement:
        """Start a test of the path to `endpoint`. A new path counts as wide until the result is in."""
        if endpoint != self.endpoint:
            self.endpoint = endpoint
            self.width = WIDE
            self._narrow_since = inf
        self.tested_at = now
        self.is_urgent = False
        return Measurement(mtu, self.width)

    def finish(self, width: float | None, current_endpoint: Address | None, now: float) -> bool:
        """Record the end of a test. Return True if it had a result, and the tunnel is still on the tested path.

        `width` is the size of the largest packet that passes, WIDE if the MTU does, or None if the test had no result.
        """
        has_moved_during_test = current_endpoint != self.endpoint
        if has_moved_during_test:
            self.endpoint = None  # makes the next test due at once
            return False

        self._has_result = width is not None
        self.width = width or WIDE  # without a result, the path counts as wide

        # A wide path is reported at once. A narrow one is reported after SETTLED_S, as a better path may yet be found.
        if self.width == WIDE:
            self._narrow_since = inf  # not narrow
            self.reported_width = WIDE
        else:
            self._narrow_since = min(self._narrow_since, now)  # keeps the time of the first narrow result
            if now >= self._narrow_since + SETTLED_S:
                self.reported_width = self.width
        return self._has_result


class _Mark(NamedTuple):
    width: float  # 0 for a path that has been tried, but not measured
    made_at: float


@dataclass(slots=True)
class NarrowPaths:
    """The narrow paths of one tunnel, by WireGuard's endpoint. At `leaves_at`, it is time to call `choose`."""

    leaves_at: float = inf
    _marks: dict[Address, _Mark] = field(default_factory=dict)
    _search_delay_s: float = FIRST_SEARCH_DELAY_S

    @property
    def is_empty(self) -> bool:
        return not self._marks

    def on_measured(self, endpoint: Address, width: float, now: float, delay_s: float) -> None:
        """Record a verdict about the current path. With a `delay_s`, this end lets the peer act first."""
        if width == WIDE:
            self._marks.pop(endpoint, None)
            self.leaves_at = inf
            self._search_delay_s = FIRST_SEARCH_DELAY_S
        else:
            self._marks[endpoint] = _Mark(width, now)
            self.leaves_at = now + LEAVE_DELAY_S + delay_s

    def expire(self, now: float) -> None:
        if self._marks:
            self._marks = {endpoint: mark for endpoint, mark in self._marks.items() if now < mark.made_at + AVOID_S}

    def is_narrow(self, endpoint: Address | None) -> bool:
        return self._get_width(endpoint) != WIDE

    def list_avoided(self, current: Address | None) -> list[Address]:
        """Return the narrow paths that are no wider than the `current` one."""
        limit = self._get_width(current)
        return [endpoint for endpoint, mark in self._marks.items() if endpoint != current and 0 < mark.width <= limit]

    def choose(
        self, current: Address, alternatives: Iterable[Address], now: float, *, is_patient: bool = False
    ) -> Address:
        """Return the first of the `alternatives` that is worth a try, or else the widest path. A tie keeps the
        `current` one. A tunnel that `is_patient` tries each only once in AVOID_S."""
        candidates = [current, *alternatives]
        if not is_patient and self._is_new_search_due(candidates, now):
            self._marks = {current: self._marks[current]}
            self._search_delay_s = min(2 * self._search_delay_s, AVOID_S)

        best = max(candidates, key=self._get_expected_width)
        if best != current:
            self._marks[best] = _Mark(0, now)  # in case it turns out to be silent
        return best

    def _is_new_search_due(self, candidates: Collection[Address], now: float) -> bool:
        """Return whether all the candidates have been tried, and one of them long enough ago to try them again."""
        if not all(endpoint in self._marks for endpoint in candidates):
            return False
        return any(now >= self._marks[endpoint].made_at + self._search_delay_s for endpoint in candidates)

    def _get_expected_width(self, endpoint: Address) -> float:
        """Return the width to hope for: WIDE for an untried path, and 0 for one that was tried without a result."""
        if endpoint not in self._marks:
            return WIDE
        return self._marks[endpoint].width

    def _get_width(self, endpoint: Address | None) -> float:
        """Return the width of a path, which counts as wide until a test has shown otherwise."""
        mark = None if endpoint is None else self._marks.get(endpoint)
        if mark is None or not mark.width:
            return WIDE
        return mark.width
