"""The runs that measure timing profiles. __main__.py explains them.

Each run takes a seed and a profile. It makes a complete mesh, waits for some time on the bad line, and then measures.
The failed and the starved nodes do not depend on the random numbers of the network, so they are the same for all
profiles.
"""

from __future__ import annotations

import contextlib
import io
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import lru_cache, partial
from random import Random
from statistics import median
from typing import Final

from tests.sim.network import Host, VirtualNetwork
from tests.sim.underlay import FIRST_REPEAT, Party, Pipe
from wesher.agent.swim.config import SwimConfig, push_pull_interval
from wesher.agent.swim.event import MemberGone, MemberJoined, MemberSuspected
from wesher.agent.swim.io import StreamInput
from wesher.common.wire import packet
from wesher.common.wire.endpoint import Endpoint

SIZE: Final = 100
ROUND_TRIP: Final = 0.3
JITTER: Final = 0.1
"""Variation of the round trip, as a share of it."""
LOSS: Final = 0.05

SETTLING_S: Final = 15.0
"""Seconds on the bad line before the measurement. A node needs them until its awareness fits the line."""

MAX_DETECTION_S: Final = 60.0
"""Seconds within which all nodes must know of a failure. This is more than twice the slowest result."""

MAX_ARRIVAL_S: Final = 300.0
"""Seconds within which all nodes must know a new one. If gossip misses a node, it learns of it by a push/pull."""

MAX_JOINING: Final = 100
"""In a larger mesh, the nodes know each other from the start. To let them join would take hours."""

STARVED_SHARE: Final = 0.1
STARVED_FOR: Final = 120.0

MAX_RECOVERY_S: Final = 60.0
"""Seconds until starved nodes must be considered alive again. With `lan` and 100 members, a full exchange takes so
long."""

Span = tuple[float, float]

STOPS: Final[dict[str, tuple[Span, Span]]] = {
    # stopped for    running for
    "stopped": ((2.0, 16.0), (0.05, 1.0)),
    "halting": ((0.25, 2.0), (0.05, 1.0)),
}
"""In seconds. Each stop and each run has a random length."""

LATE: Final[Span] = (0.5, 2.5)
"""In seconds. The value changes randomly each second."""


@dataclass(frozen=True, slots=True)
class Death:
    """Seconds from a crash until the first, half and all of the other nodes consider the node failed."""

    first: float
    median: float
    all: float
    false_deaths: int


@dataclass(frozen=True, slots=True)
class Arrival:
    """Seconds from a join until half and all of the other nodes know the new node."""

    median: float
    all: float


@dataclass(frozen=True, slots=True)
class Quiet:
    """An idle cluster. Packets and bytes are per node and second, without the headers of UDP and TCP."""

    node_seconds: float
    suspicions: int
    false_deaths: int
    packets: float
    datagram_bytes: float
    stream_bytes: float


@dataclass(frozen=True, slots=True)
class Starved:
    """A cluster with starved nodes. The times are those until healthy nodes know of the crash of a healthy node."""

    false_deaths: int
    by_starved: int
    """The false deaths that a starved node reported first."""
    members_buried: int
    """The number of different members among the false deaths."""
    false_suspicions: int
    starved_deaths: int
    first: float
    median: float
    all: float
    packets: float
    datagram_bytes: float
    mended: bool
    """Whether all running nodes consider each other alive after the end of the starvation."""


class DelayedHost:
    """The party at the address of a host that reads all data late. It delays all data, and keeps its order."""

    def __init__(self, network: VirtualNetwork, host: Host, chance: Random, until: float) -> None:
        self.at = host.at
        self._network = network
        self._host = host
        self._chance = chance
        self._until = until
        self._draw_at = self._late = self._not_before = 0.0

    @property
    def streams(self) -> dict[int, Pipe | None]:
        """Return the host's streams."""
        return self._host.streams

    @property
    def last_accepted(self) -> int:
        """Return the host's last accepted stream."""
        return self._host.last_accepted

    @last_accepted.setter
    def last_accepted(self, number: int) -> None:
        self._host.last_accepted = number

    def take_datagram(self, data: bytes, source: Endpoint) -> None:
        """Pass a datagram to the host, with the delay."""
        self._pass_on(partial(self._host.take_datagram, data, source))

    def take_stream(self, event: StreamInput) -> None:
        """Pass an event of a stream to the host, with the delay."""
        self._pass_on(partial(self._host.take_stream, event))

    def _pass_on(self, action: Callable[[], None]) -> None:
        now = self._network.now
        if now >= self._draw_at:
            self._draw_at = now + 1.0
            self._late = self._chance.uniform(*LATE) if now < self._until else 0.0
        self._not_before = max(self._not_before, now + self._late)
        self._network.at(self._not_before, action)


class MeteredNetwork(VirtualNetwork):
    """A simulated network that counts bytes, and in which hosts can read late."""

    def __init__(self, seed: int | str, config: SwimConfig) -> None:
        with contextlib.redirect_stdout(io.StringIO()):  # the seed is in the result
            super().__init__(seed, config=config, checked=False, keep_trace=False)
        self.packets = self.datagram_bytes = self.stream_bytes = 0
        self.delayed_hosts: dict[Endpoint, DelayedHost] = {}

    def reset(self) -> None:
        """Reset the counters, and delete past events."""
        self.packets = self.datagram_bytes = self.stream_bytes = 0
        for host in self.hosts.values():
            host.seen.clear()

    def send_datagram(self, source: Endpoint, to: Endpoint, data: bytes, *, delay: float = 0.0) -> None:
        """Send a datagram, and count it."""
        self.packets += 1
        self.datagram_bytes += len(data)
        super().send_datagram(source, to, data, delay=delay)

    def dial(self, party: Party, stream: int, to: Endpoint, *, repeat: float = FIRST_REPEAT) -> None:
        """Open a stream. If the host reads late, its answers are delayed too."""
        super().dial(self.delayed_hosts.get(party.at, party), stream, to, repeat=repeat)

    def send_stream(self, party: Party, stream: int, data: bytes) -> None:
        """Send data on a stream, and count it."""
        self.stream_bytes += len(data)
        super().send_stream(party, stream, data)


def start_on_bad_line(seed: int, config: SwimConfig, size: int = SIZE, settle: float = SETTLING_S) -> MeteredNetwork:
    """Return a complete mesh after `settle` seconds on the bad line."""
    cache_decoding()
    network = MeteredNetwork(seed, replace(config, max_members=max(config.max_members, 2 * size)))
    if size <= MAX_JOINING:
        network.start_mesh(size)
    else:
        introduce([network.start(f"n{number + 1}") for number in range(size)])
    network.weather.latency = ((1 - JITTER) * ROUND_TRIP / 2, (1 + JITTER) * ROUND_TRIP / 2)
    network.weather.loss = LOSS
    network.run(settle)
    network.reset()
    return network


def introduce(hosts: Sequence[Host]) -> None:
    """Let all nodes know each other, as if they had joined long ago. Each one begins its next push/pull at a random
    time within one interval."""
    everybody = [host.node.me for host in hosts]
    for host in hosts:
        interval = push_pull_interval(host.node.config.push_pull_interval, len(hosts))
        host.node._push_pull_at = host.network.now + Random(host.node.me.name).uniform(0, interval)
        for member in everybody:
            host.node._members.put(member)


def arrival(seed: int, config: SwimConfig, size: int = SIZE) -> Arrival:
    """Measure the arrival of one node, which joins a random member."""
    network = start_on_bad_line(seed, config, size)
    chance = Random(f"arrival of {seed}")
    network.run(chance.uniform(0, 1))
    contact = network.hosts[chance.choice(list(network.hosts))]
    others = list(network.hosts.values())
    begin = network.now
    network.join(network.start("new"), contact)
    network.until(
        lambda: all(host.events(MemberJoined, about="new") for host in others), within=MAX_ARRIVAL_S, every=0.5
    )
    took = [
        next(at for at, event in host.seen if isinstance(event, MemberJoined) and event.member.name == "new") - begin
        for host in others
    ]
    return Arrival(median(took), max(took))


def death(seed: int, config: SwimConfig, size: int = SIZE) -> Death:
    """Measure the crash of one node, at a random point of its neighbours' probes."""
    network = start_on_bad_line(seed, config, size)
    chance = Random(f"death of {seed}")
    network.run(chance.uniform(0, 1))
    victim = chance.choice(list(network.hosts))
    begin = network.now
    network.crash(victim)
    others = [host for host in network.hosts.values() if host.up]
    network.until(
        lambda: all(host.events(MemberGone, about=victim) for host in others), within=MAX_DETECTION_S, every=0.5
    )
    took = sorted(at - begin for at, name, _, _ in list_deaths(network) if name == victim)
    return Death(took[0], median(took), took[-1], len({name for _, name, _, _ in list_deaths(network)} - {victim}))


def quiet(seed: int, config: SwimConfig, size: int = SIZE, seconds: float = 300.0, *, streams: bool = True) -> Quiet:
    """Measure an idle cluster. Without `streams`, TCP does not work, so probes use only datagrams."""
    network = start_on_bad_line(seed, config, size)
    if not streams:
        network.weather.cut = no_streams
    network.run(seconds)
    total = size * seconds
    return Quiet(
        total,
        suspicions=len(list_suspects(network)),
        false_deaths=len({(name, incarnation) for _, name, incarnation, _ in list_deaths(network)}),
        packets=network.packets / total,
        datagram_bytes=network.datagram_bytes / total,
        stream_bytes=network.stream_bytes / total,
    )


def starved(
    seed: int,
    config: SwimConfig,
    how: str,
    *,
    size: int = SIZE,
    share: float = STARVED_SHARE,
    seconds: float = STARVED_FOR,
) -> Starved:
    """Measure a cluster with starved nodes. `how` is one of the kinds in __main__.py. After half of the time, a node
    crashes."""
    network = start_on_bad_line(seed, config, size)
    chance = Random(f"starved of {seed}")
    starving = set(chance.sample(list(network.hosts), max(1, round(size * share))))
    healthy = [name for name in network.hosts if name not in starving]
    victim = chance.choice(healthy)

    begin = network.now
    for name in sorted(starving):
        starve(network, network.hosts[name], how, begin + seconds, chance)
    network.run(seconds / 2)
    crashed_at = network.now
    network.crash(victim)
    network.run(seconds / 2)
    packets = network.packets
    octets = network.datagram_bytes
    well = set(healthy) - {victim}
    mended = recovers(network, victim)

    first, detected = _sort_deaths(network, victim, crashed_at, well)

    false = {key: observer for key, observer in first.items() if key[0] not in starving}
    false_suspicions = sum(name not in starving for name, _ in list_suspects(network, until=crashed_at))
    took = sorted(detected.values())
    missing = len(well) - len(took)  # usually 0. It is more if a node considered the victim failed before the crash
    times = took + [MAX_DETECTION_S] * missing
    return Starved(
        false_deaths=len(false),
        by_starved=sum(observer in starving for observer in false.values()),
        members_buried=len({name for name, _ in false}),
        false_suspicions=false_suspicions,
        starved_deaths=len(first) - len(false),
        first=took[0],
        median=median(times),
        all=times[-1],
        packets=packets / size / seconds,
        datagram_bytes=octets / size / seconds,
        mended=mended,
    )


def _sort_deaths(
    network: VirtualNetwork, victim: str, crashed_at: float, well: set[str]
) -> tuple[dict[tuple[str, int], str], dict[str, float]]:
    """Return the first observer of each death other than the victim's crash, by member and incarnation. Also return
    the seconds after which each of the nodes in `well` has detected the crash."""
    first: dict[tuple[str, int], str] = {}
    detected: dict[str, float] = {}
    for at, name, incarnation, observer in list_deaths(network):
        if name != victim or at < crashed_at:
            first.setdefault((name, incarnation), observer)
        elif observer in well:
            detected.setdefault(observer, at - crashed_at)
    return first, detected


def starve(network: MeteredNetwork, host: Host, how: str, end: float, chance: Random) -> None:
    """Take the processor time from a host until `end`. `how` is one of the kinds in __main__.py."""
    if how == "late":
        delayed_host = network.delayed_hosts[host.at] = DelayedHost(network, host, Random(chance.random()), end)
        network.settle_at(delayed_host)
        return
    stop, run = STOPS[how]
    at = network.now + chance.uniform(0, stop[1])
    while at < end:
        length = min(chance.uniform(*stop), end - at)
        network.at(at, partial(network.pause, host, length))
        at += length + chance.uniform(*run)


def recovers(network: MeteredNetwork, victim: str) -> bool:
    """End the starvation, and return whether all running nodes consider each other alive in time."""
    up = [host for host in network.hosts.values() if host.up]
    everybody = set(network.hosts) - {victim}
    try:
        network.until(lambda: all(host.live() == everybody for host in up), within=MAX_RECOVERY_S, every=1.0)
    except AssertionError:
        return False
    return True


def list_deaths(network: VirtualNetwork) -> Iterator[tuple[float, str, int, str]]:
    """Yield all deaths in order, with time, member, incarnation and observer."""
    yield from sorted(
        (at, event.member.name, event.member.incarnation, observer)
        for observer, host in network.hosts.items()
        for at, event in host.seen
        if isinstance(event, MemberGone)
    )


def list_suspects(network: VirtualNetwork, until: float = float("inf")) -> set[tuple[str, int]]:
    """Return all suspected members with their incarnations."""
    return {
        (event.member.name, event.member.incarnation)
        for host in network.hosts.values()
        for at, event in host.seen
        if isinstance(event, MemberSuspected) and at <= until
    }


def no_streams(kind: str, source: Endpoint, to: Endpoint) -> bool:
    """Cut all streams, and let datagrams pass."""
    return kind == "tcp"


def cache_decoding() -> None:
    """Cache decoded messages, because gossip sends each message to each node several times. This makes runs faster."""
    if not hasattr(packet.decode_packet_message, "cache_info"):
        packet.decode_packet_message = lru_cache(maxsize=1 << 16)(packet.decode_packet_message)
