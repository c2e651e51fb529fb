"""The configuration that the launcher passes to the agent."""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field
from ipaddress import ip_address, ip_network
from typing import Any, Final

from wesher.options import Contact, Route

HELPER_FD: Final = 3
"""The number of the agent's connection to the helper."""

CONFIG_FD: Final = 4

FIRST_SOCKET_FD: Final = 5
"""The number of the agent's first socket. The sockets of gossip come first, and the descriptors of the sandbox last."""


@dataclass(frozen=True, slots=True)
class AgentConfig:
    """The configuration that the agent reads from an inherited descriptor at its start. Most fields have the value of
    the option with their name. `cluster_key` is None if no key was given."""

    cluster_key: bytes | None = field(repr=False)
    join: tuple[Contact, ...]
    init: bool
    bind_addr: str
    advertised_addr: bytes
    is_advertised_addr_automatic: bool
    """Whether wesher chose `advertised_addr` itself. If so, the agent may announce another address later."""
    guest_interfaces: Mapping[str, bool]
    """For each interface of this host, whether it leads only to containers and virtual machines (host/addresses.py)."""
    is_relay: bool
    """Whether this node forwards traffic between hidden members, unless it is hidden itself."""
    bind_iface: str
    """The interface given by `--bind-iface`, whose address gossip binds. Empty if none was given."""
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
    """Whether the agent may print a key that it generates. The launcher decides this, because the agent has no access
    to the operator's terminal."""
    has_separate_helper: bool
    """Whether the helper is a separate service, which continues when this agent ends."""
    watchdog_interval: float
    """The service manager restarts the service if it hears nothing for so many seconds. 0 means that it does not."""
    expected_pinned_options: tuple[tuple[str, str], ...]
    """Options of the helper that were given to the agent, too, by name. The helper must have the same values."""
    has_owner: bool = False
    """Whether the mesh has an owner. The agent then needs a library that it must load before it enters its sandbox."""
    is_service: bool = False
    """Whether the agent is a service of its own, whose readiness other units may be waiting for."""
    no_address_error: str = ""
    """If set, the network didn't come up. The agent only sets the overlay address, and exits with this error."""
    routes: tuple[Route, ...] = ()
    """The networks behind this node."""
    socket_count: int = 2
    """The number of sockets that the launcher has opened: two for gossip, and perhaps one for `--metrics`."""
    has_metrics_for_overlay: bool = False
    """Whether only members and this host may read the metrics. Their socket is then bound to all addresses."""
    prepared_sandbox: Mapping[str, Any] = field(default_factory=dict)
    """The sandbox that the launcher has prepared: the fields of `privhelper.sandbox.Sandbox`."""
    sandbox_remark: str | None = None
    """A warning about the sandbox, which the agent logs."""

    def to_json(self) -> bytes:
        """Return the text for the inherited descriptor. `from_json` reads it."""
        return json.dumps(asdict(self), default=_convert).encode("ascii")

    @classmethod
    def from_json(cls, data: bytes) -> AgentConfig:
        """Return the configuration that `to_json` wrote."""
        values = json.loads(data)
        key = values["cluster_key"]
        values["cluster_key"] = None if key is None else bytes.fromhex(key)
        values["advertised_addr"] = bytes.fromhex(values["advertised_addr"])
        values["join"] = tuple(Contact(host, port) for host, port in values["join"])
        values["expected_pinned_options"] = tuple((name, value) for name, value in values["expected_pinned_options"])
        values["routes"] = tuple(
            Route(ip_network(network), None if address is None else ip_address(address), port)
            for network, address, port in values["routes"]
        )
        return cls(**values)


def _convert(value: object) -> str:
    """Return bytes as hex, and an address or a network as text, because JSON has no such types."""
    return value.hex() if isinstance(value, bytes) else str(value)
