"""Does the node work as well with another release as it did before? The standard is that of `wesher set`."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress

from wesher.admin.control.daemon import Daemon
from wesher.admin.installer import services
from wesher.admin.settings.baseline import Baseline, take_baseline
from wesher.admin.settings.clients import list_clients
from wesher.common.service.systemd import NoUnit, read_service


def list_daemons() -> Iterator[tuple[Daemon, str]]:
    """Yield each agent that systemd runs or is trying to start, with its cluster port."""
    for unit in services.list_agents():
        with suppress(NoUnit):
            options = read_service(unit).options
            daemon = Daemon(options.get_text("runtime-dir"), options.get_text("interface"))
            yield daemon, options.get_text("cluster-port")


def take_baselines() -> list[Baseline]:
    baselines = []
    for daemon, cluster_port in list_daemons():
        clients = [client for client in list_clients() if str(client.port) != cluster_port]
        baselines.append(take_baseline(daemon, clients))
    return baselines
