"""What the launcher hands to the agent: its configuration, and the numbers of its file descriptors."""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field
from ipaddress import ip_address, ip_network
from typing import Any, Final

from wesher.common.config.destinations import Destination, list_destinations
from wesher.common.config.options import Contact, Route

HELPER_FD: Final = 3
"""The connection to the helper."""

CONFIG_FD: Final = 4

FIRST_SOCKET_FD: Final = 5
"""Gossip's sockets come first, and the sandbox's file descriptors last."""


@dataclass(frozen=True, slots=True)
class AgentConfig:
    """The configuration that the agent reads from CONFIG_FD at startup.

    Most fields hold the value of the option with the same name. `cluster_key` is None if no option provides a key.
    """

    cluster_key: bytes | None = field(repr=False)
    join: tuple[Contact, ...]
    init: bool
    bind_addr: str
    advertised_addr: bytes
    is_advertised_addr_automatic: bool
    """Whether wesher chose `advertised_addr` itself, in which case the agent may change it later."""
    guest_interfaces: Mapping[str, bool]
    """For each of the host's interfaces, whether only containers and VMs are behind it (host/addresses.py)."""
    is_relay: bool
    """Whether this node relays traffic between hidden nodes. It never does while it is hidden itself."""
    allows_direct: bool
    bind_iface: str
    """The interface whose address gossip binds to, or empty without `--bind-iface`."""
    cluster_port: int
    profile: str
    meta_format: str
    retain_failed: float
    forget_after: float
    interface: str
    state_file: str
    runtime_dir: str
    log_level: str
    log_format: str
    sandbox: str
    show_key: bool
    """Whether the agent may print a key that it generates. Only the launcher can see the operator's terminal."""
    has_separate_helper: bool
    """Whether the helper is a separate service, which outlives this agent."""
    watchdog_interval: float
    """Seconds of silence after which the service manager restarts the service, or 0 without a watchdog."""
    expected_pinned_options: tuple[tuple[str, str], ...]
    """Helper options that were also passed to the agent, as (name, value). The helper's values must match."""
    has_owner: bool = False
    """Whether the mesh has an owner. If so, the agent must load PyNaCl before it enters its sandbox."""
    host_name: str = ""
    is_service: bool = False
    """Whether the agent is a service of its own, whose readiness other units may be waiting for."""
    stops_before_helper: bool = False
    """Whether the service manager only stops the helper once the agent has exited."""
    no_address_error: str = ""
    """If set, the network didn't come up. The agent only sets the overlay address, and exits with this error."""
    routes: tuple[Route, ...] = ()
    """The subnets that this node is a gateway for."""
    split_domains: tuple[str, ...] = ()
    """The domains that this host's resolver may look up through the mesh."""
    socket_count: int = 2
    """How many sockets the launcher has opened: two for gossip, and then one each for `--metrics` and a relay."""
    has_metrics_for_overlay: bool = False
    """Whether the metrics are restricted to the mesh and this host. Their socket is then bound to all addresses."""
    prepared_sandbox: Mapping[str, Any] = field(default_factory=dict)
    """The fields of the `privhelper.sandbox.Sandbox` that the launcher has prepared."""
    sandbox_remark: str | None = None
    """A warning about the sandbox, for the agent to log."""

    @property
    def is_address_fixed(self) -> bool:
        """Whether an option names the address to advertise, or its interface. Other nodes then have no say in it."""
        return not self.is_advertised_addr_automatic or bool(self.bind_iface)

    @property
    def destinations(self) -> list[Destination]:
        return list_destinations(self.cluster_port, self.join, self.routes)

    def to_json(self) -> bytes:
        return json.dumps(asdict(self), default=_to_json_string).encode("ascii")

    @classmethod
    def from_json(cls, data: bytes) -> AgentConfig:
        """Decode what `to_json` returns, restoring the types that JSON lacks."""
        values = json.loads(data)
        if values["cluster_key"] is not None:
            values["cluster_key"] = bytes.fromhex(values["cluster_key"])
        values["advertised_addr"] = bytes.fromhex(values["advertised_addr"])
        values["join"] = tuple(Contact(host, port) for host, port in values["join"])
        values["expected_pinned_options"] = tuple((name, value) for name, value in values["expected_pinned_options"])
        values["routes"] = tuple(_restore_route(*fields) for fields in values["routes"])
        values["split_domains"] = tuple(values["split_domains"])
        return cls(**values)


def _restore_route(network: str, address: str | None, port: int) -> Route:
    return Route(ip_network(network), None if address is None else ip_address(address), port)


def _to_json_string(value: object) -> str:
    """Encode what JSON has no type for: bytes as hex, and addresses and networks as text."""
    return value.hex() if isinstance(value, bytes) else str(value)
