"""The reports of members that join, fail, return, leave or are forgotten. Each is an event. If there are very many, the
log has only the first ones and the number of the others."""

from __future__ import annotations

import asyncio
import logging

import pytest

from tests.unit.agent.mesh.members import member
from wesher.agent import events as member_log
from wesher.agent.events import MAX_LINES_PER_MINUTE, MAX_REMEMBERED_FAILURES, EventHistory, MemberLog
from wesher.agent.swim.event import Event, MemberForgotten, MemberGone, MemberJoined
from wesher.common.wire.messages import NodeState

THERE = MemberJoined(member("a"))
FAILED = MemberGone(member("a", state=NodeState.DEAD))
LEFT = MemberGone(member("a", state=NodeState.LEFT))


def log_events(caplog: pytest.LogCaptureFixture, history: EventHistory, *events: Event) -> list[tuple[str, str]]:
    """Return the levels and the lines that these events cause in a minute."""
    caplog.set_level(logging.INFO)

    async def run() -> None:
        log = MemberLog(history)
        for event in events:
            log.on_event(event)
        await asyncio.sleep(0.01)

    asyncio.run(run())
    return [(record.levelname, record.getMessage()) for record in caplog.records]


@pytest.fixture(autouse=True)
def end_minute_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let the minute end directly after the last event."""
    monkeypatch.setattr(member_log, "_SUMMARY_INTERVAL_S", 0.0)


def test_each_change_of_a_member_is_one_line_and_one_event(caplog: pytest.LogCaptureFixture) -> None:
    """None is a warning yet (tests/sim/test_planned_restarts.py). A member that has left or was forgotten joins
    again as a new one."""
    history, at = EventHistory(list), str(member("a").endpoint.ip)
    forgotten = MemberForgotten("a")
    assert log_events(caplog, history, THERE, FAILED, THERE, LEFT, THERE, FAILED, forgotten, THERE) == [
        ("INFO", f"node 'a' joined at {at}"),
        ("INFO", f"node 'a' stopped answering at {at}"),
        ("INFO", f"node 'a' returned at {at}"),
        ("INFO", f"node 'a' left at {at}"),
        ("INFO", f"node 'a' joined at {at}"),
        ("INFO", f"node 'a' stopped answering at {at}"),
        ("INFO", "node 'a' forgotten"),
        ("INFO", f"node 'a' joined at {at}"),
    ]
    seen = [
        event and (event["kind"], event["member"], event["address"]) for event in history.refresh_and_read(new=False)
    ]
    kinds = ["joined", "failed", "returned", "left", "joined", "failed", "forgotten", "joined"]
    assert seen == [(kind, "a", None if kind == "forgotten" else at) for kind in kinds]


def test_only_a_few_of_a_thousand_joins_are_logged(caplog: pytest.LogCaptureFixture) -> None:
    """One more line has the number of the others. The joins do not hide the failure of a member. All are events."""
    history = EventHistory(list)
    crowd = [MemberJoined(member(f"n{number}")) for number in range(1000)]
    lines = log_events(caplog, history, *crowd, FAILED)
    assert len(lines) == MAX_LINES_PER_MINUTE + 2
    assert lines[-2][1].startswith("node 'a' stopped answering")
    assert lines[-1] == ("INFO", f"{1000 - MAX_LINES_PER_MINUTE} more nodes joined; see wesher members")
    assert len(list(history.refresh_and_read(new=False))) == 1001


def test_the_number_of_remembered_failures_is_limited(caplog: pytest.LogCaptureFixture) -> None:
    """An attacker with the cluster key can invent members."""
    log = MemberLog(EventHistory(list))

    async def run() -> None:
        for number in range(MAX_REMEMBERED_FAILURES + 1):
            log.on_event(MemberGone(member(f"n{number}", state=NodeState.DEAD)))

    asyncio.run(run())
    assert len(log._failed_names) <= MAX_REMEMBERED_FAILURES
    assert len(log._held_warnings) <= MAX_REMEMBERED_FAILURES
