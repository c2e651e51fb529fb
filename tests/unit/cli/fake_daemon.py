"""A real control socket with prepared answers. Its server runs in a thread, and there is no daemon behind it."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from wesher.agent.api.server import CommandHandler, ControlServer, QueryHandler
from wesher.common.wording.faults import CommandRefused


@contextmanager
def serving(
    directory: Path,
    answers: Mapping[str, Any],
    commands: Mapping[str, Callable[[Mapping[str, Any]], str]] | None = None,
    results: Mapping[str, Any] | None = None,
) -> Iterator[None]:
    """Serve `answers` at <directory>/wgoverlay.sock while the block runs. They have their paths as keys, and are read
    at each request.

    Each of `commands` gets the arguments, and returns the reason if it refuses. If the reason is empty, the answer is
    the one in `results`."""
    ready = threading.Event()
    end = asyncio.Event()
    loops: list[asyncio.AbstractEventLoop] = []

    async def serve() -> None:
        routes = {path: handler(path) for path in answers}
        handlers = {path: command(path, decide) for path, decide in (commands or {}).items()}
        server = ControlServer(str(directory / "wgoverlay.sock"), routes, handlers)
        await server.start(server.listen())
        loops.append(asyncio.get_running_loop())
        ready.set()
        await end.wait()
        server.stop()

    def handler(path: str) -> QueryHandler:
        async def handle() -> object:
            return answers[path]

        return handle

    def command(path: str, decide: Callable[[Mapping[str, Any]], str]) -> CommandHandler:
        async def run_command(arguments: Mapping[str, Any]) -> object:
            if why := decide(arguments):
                raise CommandRefused(why)
            return (results or {}).get(path, {})

        return run_command

    thread = threading.Thread(target=asyncio.run, args=(serve(),))
    thread.start()
    assert ready.wait(20)
    try:
        yield
    finally:
        loops[0].call_soon_threadsafe(end.set)
        thread.join(20)
