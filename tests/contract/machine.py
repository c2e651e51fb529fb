"""A separate network for each test that changes one.

The test's thread is in this network from set-up to tear-down. So everything that the test opens or starts is in it,
too. The interfaces of the host cannot be reached.
"""

from __future__ import annotations

import socket
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.contract.device_contract import PINNED
from tests.lab.namespaces import ENV, Namespaces, inside
from wesher.launcher.wireguard import link

SET_UP = "mount -t tmpfs tmpfs /run; mkdir /run/wireguard; ip link set lo up"


class NamespaceMachine:
    """A network in which a test can start a wireguard-go for each interface."""

    def __init__(self, namespaces: Namespaces) -> None:
        self.namespaces = namespaces
        self.wireguard_directory = Path(f"{namespaces.root}/run/wireguard")

    def start_wireguard(self, interface: str) -> None:
        """Start a wireguard-go with its TUN device, and wait for its first answer.

        wireguard-go sets the link's MTU after it has made its socket, and before it answers. The helper also sets the
        MTU after its first request.
        """
        command = self.namespaces.enter("wireguard-go", interface)
        done = subprocess.run(
            command, env=ENV, cwd="/", stdin=subprocess.DEVNULL, capture_output=True, timeout=30, check=False
        )
        assert done.returncode == 0, done.stderr.decode()
        with link.connect_uapi(interface) as uapi:
            link.read_userspace_device(uapi, PINNED)

    def ip(self, *commands: str) -> None:
        """Run `ip` commands."""
        self.namespaces.ip(*commands)


@pytest.fixture
def machine(monkeypatch: pytest.MonkeyPatch) -> Iterator[NamespaceMachine]:
    """Yield a separate network. The test is in it."""
    namespaces = Namespaces(SET_UP)
    try:
        with inside(namespaces):
            made = NamespaceMachine(namespaces)
            monkeypatch.setattr(link, "UAPI_DIRECTORY", str(made.wireguard_directory))
            names = [name for _, name in socket.if_nameindex()]
            assert names == ["lo"], "this is not a separate network"
            yield made
    finally:
        namespaces.close()
