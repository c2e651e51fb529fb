"""Does the node work as well with another release as it did before? The standard is that of `wesher set`."""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from wesher.admin.control.daemon import Daemon
from wesher.admin.installer import services
from wesher.admin.settings.clients import Client, list_clients
from wesher.admin.settings.trial import WAIT_S, observe_baseline
from wesher.admin.settings.verdict import Observation, find_regression, observe
from wesher.common.host.addresses import find_source_address
from wesher.common.service.systemd import NoUnit, read_service
from wesher.common.wording.advice import update_setup
from wesher.launcher.wireguard.overlaps import SubnetSettings, find_overlaps, is_answered_on_own_link
from wesher.launcher.wireguard.route_probes import exempt_probes

_RETRY_INTERVAL_S: Final = 1.0


@dataclass(frozen=True, slots=True)
class Baseline:
    """What works in one of this host's meshes."""

    daemon: Daemon
    clients: Sequence[Client]
    before: Observation


def list_daemons() -> Iterator[tuple[Daemon, str]]:
    """Yield each agent that systemd runs or is trying to start, with its cluster port."""
    for unit in services.list_agents():
        with suppress(NoUnit):
            options = read_service(unit).options
            daemon = Daemon(options.get_text("runtime-dir"), options.get_text("interface"))
            yield daemon, options.get_text("cluster-port")


def describe_overlaps() -> list[str]:
    """Return a warning for each accepted subnet that this host is attached to, but has no `inside` for."""
    warnings: list[str] = []
    for unit in services.list_agents() or ["wesher"]:  # the subnets of a stopped service are blocked at boot
        with suppress(NoUnit, OSError):
            options = read_service(unit).options
            update_setup(interface=options.get_text("interface"), service=unit)  # for the command in the fix
            warnings += map(str, find_overlaps(SubnetSettings.from_settings(options)))
    return warnings


def vouch_for_neighbours() -> None:
    """Let the previous release see that clients on this host's own networks are still answered (route_probes.py).
    Raises OSError."""
    neighbours = set()
    for client in list_clients():
        is_routed_elsewhere = find_source_address(client.address) != client.local
        if is_routed_elsewhere and is_answered_on_own_link(client.address, client.local, client.port):
            neighbours.add(client.address)
    for address in neighbours:
        exempt_probes(address)


def take_baselines() -> list[Baseline]:
    baselines = []
    for daemon, cluster_port in list_daemons():
        clients = [client for client in list_clients() if str(client.port) != cluster_port]
        baselines.append(Baseline(daemon, clients, observe_baseline(daemon, clients)))
    return baselines


def await_health(baselines: Sequence[Baseline], steady_s: float = 0) -> str:
    """Return "" once every mesh has worked as before for `steady_s`, or else what is still wrong when time is up."""
    began = time.monotonic()
    last_fault_at = began
    while True:
        fault = _find_first_regression(baselines)
        now = time.monotonic()
        if fault:
            if now > began + WAIT_S:
                return fault
            last_fault_at = now
        elif now >= last_fault_at + steady_s:
            return ""
        time.sleep(_RETRY_INTERVAL_S)


def _find_first_regression(baselines: Sequence[Baseline]) -> str:
    """Test the meshes in turn until something has stopped working in one, and return that, or ""."""
    for baseline in baselines:
        after = observe(baseline.daemon, baseline.clients, baseline.before)
        if regression := find_regression(baseline.before, after):
            return regression
    return ""
