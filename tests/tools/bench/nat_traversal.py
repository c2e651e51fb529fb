"""Tunnels between machines behind routers: which become direct, how soon, and what that gains.

Each mesh has one public server, and a packet takes 10 ms from any network to any other. The wire shows whether a path
is direct (tests/lab/backbone.py), so every program is judged in the same way.
"""

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from itertools import combinations_with_replacement
from statistics import median
from typing import Final

from tests.lab import Backbone, Kind, Lab, Router, make_public, until
from tests.lab.backbone import STEADY_S
from tests.lab.homes import DIRECT_WITHIN_S, FALLBACK_S, SWITCH_S
from tests.lab.pinging import Exchange, find_longest_pause, read_exchanges
from tests.tools.bench.node import Contender, run_iperf
from tests.tools.bench.table import NO_TUNNEL, OVER, Result

KINDS: Final = {
    "firewall": Kind.FIREWALL,
    "home": Kind.KEEP,
    "open": Kind.OPEN,
    "cone": Kind.MOVED,
    "double": Kind.DOUBLE,
    "symmetric": Kind.RANDOM,
}

SETTLE_S: Final = 5
WATCH_S: Final = 15  # long enough for the first attempt, but not for a second
FAST_PING_S: Final = 0.05
BUSY_PINGS: Final = 6500  # past Nebula's first attempt after it has asked its lighthouse again (nebula.py)
BUSY_PING_S: Final = 0.002
"""Ping only manages about 100 per second while answers are outstanding. With 20, Nebula gets fewer direct paths."""
STAGGER_S: Final = 0.3  # between the pairs' first pings

RELAYED: Final = "relayed"


class _Pings:
    """Pings from the machine behind one router to the machine behind another."""

    def __init__(self, backbone: Backbone, source: Router, target: Router, every: float) -> None:
        self._backbone = backbone
        self._routers = (source, target)
        self._began_at = time.time()
        self._ping = source.nodes[0].start_program("ping", "-nD", "-i", str(every), target.nodes[0].name)

    @property
    def exchanges(self) -> list[Exchange]:
        return read_exchanges(self._ping)

    def is_answered(self, since: float) -> bool:
        return any(exchange.sent_at > since for exchange in self.exchanges)

    def judge(self) -> float | str:
        """Return the seconds from the first ping to the first direct answer, or else what there is instead."""
        if not self.is_answered(since=time.time() - 3):
            return NO_TUNNEL
        since = self._backbone.find_direct_since(self.exchanges, *self._routers)
        return RELAYED if since is None else since - self._began_at

    def stop(self) -> None:
        self._ping.kill()


def measure_quiet_pairs(program: Contender) -> Iterator[Result]:
    """Measure each pair's time to a direct path with a ping per second, in all pairs at once."""
    with _start_pairs(program) as pairs:
        streams = {}
        for pair, start_pings in pairs.items():
            streams[pair] = start_pings(1)
            time.sleep(STAGGER_S)
        time.sleep(WATCH_S)
        times = {pair: pings.judge() for pair, pings in streams.items()}

    direct = [seconds for seconds in times.values() if not isinstance(seconds, str)]
    in_time = sum(seconds <= DIRECT_WITHIN_S for seconds in direct)
    with_tunnel = sum(verdict != NO_TUNNEL for verdict in times.values())
    yield Result(f"pairs of routers with a tunnel, of {len(times)}", with_tunnel)
    yield Result(f"pairs of routers that are direct within {DIRECT_WITHIN_S} s, of {len(times)}", in_time, aim=14)
    for pair, seconds in times.items():
        yield Result(f"  {pair}: direct after, s", seconds)


def measure_busy_pairs(program: Contender) -> Iterator[Result]:
    """Measure each pair's time to a direct path and its longest pause under load, one pair at a time."""
    with _start_pairs(program) as pairs:
        outcomes = {pair: _load_tunnel(start_pings(BUSY_PING_S)) for pair, start_pings in pairs.items()}
    direct = sum(not isinstance(seconds, str) for seconds, _ in outcomes.values())
    yield Result(f"pairs of routers that are direct when busy, of {len(outcomes)}", direct, aim=14)
    for pair, (seconds, exchanges) in outcomes.items():
        pause = NO_TUNNEL if seconds == NO_TUNNEL else find_longest_pause(exchanges, BUSY_PING_S)
        yield Result(f"  {pair}: when busy, direct after, s", seconds)
        yield Result(f"  {pair}: longest pause, s", pause, aim=None if "symmetric" in pair else SWITCH_S)


def _load_tunnel(pings: _Pings) -> tuple[float | str, list[Exchange]]:
    """Let the pings run until the path is direct or `BUSY_PINGS` are answered. Return the verdict and the exchanges."""
    deadline = time.monotonic() + WATCH_S
    while pings.judge() == NO_TUNNEL and time.monotonic() < deadline:
        time.sleep(1)
    while pings.judge() == RELAYED and len(pings.exchanges) < BUSY_PINGS:
        time.sleep(1)
    time.sleep(STEADY_S)  # for a switch at the last moment, or one that doesn't last
    pings.stop()
    return pings.judge(), pings.exchanges


@contextmanager
def _start_pairs(program: Contender) -> Iterator[dict[str, Callable[[float], _Pings]]]:
    """Start a mesh with two machines behind each kind of router. Yield what starts the pings of each pair of kinds."""
    with Lab(1) as lab:
        left, right = ({name: Router(lab, [lab.add_node()], kind) for name, kind in KINDS.items()} for _ in range(2))
        server, *laptops = lab.nodes
        make_public(server)
        with Backbone(lab) as backbone:
            program.start_mesh(server, laptops)
            time.sleep(SETTLE_S)
            pairs = combinations_with_replacement(KINDS, 2)
            yield {
                f"{source}, {target}": partial(_Pings, backbone, left[source], right[target])
                for source, target in pairs
            }


def measure_two_homes(program: Contender, kind: Kind, seconds: int = 3) -> Iterator[Result]:
    """Measure the path that a home gets to a router of this `kind`, and the fallback if that path is direct."""
    with Lab(3) as lab:
        server, laptop, desk = lab.nodes
        make_public(server)
        routers = Router(lab, [laptop]), Router(lab, [desk], kind)
        with Backbone(lab) as backbone:
            program.start_mesh(server, [laptop, desk])
            verdict, exchanges = _load_tunnel(_Pings(backbone, *routers, BUSY_PING_S))
        if verdict == NO_TUNNEL:
            return

        path = verdict if isinstance(verdict, str) else "direct"
        latest = exchanges[-200:]
        yield Result(f"round trip between two homes, {path}, ms", median(end - start for start, end in latest) * 1000)
        for _ in range(3):  # without the delay, whose thread would be the bottleneck
            yield Result(f"TCP between two homes, {path}, Mbit/s", run_iperf(laptop, desk, seconds))
        if path == "direct":
            yield Result("pause when a direct path is cut, s", _measure_fallback(lab, *routers), aim=FALLBACK_S)


def _measure_fallback(lab: Lab, one: Router, other: Router) -> float | str:
    with Backbone(lab) as backbone:
        pings = _Pings(backbone, one, other, FAST_PING_S)
        until(lambda: not isinstance(pings.judge(), str), 10, "the path is still direct", 0.2)
        backbone.cut(one, other)
        backbone.cut(other, one)
        cut_at = time.time()
        try:
            until(lambda: pings.is_answered(since=cut_at), 60, "the pings are answered again", 0.2)
        except AssertionError:
            return f"{OVER}{time.time() - cut_at:.0f}"
        return find_longest_pause(pings.exchanges, FAST_PING_S)
