"""When a hidden node is *idle*, and may save traffic at the price of noticing a fault a few seconds later.

Every node is *alert* for a while after it has had gossip to pass on. A hidden node is also alert after a missed ping,
and while its agent says so because a tunnel is in use or the node is a gateway. Otherwise it is idle, and says so in
each ack to its watcher, the public member that probes it regularly (schedule.py). That slows down three things:

    the watcher's probes    to one in IDLE_WATCH_S, unless the watcher is alert itself
    the node's probes       to one in IDLE_PROBE_GAP_S
    its push/pulls          to one in MAX_SKIPPED_PUSH_PULLS + 1, unless the watcher has probed it sooner than agreed

The two exceptions make sure that an idle node misses no news. Even if all the gossip is lost, it either sees its
watcher speed up or misses a probe, and then does its next push/pull on time. The same goes after any change in its
member table, and until a push/pull has found both tables equal.

If its watcher offers that, an idle node goes on to doze, which saves more (dozing.py).
"""

from __future__ import annotations

from math import inf
from typing import Final

from wesher.agent.swim.probing.dozing import DOZING_CHECK_S

IDLE_PAYLOAD: Final = b"idle"
ALERT_PAYLOAD: Final = b"alert"
"""The payloads of a hidden node's acks to public wesher nodes. Those that don't know them keep their usual pace."""

ALERT_S: Final = 15.0

IDLE_WATCH_S: Final = 5.6
"""An idle node takes this long to notice that its path has broken, which comes out of the 30 s allowed for healing."""

IDLE_PROBE_GAP_S: Final = 28.0
MAX_SKIPPED_PUSH_PULLS: Final = 7


class Idleness:
    """Tracks whether this node is alert, and how many push/pulls it may skip. Times are on its monotonic clock."""

    def __init__(self) -> None:
        self._alert_until = -inf
        self._watched_at = -inf
        self._skips_left = 0
        self._push_pulled_at = -inf

    def is_alert(self, now: float) -> bool:
        return now < self._alert_until

    def stay_alert(self, now: float, duration_s: float = ALERT_S) -> None:
        self._alert_until = max(self._alert_until, now + duration_s)
        self.expect_news()

    def expect_news(self) -> None:
        """Keep the next push/pull from being skipped."""
        self._skips_left = 0

    def on_watched(self, now: float, *, within_s: float) -> None:
        """Record a ping from this node's watcher. Two pings within `within_s` seconds mean that the watcher is alert,
        so there may be news."""
        if now < self._watched_at + within_s:
            self.expect_news()
        self._watched_at = now

    def take_push_pull(self, now: float, *, is_idle: bool, is_dozing: bool) -> bool:
        """Return whether the push/pull that is now due should take place."""
        if self._skips_left > 0:
            if is_dozing and now < self._push_pulled_at + DOZING_CHECK_S:
                return False
            if is_idle and not is_dozing:
                self._skips_left -= 1
                return False

        self._push_pulled_at = now
        self._skips_left = MAX_SKIPPED_PUSH_PULLS
        return True
