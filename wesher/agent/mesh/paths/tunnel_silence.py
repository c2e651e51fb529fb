"""Whether a tunnel works, judged by WireGuard's byte counters. A healthy tunnel needs no extra packets for this.

    what was sent                                  a reply is due within     if there is none
    a handshake, after a reset                     the caller's patience     SILENT
    data, which at least a keepalive follows       KEEPALIVE_PATIENCE_S      SILENT
    a test packet, because gossip raised doubts    BRIEF_PATIENCE_S          TEST_FAILED
    nothing, for lack of a usable endpoint         usually PATIENCE_S        SILENT

The test packet goes to a closed port, so the peer's kernel answers even while its agent is down. A firewall inside the
tunnel may drop it, though. A failed test therefore only justifies a handshake.

The peer's own handshake initiations don't count as a reply. If both ends keep sending, initiations that have crossed
once cross again every 5 s, and the tunnel carries nothing although its counters grow.

Two handshakes *cross* if both ends start one within the time that a packet takes between them. Each end then answers
the other's initiation and forgets its own, and WireGuard only retries after 5 s. Any program can start a handshake, so
this can't be avoided, but it shows at once: an initiation has been answered, and no session follows. The counters are
therefore read often while a first handshake is due, and a tunnel in that state starts another one.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import Enum, auto
from math import inf
from typing import Final

PATIENCE_S: Final = 6.0  # WireGuard repeats a handshake after 5 s
BRIEF_PATIENCE_S: Final = 2.0  # enough for one round trip
KEEPALIVE_PATIENCE_S: Final = 11.0  # WireGuard answers data after 10 s at the latest

MIN_TEST_INTERVAL_S: Final = 10.0

HANDSHAKE_CHECK_INTERVAL_S: Final = 0.25

CONFIRMATION_S: Final = 0.5
"""How long the session may take once an initiation has been answered: one round trip, even between continents."""

SECOND_CONFIRMATION_S: Final = 1.2
"""The same at the end that acts second. By then it has received the new initiation, unless the peer can't send one."""

REPEAT_DELAYS_S: Final = (0.2, 0.2, 0.7, 1.4)
"""The waits before an unanswered first handshake is repeated, on top of a round trip. It may have overtaken the
gossip that tells the peer about this node."""

_KEEPALIVE_BYTES: Final = 32  # a keepalive gets no answer
_INITIATIONS_BYTES: Final = (148, 2 * 148, 3 * 148)
"""Data is padded to 16 bytes, so it only adds up to one of these together with a response, which ends a handshake."""


class Verdict(Enum):
    UNKNOWN = auto()  # nothing has arrived since the reset, but there is still time
    WORKS = auto()
    TEST_FAILED = auto()
    SILENT = auto()


class Silence:
    """Watches one tunnel. With a `delay_s`, this end lets the peer act first, and each verdict takes that much longer.
    `get_lag` returns the seconds by which a round trip to the peer is longer than usual (probing/round_trips.py), and
    `get_round_trip` all of it. All times are on the node's monotonic clock."""

    def __init__(
        self,
        delay_s: float = 0.0,
        get_lag: Callable[[], float] = lambda: 0.0,
        get_round_trip: Callable[[], float] = lambda: 0.0,
    ) -> None:
        self.verdict = Verdict.UNKNOWN
        self.quiet_since = -inf  # the last reply, or the start of the wait for a handshake

        self._delay_s = delay_s  # how long the peer gets to act first
        self._get_lag = get_lag  # the seconds by which a round trip is longer than usual
        self._get_round_trip = get_round_trip

        # The last reading.
        self._counters = 0, 0  # the bytes received and sent
        self._last_handshake = 0
        self._observed_at = -inf

        # The reply that is expected.
        self._patience_s: float | None = None  # the time allowed for a handshake; set by `restart`, used up by `start`
        self._handshake_due_at = -inf
        self._deadline = inf
        self._verdict_at_deadline = Verdict.SILENT

        # Test packets.
        self._is_doubted = False
        self._tested_at = -inf

        # A first handshake that may be stuck.
        self._confirmation_due_at = inf  # when a session must have followed the peer's initiation
        self._repeat_delays_s: tuple[float, ...] = ()
        self._repeat_at = inf

    @property
    def check_at(self) -> float:
        """The time at which `observe` must be called next, or infinity."""
        test_at = self._tested_at + MIN_TEST_INTERVAL_S if self._is_doubted else inf
        reading_at = self._observed_at + HANDSHAKE_CHECK_INTERVAL_S if self.is_awaiting_handshake else inf
        return min(self._deadline, test_at, reading_at)

    @property
    def is_handshake_stuck(self) -> bool:
        """Whether the last reading showed that the first handshake is stuck, and only a reset will start another."""
        if not self.is_awaiting_handshake:
            return False
        if self._confirmation_due_at < inf:  # something has arrived, so the two ends' handshakes may have crossed
            return self._observed_at >= self._confirmation_due_at
        return self._repeat_at < inf and self._observed_at >= self._repeat_at + self._get_round_trip()

    @property
    def is_awaiting_handshake(self) -> bool:
        return self.verdict is Verdict.UNKNOWN and self._deadline < inf and not self._last_handshake

    @property
    def _grace_s(self) -> float:
        """What each deadline is extended by. A handshake over a new TCP connection takes two round trips."""
        return self._delay_s + 2 * self._get_lag()

    @property
    def is_testing(self) -> bool:
        """Whether a test packet is waiting for its reply."""
        return self._deadline < inf and self._verdict_at_deadline is Verdict.TEST_FAILED

    def restart(self, patience_s: float) -> None:
        """Expect a handshake within `patience_s` of `start`, on a tunnel that is new or has been reset."""
        self.verdict = Verdict.UNKNOWN
        self._patience_s = patience_s
        self._deadline = inf
        self._repeat_delays_s = ()
        self.on_reset()

    def allow_repeats(self) -> None:
        """Until the next `restart`, count a handshake that gets no answer at all as stuck too."""
        self._repeat_delays_s = REPEAT_DELAYS_S

    def on_handshake_started(self, now: float) -> None:
        """Schedule the repeat of a handshake that has just started, if `allow_repeats` has left any."""
        if self._repeat_delays_s:
            self._repeat_at = now + self._repeat_delays_s[0]
            self._repeat_delays_s = self._repeat_delays_s[1:]

    def on_reset(self) -> None:
        """Note that WireGuard's counters begin at zero again. The deadline stays, so a path that only lets the peer's
        initiations through is still given up in time."""
        self._counters = 0, 0
        self._last_handshake = 0
        self._confirmation_due_at = inf
        self._repeat_at = inf

    def start(self, now: float) -> None:
        """Start the countdown that `restart` has prepared, if there is one."""
        if self._patience_s is not None:
            self._handshake_due_at = now + self._patience_s
            self._expect(self._handshake_due_at, Verdict.SILENT)
            self._patience_s = None
            self._observed_at = now
            self.quiet_since = now

    def stop(self) -> None:
        """Reset the verdict to UNKNOWN, and expect nothing until the tunnel sends again."""
        self.verdict = Verdict.UNKNOWN
        self._patience_s = None
        self._deadline = inf
        self._is_doubted = False

    def give_up(self) -> None:
        """Count the tunnel as silent until something arrives."""
        self.stop()
        self.verdict = Verdict.SILENT

    def expire_handshake(self, now: float) -> None:
        """If the first handshake is still due, let the next reading decide."""
        if self.is_awaiting_handshake:
            self._deadline = now

    def on_no_endpoint(self, now: float) -> None:
        """Make sure that a deadline is running. With nowhere to send, WireGuard would never miss a reply."""
        if self.verdict is Verdict.WORKS:
            deadline = now + BRIEF_PATIENCE_S
        else:
            deadline = max(now + PATIENCE_S, self._handshake_due_at)
        if self.verdict is not Verdict.SILENT and deadline + self._grace_s < self._deadline:
            self._expect(deadline, Verdict.SILENT)

    def doubt(self) -> None:
        """Have `observe` ask for a test packet, at most once per MIN_TEST_INTERVAL_S."""
        self._is_doubted = True

    def observe(self, rx_bytes: int, tx_bytes: int, last_handshake: int, now: float) -> bool:
        """Update the verdict from a reading of WireGuard's counters. Return whether the caller must send a test packet.

        `rx_bytes` and `tx_bytes` are totals, and `last_handshake` is 0 until the first handshake is complete."""
        former_rx_bytes, former_tx_bytes = self._counters
        rx_delta = rx_bytes - former_rx_bytes
        tx_delta = tx_bytes - former_tx_bytes
        has_new_handshake = last_handshake not in (0, self._last_handshake)
        self._counters = rx_bytes, tx_bytes
        self._last_handshake = last_handshake
        self._observed_at = now

        # Whatever arrives before the first handshake is complete is the peer's initiation. A session must follow it.
        if rx_delta and not last_handshake:
            self._confirmation_due_at = now + self._get_confirmation_wait()

        # Has the peer replied? A total that has dropped to 0 only shows a reset. The peer's own initiations are no
        # reply either. They are recognised by their size, and by the lack of a new handshake.
        has_received = rx_bytes and rx_delta
        has_reply = has_received and (has_new_handshake or rx_delta not in _INITIATIONS_BYTES)

        # `_deadline` is the time by which a reply is due, or `inf` if none is expected.
        if has_reply:
            self.verdict = Verdict.WORKS
            self._deadline = inf
            self.quiet_since = now
        elif now >= self._deadline:
            self.verdict = self._verdict_at_deadline
            self._deadline = inf
        elif tx_delta > _KEEPALIVE_BYTES and self._deadline == inf and self.verdict is not Verdict.SILENT:
            # More than a keepalive has been sent, so the peer owes a reply. Start a deadline, as none is running.
            self._expect(now + KEEPALIVE_PATIENCE_S, Verdict.SILENT)

        # Send no test packet if `doubt` hasn't asked for one, or if the last test is too recent.
        if not self._is_doubted or now < self._tested_at + MIN_TEST_INTERVAL_S:
            return False
        return self._start_test(now)

    def _get_confirmation_wait(self) -> float:
        """Return how many seconds a session may take once this end has answered an initiation."""
        lag_s = self._get_lag()
        if self._delay_s:
            return SECOND_CONFIRMATION_S + 2 * lag_s
        return CONFIRMATION_S + lag_s

    def _start_test(self, now: float) -> bool:
        """Start a test of a doubted tunnel, and return True. Return False instead if the tunnel doesn't count as
        working anyway, or if a running deadline will decide at least as soon."""
        self._is_doubted = False
        if self.verdict is not Verdict.WORKS or self._deadline <= now + BRIEF_PATIENCE_S + self._grace_s:
            return False
        self._tested_at = now
        self._expect(now + BRIEF_PATIENCE_S, Verdict.TEST_FAILED)
        return True

    def _expect(self, deadline: float, verdict: Verdict) -> None:
        """Arrange for `verdict` to apply unless something arrives by `deadline` plus the grace period."""
        self._deadline = deadline + self._grace_s
        self._verdict_at_deadline = verdict
