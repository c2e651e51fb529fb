"""The packets that a relay has accepted but not yet sent, and the cache that lets most of them skip its rules.

When the relay's socket overflows, the kernel drops the packets of all clients alike. Reading a packet costs only a
fraction of forwarding it, so the agent empties the socket first and keeps the backlog here, where it can choose what
to lose. Each pair of clients has a queue for each direction, and another for its handshakes. The queues take turns,
and a full one drops only its own packets.

A *flow* is everything that determines where a data packet goes, in the form in which the socket reports it: the
source, the type and session index, and the address and interface at which it arrived. Once the rules (forwarding.py)
have accepted one packet of a flow, the others go straight to its queue, until the rules call `forget`.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Hashable
from dataclasses import dataclass, field
from itertools import islice
from typing import Any, Final, NamedTuple

from privhelper.bounds import Address

DATA: Final = b"\x04\0\0\0"
MIN_DATA_BYTES: Final = 32
"""How a data packet of WireGuard begins, and its length if it is empty."""

BACKLOG_BYTES: Final = 512 * 1024
"""The room that the busy queues share equally. It holds a burst of 40 ms at 100 Mbit/s."""

MAX_FLOWS: Final = 10_000
"""A client can start a flow for every index that the relay knows."""

_MAX_TURN_PACKETS: Final = 32
"""Turns are counted in packets rather than in batches, or a pair whose packets vary in size would get less."""

_ROUND_PACKETS: Final = 128
"""Turns get shorter as more queues are busy, so that all of them together take about this many packets. Otherwise a
queue's part of the backlog wouldn't fill a turn with large packets, and senders of small ones would get more."""

Envelope = tuple[Any, ...]
"""The arguments of `socket.sendmsg` that follow the data."""


class Lane(NamedTuple):
    """Which queue a packet belongs in. The clients are named by their overlay addresses."""

    sender: Address
    receiver: Address
    is_data: bool


@dataclass(eq=False, slots=True)
class _Queue:
    lane: Lane
    envelope: Envelope
    packets: deque[bytes] = field(default_factory=deque)
    size_bytes: int = 0

    def remove(self, count: int) -> int:
        """Remove the first `count` packets, and return their size in bytes."""
        size_bytes = 0
        for _ in range(count):
            size_bytes += len(self.packets.popleft())
        self.size_bytes -= size_bytes
        return size_bytes


class RelayQueues:
    """The queues of all lanes. `packets` and `bytes` count what has been sent."""

    def __init__(self) -> None:
        self._by_flow: dict[Hashable, _Queue] = {}
        self._by_lane: dict[Lane, _Queue] = {}
        self._busy: deque[_Queue] = deque()  # those with packets, in the order of their turns
        self._sent_in_turn = 0  # how many the first of those has had in its turn
        self.packets = 0
        self.bytes = 0

    def add_if_known(self, flow: Hashable, data: bytes) -> bool:
        """Take a packet if its flow is cached, and return whether it was."""
        queue = self._by_flow.get(flow)
        if queue is None or len(data) < MIN_DATA_BYTES:
            return False
        self._append(queue, data)
        return True

    def add(self, flow: Hashable, data: bytes, sender: Address, receiver: Address, envelope: Envelope) -> None:
        """Take a packet that the rules have accepted. Handshakes aren't cached, because the rules must see each."""
        if len(self._by_flow) >= MAX_FLOWS:
            self.forget()

        lane = Lane(sender, receiver, is_data=data.startswith(DATA))
        queue = self._by_lane.get(lane)
        if queue is None:
            queue = _Queue(lane, envelope)
            self._by_lane[lane] = queue

        if lane.is_data:
            self._by_flow[flow] = queue
        self._append(queue, data)

    def forget(self, is_closed: Callable[[Lane], bool] = lambda _: False) -> None:
        """Empty the cache, and drop the packets that wait in closed lanes."""
        self._by_flow.clear()
        self._busy = deque(queue for queue in self._busy if not is_closed(queue.lane))
        self._by_lane = {queue.lane: queue for queue in self._busy}

    @property
    def is_empty(self) -> bool:
        return not self._busy

    def send(self, send_some: Callable[..., int], limit: int, on_error: Callable[[], None]) -> None:
        """Send up to `limit` packets, equally many from each queue in turn.

        `send_some` is given packets and their envelope, and returns how many it has sent, as in batches.py. If it
        raises BlockingIOError, so does this method, and the packets keep their place. After any other OSError, the
        first packet is lost and `on_error` is called."""
        busy = self._busy
        while busy and limit:  # every forwarded packet passes through this loop, so its steps are kept inline
            # It is the first queue's turn, which an earlier call may have begun. The more queues, the shorter a turn.
            queue = busy[0]
            turn_length = min(_MAX_TURN_PACKETS, _ROUND_PACKETS // len(busy))
            left_in_turn = max(1, turn_length - self._sent_in_turn)
            offered = islice(queue.packets, min(limit, left_in_turn))

            try:
                count = send_some(offered, *queue.envelope)
            except BlockingIOError:
                raise
            except OSError:
                on_error()
                count = 1  # drop the first packet
                queue.remove(count)
            else:
                self.packets += count
                self.bytes += queue.remove(count)
            limit -= count

            if not queue.packets:  # it is no longer busy
                self._sent_in_turn = 0
                busy.popleft()
            elif count < left_in_turn:  # its turn goes on
                self._sent_in_turn += count
            else:  # its turn is over, so it goes to the back
                self._sent_in_turn = 0
                busy.rotate(-1)

    def _append(self, queue: _Queue, data: bytes) -> None:
        """Add a packet to `queue`, or drop it if the queue already has its share of BACKLOG_BYTES."""
        if not queue.packets:
            self._busy.append(queue)
        elif queue.size_bytes * len(self._busy) >= BACKLOG_BYTES:
            return
        queue.packets.append(data)
        queue.size_bytes += len(data)
