"""A capture on the underlay: every packet that a machine puts on its cable."""

from __future__ import annotations

import socket
import time
from collections import defaultdict
from ipaddress import IPv4Address, IPv4Network
from typing import Final

from tests.lab import Lab
from tests.lab.namespaces import inside

_ETH_P_ALL: Final = 3
_SOL_PACKET: Final = 263
_PACKET_IGNORE_OUTGOING: Final = 23
_DESTINATION: Final = {0x0800: slice(16, 20), 0x0806: slice(24, 28)}
"""Where IPv4 and ARP have the destination. A machine that asks for an address on its cable is about to send there."""


class Capture:
    """Records packets that leave a machine unencrypted for an address that only a tunnel may reach.

    Call `receive` whenever `socket` is readable.
    """

    def __init__(self, lab: Lab) -> None:
        self._protected: dict[str, list[tuple[str, IPv4Network]]] = defaultdict(list)
        self._leaks: dict[tuple[str, IPv4Address], list[float]] = defaultdict(list)
        with inside(lab.lan):
            self.socket = socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM, socket.htons(_ETH_P_ALL))
        self.socket.setsockopt(_SOL_PACKET, _PACKET_IGNORE_OUTGOING, 1)

    def protect(self, name: str, port: str, network: str) -> None:
        """From now on, count a packet for `network` on the cable `port` as a leak of the machine `name`."""
        self._protected[port].append((name, IPv4Network(network)))

    def receive(self) -> None:
        """Examine one packet."""
        packet, (port, protocol, *_) = self.socket.recvfrom(64)
        if port in self._protected and protocol in _DESTINATION:
            destination = IPv4Address(packet[_DESTINATION[protocol]])
            for name, network in self._protected[port]:
                if destination in network:
                    self._leaks[name, destination].append(time.monotonic())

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
