"""Running an async test on an event loop that never waits."""

from __future__ import annotations

import asyncio
import selectors
from collections.abc import Callable, Coroutine
from functools import wraps
from typing import Any
from unittest.mock import patch

TURN_S = 0.0001
"""What each iteration of the event loop takes, so that time passes even in a busy loop."""


class ImpatientSelector(selectors.SelectSelector):
    """It advances its clock instead of waiting."""

    now = 1000.0

    def select(self, timeout: float | None = None) -> list[Any]:
        assert timeout is not None, "every task is waiting for another"
        self.now += max(timeout, TURN_S)
        return []


def in_virtual_time(test: Callable[..., Coroutine[Any, Any, None]]) -> Callable[..., None]:
    @wraps(test)
    def run(*args: Any, **kwargs: Any) -> None:
        selector = ImpatientSelector()
        runner = asyncio.Runner(loop_factory=lambda: asyncio.SelectorEventLoop(selector))
        with patch("time.monotonic", lambda: selector.now), runner:
            runner.run(test(*args, **kwargs))

    return run
