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

from privhelper.bounds import Network
from wesher.agent.core import Core
from wesher.agent.events import EventHistory
from wesher.agent.mesh.discovery.known_nodes import KnownNodes
from wesher.agent.mesh.peers.gateways import SubnetHealth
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
from wesher.warden.options import AcceptedSubnet
from wesher.warden.rules import matches_name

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
        pinned = core.local_node.session.pinned
        routes = core.config.routes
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
        await self._update_silent()
        self._update_unforwarded()

        unhealthy = {*self.silent_since, *self.unforwarded}
        subnets = [AdvertisedSubnet(route.network, route.network in unhealthy) for route in self.routes]
        if subnets != self._advertised:
            self._advertised = subnets
            self._advertise(subnets)

    async def _update_silent(self) -> None:
        """Run all health checks at once, and record and log each host that has fallen silent or answers again."""
        checks = [_run_health_check(route) for route in self._health]
        answers = await asyncio.gather(*checks)
        for (route, health), is_answered in zip(self._health.items(), answers, strict=True):
            has_changed = health.on_result(is_answered=is_answered)
            if not has_changed:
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
    """Return why packets from `interface` aren't forwarded to `network`, or Fault.ACCEPTED if they are."""
    try:
        with open(VERDICTS_FILE, "rb") as file:
            return find_verdict(file.read().decode(errors="replace"), interface, network, monotonic())
    except FileNotFoundError:
        return Fault.GATEWAY_NOT_SET_UP
    except OSError:
        return Fault.GATEWAY_UNREADABLE


async def _run_health_check(route: Route) -> bool:
    """Return whether the health-check host of `route` accepts or refuses a TCP connection within INTERVAL_S."""
    family = socket.AF_INET if route.network.version == 4 else socket.AF_INET6
    with socket.socket(family, socket.SOCK_STREAM) as sock:
        sock.setblocking(False)  # noqa: FBT003 - it takes no keywords
        # Delay the handshake's last ACK, and close with a reset, so that the host's service never sees a connection.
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
        if old is not None and new is not None:
            fault = Fault.NETWORK_SWITCHED
        elif old:
            fault = Fault.NETWORK_LOST
        else:
            fault = Fault.NETWORK_REACHED
        detail = fault.encode(subnet, *names)

        if new is None:
            self._lost_at[subnet] = monotonic()
        self._history.add("subnet", detail=detail)
        log.info("subnet %s", read_fault(detail))

    def list_accepted(self) -> list[dict[str, Any]]:
        """Return the subnets that this node accepts, as `subnets` in `wesher status --json`."""
        entries = []
        for subnet, ranked in zip(self._gateways.accepted, self._gateways.ranked, strict=True):
            network = subnet.network
            entry: dict[str, Any] = {
                "subnet": str(network),
                "gateway": None,
                "unhealthy": False,
                "others": [],
                "absent_gateway": None,
            }
            if ranked:
                gateway, *standbys = ranked
                entry["gateway"] = gateway.name
                entry["unhealthy"] = gateway.is_silent(network)
                entry["others"] = [{"name": other.name, "unhealthy": other.is_silent(network)} for other in standbys]
            else:
                entry["absent_gateway"] = self._find_absent_gateway(subnet)
            entries.append(entry)
        return entries

    def list_routes(self) -> list[dict[str, Any]]:
        """Return the subnets that this node is a gateway for, as `routes` in `wesher status --json`."""
        entries = []
        for route in self._probe.routes:
            health_check = None if route.address is None else str(route.address)
            failing_for_s = None
            if route.network in self._probe.silent_since:
                failing_for_s = round(monotonic() - self._probe.silent_since[route.network], 1)
            entries.append({"subnet": str(route.network), "health_check": health_check, "failing_for_s": failing_for_s})
        return entries

    @property
    def problems(self) -> list[str]:
        """The encoded faults of this node's own subnets, then those of the accepted ones."""
        probe = self._probe
        problems = [fault.encode(network) for network, fault in probe.unforwarded.items()]
        for route in probe.routes:
            is_link_down = probe.unforwarded.get(route.network) in _LINK_FAULTS
            if route.network in probe.silent_since and not is_link_down:
                problems.append(Fault.NETWORK_SILENT.encode(route.network, route.address))
        problems.extend(self._describe_unreachable())
        return problems

    def _describe_unreachable(self) -> Iterator[str]:
        """Yield an encoded fault for each accepted subnet that is unreachable."""
        for subnet, ranked in zip(self._gateways.accepted, self._gateways.ranked, strict=True):
            if ranked:
                gateway = ranked[0]
                if gateway.is_silent(subnet.network):
                    yield Fault.NETWORK_SILENT_THERE.encode(subnet.network, escape_name(gateway.name))
            elif self._is_gateway_overdue(subnet.network):
                yield self._explain_missing(subnet)

    def _is_gateway_overdue(self, network: Network) -> bool:
        """Return whether a subnet without a gateway has lacked one for MISSING_AFTER_S. It needs none if it overlaps
        one of this node's own subnets."""
        lost_at = self._lost_at.get(network, self._started_at)
        if monotonic() - lost_at < MISSING_AFTER_S:
            return False
        return not any(network.overlaps(route.network) for route in self._probe.routes)

    def _explain_missing(self, accepted: AcceptedSubnet) -> str:
        """Return the encoded fault that explains why this subnet has no gateway."""
        network = accepted.network
        advertised = {member.name: _list_networks(member.meta) for member in self._node.get_live_others()}

        advertisers = [name for name, networks in advertised.items() if network in networks]
        for name in advertisers:
            if matches_name(accepted.gateways, name):
                return Fault.NETWORK_WITHOUT_TUNNEL.encode(network, escape_name(name))
        if advertisers:
            return Fault.NETWORK_NOT_TRUSTED.encode(network, encode_names(advertisers))

        absent_gateway = self._find_absent_gateway(accepted)
        if absent_gateway:
            return Fault.NETWORK_GATEWAY_DOWN.encode(network, escape_name(absent_gateway))

        for name, networks in advertised.items():
            for other_network in networks:
                if network.overlaps(other_network):
                    return Fault.NETWORK_DIFFERS.encode(network, escape_name(name), other_network)
        return Fault.NETWORK_MISSING.encode(network)

    def _find_absent_gateway(self, accepted: AcceptedSubnet) -> str | None:
        """Return the name of the trusted gateway for this subnet that was last seen alive, among those that are neither
        running now nor revoked. Return None if there is none."""
        live_names = {member.name for member in self._node.get_live_others()}
        absent_gateways = []
        for node in self._known_nodes.nodes:
            if node.name in live_names or node.last_state is LastState.REVOKED:
                continue
            if accepted.network in _list_networks(node.meta) and matches_name(accepted.gateways, node.name):
                absent_gateways.append(node)

        if not absent_gateways:
            return None
        return max(absent_gateways, key=lambda node: node.last_alive_at or 0).name


def _list_networks(metadata: bytes | None) -> list[Network]:
    """Return the subnets that a node's `metadata` advertises, which are none if it is missing or invalid."""
    meta = decode_or_none(metadata)
    if meta is None:
        return []
    return [subnet.network for subnet in meta.networks]
