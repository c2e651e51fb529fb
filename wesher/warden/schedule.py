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
    _no_check_until: float = 0.0  # the end of the rest after a check (REST_FACTOR)
    _repair_from: float = 0.0  # the end of the pause, before which checks repair nothing
    _pause_s: float = FIRST_PAUSE_S
    _found_at: float = 0.0  # when a check last found something to repair

    def may_repair(self, now: float) -> bool:
        return now >= self._repair_from

    def on_change(self, now: float) -> None:
        """Bring the next check forward, because another program has changed something."""
        earliest_at = max(self._no_check_until, now + SETTLE_S)
        self.check_at = min(self.check_at, earliest_at)

    def on_checked(self, began: float, ended: float, *, has_found: bool, peer_count: int = 0) -> None:
        """Schedule the next check, after one that ran from `began` to `ended`.

        `has_found` is true if the finished check has found a fault: it repaired something, or it failed.
        """
        # A check that was allowed to repair starts a pause in repairs, even if it has found nothing.
        could_repair = self.may_repair(began)
        if could_repair:
            self._start_pause(ended, has_found=has_found)

        # No check at all may run for a while. The slower this one was, the longer we wait, up to a limit.
        duration_s = ended - began
        self._no_check_until = ended + min(REST_FACTOR * duration_s, LONGEST_PAUSE_S)

        is_all_well = could_repair and not has_found
        if is_all_well:
            interval_count = max(1.0, peer_count / PEERS_PER_INTERVAL)  # a large mesh is checked less often
            due_at = ended + CHECK_INTERVAL_S * interval_count
        else:
            # A repair may not last, or may still be waiting. So check again as soon as repairs are allowed.
            due_at = self._repair_from
        self.check_at = max(due_at, self._no_check_until)

    def _start_pause(self, now: float, *, has_found: bool) -> None:
        """Start a pause in repairs. Each fault doubles its length, and a long time without one resets it."""
        if has_found:
            self._pause_s = min(LONGEST_PAUSE_S, 2 * self._pause_s)
            self._found_at = now
        elif now - self._found_at > 2 * LONGEST_PAUSE_S:  # not sooner: the other program may be slower than us
            self._pause_s = FIRST_PAUSE_S
        self._repair_from = now + self._pause_s
