"""The rate limit for warnings that an attacker can cause forever."""

from __future__ import annotations

import pytest

from wesher.agent.events import MAX_REMEMBERED_WARNINGS, MAX_WARNINGS_PER_MINUTE, LogRateLimit


def test_each_warning_is_logged_once() -> None:
    limit = LogRateLimit()
    assert [limit.allow("a", now) for now in (0.0, 1.0, 100.0)] == [True, False, False]


@pytest.mark.covers("T-53")
def test_only_some_warnings_are_logged_in_a_minute(caplog: pytest.LogCaptureFixture) -> None:
    """The log also gets the number of the others, in the next minute."""
    limit = LogRateLimit()
    assert sum(limit.allow(number, number / 1000) for number in range(10_000)) == MAX_WARNINGS_PER_MINUTE
    assert limit.allow("later", 61.0)
    assert f"{10_000 - MAX_WARNINGS_PER_MINUTE} more warnings about other nodes were suppressed" in caplog.text


def test_the_number_of_remembered_warnings_is_limited() -> None:
    """So an old warning may be logged again."""
    limit = LogRateLimit()
    for number in range(MAX_REMEMBERED_WARNINGS + 1):
        assert limit.allow(number, 60.0 * number)
    assert limit.allow(0, 60.0 * (MAX_REMEMBERED_WARNINGS + 1))
