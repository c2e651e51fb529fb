"""The checks of the soak test can fail."""

from __future__ import annotations

import json

import pytest

from tests.tools.soak.growth import MAX_GROWTH_KB, MAX_NEW_DESCRIPTORS, Growth, Sample
from tests.tools.soak.log_check import complaints


def line(level: str, message: str, **more: str) -> str:
    """Return a line of wesher's log."""
    return json.dumps({"time": "…", "level": level, "logger": "agent", "message": message, **more})


@pytest.mark.parametrize(
    ("text", "ending", "has_moved"),
    [
        (line("error", "the kernel refused set_peers: Invalid argument"), "lives", False),
        (line("error", "stopping after a protocol violation: order"), "killed", False),
        (line("warn", "stopping after a protocol violation: order"), "lives", False),
        (line("info", "fine", exception="Traceback"), "lives", False),
        (line("error", "stopping: the helper has ended"), "stopped", False),
        (line("error", "not joined: the member at 192.0.2.2 has the same name, node1"), "lives", False),
        ("Traceback (most recent call last):", "killed", True),
        ("[]", "lives", False),
    ],
)
def test_an_unexpected_log_line_is_a_complaint(text: str, ending: str, has_moved: bool) -> None:
    """The line is also found between allowed lines."""
    good = line("info", "leaving")
    assert list(complaints(f"{good}\n{text}\n{good}\n", ending, has_moved=has_moved)) == [text]


@pytest.mark.parametrize(
    ("text", "ending", "has_moved"),
    [
        (line("warn", "the agent has disconnected"), "lives", False),
        (line("error", "stopping: the helper has ended"), "killed", False),
        (line("error", "could not join cluster, retrying in 1.0s: 192.0.2.2:7946: no answer"), "stopped", False),
        (line("error", "not joined: the member at 192.0.2.2 has the same name, node1"), "lives", True),
        ("ERROR: (wgoverlay) 2026/01/31 12:00:00 Failed to read packet", "lives", False),
    ],
)
def test_an_allowed_error_is_no_complaint(text: str, ending: str, has_moved: bool) -> None:
    """Each error is allowed only for some ways to end, and one only for machines that have moved."""
    assert not list(complaints(text, ending, has_moved=has_moved))


def make_growth(rss: list[int], descriptors: list[int]) -> Growth:
    """Return samples, one each second."""
    growth = Growth("node1", "agent", 1)
    growth.samples = [Sample(at, 0, kb, open_) for at, (kb, open_) in enumerate(zip(rss, descriptors, strict=True))]
    return growth


def test_constant_growth_of_memory_is_reported_but_a_short_peak_is_not() -> None:
    """Samples from the first minutes do not count."""
    rest = [10] * 40
    assert len(list(make_growth([1000 + (MAX_GROWTH_KB + 1) * at // 30 for at in range(40)], rest).problems(0))) == 1
    assert not list(make_growth([1000] * 39 + [99_000], rest).problems(0))
    early = [at * 1000 for at in range(20)] + [20_000] * 20
    assert list(make_growth(early, rest).problems(0))
    assert not list(make_growth(early, rest).problems(20))


def test_memory_for_names_that_are_gone_is_no_growth() -> None:
    """This is only true for agents, and for names that have gone between the two quarters."""
    growth = make_growth([1000 + 60 * at for at in range(40)], [10] * 40)
    assert list(growth.problems(0))
    assert not list(growth.problems(0, [20.0] * 200))
    assert list(growth.problems(0, [40.0] * 200))
    growth.program = "helper"
    assert list(growth.problems(0, [20.0] * 200))


def test_descriptors_that_stay_open_are_reported() -> None:
    """Some descriptors that are open in most samples are no leak."""
    rest = [1000] * 40
    assert list(make_growth(rest, [10] * 20 + [11 + MAX_NEW_DESCRIPTORS] * 20).problems(0))
    assert not list(make_growth(rest, [10] * 20 + [10 + MAX_NEW_DESCRIPTORS] * 20).problems(0))
