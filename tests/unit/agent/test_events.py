"""The events that `wesher events` shows. Their number is limited, and so is the time for which they are kept."""

from __future__ import annotations

import re
from itertools import islice

import pytest

from wesher.agent import events as module
from wesher.agent.events import MAX_AGE_S, MAX_EVENTS, EventHistory


def read_details(history: EventHistory, **which: bool) -> list[str | None]:
    """Return the details of the events that a reader gets now."""
    return [event["detail"] for event in history.refresh_and_read(new=False, **which) if event is not None]


def test_an_event_has_a_time_and_the_fields_of_its_kind() -> None:
    """Fields without a meaning for the kind are None."""
    history = EventHistory(list)
    history.add("joined", member="node-\udcff", address="192.0.2.1")
    (event,) = history.refresh_and_read(new=False)
    assert event is not None
    assert re.fullmatch(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\dZ", event.pop("time") or "")
    assert event == {"kind": "joined", "member": "node-\udcff", "address": "192.0.2.1", "detail": None}


def test_a_reader_gets_the_old_events_and_then_each_new_one() -> None:
    """None means that there is no new event yet. A reader can also ask for only the old or only the new ones."""
    history = EventHistory(list)
    history.add("key", detail="1")
    both, new = history.refresh_and_read(), history.refresh_and_read(old=False)
    assert next(new) is None
    assert [event and event["detail"] for event in islice(both, 3)] == ["1", None, None]
    history.add("key", detail="2")
    assert [event and event["detail"] for event in islice(both, 2)] == ["2", None]
    assert [event and event["detail"] for event in islice(new, 2)] == ["2", None]
    assert read_details(history) == ["1", "2"]


def test_events_are_dropped_after_an_hour(monkeypatch: pytest.MonkeyPatch) -> None:
    """Nothing has to happen for that."""
    now = [1000.0]
    monkeypatch.setattr(module, "monotonic", lambda: now[0])
    history = EventHistory(list)
    history.add("key", detail="1")
    now[0] += MAX_AGE_S
    history.add("key", detail="2")
    assert read_details(history) == ["1", "2"]
    now[0] += 1
    assert read_details(history) == ["2"]


def test_a_slow_reader_learns_how_many_events_it_has_missed() -> None:
    """The events do not wait for it in memory. A reader that begins now misses none."""
    history = EventHistory(list)
    history.add("key", detail="first")
    slow = history.refresh_and_read()
    assert (next(slow) or {})["detail"] == "first"
    for number in range(MAX_EVENTS + 5):
        history.add("key", detail=str(number))
    missed, following = islice(slow, 2)
    assert missed is not None
    assert following is not None
    assert (missed["kind"], missed["detail"]) == ("missed", "EVENTS_MISSED 5")
    assert following["detail"] == "5"
    assert len(read_details(history)) == MAX_EVENTS


def test_a_problem_is_an_event_when_it_appears_and_when_it_is_solved() -> None:
    """A reader looks for changes itself. A problem that lasts is reported once."""
    problems = ["disk full"]
    history = EventHistory(lambda: list(problems))
    reader = history.refresh_and_read()
    seen = [event and (event["kind"], event["detail"]) for event in islice(reader, 3)]
    assert seen == [("problem", "disk full"), None, None]
    problems[:] = ["no contact"]
    seen = [event and (event["kind"], event["detail"]) for event in islice(reader, 3)]
    assert seen == [("solved", "disk full"), ("problem", "no contact"), None]


def test_a_reader_of_new_events_does_not_get_a_problem_that_was_there_before() -> None:
    """Nobody may have looked for problems until then."""
    assert next(EventHistory(lambda: ["disk full"]).refresh_and_read(old=False)) is None
