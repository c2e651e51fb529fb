"""The warnings about a clock that is behind, and about members that are ignored because their clocks differ."""

from __future__ import annotations

from wesher.agent.problems import MAX_NAMES, SKEW_EXPIRY_S, ClockSkewMonitor, describe_lag


def test_without_ignored_members_there_is_no_problem() -> None:
    assert ClockSkewMonitor().describe_problem(0.0) == ""


def test_an_ignored_member_is_named_until_its_last_message_is_old() -> None:
    """A name can have any bytes, so it is escaped."""
    monitor = ClockSkewMonitor()
    monitor.on_clock_skew_detected("b", 0.0)
    monitor.on_clock_skew_detected("c\x1b\udcff", 1.0)
    monitor.on_clock_skew_detected("b", SKEW_EXPIRY_S - 1)
    problem = r"CLOCK_AHEAD b,'c\x1b\xff'"
    assert monitor.describe_problem(SKEW_EXPIRY_S) == problem
    assert "'c" not in monitor.describe_problem(SKEW_EXPIRY_S + 1)
    assert monitor.describe_problem(2 * SKEW_EXPIRY_S) == ""


def test_only_the_first_few_ignored_members_are_named() -> None:
    """An attacker can invent names. They must not replace a member that is already named."""
    monitor = ClockSkewMonitor()
    for number in range(1000):
        monitor.on_clock_skew_detected(f"n{number}", number / 1000)
    assert monitor.describe_problem(1.0) == "CLOCK_AHEAD n0,n1,n2"
    assert MAX_NAMES == 3
    assert "n0" in monitor.describe_problem(1.0)
    monitor.on_clock_skew_detected("later", SKEW_EXPIRY_S + 1)
    assert "later" in monitor.describe_problem(SKEW_EXPIRY_S + 1)


def test_a_clock_behind_the_last_run_is_a_problem_until_it_is_set() -> None:
    """A few seconds do not matter."""
    assert describe_lag(10_000, 10_000 - 3 * 3600) == "CLOCK_BEHIND 180"
    assert describe_lag(10_000, 10_000 - 119) == ""
    assert describe_lag(10_000, 20_000) == ""
