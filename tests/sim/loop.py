"""An asyncio event loop in virtual time. It is one process of the cluster, and runs the real code of `wesher/agent`.

Its iterations have the same order as in asyncio: callbacks of `call_soon`, then readers of sockets with data, then
timers that are due. Callbacks that these add wait for the next iteration. The loop iterates until it has nothing to do.
Then the simulated network wakes it for the next timer, or when data arrives.

    paused   The loop does not iterate, and data waits. After the pause, the kernel may report a timeout without a check
             of the sockets, because a stop interrupts epoll. Then timers run first
    asleep   The same, but the monotonic clock stands still, as it does during a suspend
    slow     Each input and each iteration take some time. The clock of the process continues during an iteration
    killed   The loop never iterates again, and calls from its objects have no effect
"""

from __future__ import annotations

import asyncio
import heapq
import signal
import socket
from collections import deque
from collections.abc import Callable, Coroutine
from contextlib import contextmanager
from contextvars import Context
from dataclasses import dataclass
from ipaddress import ip_address
from itertools import count
from math import inf, nextafter
from random import Random
from typing import Any, Final, Protocol

from tests.sim.underlay import Underlay

RESTLESS: Final = 10_000
"""After so many iterations without a pause, the process is in a busy loop."""


class Readable(Protocol):
    """The part of a socket that the loop needs."""

    is_readable: bool


class Network(Protocol):
    """The network, as the process can use it."""

    def serve(self, factory: Callable[[], asyncio.BaseProtocol]) -> None:
        """Accept streams from now on. `factory` makes their protocols."""

    async def connect(self, factory: Callable[[], asyncio.BaseProtocol], host: str, port: int) -> None:
        """Open a stream. Raise OSError if that fails."""


@dataclass(frozen=True, slots=True)
class LogLine:
    """A log message of a process, with its time."""

    at: float
    level: int
    text: str


class VirtualLoop(asyncio.AbstractEventLoop):
    """One process. `calendar` returns the seconds since 2020 on its clock, `rng` is its source of secrets.

    The loop calls `after_turns` after it has worked, and `on_exit` with the exit status or the error.
    """

    def __init__(
        self,
        underlay: Underlay,
        name: str,
        *,
        rng: Random,
        calendar: Callable[[], float],
        after_turns: Callable[[], None],
        on_exit: Callable[[int | BaseException], None],
    ) -> None:
        self.name = name
        self.rng = rng
        self.calendar = calendar
        self.network: Network | None = None
        self.names: dict[str, list[str]] = {}
        """The addresses of host names."""
        self.files: dict[str, Any] = {}
        """What the process keeps on its machine's disk, apart from the state file."""
        self.disk_delay: Callable[[], float] = lambda: 0.0
        """Returns the seconds that a task of the worker thread takes."""
        self.effort = 0.0

        self.log_lines: list[LogLine] = []
        self.errors: list[dict[str, Any]] = []
        self.is_dead = False
        self.lag = 0.0
        """Seconds that this iteration has used, but that have not passed yet for the other processes."""

        self._underlay = underlay
        self._after_turns = after_turns
        self._on_exit = on_exit

        self._ready: deque[asyncio.Handle] = deque()
        self._timers: list[tuple[float, int, asyncio.TimerHandle]] = []
        self._numbers = count()
        self._readers: dict[Readable, asyncio.Handle] = {}
        self._signals: dict[int, Callable[[], Any]] = {}
        self._tasks: list[asyncio.Task[Any]] = []

        self._is_running = False
        self._stopped_until = 0.0
        self._slept_s = 0.0
        self._busy_until = 0.0
        self._alarm_at = inf

    # --- the process

    def start(self, main: Coroutine[Any, Any, int]) -> None:
        """Run `main` until it returns the exit status, or raises."""
        self.create_task(main).add_done_callback(self._exited)
        self.wake()

    def _exited(self, main: asyncio.Task[int]) -> None:
        self.kill()
        self._on_exit(main.exception() or main.result())

    def kill(self) -> None:
        """End the process, as SIGKILL does."""
        if self.is_dead:
            return
        self.is_dead = True
        self._ready.clear()
        self._timers.clear()
        self._readers.clear()
        with self._as_running():
            for task in self._tasks:
                if not task.done():
                    task._log_destroy_pending = False  # type: ignore[attr-defined]
                    task.get_coro().close()  # now, not at a later garbage collection

    def signal(self, number: signal.Signals) -> None:
        """Send a signal. It ends the process if there is no handler."""
        handler = self._signals.get(number)
        if handler is None:
            self.kill()
            self._on_exit(-number)
            return
        self.call_soon(handler)
        self.wake()

    def pause(self, until: float) -> None:
        """Pause the process until this time."""
        self._stopped_until = max(self._stopped_until, until)
        self._underlay.at(self._stopped_until, lambda: self.wake(blind=self.rng.random() < 0.5))

    def suspend(self, seconds: float) -> None:
        """Pause the process, and its monotonic clock."""
        self.pause(self._underlay.now + seconds)
        self._slept_s += seconds

    def get_uptime(self) -> float:
        """Return the time on the clock that counts suspends too, which is the network's."""
        return self._underlay.now + self.lag

    def unhandled(self) -> list[dict[str, Any]]:
        """Return the unhandled errors since the last call."""
        errors, self.errors = self.errors, []
        return errors

    def failed_tasks(self) -> list[dict[str, Any]]:
        """Return the failed tasks whose errors nobody has read. asyncio logs them only when it deletes the tasks."""
        failed = (task for task in self._tasks if task.done() and task._log_traceback)  # type: ignore[attr-defined]
        return [{"exception": task.exception()} for task in failed]

    def list_pending(self) -> list[object]:
        """Return the timers and the tasks that are still to run."""
        timers = [timer for _, _, timer in self._timers if not timer.cancelled()]
        return [*timers, *(task for task in self._tasks if not task.done())]

    # --- iterations

    def wake(self, *, blind: bool = False) -> None:
        """Iterate until there is nothing left to do."""
        now = self._underlay.now
        if self._is_running or self.is_dead or now < self._stopped_until or now < self._busy_until:
            return

        with self._as_running():
            for turns in count():
                if self.is_dead or not self._has_something():
                    break
                if turns > RESTLESS:
                    self.errors.append({"exception": AssertionError("the process never rests")})
                    self.kill()
                    break
                self._turn(blind=blind)
                blind = False
                if self.lag:
                    self._busy_until = now + self.lag
                    self.lag = 0.0
                    self._underlay.at(self._busy_until, self.wake)
                    break

        self._set_alarm()
        self._after_turns()

    @contextmanager
    def _as_running(self) -> Any:
        self._is_running = True
        outer = asyncio._get_running_loop()
        asyncio._set_running_loop(self)
        try:
            yield
        finally:
            self._is_running = False
            asyncio._set_running_loop(outer)

    def _has_something(self) -> bool:
        return bool(self._ready) or self._next_timer() <= self.time() or any(s.is_readable for s in self._readers)

    def _turn(self, *, blind: bool) -> None:
        ready = self._ready
        if not blind:
            ready.extend(handle for source, handle in self._readers.items() if source.is_readable)
        now = self.time()
        while self._next_timer() <= now:
            ready.append(heapq.heappop(self._timers)[2])
        if self.effort:
            self.lag += self.effort
        for _ in range(len(ready)):
            if ready:  # otherwise the process has ended meanwhile
                handle = ready.popleft()
                if not handle._cancelled:
                    handle._run()

    def _next_timer(self) -> float:
        while self._timers and self._timers[0][2]._cancelled:
            heapq.heappop(self._timers)
        return self._timers[0][0] if self._timers else inf

    def _next_alarm(self) -> float:
        """Return when the next timer is due on the network's clock, rounded up."""
        return nextafter(self._next_timer() + self._slept_s, inf) if self._slept_s else self._next_timer()

    def _set_alarm(self) -> None:
        at = self._next_alarm()
        if at < self._alarm_at and not self.is_dead:
            self._alarm_at = at
            self._underlay.at(at, lambda: self._on_alarm(at))

    def _on_alarm(self, at: float) -> None:
        if self._alarm_at != at:
            return
        self._alarm_at = inf
        if self._next_alarm() <= self._underlay.now:
            self.wake()  # if the process is paused or busy, it wakes at the end of that
        else:
            self._set_alarm()

    # --- the interface of an asyncio loop

    def time(self) -> float:
        """Return the monotonic time."""
        return self._underlay.now + self.lag - self._slept_s

    def get_debug(self) -> bool:
        """Return False."""
        return False

    def is_running(self) -> bool:
        """Return whether an iteration is running."""
        return self._is_running

    def is_closed(self) -> bool:
        """Return whether the process has ended."""
        return self.is_dead

    def call_soon(self, callback: Callable[..., Any], *args: Any, context: Context | None = None) -> asyncio.Handle:
        """Call back in the next iteration."""
        handle = asyncio.Handle(callback, args, self, context)
        if not self.is_dead:
            self._ready.append(handle)
        return handle

    def call_later(
        self, delay: float, callback: Callable[..., Any], *args: Any, context: Context | None = None
    ) -> asyncio.TimerHandle:
        """Call back after `delay` seconds."""
        return self.call_at(self.time() + delay, callback, *args, context=context)

    def call_at(
        self, when: float, callback: Callable[..., Any], *args: Any, context: Context | None = None
    ) -> asyncio.TimerHandle:
        """Call back at this time."""
        handle = asyncio.TimerHandle(when, callback, args, self, context)
        if not self.is_dead:
            heapq.heappush(self._timers, (when, next(self._numbers), handle))
        return handle

    def _timer_handle_cancelled(self, handle: asyncio.TimerHandle) -> None:
        """Do nothing, because the loop skips the timer when it is due."""

    def create_future(self) -> asyncio.Future[Any]:
        """Return a future of this loop."""
        return asyncio.Future(loop=self)

    def create_task(self, coro: Any, *, name: str | None = None, context: Context | None = None) -> asyncio.Task[Any]:
        """Return a task of this loop."""
        task = asyncio.Task(coro, loop=self, name=name, context=context)
        if len(self._tasks) > 64:
            self.errors += self.failed_tasks()
            self._tasks = [known for known in self._tasks if not known.done()]
        self._tasks.append(task)
        return task

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        """Record an error that no code waits for. It is a fault of the program."""
        if not self.is_dead:
            self.errors.append(context)

    def add_reader(self, fd: Any, callback: Callable[..., Any], *args: Any) -> None:
        """Call back in each iteration in which `fd` has data."""
        self._readers[fd] = asyncio.Handle(callback, args, self)

    def remove_reader(self, fd: Any) -> bool:
        """Stop calling back for `fd`."""
        return self._readers.pop(fd, None) is not None

    def remove_writer(self, fd: Any) -> bool:
        """Do nothing, because simulated sockets never block."""
        return False

    def add_signal_handler(self, sig: int, callback: Callable[..., Any], *args: Any) -> None:
        """Call back instead of ending the process."""
        self._signals[sig] = lambda: callback(*args)

    def run_in_executor(self, executor: Any, func: Callable[..., Any], *args: Any) -> asyncio.Future[Any]:
        """Run a function in the worker thread. If the process is killed, the function is done completely or not at
        all."""
        done = self.create_future()
        self.call_later(self.disk_delay(), self._work, done, func, args)
        return done

    def _work(self, done: asyncio.Future[Any], func: Callable[..., Any], args: tuple[Any, ...]) -> None:
        try:
            result = func(*args)
        except OSError as error:
            if not done.cancelled():
                done.set_exception(error)
        else:
            if not done.cancelled():
                done.set_result(result)

    async def getaddrinfo(self, host: Any, port: Any, **_: Any) -> list[Any]:
        """Resolve addresses, and the names in `names`."""
        try:
            found = [str(ip_address(host))]
        except ValueError:
            found = self.names.get(host, [])
        if not found:
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return [(socket.AF_INET, socket.SOCK_STREAM, 6, "", (address, port)) for address in found]

    async def create_server(self, protocol_factory: Any, *_: Any, **__: Any) -> Any:
        """Accept streams at the only port of this process."""
        assert self.network is not None
        self.network.serve(protocol_factory)
        return _Server()

    async def create_connection(self, protocol_factory: Any, host: Any = None, port: Any = None, **_: Any) -> Any:
        """Open a stream through the simulated network."""
        assert self.network is not None
        return await self.network.connect(protocol_factory, host, port)


class _Server:
    """A listening socket. It ends with its process."""

    def close(self) -> None:
        """Do nothing."""
