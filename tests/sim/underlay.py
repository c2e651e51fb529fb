"""The simulated network between the nodes. Its time is virtual, so a run never waits.

    heap of (time, number, action)     The number gives actions at the same time a fixed order
    weather                            Decides what happens to each datagram and each piece of a stream
    digest, trace                      All bytes that were sent, in order. The digest is the fingerprint of the run

A `Party` lives at an address, and gets what arrives there. It does not notice lost packets. All random numbers come
from one seed: the same seed and the same calls give the same bytes.
"""

from __future__ import annotations

import hashlib
import heapq
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from itertools import count
from random import Random
from typing import Final, Protocol

from wesher.agent.swim.io import ALL_ON_LINK, StreamAccepted, StreamConnected, StreamData, StreamEnded, StreamInput
from wesher.common.wire.endpoint import Endpoint

START: Final = 1000.0
"""The first time of the virtual clock. It is not 0, because 0 would hide clocks that were never set."""

TODAY: Final = 200_000_000
"""The virtual calendar at START, in seconds since 2020."""

FIRST_REPEAT: Final = 0.2
"""Seconds until TCP repeats lost data. The time doubles with each repetition."""


def nothing_is_cut(kind: str, source: Endpoint, to: Endpoint) -> bool:
    """Let everything pass."""
    return False


@dataclass(slots=True)
class Weather:
    """The conditions of the network.

    Each packet has a random latency of its own. So packets can overtake each other. `cut` returns whether a packet from
    one address to another is lost. Its first argument is the protocol, "udp" or "tcp".
    """

    latency: tuple[float, float] = (0.001, 0.02)
    """The shortest and the longest latency, in seconds."""
    loss: float = 0.0
    """The share of datagrams that are lost. Streams repeat lost data, as TCP does."""
    duplicate: float = 0.0
    """The share of datagrams that arrive twice."""
    stray: float = 0.0
    """The share of datagrams with a detour. They arrive up to `detour` seconds later, after datagrams that were sent
    later."""
    detour: float = 1.0
    cut: Callable[[str, Endpoint, Endpoint], bool] = field(default=nothing_is_cut, repr=False)


class Party(Protocol):
    """A program at an address. `streams` has the open streams by number, and None for a stream that is not connected
    yet."""

    at: Endpoint
    streams: dict[int, Pipe | None]
    last_accepted: int

    def take_datagram(self, data: bytes, source: Endpoint) -> None:
        """Receive a datagram."""

    def take_stream(self, event: StreamInput) -> None:
        """Receive an event of a stream."""


@dataclass(slots=True)
class Pipe:
    """One direction of a stream. `not_before` is the earliest arrival of the next bytes, because streams keep their
    order."""

    to: Party
    number: int
    not_before: float = 0.0
    held_up: deque[Callable[[], None]] = field(default_factory=deque)
    """Data that is repeated until the way is free."""


class Underlay:
    """The network: parties by address, the conditions between them, and the time."""

    def __init__(self, seed: int | str, *, keep_trace: bool = True) -> None:
        self.now = START
        self.weather = Weather()
        self.trace: list[tuple[float, str, Endpoint, Endpoint, bytes]] = []
        self.sent = 0
        """Number of datagrams and pieces of streams that were sent."""
        self.seed = seed
        self._keep_trace = keep_trace
        self._digest = hashlib.blake2b(digest_size=16)
        self._rng = Random(f"weather of {seed}")
        self._parties: dict[Endpoint, Party] = {}
        self._heap: list[tuple[float, int, Callable[[], None]]] = []
        self._numbers = count()

    @property
    def digest(self) -> str:
        """Return the fingerprint of everything that was sent or noted so far."""
        return self._digest.hexdigest()

    # --- addresses

    def settle_at(self, party: Party) -> None:
        """Deliver everything for the party's address to `party` from now on."""
        self._parties[party.at] = party

    def renumber(self, party: Party, to: Endpoint, *, keeps_old: bool) -> None:
        """Give a party another address. If it `keeps_old`, packets for the old one still reach it."""
        if not keeps_old:
            self._parties = {at: other for at, other in self._parties.items() if other is not party}
        party.at = to
        self.settle_at(party)

    def vacate(self, party: Party) -> None:
        """Remove a party. Its streams end without a message to the other side."""
        party.streams.clear()
        if self._parties.get(party.at) is party:
            del self._parties[party.at]

    # --- time

    def at(self, when: float, action: Callable[[], None]) -> None:
        """Run `action` at this time."""
        heapq.heappush(self._heap, (when, next(self._numbers), action))

    def after(self, seconds: float, action: Callable[[], None]) -> None:
        """Run `action` after so many seconds."""
        heapq.heappush(self._heap, (self.now + seconds, next(self._numbers), action))

    def run(self, seconds: float) -> None:
        """Let `seconds` pass."""
        end = self.now + seconds
        while self._heap and self._heap[0][0] <= end:
            self.step()
        self.now = end

    def until(self, reached: Callable[[], bool], *, within: float, every: float = 0.0) -> float:
        """Run until `reached` returns true, and return the seconds that this took. Fail if it takes longer than
        `within`.

        `reached` is called after each step, or at most once in `every` seconds.
        """
        begin = self.now
        ask_at = begin
        while self.now < ask_at or not reached():
            if self.now >= ask_at:
                ask_at = self.now + every
            if not self._heap or self._heap[0][0] > begin + within:
                if self.now < ask_at and reached():
                    break
                raise AssertionError(f"not reached within {within} virtual seconds (seed {self.seed})")
            self.step()
        return self.now - begin

    def next_step(self) -> float | None:
        """Return the time of the next action."""
        return self._heap[0][0] if self._heap else None

    def step(self) -> None:
        """Run the next action."""
        at, _, action = heapq.heappop(self._heap)
        self.now = max(self.now, at)
        action()

    # --- datagrams

    def send_datagram(self, source: Endpoint, to: Endpoint, data: bytes, *, delay: float = 0.0) -> None:
        """Send a datagram after `delay` seconds."""
        self._note("udp", source, to, data)
        weather = self.weather
        lost = self._rng.random() < weather.loss
        delay += self._latency()
        if weather.stray and self._rng.random() < weather.stray:
            delay += self._rng.uniform(0, weather.detour)
        if lost or weather.cut("udp", source, to):
            return
        self.after(delay, partial(self._arrive, source, to, data))
        if weather.duplicate and self._rng.random() < weather.duplicate:
            self.after(delay + self._latency(), partial(self._arrive, source, to, data))

    def _arrive(self, source: Endpoint, to: Endpoint, data: bytes) -> None:
        if to.ip in ALL_ON_LINK.values():
            for party in dict.fromkeys(self._parties.values()):
                party.take_datagram(data, source)
        elif (party := self._parties.get(to)) is not None:
            party.take_datagram(data, source)

    # --- streams

    def dial(self, party: Party, stream: int, to: Endpoint, *, repeat: float = FIRST_REPEAT) -> None:
        """Open a stream with the number `stream`. The party gets StreamConnected, StreamEnded, or no answer."""
        party.streams[stream] = None
        if self.weather.cut("tcp", party.at, to):
            self.after(repeat, partial(self._dial_again, party, stream, to, 2 * repeat))
        else:
            self.after(self._latency(), partial(self._meet, party, stream, to))

    def _dial_again(self, party: Party, stream: int, to: Endpoint, repeat: float) -> None:
        if stream in party.streams:  # otherwise the party has given up
            self.dial(party, stream, to, repeat=repeat)

    def _meet(self, party: Party, stream: int, to: Endpoint) -> None:
        """Connect both sides, or refuse if no party is at the address."""
        if stream not in party.streams:
            return
        other = self._parties.get(to)
        if other is None:
            party.streams.pop(stream)
            self.after(self._latency(), partial(party.take_stream, StreamEnded(stream, "refused")))
            return
        other.last_accepted += 2
        number = other.last_accepted
        other.streams[number] = Pipe(party, stream)
        party.streams[stream] = Pipe(other, number)
        other.take_stream(StreamAccepted(number, party.at.ip, to.ip))
        self.after(self._latency(), partial(self._connected, party, stream))

    def _connected(self, party: Party, stream: int) -> None:
        if stream in party.streams:
            party.take_stream(StreamConnected(stream))

    def send_stream(self, party: Party, stream: int, data: bytes) -> None:
        """Send data on an open stream. On any other stream, it is lost."""
        pipe = party.streams.get(stream)
        if pipe is None:
            return
        self._note("tcp", party.at, pipe.to.at, data)
        middle = self._rng.randint(0, len(data))  # the data arrives in two pieces, as TCP may deliver it
        for piece in (data[:middle], data[middle:]):
            if piece:
                self._pour(party, pipe, partial(self._stream_data, pipe, piece))

    def close_stream(self, party: Party, stream: int, reason: str = "") -> None:
        """Close a stream after all earlier data has arrived."""
        pipe = party.streams.pop(stream, None)
        if pipe is not None:
            self._pour(party, pipe, partial(self._stream_ended, pipe, reason))

    def _pour(self, party: Party, pipe: Pipe, action: Callable[[], None]) -> None:
        pipe.not_before = max(pipe.not_before, self.now + self._latency())
        if pipe.held_up:
            pipe.held_up.append(action)
        elif self.weather.cut("tcp", party.at, pipe.to.at):
            pipe.held_up.append(action)
            self.after(FIRST_REPEAT, partial(self._repeat, party, pipe, 2 * FIRST_REPEAT))
        else:
            self.at(pipe.not_before, action)

    def _repeat(self, party: Party, pipe: Pipe, repeat: float) -> None:
        if self._parties.get(party.at) is not party or pipe.number not in pipe.to.streams:
            return  # one side is gone, so nothing is sent or received
        if self.weather.cut("tcp", party.at, pipe.to.at):
            self.after(repeat, partial(self._repeat, party, pipe, 2 * repeat))
            return
        pipe.not_before = max(pipe.not_before, self.now + self._latency())
        for action in pipe.held_up:
            self.at(pipe.not_before, action)
        pipe.held_up.clear()

    def _stream_data(self, pipe: Pipe, data: bytes) -> None:
        if pipe.number in pipe.to.streams:
            pipe.to.take_stream(StreamData(pipe.number, data))

    def _stream_ended(self, pipe: Pipe, reason: str) -> None:
        if pipe.to.streams.pop(pipe.number, None) is not None:
            pipe.to.take_stream(StreamEnded(pipe.number, reason))

    # --- internal

    def _latency(self) -> float:
        return self._rng.uniform(*self.weather.latency)

    def _note(self, kind: str, source: Endpoint, to: Endpoint, data: bytes) -> None:
        self.sent += 1
        self._digest.update(b"%.9f %d %d " % (self.now, int(source.ip), int(to.ip)))
        self._digest.update(data)
        if self._keep_trace:
            self.trace.append((self.now, kind, source, to, data))

    def note(self, what: bytes) -> None:
        """Add another event to the fingerprint."""
        self._digest.update(b"%.9f " % self.now)
        self._digest.update(what)
