"""The history behind `wesher events`, and the log lines about members.

The history holds the last hour's changes of members, cluster keys, gateways and problems. Nothing notifies the agent of
a problem, so the current problems are compared with the previous ones after every push/pull and whenever a reader
polls. An agent without readers needs no timer for that.

A restart looks like a failure to the other nodes, and a reboot like a leave. So neither is a warning in the log until
the member has stayed away for longer than those take. The history and `wesher status` show the change at once.

The log is rate-limited, because a thousand members may join at once, and a hostile one can provoke warnings forever.
`wesher status` still names every refused member.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections import Counter, deque
from collections.abc import Callable, Iterator, Sequence
from math import inf
from typing import Final

from wesher.agent.swim.event import Event, MemberEvicted, MemberForgotten, MemberGone, MemberJoined
from wesher.agent.swim.member import Member
from wesher.common.host.clock import EPOCH_2020, monotonic, seconds_since_2020
from wesher.common.metadata.node import is_hidden, is_transient
from wesher.common.wire.messages import NodeState
from wesher.common.wording.faults import Fault

MAX_AGE_S: Final = 3600.0

MAX_EVENTS: Final = 8192
"""Twice the size of the largest mesh, so that a reader misses nothing even if all members join at once."""

MAX_WARNINGS_PER_MINUTE: Final = 30
MAX_REMEMBERED_WARNINGS: Final = 4096

MAX_LINES_PER_MINUTE: Final = 10
"""For each kind of event."""

MAX_REMEMBERED_FAILURES: Final = 4096
"""Failed members are remembered in order to tell a return from a first join."""

RESTART_S: Final = 60.0
"""How long a member that has stopped answering may take to return. An agent restarts without a word to the others."""

REBOOT_S: Final = 300.0
"""The same for a member that has left, as it does when its host shuts down. The alert WesherDown waits as long."""

_SUMMARY_INTERVAL_S: Final = 60.0

_SILENT: Final = "stopped answering"
_STILL_DOWN: Final = "stayed away after shutting down"
_WARNINGS: Final = ("failed", _STILL_DOWN, "revoked")

log = logging.getLogger("agent")

Entry = dict[str, str | None]
"""An event as JSON: `time`, `kind`, `member`, `address` and `detail`. A field that does not apply is None."""


class EventHistory:
    """The most recent events. `list_problems` returns this node's current problems."""

    def __init__(self, list_problems: Callable[[], Sequence[str]]) -> None:
        self._list_problems = list_problems
        self._problems: Sequence[str] = ()
        self._events: deque[tuple[float, Entry]] = deque(maxlen=MAX_EVENTS)
        self._count = 0  # all events since the start, including those that were dropped

    def add(self, kind: str, **fields: str | None) -> None:
        """Record an event that is happening now. `fields` are `member`, `address` and `detail`."""
        self._events.append((monotonic(), _make_entry(kind, **fields)))
        self._count += 1
        self._drop_old()

    def record_problem_changes(self) -> None:
        """Record an event for each problem that has appeared or disappeared since the last call."""
        before = self._problems
        self._problems = self._list_problems()
        for text in before:
            if text not in self._problems:
                self.add("solved", detail=text)
        for text in self._problems:
            if text not in before:
                self.add("problem", detail=text)

    def refresh_and_read(self, *, old: bool = True, new: bool = True) -> Iterator[Entry | None]:
        """Yield the stored events if `old`, then later ones if `new`, with None whenever there is nothing new yet.

        Iterating also records changed problems as events. A reader is only a position, so a slow one costs no memory;
        if events are dropped before it gets to them, it receives a "missed" event with their number.
        """
        self.record_problem_changes()
        self._drop_old()

        # Positions count all events since the start, including those that have been dropped.
        position = self._oldest_position if old else self._count
        while True:
            oldest = self._oldest_position
            if position < oldest:
                yield _make_entry("missed", detail=Fault.EVENTS_MISSED.encode(oldest - position))
                position = oldest
            elif position < self._count:
                _, entry = self._events[position - oldest]
                yield entry
                position += 1
            elif new:
                yield None
                self.record_problem_changes()
            else:
                return

    @property
    def _oldest_position(self) -> int:
        return self._count - len(self._events)

    def _drop_old(self) -> None:
        while self._events and self._events[0][0] < monotonic() - MAX_AGE_S:
            self._events.popleft()


def _make_entry(
    kind: str, *, member: str | None = None, address: str | None = None, detail: str | None = None
) -> Entry:
    now = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(EPOCH_2020 + seconds_since_2020()))
    return {"time": now, "kind": kind, "member": member, "address": address, "detail": detail}


class LogRateLimit:
    """Lets each warning through once, and only so many per minute. The next one reports how many were suppressed."""

    def __init__(self) -> None:
        self._logged: set[object] = set()
        self._minute_began = -60.0
        self._this_minute = 0
        self._suppressed = 0

    def allow(self, what: object, now: float) -> bool:
        """Return whether to log the warning identified by `what`, and if so, count it as logged. `now` is monotonic."""
        if what in self._logged:
            return False

        if now >= self._minute_began + 60:
            self._minute_began = now
            self._this_minute = 0
            if self._suppressed:
                log.warning("%d more warnings about other nodes were suppressed", self._suppressed)
                self._suppressed = 0

        if self._this_minute >= MAX_WARNINGS_PER_MINUTE:
            self._suppressed += 1
            return False
        self._this_minute += 1

        if len(self._logged) >= MAX_REMEMBERED_WARNINGS:
            self._logged.clear()
        self._logged.add(what)
        return True


class MemberLog:
    """Reports what happens to members, in `history` and in the log. Suppressed lines are summed up within a minute."""

    def __init__(self, history: EventHistory) -> None:
        self.history = history
        self._failed_names: set[str] = set()  # the members whose last event was "failed"
        self._counts_this_minute: Counter[str] = Counter()  # of lines, by what they say
        self._held_warnings: dict[str, asyncio.TimerHandle] = {}  # by the name of the missing member
        self._public_left_at = -inf  # when a public member last left

    def on_event(self, event: Event) -> None:
        match event:
            case MemberJoined(member):
                kind = "returned" if member.name in self._failed_names else "joined"
                self.report(kind, member.name, member)
            case MemberGone(member):
                kind = "left" if member.state is NodeState.LEFT else "failed"
                self.report(kind, member.name, member)
                self._warn_unless_back(member)
            case MemberEvicted(member):
                self._cancel_warning(member.name)
            case MemberForgotten(name):
                self.report("forgotten", name)

    def report(self, kind: str, name: str, member: Member | None = None) -> None:
        """Add an event about the member `name` to the history and the rate-limited log. `kind` is joined, returned,
        left, failed, forgotten, approved or revoked."""
        address = None if member is None else str(member.endpoint.ip)
        self.history.add(kind, member=name, address=address)
        if kind != "approved":  # that says nothing about whether it is there
            self._cancel_warning(name)

        # Remember whether the member has failed, so that `on_event` can report its next join as "returned".
        self._failed_names.discard(name)
        if kind == "failed":
            if len(self._failed_names) >= MAX_REMEMBERED_FAILURES:
                self._failed_names.clear()
            self._failed_names.add(name)

        self._log(name, _SILENT if kind == "failed" else kind, address)

    def _warn_unless_back(self, member: Member) -> None:
        """Schedule the warning about a member that has just failed or left. A later report of it cancels that."""
        is_behind_nat = is_hidden(member.endpoint.ip, member.meta)
        if member.state is NodeState.LEFT:
            if not is_behind_nat:
                self._public_left_at = monotonic()
            if is_transient(member.meta):
                return  # such members aren't expected back
            what = _STILL_DOWN
            delay_s = REBOOT_S
        else:
            what = "failed"
            delay_s = RESTART_S
            if is_behind_nat:  # the only way to it may be a relay that is rebooting
                delay_s += max(0.0, self._public_left_at + REBOOT_S - monotonic())

        def warn() -> None:
            self._cancel_warning(member.name)
            self._log(member.name, what, str(member.endpoint.ip))

        if len(self._held_warnings) < MAX_REMEMBERED_FAILURES:
            self._held_warnings[member.name] = asyncio.get_running_loop().call_later(delay_s, warn)
        else:
            warn()

    def _cancel_warning(self, name: str) -> None:
        timer = self._held_warnings.pop(name, None)
        if timer is not None:
            timer.cancel()

    def _log(self, name: str, what: str, address: str | None) -> None:
        if not self._counts_this_minute:  # this line begins a new minute
            asyncio.get_running_loop().call_later(_SUMMARY_INTERVAL_S, self._log_suppressed_and_reset)
        self._counts_this_minute[what] += 1
        if self._counts_this_minute[what] <= MAX_LINES_PER_MINUTE:
            where = f" at {address}" if address else ""
            log.log(_choose_level(what), "node %s %s%s", ascii(name), what, where)

    def _log_suppressed_and_reset(self) -> None:
        counts = self._counts_this_minute
        self._counts_this_minute = Counter()
        for what, count in counts.items():
            if count > MAX_LINES_PER_MINUTE:
                suppressed = count - MAX_LINES_PER_MINUTE
                log.log(_choose_level(what), "%d more nodes %s; see wesher members", suppressed, what)


def _choose_level(what: str) -> int:
    return logging.WARNING if what in _WARNINGS else logging.INFO
