"""How commands wait: `retry` for one result, `poll` for a loop that does more, and `pause` for a fixed time.

Tests replace this module's `time`, and so run every wait in virtual time.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Final, TypeVar

if TYPE_CHECKING:
    from threading import Event

FOREVER: Final = math.inf

_INTERVAL_S: Final = 0.2

_T = TypeVar("_T")


def pause(seconds: float, cancelled: Event | None = None) -> None:
    """Do nothing for this long, or until another thread sets `cancelled`."""
    if cancelled is None:
        time.sleep(seconds)
    else:
        cancelled.wait(seconds)


def poll(timeout_s: float, interval_s: float = _INTERVAL_S, cancelled: Event | None = None) -> Iterator[float]:
    """Yield the seconds since the first round: at once, and then after each pause, until a round ends past the timeout.

    for _ in poll(10):
        if is_ready():
            break
    else:
        raise CommandError("not ready after 10 s")
    """
    began = time.monotonic()
    yield 0.0
    while time.monotonic() - began < timeout_s:
        pause(interval_s, cancelled)
        yield time.monotonic() - began


def retry(
    timeout_s: float,
    attempt: Callable[[], _T],
    is_good: Callable[[_T], object] = bool,
    *,
    interval_s: float = _INTERVAL_S,
    tolerating: type[Exception] | tuple[type[Exception], ...] = (),
    cancelled: Event | None = None,
) -> _T:
    """Call `attempt` until its result `is_good`, and return that.

    An attempt may also fail by raising one of the errors in `tolerating`, unless `cancelled` is set. When time is up,
    return the last attempt's result, or raise its error.
    """
    deadline = time.monotonic() + timeout_s
    while True:
        try:
            result = attempt()
            if is_good(result) or time.monotonic() >= deadline:
                return result
        except tolerating:
            if time.monotonic() >= deadline or (cancelled is not None and cancelled.is_set()):
                raise
        pause(interval_s, cancelled)
