"""A stream of numbered packets through a tunnel, which shows each lost packet.

The answers have the numbers of their packets. The total that ping prints at its end is not used, because it also counts
the packet that is still on its way.
"""

import math
import re
import signal
from collections.abc import Callable, Sequence
from itertools import pairwise
from typing import NamedTuple

from tests.lab.lab import Daemon
from tests.lab.until import until

LATER = 0.5  # seconds of answers that prove that the stream continues


class Exchange(NamedTuple):
    """A request that was answered. The times are those of `time.time`."""

    sent_at: float
    answered_at: float


def read_exchanges(ping: Daemon) -> list[Exchange]:
    """Return what a `ping -D` has had answered so far, in the order of the answers."""
    found = re.findall(r"^\[([\d.]+)\] .* time=([\d.]+) ms", ping.stdout_text(), re.MULTILINE)
    return [Exchange(float(at) - float(round_trip_ms) / 1000, float(at)) for at, round_trip_ms in found]


def find_longest_pause(exchanges: Sequence[Exchange], every: float) -> float:
    """Return the longest time without an answer, beyond the `every` seconds between two requests."""
    times = sorted(exchange.answered_at for exchange in exchanges)
    return max(later - earlier for earlier, later in pairwise(times)) - every


class Pinging:
    """A stream of pings to `address`, with `every` seconds between them. `start_program` starts the ping on its
    machine."""

    def __init__(self, start_program: Callable[..., Daemon], address: str, every: float = 0.01) -> None:
        self._ping = start_program("ping", "-nD", "-i", str(every), address)
        self.every = every
        self._later = math.ceil(LATER / every)
        until(lambda: self.answered, 5, "the first answers")

    @property
    def answered(self) -> set[int]:
        """Numbers of the packets that were answered."""
        return {int(number) for number in re.findall(r"icmp_seq=(\d+) ttl", self._ping.stdout_text())}

    @property
    def exchanges(self) -> list[Exchange]:
        return read_exchanges(self._ping)

    def go_on(self) -> None:
        """Wait until another half second of packets is answered."""
        last = max(self.answered)
        until(lambda: max(self.answered) >= last + self._later, 5, f"{self._later} more packets answered")

    def losses(self) -> set[int]:
        """Wait for more answers, and end the stream. Return the numbers of the lost packets.

        Packets that are still on their way at the end do not count.
        """
        self.go_on()
        self._ping.signal(signal.SIGINT)
        self._ping.wait(5)
        answered = self.answered
        print(f"{len(answered)} of the first {max(answered)} packets answered")
        return set(range(1, max(answered) + 1)) - answered
