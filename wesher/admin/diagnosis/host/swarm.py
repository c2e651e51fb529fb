"""Detect that wesher has the port that Docker Swarm needs.

Both gossip on memberlist's default port, and Swarm's can't be changed. If it is taken, Docker only says so in its log,
while `docker swarm init` and `docker swarm join` report success.
"""

from __future__ import annotations

import json
import os
from collections.abc import Iterator
from typing import Final

from wesher.admin.diagnosis.host.listeners import list_listeners
from wesher.common.host.files import read_text
from wesher.common.wording.faults import Diagnosis, Fault

_SWARM_PORT: Final = 7946


def is_in_swarm() -> bool:
    """Return whether this host is in a Docker swarm, which only root can tell. This looks at Docker's files, because
    asking Docker would start it if it is socket-activated."""
    try:
        data_root = json.loads(read_text("/etc/docker/daemon.json"))["data-root"]
    except (OSError, ValueError, KeyError, TypeError):
        data_root = "/var/lib/docker"
    return os.path.exists(f"{data_root}/swarm/docker-state.json")


def find_swarm_conflict(cluster_port: int) -> Iterator[Diagnosis]:
    """Yield the fault for a host in a swarm, unless the agent is bound to one address, which leaves Swarm the rest."""
    if cluster_port == _SWARM_PORT and any(address.is_unspecified for address in list_listeners("tcp", cluster_port)):
        yield Fault.SWARM_PORT_TAKEN(port=cluster_port)
