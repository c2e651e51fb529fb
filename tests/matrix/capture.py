"""A capture on the underlay: every packet that a machine puts on its cable."""

from __future__ import annotations

import socket
import time
from collections import defaultdict
from ipaddress import IPv4Address, IPv4Network
from math import inf
from typing import Final

from tests.lab import Lab
from tests.lab.namespaces import inside

_ETH_P_ALL: Final = 3
_SOL_PACKET: Final = 263
_PACKET_IGNORE_OUTGOING: Final = 23
_IPV4: Final = 0x0800
_DESTINATION: Final = {_IPV4: slice(16, 20), 0x0806: slice(24, 28)}
"""Where IPv4 and ARP have the destination. A machine that asks for an address on its cable is about to send there."""
_MIN_PROBE_BYTES: Final = 1000  # traffic.py's probes are larger, and the packets that punch a hole much smaller
_MAX_GAP_S: Final = 1.5


class Capture:
    """Records packets that leave a machine unencrypted for an address that only a tunnel may reach, and the
    addresses between which probes cross the Internet.

    Call `receive` whenever `socket` is readable.
    """

    def __init__(self, lab: Lab) -> None:
        self._protected: dict[str, list[tuple[str, IPv4Network]]] = defaultdict(list)
        self._leaks: dict[tuple[str, IPv4Address], list[float]] = defaultdict(list)
        self._streams: dict[tuple[str, str], tuple[float, float]] = {}  # the first and the latest probe
        with inside(lab.lan):
            self.socket = socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM, socket.htons(_ETH_P_ALL))
        self.socket.setsockopt(_SOL_PACKET, _PACKET_IGNORE_OUTGOING, 1)

    def protect(self, name: str, port: str, network: str) -> None:
        """From now on, count a packet for `network` on the cable `port` as a leak of the machine `name`."""
        self._protected[port].append((name, IPv4Network(network)))

    def receive(self) -> None:
        """Examine one packet."""
        packet, (port, protocol, *_) = self.socket.recvfrom(64)
        if port.startswith("wan") and protocol == _IPV4 and int.from_bytes(packet[2:4]) >= _MIN_PROBE_BYTES:
            way = (socket.inet_ntoa(packet[12:16]), socket.inet_ntoa(packet[16:20]))
            now = time.monotonic()
            self._streams[way] = self._get_stream_start(*way) or now, now

        if port in self._protected and protocol in _DESTINATION:
            destination = IPv4Address(packet[_DESTINATION[protocol]])
            for name, network in self._protected[port]:
                if destination in network:
                    self._leaks[name, destination].append(time.monotonic())

    def get_direct_since(self, address: str, other_address: str) -> float | None:
        """Return since when probes have gone straight between two routers' addresses, or None if they don't."""
        there = self._get_stream_start(address, other_address)
        back = self._get_stream_start(other_address, address)
        return there and back and max(there, back)

    def _get_stream_start(self, source: str, destination: str) -> float | None:
        first, latest = self._streams.get((source, destination), (0.0, -inf))
        return first if time.monotonic() < latest + _MAX_GAP_S else None

    def discard_leaks(self, name: str) -> None:
        """Forget what the machine `name` has leaked so far."""
        for key in [key for key in list(self._leaks) if key[0] == name]:
            del self._leaks[key]

    def take_leaks(self) -> list[str]:
        """Describe the leaks since the last call."""
        leaks, self._leaks = self._leaks, defaultdict(list)
        return [
            f"{name} sent {len(times)} packets to {destination} within {times[-1] - times[0]:.1f} s"
            for (name, destination), times in list(leaks.items())
        ]
