"""How the agent's tasks sleep: until something changes, or until their next deadline."""

from __future__ import annotations

import asyncio
from contextlib import suppress


async def wait_for_event(event: asyncio.Event, timeout_s: float | None) -> None:
    """Return once `event` is set or `timeout_s` seconds have passed. With None, wait indefinitely."""
    with suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            await event.wait()
