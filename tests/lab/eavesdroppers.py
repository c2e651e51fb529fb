"""Strangers who send and listen on a node's links for as long as a test lasts, in an IPv4 mesh."""

from __future__ import annotations

import socket
import threading
import time
from collections import Counter
from contextlib import ExitStack, suppress
from ipaddress import ip_address, ip_network
from types import TracebackType
from typing import Final, Self

from tests.lab.datagrams import open_socket
from tests.lab.namespaces import inside_network

_PORT: Final = 5140
_INTERVAL_S: Final = 0.003
_DRAIN_S: Final = 0.5
_ETH_P_IP: Final = 0x0800
_SO_RCVBUFFORCE: Final = 33


class Eavesdroppers:
    """Sends each probe every few milliseconds, and counts by label those that arrive at any listener. Machines are
    given by the pid of one of their processes.

    `in_cleartext` has the source and destination of each packet with an address in `overlay_net` that a tap has seen.
    """

    def __init__(self, overlay_net: str) -> None:
        self.arrived: Counter[str] = Counter()
        self.in_cleartext: set[tuple[str, str]] = set()
        self._overlay_net = ip_network(overlay_net)
        self._probes: list[tuple[socket.socket, bytes, str]] = []
        self._listeners: list[socket.socket] = []
        self._taps: list[socket.socket] = []
        self._sockets = ExitStack()
        self._is_over = threading.Event()
        self._thread = threading.Thread(target=self._run)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._is_over.set()
        self._thread.join()
        self._sockets.close()

    def listen(self, pid: int) -> None:
        listener = self._keep(open_socket(pid))
        listener.bind(("", _PORT))
        self._listeners.append(listener)

    def tap(self, pid: int, interface: str) -> None:
        """Watch all that arrives at a stranger's interface."""
        with open(f"/proc/{pid}/ns/net", "rb") as network, inside_network(network.fileno()):
            tap = self._keep(socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM))
            tap.bind((interface, _ETH_P_IP))
        self._taps.append(tap)

    def probe(self, label: str, pid: int, address: str, *, posing_as: str = "") -> None:
        self._probes.append((self._keep(open_socket(pid, posing_as)), label.encode(), address))

    def settle(self) -> set[str]:
        """Let the probes run for a moment, and return the labels of all that have arrived so far."""
        time.sleep(_DRAIN_S)
        assert self._thread.is_alive()
        return set(self.arrived)

    def _keep(self, opened: socket.socket) -> socket.socket:
        opened.setblocking(False)
        opened.setsockopt(socket.SOL_SOCKET, _SO_RCVBUFFORCE, 8 << 20)
        return self._sockets.enter_context(opened)

    def _run(self) -> None:
        busy_s = 0.0
        while not self._is_over.wait(max(_INTERVAL_S, 3 * busy_s)):  # an emulated machine must not starve
            began = time.thread_time()
            for sender, label, address in self._probes:
                with suppress(OSError):  # a blocked address
                    sender.sendto(label, (address, _PORT))
            for listener in self._listeners:
                with suppress(BlockingIOError):
                    while True:
                        self.arrived[listener.recv(100).decode()] += 1
            for tap in self._taps:
                with suppress(BlockingIOError):
                    while True:
                        self._inspect(tap.recv(20))
            busy_s = time.thread_time() - began

    def _inspect(self, header: bytes) -> None:
        source, destination = ip_address(header[12:16]), ip_address(header[16:20])
        if source in self._overlay_net or destination in self._overlay_net:
            self.in_cleartext.add((str(source), str(destination)))
