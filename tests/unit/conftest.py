"""Where possible, the unit tests have a network of their own, so that they can't touch the host's even as root."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from tests.lab.namespaces import Namespaces, inside
from tests.lab.requirements import explain_lack_of_namespaces
from tests.unit.command_line import ask_daemon, by_hand, directory, get_findings, helper, run

__all__ = ["ask_daemon", "by_hand", "directory", "get_findings", "helper", "run"]


@pytest.fixture(scope="package", autouse=True)
def _own_network() -> Iterator[None]:
    """Stay in this network during all unit tests. Without the privileges for that, use the host's."""
    if explain_lack_of_namespaces() is not None:
        yield
        return
    network = Namespaces("ip link set lo up")
    try:
        with inside(network):
            yield
    finally:
        network.close()


@pytest.fixture
def tmp_path() -> Iterator[Path]:
    """Replace pytest's own, whose path has the user's name in it, and can get too long for a Unix socket."""
    with TemporaryDirectory(dir="/tmp") as path:
        yield Path(path)
