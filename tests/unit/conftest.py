"""The unit tests have a network of their own, with only a loopback interface.

Some of them search a free port, which wesher then binds. On the host, a test in another process could take this port in
between.
"""

from __future__ import annotations

import os
from collections.abc import Iterator

import pytest

from tests.lab.namespaces import Namespaces, inside
from tests.unit.command_line import ask_daemon, by_hand, directory, get_findings, helper, run

__all__ = ["ask_daemon", "by_hand", "directory", "get_findings", "helper", "run"]


@pytest.fixture(scope="package", autouse=True)
def _own_network() -> Iterator[None]:
    """Stay in this network during all unit tests. Without root, use the network of the host."""
    if os.geteuid() != 0:
        yield
        return
    network = Namespaces("ip link set lo up")
    try:
        with inside(network):
            yield
    finally:
        network.close()
