"""Real packets between the machines, from power-on to power-off.

Four times a second, every source sends a UDP probe to each of its targets, which echo it. The sockets belong to the
test process but live in the machines' network namespaces. So they send before systemd has started its first unit and
after it has stopped the last, and no ordering of units can hide a gap from them.
"""

from __future__ import annotations

import os
import selectors
import socket
import struct
import threading
import time
from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from typing import Final

from tests.lab.namespaces import inside_network

ECHO_PORTS: Final = (7, 5432, 8042)
"""Probes go to the first, unless access rules only allow another."""
ROUND_S: Final = 0.25
OUTAGE_ROUNDS: Final = 4
"""A flow is down once this many probes in a row have gone unanswered."""

_PROBE: Final = struct.Struct("!hI1000x")  # the flow's index, which is negative if it is forbidden, and the round
_IP_PKTINFO: Final = 8
_PACKET_INFO: Final = struct.Struct("I4s4s")  # the interface, the local address and the destination


@dataclass(frozen=True)
class Flow:
    """Probes from `source` to `target`, which has `address`. If one end is not a node, they need a node of `via`.
    `forged` is a source address that isn't the sender's."""

    source: str
    target: str
    address: str
    via: tuple[str, ...] = ()
    port: int = ECHO_PORTS[0]
    forged: str = ""

    def __str__(self) -> str:
        source = f"{self.source} as {self.forged}" if self.forged else self.source
        return f"{source}>{self.target}" + (f":{self.port}" if self.port != ECHO_PORTS[0] else "")


@dataclass
class _Station:
    """The open network namespace of a machine, and the sockets in it."""

    network: int
    echoes: list[socket.socket]
    senders: deque[socket.socket]


def _open_socket(network: int) -> socket.socket:
    with inside_network(network):
        return socket.socket(type=socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)


def _forge(flow: Flow) -> list[tuple[int, int, bytes]]:
    if not flow.forged:
        return []
    return [(socket.IPPROTO_IP, _IP_PKTINFO, _PACKET_INFO.pack(0, socket.inet_aton(flow.forged), bytes(4)))]


class Traffic:
    """A thread that sends the probes, and remembers since when each flow has worked."""

    def __init__(self) -> None:
        self.flows: list[Flow] = []
        self.escapes: list[Flow] = []
        """Probes that must not leave their own machine, or an exit node. Only the capture looks out for them."""
        self.forbidden: list[Flow] = []
        """These are sent too, but no probe of theirs may arrive."""
        self.excused: set[Flow] = set()
        """Those of the forbidden flows that may arrive for now."""

        self._intrusions = Counter[Flow]()
        self._stations: dict[str, _Station] = {}
        self._muted: str | None = None
        self._round = 0
        self._answered_round: dict[Flow, int] = {}
        self._up_since: dict[Flow, float] = {}

        self._selector = selectors.DefaultSelector()
        self._lock = threading.RLock()
        self._is_closed = False
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def attach(self, name: str, pid: int) -> None:
        """Start sending and echoing in the network namespace of the process `pid`."""
        network = os.open(f"/proc/{pid}/ns/net", os.O_RDONLY)
        echoes = [_open_socket(network) for _ in ECHO_PORTS]
        with self._lock:
            self._stations[name] = _Station(network, echoes, deque())
            for echo, port in zip(echoes, ECHO_PORTS, strict=True):
                echo.setsockopt(socket.IPPROTO_IP, _IP_PKTINFO, 1)
                echo.bind(("", port))
                self.watch(echo, partial(self._echo, echo))

    def detach(self, name: str) -> None:
        """Let go of a machine's network namespace."""
        with self._lock:
            station = self._stations.pop(name)
            for station_socket in (*station.echoes, *station.senders):
                self._close_socket(station_socket)
            os.close(station.network)

    def watch(self, readable: socket.socket, handle: Callable[[], None]) -> None:
        """Call `handle` in the thread whenever the socket is readable. `close` closes the socket."""
        with self._lock:
            self._selector.register(readable, selectors.EVENT_READ, handle)

    @contextmanager
    def mute(self, name: str) -> Iterator[None]:
        """Let a machine only answer during the block, and send no probes of its own."""
        self._muted = name
        try:
            yield
        finally:
            self._muted = None

    def list_down(self, flows: Iterable[Flow]) -> list[Flow]:
        """Return those of the flows that are down now."""
        assert self._thread.is_alive(), "the probes have stopped"
        with self._lock:
            return [flow for flow in flows if self._is_down(flow)]

    def get_up_since(self, flows: Iterable[Flow]) -> float | None:
        """Return when the last of the flows came up, by the monotonic clock, or None if one is down."""
        with self._lock:
            flows = list(flows)
            return None if self.list_down(flows) else max((self._up_since[flow] for flow in flows), default=0.0)

    def take_intrusions(self) -> list[str]:
        """Describe the forbidden probes that have arrived since the last call."""
        with self._lock:
            found, self._intrusions = self._intrusions, Counter()
        return [f"{count} probes of {flow}" for flow, count in found.items()]

    def close(self) -> None:
        """Stop the thread, and close all sockets."""
        self._is_closed = True
        self._thread.join()
        for name in list(self._stations):
            self.detach(name)
        for key in list(self._selector.get_map().values()):
            assert isinstance(key.fileobj, socket.socket)
            self._close_socket(key.fileobj)
        self._selector.close()

    def _is_down(self, flow: Flow) -> bool:
        # Counting rounds rather than seconds keeps a stall of this thread from looking like an outage.
        return flow not in self._answered_round or self._round - self._answered_round[flow] > OUTAGE_ROUNDS

    def _run(self) -> None:
        while not self._is_closed:
            with self._lock:
                self._send_round()
            end = time.monotonic() + ROUND_S
            while (remaining_s := end - time.monotonic()) > 0:
                for key, _ in self._selector.select(remaining_s):
                    # The socket may have been closed since it became readable.
                    with self._lock, suppress(OSError):
                        key.data()

    def _send_round(self) -> None:
        """Send from new ports each time, so that the probes are new connections to every firewall and NAT."""
        self._round += 1
        for name, station in self._stations.items():
            if len(station.senders) > OUTAGE_ROUNDS:
                self._close_socket(station.senders.popleft())
            sender = _open_socket(station.network)
            sender.setsockopt(socket.IPPROTO_IP, socket.IP_TRANSPARENT, 1)  # allows any source address
            station.senders.append(sender)
            self.watch(sender, partial(self._receive_answer, sender))
            forbidden = enumerate(self.forbidden, -len(self.forbidden))
            for index, flow in (*enumerate((*self.flows, *self.escapes)), *forbidden):
                if flow.source == name and name != self._muted:
                    with suppress(OSError):  # no route, or a blocked address
                        sender.sendmsg([_PROBE.pack(index, self._round)], _forge(flow), 0, (flow.address, flow.port))

    def _echo(self, echo: socket.socket) -> None:
        """Answer a probe from the address that it was sent to, by whichever interface the routes choose."""
        probe, [(level, kind, info)], _, sender = echo.recvmsg(_PROBE.size, socket.CMSG_SPACE(_PACKET_INFO.size))
        index, _ = _PROBE.unpack(probe)
        if index < 0:
            if self.forbidden[index] not in self.excused:
                self._intrusions[self.forbidden[index]] += 1
            return
        _, local, destination = _PACKET_INFO.unpack(info)
        echo.sendmsg([probe], [(level, kind, _PACKET_INFO.pack(0, local, destination))], 0, sender)

    def _receive_answer(self, sender: socket.socket) -> None:
        index, sent_round = _PROBE.unpack(sender.recv(_PROBE.size))
        flow = (*self.flows, *self.escapes)[index]
        if self._is_down(flow):
            self._up_since[flow] = time.monotonic()
        self._answered_round[flow] = max(sent_round, self._answered_round.get(flow, 0))

    def _close_socket(self, one: socket.socket) -> None:
        self._selector.unregister(one)
        one.close()
