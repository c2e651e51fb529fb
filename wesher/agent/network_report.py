"""The reports about networks behind members: for `wesher status`, as problems and events, and in the log."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from typing import Any, Final

from privhelper.addressing import Network
from privhelper.policy import AcceptedNetwork, is_named
from wesher.agent.clock import monotonic
from wesher.agent.events import EventHistory
from wesher.agent.network_probe import NetworkProbe
from wesher.agent.tunnels.network_gateways import NetworkGateways
from wesher.faults import Fault, list_names, read_fault
from wesher.mesh.metadata import decode_or_none
from wesher.swim.node import Node
from wesher.text import escape_name

MISSING_AFTER_S: Final = 10.0
"""Seconds without a gateway after which this is a problem. A start of this node or of a gateway is none."""

log = logging.getLogger("agent")


class NetworkReport:
    """Reports the gateways of the accepted networks, and the networks of `probe`, which are behind this node."""

    def __init__(self, node: Node, gateways: NetworkGateways, probe: NetworkProbe, events: EventHistory) -> None:
        self._node = node
        self._gateways = gateways
        self._probe = probe
        self._events = events
        self._started_at = monotonic()
        self._lost_at: dict[Network, float] = {}
        gateways.on_switched = self._on_switched

    def _on_switched(self, network: Network, former: str | None, present: str | None) -> None:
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

    def _explain_missing(self, accepted: AcceptedNetwork) -> str:
        """Return the reason why no member leads to this network."""
        metas = {member.name: decode_or_none(member.meta) for member in self._node.get_live_others()}
        announced = {name: [one.network for one in meta.networks] for name, meta in metas.items() if meta is not None}
        network, there = accepted.network, [name for name, found in announced.items() if accepted.network in found]
        trusted = [name for name in there if is_named(accepted.gateways, name)]
        if trusted:
            return Fault.NETWORK_WITHOUT_TUNNEL.encode(network, escape_name(trusted[0]))
        if there:
            return Fault.NETWORK_NOT_TRUSTED.encode(network, list_names(there))
        for name, found in announced.items():
            for other in found:
                if network.overlaps(other):
                    return Fault.NETWORK_DIFFERS.encode(network, escape_name(name), other)
        return Fault.NETWORK_MISSING.encode(network)
