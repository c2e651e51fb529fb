"""Subnet routes: the health checks that this node runs as a gateway, and the reports about every subnet it deals with.

Once per second, a gateway opens a TCP connection to one host in each of its subnets. A refused connection counts as an
answer. If the host stays silent, the gateway advertises the subnet as unhealthy, and the other nodes switch to another
gateway. It does the same while `wesher gateway` doesn't confirm that packets are forwarded (ipc/verdicts.py).

The service on that host never sees the connection, and so logs nothing. With TCP_QUICKACK off, the kernel delays the
last packet of the handshake, and the agent resets the connection before it is sent. Neither end keeps any state.

    agent    SYN  ->           ->  RST
    host           <-  SYN+ACK
"""

from __future__ import annotations

import asyncio
import logging
import socket
import struct
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Final

from privhelper.addressing import Network
from privhelper.options import AcceptedSubnet
from privhelper.rules import matches_name
from wesher.agent.core import Core
from wesher.agent.events import EventHistory
from wesher.agent.mesh.gateways import SubnetHealth
from wesher.agent.mesh.known_nodes import KnownNodes
from wesher.agent.swim.node import Node
from wesher.agent.tunnels.gateways import SubnetGateways
from wesher.common.config.options import Route
from wesher.common.host.clock import monotonic
from wesher.common.ipc.verdicts import VERDICTS_FILE, find_verdict
from wesher.common.metadata.advertised_subnets import AdvertisedSubnet
from wesher.common.metadata.node import decode_or_none
from wesher.common.state.saved_state import LastState
from wesher.common.wording.faults import Fault, encode_names, read_fault
from wesher.common.wording.text import escape_name

INTERVAL_S: Final = 1.0
"""The time between health checks, and also their timeout."""

MISSING_AFTER_S: Final = 10.0
"""How long a subnet must lack a gateway to count as a problem. This node or a gateway may just be starting."""

_LINK_FAULTS: Final = (Fault.GATEWAY_NO_ROUTE, Fault.GATEWAY_NO_CARRIER)  # these explain a failed health check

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
        self.probe = SubnetProbe(pinned.interface, routes, core.local_node.advertise_subnets)
        self.gateways = SubnetGateways(core.node, core.known_nodes, pinned.accept_routes, routes, self._on_switched)
        self.report = SubnetReport(core.node, core.known_nodes, self.gateways, self.probe, history)

    def _on_switched(self, subnet: Network, old: str | None, new: str | None) -> None:
        self.report.on_switched(subnet, old, new)


class SubnetProbe:
    """Checks the health of `routes`, and calls `advertise` whenever the result changes.

    silent_since   the subnets whose host has stopped answering, each with the monotonic time at which it did
    unforwarded    the subnets that this host doesn't forward to from `interface`, each with the reason
    """

    def __init__(
        self, interface: str, routes: Sequence[Route], advertise: Callable[[Sequence[AdvertisedSubnet]], None]
    ) -> None:
        self.routes = routes
        self.silent_since: dict[Network, float] = {}
        self.unforwarded: dict[Network, Fault] = {}
        self._interface = interface
        # A firewall reload may block packets for a moment, which is not worth resetting all connections.
        self._forwarding = {route.network: SubnetHealth(answers_until_good=1) for route in routes}
        self._health = {route: SubnetHealth() for route in routes if route.address is not None}
        self._advertise = advertise
        self._advertised: Sequence[AdvertisedSubnet] = []

    async def check_all(self) -> None:
        """Check every subnet once, and advertise them if anything has changed or this is the first call."""
        answers = await asyncio.gather(*map(_run_health_check, self._health))
        for (route, health), is_answered in zip(self._health.items(), answers, strict=True):
            if not health.on_result(is_answered=is_answered):
                continue
            if health.is_silent:
                self.silent_since[route.network] = monotonic()
                log.warning(
                    "subnet %s: health check to %s failed; other nodes switch to another gateway if there is one",
                    route.network,
                    route.address,
                )
            else:
                del self.silent_since[route.network]
                log.info("subnet %s: health check to %s succeeds again", route.network, route.address)
        self._update_unforwarded()
        unhealthy = {*self.silent_since, *self.unforwarded}
        subnets = [AdvertisedSubnet(route.network, route.network in unhealthy) for route in self.routes]
        if subnets != self._advertised:
            self._advertised = subnets
            self._advertise(subnets)

    def _update_unforwarded(self) -> None:
        """Read the verdict of `wesher gateway` for each subnet, and log what has changed."""
        for network, health in self._forwarding.items():
            verdict = _read_forwarding_verdict(self._interface, network)
            health.on_result(is_answered=verdict is Fault.ACCEPTED)
            if health.is_silent and verdict is not self.unforwarded.get(network):
                self.unforwarded[network] = verdict
                log.warning("subnet %s", verdict(address=network))
            elif not health.is_silent and network in self.unforwarded:
                del self.unforwarded[network]
                log.info("subnet %s is being forwarded again", network)

    async def run(self) -> None:
        """Repeat the health checks. Return at once if this node is not a gateway."""
        while self.routes:
            checked_at = monotonic()
            await self.check_all()
            await asyncio.sleep(max(0.0, checked_at + INTERVAL_S - monotonic()))


def _read_forwarding_verdict(interface: str, network: Network) -> Fault:
    try:
        with open(VERDICTS_FILE, "rb") as file:
            return find_verdict(file.read().decode(errors="replace"), interface, network, monotonic())
    except FileNotFoundError:
        return Fault.GATEWAY_NOT_SET_UP
    except OSError:
        return Fault.GATEWAY_UNREADABLE


async def _run_health_check(route: Route) -> bool:
    """Return whether the health-check host of `route` accepts or refuses a TCP connection within INTERVAL_S."""
    with socket.socket(socket.AF_INET if route.network.version == 4 else socket.AF_INET6, socket.SOCK_STREAM) as sock:
        sock.setblocking(False)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_QUICKACK, 0)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET_AT_CLOSE)
        try:
            async with asyncio.timeout(INTERVAL_S):
                await asyncio.get_running_loop().sock_connect(sock, (str(route.address), route.port))
        except ConnectionRefusedError:
            return True
        except OSError:  # includes TimeoutError
            return False
        return True


class SubnetReport:
    """Describes the accepted subnets with their `gateways`, and this node's own subnets as `probe` sees them."""

    def __init__(
        self, node: Node, known_nodes: KnownNodes, gateways: SubnetGateways, probe: SubnetProbe, history: EventHistory
    ) -> None:
        self._node = node
        self._known_nodes = known_nodes
        self._gateways = gateways
        self._probe = probe
        self._history = history
        self._started_at = monotonic()
        self._lost_at: dict[Network, float] = {}

    def on_switched(self, subnet: Network, old: str | None, new: str | None) -> None:
        """Report that `subnet` has moved from one gateway to another. None stands for no gateway."""
        names = [escape_name(name) for name in (old, new) if name is not None]
        fault = Fault.NETWORK_SWITCHED if len(names) > 1 else Fault.NETWORK_LOST if old else Fault.NETWORK_REACHED
        detail = fault.encode(subnet, *names)
        if new is None:
            self._lost_at[subnet] = monotonic()
        self._history.add("subnet", detail=detail)
        log.info("subnet %s", read_fault(detail))

    def list_accepted(self) -> list[dict[str, Any]]:
        """Return the subnets that this node accepts, as `subnets` in `wesher status --json`."""
        return [
            {
                "subnet": str(one.network),
                "gateway": ranked[0].name if ranked else None,
                "unhealthy": bool(ranked) and ranked[0].is_silent(one.network),
                "others": [{"name": other.name, "unhealthy": other.is_silent(one.network)} for other in ranked[1:]],
                "absent_gateway": None if ranked else self._find_absent_gateway(one),
            }
            for one, ranked in zip(self._gateways.accepted, self._gateways.ranked, strict=True)
        ]

    def list_routes(self) -> list[dict[str, Any]]:
        """Return the subnets that this node is a gateway for, as `routes` in `wesher status --json`."""
        ages = {network: round(monotonic() - at, 1) for network, at in self._probe.silent_since.items()}
        return [
            {
                "subnet": str(route.network),
                "health_check": None if route.address is None else str(route.address),
                "failing_for_s": ages.get(route.network),
            }
            for route in self._probe.routes
        ]

    @property
    def problems(self) -> list[str]:
        """The encoded faults of this node's own subnets, then those of the accepted ones."""
        unforwarded = [fault.encode(network) for network, fault in self._probe.unforwarded.items()]
        silent = [
            Fault.NETWORK_SILENT.encode(route.network, route.address)
            for route in self._probe.routes
            if route.network in self._probe.silent_since
            if self._probe.unforwarded.get(route.network) not in _LINK_FAULTS
        ]
        return [*unforwarded, *silent, *self._describe_unreachable()]

    def _describe_unreachable(self) -> Iterator[str]:
        """Yield an encoded fault for each accepted subnet that is unreachable."""
        own = [route.network for route in self._probe.routes]
        for one, ranked in zip(self._gateways.accepted, self._gateways.ranked, strict=True):
            lost_at = self._lost_at.get(one.network, self._started_at)
            if ranked and ranked[0].is_silent(one.network):
                yield Fault.NETWORK_SILENT_THERE.encode(one.network, escape_name(ranked[0].name))
            elif not ranked and monotonic() - lost_at >= MISSING_AFTER_S and not any(map(one.network.overlaps, own)):
                yield self._explain_missing(one)

    def _explain_missing(self, accepted: AcceptedSubnet) -> str:
        """Return the encoded fault that explains why this subnet has no gateway."""
        metas = {member.name: decode_or_none(member.meta) for member in self._node.get_live_others()}
        advertised = {name: [one.network for one in meta.networks] for name, meta in metas.items() if meta is not None}
        network, there = accepted.network, [name for name, found in advertised.items() if accepted.network in found]
        trusted = [name for name in there if matches_name(accepted.gateways, name)]
        if trusted:
            return Fault.NETWORK_WITHOUT_TUNNEL.encode(network, escape_name(trusted[0]))
        if there:
            return Fault.NETWORK_NOT_TRUSTED.encode(network, encode_names(there))
        if absent := self._find_absent_gateway(accepted):
            return Fault.NETWORK_GATEWAY_DOWN.encode(network, escape_name(absent))
        for name, found in advertised.items():
            for other in found:
                if network.overlaps(other):
                    return Fault.NETWORK_DIFFERS.encode(network, escape_name(name), other)
        return Fault.NETWORK_MISSING.encode(network)

    def _find_absent_gateway(self, accepted: AcceptedSubnet) -> str | None:
        """Return the node that was last seen advertising this subnet, among those that are not running now."""
        live = {member.name for member in self._node.get_live_others()}
        absent = [
            node
            for node in self._known_nodes.nodes
            if node.name not in live and node.last_state is not LastState.REVOKED
            if node.meta and (meta := decode_or_none(node.meta)) is not None
            if any(one.network == accepted.network for one in meta.networks)
            if matches_name(accepted.gateways, node.name)
        ]
        return max(absent, key=lambda node: node.last_alive_at or 0).name if absent else None
