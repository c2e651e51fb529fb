"""Distance on the lab's Internet. Without it, a packet arrives at once, and no two packets ever cross on their way.

    with Backbone(lab) as backbone:     # once all routers and public nodes exist
        backbone.loss = 0.02
        backbone.cut(home, office)      # in this direction only

Not every kernel has netem, so a thread does the work. The bridge's ports are isolated from each other and learn no
addresses, which leaves each frame only the way to a TAP device. What the thread writes back is flooded to all ports.
"""

from __future__ import annotations

import fcntl
import json
import os
import select
import struct
import subprocess
import threading
import time
from bisect import bisect_left
from collections import defaultdict, deque
from collections.abc import Sequence
from contextlib import suppress
from itertools import takewhile
from random import Random
from typing import Final, Self

from tests.lab.internet import Gateway
from tests.lab.lab import Lab
from tests.lab.namespaces import ENV, inside
from tests.lab.pinging import Exchange

DELAY_S: Final = 0.01

STEADY_S: Final = 1.0
"""Exchanges must have been direct for this long to count, because one may overlap with a failed attempt's probes."""

_MIN_DATA_FRAME_BYTES: Final = 100  # a keepalive, ARP and neighbour discovery take less
_MAX_FRAME_BYTES: Final = 2000
_BATCH: Final = 64
_TUNSETIFF: Final = 0x400454CA
_IFF_TAP_NO_PI: Final = 0x1002


class Backbone:
    """Delays each packet that crosses the Internet by `delay_s`, and drops the share `loss` of them at random."""

    def __init__(self, lab: Lab, delay_s: float = DELAY_S) -> None:
        self.loss = 0.0
        self._lan = lab.lan
        self._delay_s = delay_s
        self._random = Random(0)
        self._cuts: set[bytes] = set()
        self._crossed_at: dict[bytes, list[float]] = defaultdict(list)
        self._is_closed = False
        self._thread = threading.Thread(target=self._run, daemon=True)

    def __enter__(self) -> Self:
        with inside(self._lan):
            listing = subprocess.check_output(["ip", "-json", "link", "show", "master", "lan"], env=ENV)
            self._tap = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
            fcntl.ioctl(self._tap, _TUNSETIFF, struct.pack("16sH22x", b"backbone", _IFF_TAP_NO_PI))
        self._ports = [link["ifname"] for link in json.loads(listing)]
        self._lan.ip(
            "link set dev backbone master lan txqueuelen 5000 up",
            "link set dev backbone type bridge_slave learning off",
        )
        self._set_ports("isolated on learning off fdb_flush")
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._set_ports("isolated off learning on")
        self._is_closed = True
        self._thread.join()
        os.close(self._tap)

    def cut(self, sender: Gateway, receiver: Gateway) -> None:
        """Drop all packets from one network to another."""
        self._cuts.add(_make_header(sender, receiver))

    def list_crossings(self, sender: Gateway, receiver: Gateway) -> list[float]:
        """Return when packets with data went straight from one network to another, by `time.time`."""
        return self._crossed_at[_make_header(sender, receiver)]

    def find_direct_since(self, exchanges: Sequence[Exchange], one: Gateway, other: Gateway) -> float | None:
        """Return since when the exchanges between two networks have been direct, or None if the latest ones aren't.

        This judges by the wire, and so works for any VPN: during a direct exchange, data goes straight from each
        network to the other."""
        ways = self.list_crossings(one, other), self.list_crossings(other, one)

        def is_direct(exchange: Exchange) -> bool:
            return all(bisect_left(way, exchange.sent_at) < bisect_left(way, exchange.answered_at) for way in ways)

        direct = [exchange.answered_at for exchange in takewhile(is_direct, reversed(exchanges))]
        return direct[-1] if direct and direct[0] - direct[-1] >= STEADY_S else None

    def _set_ports(self, settings: str) -> None:
        self._lan.ip(*(f"link set dev {port} type bridge_slave {settings}" for port in self._ports))

    def _run(self) -> None:
        held: deque[tuple[float, bytes]] = deque()
        while not self._is_closed:
            select.select([self._tap], [], [], max(0, held[0][0] - time.monotonic()) if held else 0.1)
            with suppress(BlockingIOError):
                for _ in range(_BATCH):
                    frame = os.read(self._tap, _MAX_FRAME_BYTES)
                    if frame[:12] not in self._cuts and self._random.random() >= self.loss:
                        held.append((time.monotonic() + self._delay_s, frame))
            while held and held[0][0] <= time.monotonic():
                _, frame = held.popleft()
                if len(frame) >= _MIN_DATA_FRAME_BYTES:
                    self._crossed_at[frame[:12]].append(time.time())
                os.write(self._tap, frame)


def _make_header(sender: Gateway, receiver: Gateway) -> bytes:
    return bytes.fromhex((receiver.mac + sender.mac).replace(":", ""))
