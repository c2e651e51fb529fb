"""When the helper checks the host: soon after another program has changed something, and regularly in any case."""

from dataclasses import dataclass
from typing import Final

CHECK_INTERVAL_S: Final = 30.0  # nothing reports changes to WireGuard's settings, so we have to poll
PEERS_PER_INTERVAL: Final = 400  # more stretch that interval in proportion, because a check judges them all again
SETTLE_S: Final = 0.1  # between a notification and the check, because changes often come in bursts

FIRST_PAUSE_S: Final = 1.0
LONGEST_PAUSE_S: Final = 60.0
"""The pause between two repairs doubles up to this limit while another program keeps undoing them. Checks go on during
a pause, so that a tunnel goes at once if a new network covers its address, but they repair nothing."""

REST_FACTOR: Final = 10
"""A check is followed by a rest of ten times its duration, up to LONGEST_PAUSE_S, because a router's table may be long
and change often."""


@dataclass(slots=True)
class Schedule:
    """When the next check is due, and whether it may repair anything. All times are in seconds, on one monotonic clock
    that doesn't start below zero."""

    check_at: float = 0.0
    _rest_until: float = 0.0  # no check starts before this
    _repair_from: float = 0.0  # the end of the pause, before which checks repair nothing
    _pause_s: float = FIRST_PAUSE_S
    _found_at: float = 0.0  # when a check last found something to repair

    def may_repair(self, now: float) -> bool:
        return now >= self._repair_from

    def on_change(self, now: float) -> None:
        """Bring the next check forward, because another program has changed something."""
        earliest_at = max(self._rest_until, now + SETTLE_S)
        self.check_at = min(self.check_at, earliest_at)

    def on_checked(self, began: float, ended: float, *, has_found: bool, peer_count: int = 0) -> None:
        """Schedule the next check, after one that ran from `began` to `ended`. `has_found` says whether that one
        has repaired something or failed.

        There are two delays. During a *pause*, checks run but repair nothing. During a *rest*, no check runs at all.
        """
        # Every check that was allowed to repair is followed by a pause, even if it has found nothing.
        was_paused = not self.may_repair(began)
        if not was_paused:
            self._start_pause(ended, has_found=has_found)

        # The slower the check was, the longer the rest. A rest has the same upper limit as a pause.
        duration_s = ended - began
        self._rest_until = ended + min(REST_FACTOR * duration_s, LONGEST_PAUSE_S)

        if has_found or was_paused:  # a repair may not last, or may have been put off
            due_at = self._repair_from  # the end of the pause
        else:
            interval_count = max(1.0, peer_count / PEERS_PER_INTERVAL)  # a large mesh is checked less often
            due_at = ended + CHECK_INTERVAL_S * interval_count
        self.check_at = max(due_at, self._rest_until)

    def _start_pause(self, now: float, *, has_found: bool) -> None:
        """Start a pause in repairs. Each fault doubles its length, and a long time without one resets it."""
        if has_found:
            self._pause_s = min(LONGEST_PAUSE_S, 2 * self._pause_s)
            self._found_at = now
        elif now - self._found_at > 2 * LONGEST_PAUSE_S:  # not sooner: the other program may be slower than us
            self._pause_s = FIRST_PAUSE_S
        self._repair_from = now + self._pause_s
