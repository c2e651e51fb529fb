"""Does the node work as well with another release as it did before? The standard is that of `wesher set`."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress

from wesher.admin.control.daemon import Daemon
from wesher.admin.installer import services
from wesher.admin.settings.baseline import Baseline, take_baseline
from wesher.admin.settings.clients import list_clients
from wesher.common.host.addresses import find_source_address
from wesher.common.service.systemd import NoUnit, read_service
from wesher.common.wording.advice import update_setup
from wesher.launcher.wireguard.overlaps import SubnetSettings, find_overlaps, is_answered_on_own_link
from wesher.launcher.wireguard.route_probes import exempt_probes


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
        baselines.append(take_baseline(daemon, clients))
    return baselines
