"""The networks behind this node, and whether each of them is there.

The agent asks a host in each network once a second, by a TCP connection. A refusal is an answer, too. If the host is
silent, the node announces that, and members use another gateway. It does the same while `wesher gateway` doesn't
confirm that this host forwards to the network (gateway/verdicts.py).

A service of that host never sees the connection, so it logs nothing. The kernel delays its last packet of the handshake
if TCP_QUICKACK is off. Before that, the agent resets the connection. No end keeps a trace of it.

    agent    SYN  ->           ->  RST
    host           <-  SYN+ACK

The reports about networks behind members: for `wesher status`, as problems and events, and in the log.
"""

from __future__ import annotations

import asyncio
import logging
import socket
import struct
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Final

from privhelper.addressing import Network
from privhelper.policy import AcceptedSubnet, matches_name
from wesher.agent.core import Core
from wesher.agent.events import EventHistory
from wesher.agent.tunnels.gateways import SubnetGateways
from wesher.faults import Fault, list_names, read_fault
from wesher.gateway.verdicts import VERDICTS_FILE, find_verdict
from wesher.host.clock import monotonic
from wesher.mesh.advertised_subnets import AdvertisedSubnet
from wesher.mesh.gateways import SubnetHealth
from wesher.mesh.metadata import decode_or_none
from wesher.options import Route
from wesher.swim.node import Node
from wesher.text import escape_name

INTERVAL_S: Final = 1.0  # seconds between two questions to a host, and the longest time for an answer

_RESET_AT_CLOSE: Final = struct.pack("ii", 1, 0)  # struct linger

log = logging.getLogger("agent")


class Subnets:
    """Subnet routes, in both directions.

    probe      checks the subnets that this node routes to, and advertises their health
    gateways   chooses the gateway for each subnet that this node accepts
    report     describes both for `wesher status`, `wesher events` and the log
    """

    def __init__(self, core: Core, history: EventHistory) -> None:
        pinned, routes = core.local_node.session.pinned, core.config.routes
        self.probe = SubnetProbe(pinned.interface, routes, core.local_node.set_networks)
        self.gateways = SubnetGateways(core.node, core.known_nodes, pinned.accept_routes, routes, self._on_switched)
        self.report = SubnetReport(core.node, self.gateways, self.probe, history)

    def _on_switched(self, subnet: Network, former: str | None, present: str | None) -> None:
        self.report.on_switched(subnet, former, present)


class SubnetProbe:
    """Asks a host in each of `routes`. `announce` gets the networks to announce when they have changed.

    `silent_since` has the silent networks, each with the time of the change, on the node's monotonic clock.
    `unforwarded` has those that this host does not forward to from `interface`, each with the reason."""

    def __init__(
        self, interface: str, routes: Sequence[Route], announce: Callable[[Sequence[AdvertisedSubnet]], None]
    ) -> None:
        self.routes = routes
        self.silent_since: dict[Network, float] = {}
        self.unforwarded: dict[Network, Fault] = {}
        self._interface = interface
        # A firewall reload may block packets for a moment, which is not worth resetting all connections.
        self._forwarding = {route.network: SubnetHealth(answers_until_good=1) for route in routes}
        self._asked = {route: SubnetHealth() for route in routes if route.address is not None}
        self._announce = announce
        self._announced: Sequence[AdvertisedSubnet] = []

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
        networks = [AdvertisedSubnet(route.network, route.network in unhealthy) for route in self.routes]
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


MISSING_AFTER_S: Final = 10.0
"""Seconds without a gateway after which this is a problem. A start of this node or of a gateway is none."""


class SubnetReport:
    """Reports the gateways of the accepted networks, and the networks of `probe`, which are behind this node."""

    def __init__(self, node: Node, gateways: SubnetGateways, probe: SubnetProbe, events: EventHistory) -> None:
        self._node = node
        self._gateways = gateways
        self._probe = probe
        self._events = events
        self._started_at = monotonic()
        self._lost_at: dict[Network, float] = {}

    def on_switched(self, network: Network, former: str | None, present: str | None) -> None:
        names = [escape_name(name) for name in (former, present) if name is not None]
        fault = Fault.NETWORK_SWITCHED if len(names) > 1 else Fault.NETWORK_LOST if former else Fault.NETWORK_REACHED
        detail = fault.encode(network, *names)
        if present is None:
            self._lost_at[network] = monotonic()
        self._events.add("network", detail=detail)
        log.info("network %s", read_fault(detail))

    def list_networks(self) -> list[dict[str, Any]]:
        """Return the accepted networks, for `wesher status`."""
        return [
            {
                "network": str(one.network),
                "gateway": ranked[0].name if ranked else None,
                "silent": bool(ranked) and ranked[0].is_silent(one.network),
                "others": [{"name": other.name, "silent": other.is_silent(one.network)} for other in ranked[1:]],
            }
            for one, ranked in zip(self._gateways.accepted, self._gateways.ranked, strict=True)
        ]

    def list_routes(self) -> list[dict[str, Any]]:
        """Return the networks behind this node, for `wesher status`."""
        ages = {network: round(monotonic() - at, 1) for network, at in self._probe.silent_since.items()}
        return [
            {
                "network": str(route.network),
                "asked": None if route.address is None else str(route.address),
                "silent_since_s": ages.get(route.network),
            }
            for route in self._probe.routes
        ]

    @property
    def problems(self) -> list[str]:
        """The faults of the networks behind this node, and of the accepted ones."""
        unforwarded = [fault.encode(network) for network, fault in self._probe.unforwarded.items()]
        silent = [
            Fault.NETWORK_SILENT.encode(route.network, route.address)
            for route in self._probe.routes
            if route.network in self._probe.silent_since
        ]
        return [*unforwarded, *silent, *self._find_missing()]

    def _find_missing(self) -> Iterator[str]:
        """Yield a fault for each accepted network that cannot be reached."""
        own = [route.network for route in self._probe.routes]
        for one, ranked in zip(self._gateways.accepted, self._gateways.ranked, strict=True):
            lost_at = self._lost_at.get(one.network, self._started_at)
            if ranked and ranked[0].is_silent(one.network):
                yield Fault.NETWORK_SILENT_THERE.encode(one.network, escape_name(ranked[0].name))
            elif not ranked and monotonic() - lost_at >= MISSING_AFTER_S and not any(map(one.network.overlaps, own)):
                yield self._explain_missing(one)

    def _explain_missing(self, accepted: AcceptedSubnet) -> str:
        """Return the reason why no member leads to this network."""
        metas = {member.name: decode_or_none(member.meta) for member in self._node.get_live_others()}
        announced = {name: [one.network for one in meta.networks] for name, meta in metas.items() if meta is not None}
        network, there = accepted.network, [name for name, found in announced.items() if accepted.network in found]
        trusted = [name for name in there if matches_name(accepted.gateways, name)]
        if trusted:
            return Fault.NETWORK_WITHOUT_TUNNEL.encode(network, escape_name(trusted[0]))
        if there:
            return Fault.NETWORK_NOT_TRUSTED.encode(network, list_names(there))
        for name, found in announced.items():
            for other in found:
                if network.overlaps(other):
                    return Fault.NETWORK_DIFFERS.encode(network, escape_name(name), other)
        return Fault.NETWORK_MISSING.encode(network)
