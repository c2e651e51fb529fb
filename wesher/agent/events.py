"""The events of the last hour, for `wesher events`: changes of members, of the cluster key, and of this node's
problems.

Nothing notifies the agent of a problem. So the present problems are compared with the former ones: after each
push/pull, and whenever a reader looks for news. An agent without a reader needs no timer for that.

A rate limit for warnings about members, because a hostile member can cause them for ever.

Each warning is logged once, and only a certain number in a minute. The number of omitted warnings is logged with the
next one. `wesher status` names every refused member in any case.

Reports of members that join, return, leave, fail or are forgotten, or that an owner has signed or evicted: an event
for each, and a line in the log.

The log has only the first few lines of a minute, because there may be a thousand members at once.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections import Counter, deque
from collections.abc import Callable, Iterator, Sequence
from typing import Final

from wesher.faults import Fault
from wesher.host.clock import EPOCH_2020, monotonic, seconds_since_2020
from wesher.swim.event import Event, MemberForgotten, MemberGone, MemberJoined
from wesher.swim.member import Member
from wesher.wire.messages import NodeState

MAX_AGE_S: Final = 3600.0

MAX_EVENTS: Final = 8192
"""Twice the members of the largest mesh. All of them can join at once, and no reader should miss one."""

Entry = dict[str, str | None]
"""An event as JSON: `time`, `kind`, `member`, `address` and `detail`. A field that does not apply is None."""


class EventHistory:
    """The latest events. `get_problems` returns the present problems of this node."""

    def __init__(self, get_problems: Callable[[], Sequence[str]]) -> None:
        self._get_problems = get_problems
        self._problems: Sequence[str] = ()
        self._events: deque[tuple[float, Entry]] = deque(maxlen=MAX_EVENTS)
        self._count = 0  # events since the start, of which the last ones are stored

    def add(self, kind: str, **fields: str | None) -> None:
        """Store an event that happens now. `fields` are `member`, `address` and `detail`."""
        self._events.append((monotonic(), _make_event(kind, **fields)))
        self._count += 1
        self._drop_old()

    def check_problems(self) -> None:
        """Store an event for each problem that has appeared or disappeared since the last call."""
        before, self._problems = self._problems, self._get_problems()
        for text in before:
            if text not in self._problems:
                self.add("solved", detail=text)
        for text in self._problems:
            if text not in before:
                self.add("problem", detail=text)

    def read(self, *, old: bool = True, new: bool = True) -> Iterator[Entry | None]:
        """Yield the stored events if `old`, and then each later one if `new`. Yield None if there is none at present.

        A slow reader costs no memory, because it is only a position. If events were dropped before it came to them, it
        gets an event with their number."""
        self.check_problems()
        self._drop_old()
        position = self._count - len(self._events) if old else self._count
        while True:
            first = self._count - len(self._events)
            if position < first:
                missed, position = first - position, first
                yield _make_event("missed", detail=Fault.EVENTS_MISSED.encode(missed))
            elif position < self._count:
                position += 1
                yield self._events[position - 1 - first][1]
            elif new:
                yield None
                self.check_problems()
            else:
                return

    def _drop_old(self) -> None:
        while self._events and self._events[0][0] < monotonic() - MAX_AGE_S:
            self._events.popleft()


def _make_event(
    kind: str, *, member: str | None = None, address: str | None = None, detail: str | None = None
) -> Entry:
    now = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(EPOCH_2020 + seconds_since_2020()))
    return {"time": now, "kind": kind, "member": member, "address": address, "detail": detail}


MAX_WARNINGS_PER_MINUTE: Final = 30
MAX_REMEMBERED_WARNINGS: Final = 4096

log = logging.getLogger("agent")


class LogRateLimit:
    """The warnings that were logged, and their number in this minute. Call `allow` before each warning."""

    def __init__(self) -> None:
        self._logged: set[object] = set()
        self._minute_began = -60.0
        self._this_minute = 0
        self._omitted = 0

    def allow(self, what: object, now: float) -> bool:
        """Return whether to log a warning now. If so, count it as logged, and do not allow it again. `what` identifies
        the warning. `now` is in seconds of a monotonic clock."""
        if what in self._logged:
            return False
        if now >= self._minute_began + 60:
            self._minute_began, self._this_minute = now, 0
            if self._omitted:
                log.warning("%d more warnings about members were left out", self._omitted)
                self._omitted = 0
        if self._this_minute >= MAX_WARNINGS_PER_MINUTE:
            self._omitted += 1
            return False
        self._this_minute += 1
        if len(self._logged) >= MAX_REMEMBERED_WARNINGS:
            self._logged.clear()
        self._logged.add(what)
        return True


MAX_LINES_PER_MINUTE: Final = 10  # lines of each kind

MAX_REMEMBERED_FAILURES: Final = 4096
"""The number of failed members that are remembered, so that a return can be distinguished from a join."""

_SUMMARY_INTERVAL_S: Final = 60.0

_LEVELS: Final = {
    "joined": logging.INFO,
    "returned": logging.INFO,
    "left": logging.INFO,
    "failed": logging.WARNING,
    "forgotten": logging.INFO,
    "signed": logging.INFO,
    "evicted": logging.WARNING,
}


class MemberLog:
    """Reports to `history` and to the log. The number of events without a line is logged within a minute."""

    def __init__(self, history: EventHistory) -> None:
        self.history = history
        self._failed: set[str] = set()
        self._this_minute: Counter[str] = Counter()

    def on_event(self, event: Event) -> None:
        """Report an event of gossip if a member comes or goes."""
        match event:
            case MemberJoined(member):
                self.report("returned" if member.name in self._failed else "joined", member.name, member)
            case MemberGone(member):
                self.report("left" if member.state is NodeState.LEFT else "failed", member.name, member)
            case MemberForgotten(name):
                self.report("forgotten", name)

    def report(self, kind: str, name: str, member: Member | None = None) -> None:
        """Report that something happens to the member `name`. `kind` is one of _LEVELS."""
        address = None if member is None else str(member.endpoint.ip)
        self.history.add(kind, member=name, address=address)
        self._failed.discard(name)
        if kind == "failed":
            if len(self._failed) >= MAX_REMEMBERED_FAILURES:
                self._failed.clear()
            self._failed.add(name)
        if not self._this_minute:
            asyncio.get_running_loop().call_later(_SUMMARY_INTERVAL_S, self._log_summary)
        self._this_minute[kind] += 1
        if self._this_minute[kind] <= MAX_LINES_PER_MINUTE:
            log.log(_LEVELS[kind], "member %s %s%s", ascii(name), kind, f" at {address}" if address else "")

    def _log_summary(self) -> None:
        counts, self._this_minute = self._this_minute, Counter()
        for kind, count in counts.items():
            if count > MAX_LINES_PER_MINUTE:
                log.log(_LEVELS[kind], "%d more members %s; see wesher members", count - MAX_LINES_PER_MINUTE, kind)
