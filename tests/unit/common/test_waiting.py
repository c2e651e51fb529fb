"""Waiting with a deadline."""

from __future__ import annotations

from threading import Event
from unittest.mock import Mock

import pytest

from tests.unit.clock import Clock, use_virtual_time
from wesher.common.waiting import FOREVER, poll, retry


@pytest.fixture(autouse=True)
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    return use_virtual_time(monkeypatch)


@pytest.mark.parametrize(("timeout_s", "rounds"), [(0, [0]), (2, [0, 1, 2]), (2.5, [0, 1, 2, 3])])
def test_polling_starts_at_once_and_looks_again_when_time_is_up(timeout_s: float, rounds: list[int]) -> None:
    assert list(poll(timeout_s, 1)) == rounds


def test_the_first_good_result_ends_the_wait(clock: Clock) -> None:
    attempt = Mock(side_effect=[0, OSError(), 7, 8])
    assert retry(10, attempt, interval_s=1, tolerating=OSError) == 7
    assert clock.now_s == 2


def test_the_last_attempt_decides_when_time_is_up() -> None:
    assert retry(1, Mock(side_effect=[OSError(), ""]), interval_s=1, tolerating=OSError) == ""
    with pytest.raises(OSError, match="last"):
        retry(1, Mock(side_effect=["", OSError("last")]), interval_s=1, tolerating=OSError)


def test_other_errors_are_not_retried() -> None:
    with pytest.raises(KeyError):
        retry(10, Mock(side_effect=[KeyError(), 1]), tolerating=OSError)


def test_no_error_is_tolerated_once_the_command_is_cancelled() -> None:
    cancelled = Event()
    cancelled.set()
    with pytest.raises(TimeoutError):
        retry(FOREVER, Mock(side_effect=[TimeoutError(), 1]), tolerating=OSError, cancelled=cancelled)
