"""Ports for tests whose code under test does the binding, on a network that they may share with other workers."""

from __future__ import annotations

import os
import socket
from itertools import cycle

_PORTS_PER_WORKER = 100
_WORKER = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw"))

_FIRST = 12000 + _WORKER * _PORTS_PER_WORKER
"""Below the ephemeral ports, one of which the kernel could give to any other socket in the meantime."""

_candidates = cycle(range(_FIRST, _FIRST + _PORTS_PER_WORKER, 2))


def find_free_port() -> int:
    """Return a port that is free for TCP and UDP. No other test is given the one after it."""
    for _ in range(_PORTS_PER_WORKER):
        with socket.socket() as tcp, socket.socket(type=socket.SOCK_DGRAM) as udp:
            try:
                port = next(_candidates)
                tcp.bind(("", port))
                udp.bind(("", port))
            except OSError:
                continue
            return port
    raise AssertionError(f"no port from {_FIRST} on is free")
