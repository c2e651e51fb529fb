"""Addresses for several nodes on one machine.

memberlist distinguishes nodes by their addresses, and expects the same port on all. So each node gets its own loopback
address. Linux accepts all of 127.0.0.0/8 without any configuration.
"""

from __future__ import annotations

import random
import socket
from types import TracebackType
from typing import Self

NETWORKS = range(2, 255)
PORTS = range(20000, 30000)  # below the ports that the system chooses by itself


class Loopback:
    """A network 127.X.0.0/16 for this process alone, and a port that is free there. Other test runs get another X."""

    def __enter__(self) -> Self:
        self._next = 0
        # an abstract socket is a lock that disappears with its process
        self._claim = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        for network in random.sample(NETWORKS, len(NETWORKS)):
            try:
                self._claim.bind(f"\0wesher-interop-127.{network}")
            except OSError:
                continue
            self._network = network
            self.port = next(port for port in random.sample(PORTS, len(PORTS)) if self._is_free(port))
            return self
        self._claim.close()
        raise RuntimeError("every loopback network is taken by another run")

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._claim.close()

    def address(self) -> str:
        """Return an address that no other node of this run has."""
        self._next += 1
        high, low = divmod(self._next, 254)
        return f"127.{self._network}.{high}.{low + 1}"

    def _is_free(self, port: int) -> bool:
        """Return whether nothing is listening on all addresses with this port."""
        for kind in (socket.SOCK_STREAM, socket.SOCK_DGRAM):
            with socket.socket(socket.AF_INET, kind) as tried:
                try:
                    tried.bind((f"127.{self._network}.255.1", port))
                except OSError:
                    return False
        return True
