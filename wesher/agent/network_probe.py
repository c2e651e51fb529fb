"""The networks behind this node, and whether each of them is there.

The agent asks a host in each network once a second, by a TCP connection. A refusal is an answer, too. If the host is
silent, the node announces that, and members use another gateway. It does the same while `wesher gateway` doesn't
confirm that this host forwards to the network (gateway_verdicts.py).

A service of that host never sees the connection, so it logs nothing. The kernel delays its last packet of the handshake
if TCP_QUICKACK is off. Before that, the agent resets the connection. No end keeps a trace of it.

    agent    SYN  ->           ->  RST
    host           <-  SYN+ACK
"""

from __future__ import annotations

import asyncio
import logging
import socket
import struct
from collections.abc import Callable, Sequence
from typing import Final

from privhelper.addressing import Network
from wesher.agent.clock import monotonic
from wesher.faults import Fault
from wesher.gateway_verdicts import VERDICTS_FILE, find_verdict
from wesher.mesh.announced_networks import AnnouncedNetwork
from wesher.mesh.gateways import NetworkHealth
from wesher.options import Route

INTERVAL_S: Final = 1.0  # seconds between two questions to a host, and the longest time for an answer

_RESET_AT_CLOSE: Final = struct.pack("ii", 1, 0)  # struct linger

log = logging.getLogger("agent")


class NetworkProbe:
    """Asks a host in each of `routes`. `announce` gets the networks to announce when they have changed.

    `silent_since` has the silent networks, each with the time of the change, on the node's monotonic clock.
    `unforwarded` has those that this host does not forward to from `interface`, each with the reason."""

    def __init__(
        self, interface: str, routes: Sequence[Route], announce: Callable[[Sequence[AnnouncedNetwork]], None]
    ) -> None:
        self.routes = routes
        self.silent_since: dict[Network, float] = {}
        self.unforwarded: dict[Network, Fault] = {}
        self._interface = interface
        # A firewall reload may block packets for a moment, which is not worth resetting all connections.
        self._forwarding = {route.network: NetworkHealth(answers_until_good=1) for route in routes}
        self._asked = {route: NetworkHealth() for route in routes if route.address is not None}
        self._announce = announce
        self._announced: Sequence[AnnouncedNetwork] = []

    async def ask_all(self) -> None:
        """Ask all hosts once, and announce the networks if something has changed. The first call announces all."""
        answers = await asyncio.gather(*map(_is_answered, self._asked))
        for (route, health), is_answered in zip(self._asked.items(), answers, strict=True):
            if not health.on_result(is_answered=is_answered):
                continue
            if health.is_silent:
                self.silent_since[route.network] = monotonic()
                log.warning(
                    "network %s: %s does not answer, so members use another gateway if there is one",
                    route.network,
                    route.address,
                )
            else:
                del self.silent_since[route.network]
                log.info("network %s: %s answers again", route.network, route.address)
        self._check_forwarding()
        unhealthy = {*self.silent_since, *self.unforwarded}
        networks = [AnnouncedNetwork(route.network, route.network in unhealthy) for route in self.routes]
        if networks != self._announced:
            self._announced = networks
            self._announce(networks)

    def _check_forwarding(self) -> None:
        for network, health in self._forwarding.items():
            verdict = _read_verdict(self._interface, network)
            health.on_result(is_answered=verdict is Fault.ACCEPTED)
            if health.is_silent and verdict is not self.unforwarded.get(network):
                self.unforwarded[network] = verdict
                log.warning("network %s", verdict(address=network))
            elif not health.is_silent and network in self.unforwarded:
                del self.unforwarded[network]
                log.info("network %s is forwarded again", network)

    async def run(self) -> None:
        """Ask again and again. Return at once if there is no network behind this node."""
        while self.routes:
            asked_at = monotonic()
            await self.ask_all()
            await asyncio.sleep(max(0.0, asked_at + INTERVAL_S - monotonic()))


def _read_verdict(interface: str, network: Network) -> Fault:
    try:
        with open(VERDICTS_FILE, "rb") as file:
            return find_verdict(file.read().decode(errors="replace"), interface, network, monotonic())
    except FileNotFoundError:
        return Fault.GATEWAY_NOT_SET_UP
    except OSError:
        return Fault.GATEWAY_UNREADABLE


async def _is_answered(route: Route) -> bool:
    """Return whether the host of `route` answers in time. If there is no way to it, the kernel reports that at once."""
    with socket.socket(socket.AF_INET if route.network.version == 4 else socket.AF_INET6, socket.SOCK_STREAM) as asked:
        asked.setblocking(False)
        asked.setsockopt(socket.IPPROTO_TCP, socket.TCP_QUICKACK, 0)
        asked.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET_AT_CLOSE)
        try:
            async with asyncio.timeout(INTERVAL_S):
                await asyncio.get_running_loop().sock_connect(asked, (str(route.address), route.port))
        except ConnectionRefusedError:
            return True
        except OSError:  # TimeoutError is one, too
            return False
        return True
